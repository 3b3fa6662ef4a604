//! [`BackupClient`]: online backup and restore of a cluster, over the endpoints below `/v1/backup`.
//!
//! `create` and `restore` have the two procedures, `verify` compares replicas, `files` reads and
//! writes the directory of a backup, and `requests` sends and retries requests.
//! `clusterkit-replica` takes and installs the snapshots.

mod create;
mod error;
mod files;
mod progress;
mod requests;
mod restore;
mod verify;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::input;
use clusterkit_http::api::verify::Comparison;
use clusterkit_http::client::HttpClient;

pub use self::error::BackupError;
pub use self::progress::{BackupPhase, BackupProgress, BackupSummary};
use self::progress::{OnProgress, Tracker};
use self::requests::Nodes;

/// Backs up a running cluster to a directory, and restores a backup into a new cluster. The
/// manual's page "Backup and restore" says what a backup has.
///
/// # Examples
/// ```no_run
/// use clusterkit_client::{BackupClient, secured_http};
///
/// # async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
/// let old = BackupClient::new(["old-1:7300", "old-2:7300"]).http(secured_http(token)?);
/// old.backup("/backups/monday").await?;
/// BackupClient::new(["127.0.0.1:8080"]).restore("/backups/monday").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct BackupClient {
    addresses: Vec<String>,
    http: HttpClient,
    operator: Option<String>,
    retry_timeout: Duration,
    overwrite: bool,
    cluster_only: bool,
    on_progress: OnProgress,
}

impl fmt::Debug for BackupClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupClient")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl BackupClient {
    /// Creates a client for the cluster with nodes at `addresses`. It uses one of them at a time,
    /// which relays the data of the other nodes.
    pub fn new(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let addresses = addresses.into_iter();
        Self {
            addresses: addresses
                .map(|address| input::address(address.as_ref()))
                .collect(),
            http: HttpClient::default(),
            operator: None,
            retry_timeout: Duration::from_secs(60),
            overwrite: false,
            cluster_only: false,
            on_progress: Arc::new(|_| ()),
        }
    }

    /// Sets the HTTP client. A secured cluster needs [`secured_http`](crate::secured_http) with a
    /// token of the role `operate`.
    pub fn http(mut self, http: HttpClient) -> Self {
        self.http = http;
        self
    }

    /// Attributes the changes of a restore to `operator`. A secured cluster records the name of the
    /// token instead.
    pub fn by(mut self, operator: impl Into<String>) -> Self {
        self.operator = Some(operator.into());
        self
    }

    /// Sets for how long a failed step is retried, for example during a failover. Default 60 s.
    pub const fn retry_timeout(mut self, timeout: Duration) -> Self {
        self.retry_timeout = timeout;
        self
    }

    /// Sets whether a restore **deletes the data** that the cluster has. By default it refuses such
    /// a cluster.
    pub const fn overwrite(mut self, overwrite: bool) -> Self {
        self.overwrite = overwrite;
        self
    }

    /// Sets whether a backup may have only the settings and the custom data, because the
    /// application does not use `clusterkit-replica`. By default such a backup is refused.
    pub const fn cluster_only(mut self, cluster_only: bool) -> Self {
        self.cluster_only = cluster_only;
        self
    }

    /// Calls `report` whenever there is progress. It must not block.
    pub fn on_progress(mut self, report: impl Fn(BackupProgress) + Send + Sync + 'static) -> Self {
        self.on_progress = Arc::new(report);
        self
    }

    /// Writes a backup into `directory`, which must be empty or missing. The backup has every write
    /// that was acknowledged before the call, and is durable when this returns.
    ///
    /// # Errors
    /// [`BackupError`]. The cluster is never changed, and a restore refuses what was written so
    /// far.
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as an error.
    pub async fn backup(&self, directory: impl AsRef<Path>) -> Result<BackupSummary, BackupError> {
        let nodes = self.nodes();
        let tracker = Tracker::new(&self.on_progress);
        Box::pin(create::create(
            &nodes,
            directory.as_ref(),
            self.cluster_only,
            &tracker,
        ))
        .await
    }

    /// Verifies the backup in `directory`, and fills the cluster from it. Replicated partitions
    /// serve no requests until the restore is complete.
    ///
    /// # Errors
    /// After [`BackupError::Unfinished`], call it again. [`BackupError`] describes the state that
    /// the other errors leave behind.
    ///
    /// # Cancel safety
    /// If the future is dropped, the restore may be unfinished: call it again.
    pub async fn restore(&self, directory: impl AsRef<Path>) -> Result<BackupSummary, BackupError> {
        let nodes = self.nodes();
        let tracker = Tracker::new(&self.on_progress);
        let restoring = restore::restore(&nodes, directory.as_ref(), self.overwrite, &tracker);
        Box::pin(restoring).await
    }

    /// Compares the replicas of each partition at one position, while the cluster serves. Returns
    /// one comparison for each partition: see [`Comparison::differing`]. A replica that is found
    /// damaged is fetched again.
    ///
    /// # Errors
    /// [`BackupError::Request`] if a partition could not be read within the retry timeout, or its
    /// store has no canonical snapshots. [`BackupError::Incompatible`] if the cluster has no
    /// replicated partitions.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn verify_replicas(&self) -> Result<Vec<Comparison>, BackupError> {
        let nodes = self.nodes();
        let tracker = Tracker::new(&self.on_progress);
        Box::pin(verify::verify(&nodes, &tracker)).await
    }

    fn nodes(&self) -> Nodes<'_> {
        let operator = self.operator.as_deref();
        Nodes::new(&self.http, &self.addresses, operator, self.retry_timeout)
    }
}
