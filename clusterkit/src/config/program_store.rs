//! [`ProgramStore`]: how the node recognises the application's store.

use std::io;

/// The application's own storage. Beside the data, it keeps one short text for the node: the
/// *label*.
///
/// A node knows which replicas it holds from the Raft log, not from the application's files. If
/// those files are lost while the node's data directory survives, an empty replica would be
/// considered in sync, and after a restart of all nodes the other replicas would copy from it. The
/// label prevents that. The node reads the label at start-up and then replaces it. If the label is
/// missing, comes from another node, or is older than the last process, none of this node's
/// replicas is used as a source: another member takes over, and the application is told to copy
/// every partition again ([`ChangeStage::Syncing`](crate::event::ChangeStage::Syncing) without
/// [`behind_since`](crate::event::PartitionChanged::behind_since)). If no other in-sync replica
/// exists, the event [`PartitionLost`](crate::event::PartitionLost) follows.
///
/// Keep the label where the data is, so that they are lost, copied and restored together: a row of
/// the same database, a file in the same directory. For storage in memory, use [`Volatile`].
///
/// The label does not detect a backup of the store that was taken while the last process ran. To be
/// safe from that too, an application that becomes primary after a restart compares the data of all
/// replicas before any of them deletes records.
///
/// # Examples
/// An application that keeps its records in the files of one directory:
///
/// ```
/// use std::io;
///
/// use clusterkit::disk::{Directory, OsDirectory};
/// use clusterkit::options::ProgramStore;
/// use clusterkit::{ClusterKit, Hooks, Options};
///
/// struct Records(OsDirectory);
///
/// impl ProgramStore for Records {
///     fn read_label(&self) -> io::Result<Option<String>> {
///         let label = self.0.read("label")?;
///         Ok(label.map(String::from_utf8_lossy_owned))
///     }
///
///     fn write_label(&self, label: &str) -> io::Result<()> {
///         self.0.publish("label", label.as_bytes())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// # let (data_dir, records) = (dir.path().join("node"), dir.path().join("records"));
/// # std::fs::create_dir(&records)?;
/// # let move_records = |_| async { Ok(()) };
/// let options = Options::new("node-1", "127.0.0.1:0")
///     .data_dir(data_dir)
///     .hooks(Hooks::new().on_partition_change(move_records))
///     .store(Records(OsDirectory::new(&records)));
/// let node = ClusterKit::start(options).await?;
/// assert!(records.join("label").exists());
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[doc(alias = "ApplicationStore")]
pub trait ProgramStore: Send + Sync + 'static {
    /// Returns the label that was written last, or `None` if the store has none. May block.
    ///
    /// # Errors
    /// Any error of the storage. The node does not start.
    fn read_label(&self) -> io::Result<Option<String>>;

    /// Replaces the label. When this function returns, the new label must be durable. After a
    /// crash, the store must have either the old or the new one. May block.
    ///
    /// # Errors
    /// Any error of the storage. The node does not start.
    fn write_label(&self, label: &str) -> io::Result<()>;
}

/// The store of an application that keeps its data in memory: every process begins without data.
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::exhaustive_structs, reason = "it has nothing to set")]
pub struct Volatile;

impl ProgramStore for Volatile {
    fn read_label(&self) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn write_label(&self, _label: &str) -> io::Result<()> {
        Ok(())
    }
}
