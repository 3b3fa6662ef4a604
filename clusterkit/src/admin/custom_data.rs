//! Custom data: small values on which all nodes of the cluster agree.
//!
//! Every node can write; the Raft log orders the writes. Reads return what this node has applied.
//! Custom data is for configuration and coordination, not for the application's own data: at most 1
//! MiB a value, 4,096 keys, and 64 MiB in total.

use std::sync::Arc;

use clusterkit_core::command::{Applied, Command, Expected, Rejected};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::LogIndex;

use crate::error::NodeError;
use crate::member::raft::RaftHandle;
use crate::node::ClusterKit;

/// A value of custom data.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DataValue {
    /// The value.
    pub value: Arc<[u8]>,
    /// Changes with every write of the key. [`ClusterKit::compare_and_set`] compares it.
    pub version: LogIndex,
}

/// A watch on one key of custom data: see [`ClusterKit::watch_data`].
#[derive(Debug)]
pub struct DataWatch {
    node: ClusterKit,
    key: String,
    /// The version that was returned last, `Some(None)` if the key did not exist.
    seen: Option<Option<LogIndex>>,
}

impl DataWatch {
    /// Returns the current value at the first call. Later calls wait until the key is written or
    /// deleted, and return its latest value: values in between may be skipped. `None` means that
    /// the key does not exist.
    ///
    /// # Errors
    /// [`NodeError::Propose`] with [`ProposeError::Stopped`] when this node is no longer a member.
    ///
    /// # Cancel safety
    /// Dropping the future loses no change.
    pub async fn next(&mut self) -> Result<Option<DataValue>, NodeError> {
        loop {
            let applied = self.node.log_view().version;
            let value = self.node.get_data(&self.key);
            let version = value.as_ref().map(|value| value.version);
            if self.seen.replace(version) != Some(version) {
                return Ok(value);
            }
            tokio::select! {
                biased;
                _ = self.node.log_changed_for(applied, Some(&self.key)) => {}
                () = self.node.left() => {
                    let reason = String::from("this node is no longer a member");
                    return Err(ProposeError::Stopped { reason }.into());
                }
            }
        }
    }
}

/// The outcome of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "it was written or it was not")]
pub enum Cas {
    /// The value was written, under this version.
    Written(LogIndex),
    /// Nothing was written: the key has this version, or `None` if the key does not exist.
    Mismatch(Option<LogIndex>),
}

impl RaftHandle {
    /// Writes `value` under `key` if `expected` holds. `None` deletes the key.
    pub(crate) async fn write_data(
        &self,
        key: String,
        value: Option<Arc<[u8]>>,
        expected: Expected,
        operator: Option<&str>,
    ) -> Result<Applied, ProposeError> {
        let command = Command::write_data(key, value, expected);
        self.propose_for(operator, command).await
    }
}

impl ClusterKit {
    /// Writes `value` under `key` and returns its version.
    ///
    /// # Errors
    /// [`NodeError::Propose`]: rejected with the field, value and limit when key or value are too
    /// large, or all custom data would exceed 64 MiB; `Unknown` when the value may or may not have
    /// been written.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn set_data(
        &self,
        key: impl Into<String>,
        value: impl Into<Arc<[u8]>>,
    ) -> Result<LogIndex, NodeError> {
        let key = key.into();
        let value = Some(value.into());
        let written = self.inner.raft.write_data(key, value, Expected::Any, None);
        Ok(written.await?.index)
    }

    /// Writes `value` under `key` if the key has the version `expected`. `None` means that the key
    /// must not exist.
    ///
    /// # Errors
    /// As [`set_data`](Self::set_data). A different version is not an error, but [`Cas::Mismatch`].
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn compare_and_set(
        &self,
        key: impl Into<String>,
        expected: Option<LogIndex>,
        value: impl Into<Arc<[u8]>>,
    ) -> Result<Cas, NodeError> {
        let expected = expected.map_or(Expected::Absent, Expected::Version);
        let key = key.into();
        let value = Some(value.into());
        match self.inner.raft.write_data(key, value, expected, None).await {
            Ok(applied) => Ok(Cas::Written(applied.index)),
            Err(ProposeError::Rejected(Rejected::DataMismatch { version, .. })) => {
                Ok(Cas::Mismatch(version))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Removes `key`. Does nothing if the key does not exist.
    ///
    /// # Errors
    /// As [`set_data`](Self::set_data).
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn delete_data(&self, key: impl Into<String>) -> Result<(), NodeError> {
        let deleted = self
            .inner
            .raft
            .write_data(key.into(), None, Expected::Any, None);
        Ok(deleted.await.map(drop)?)
    }

    /// Returns the value of `key` that this node has applied. To see every write that was committed
    /// before the call, wait for [`read_barrier`](Self::read_barrier) first.
    #[must_use]
    pub fn get_data(&self, key: &str) -> Option<DataValue> {
        let view = self.inner.view();
        let entry = view.state.data(key)?;
        Some(DataValue {
            value: Arc::clone(&entry.value),
            version: entry.version,
        })
    }

    /// Returns a watch on `key`, which yields its value now and after each change that this node
    /// applies.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn follow(node: clusterkit::ClusterKit) {
    /// let mut watch = node.watch_data("log-level");
    /// while let Ok(level) = watch.next().await {
    ///     println!("the log level is {:?}", level.map(|level| level.value));
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn watch_data(&self, key: impl Into<String>) -> DataWatch {
        DataWatch {
            node: self.clone(),
            key: key.into(),
            seen: None,
        }
    }

    /// Returns the keys that begin with `prefix` and their versions, in key order.
    #[must_use]
    pub fn list_data(&self, prefix: &str) -> Vec<(String, LogIndex)> {
        let view = self.inner.view();
        let entries = view.state.data_with_prefix(prefix);
        entries
            .map(|(key, entry)| (key.to_owned(), entry.version))
            .collect()
    }
}
