//! Backups from inside the cluster. `clusterkit-client` implements them.

use std::sync::Arc;

use clusterkit_client::verify::Comparison;
use clusterkit_client::{BackupClient, BackupError};
use clusterkit_http::client::{ClientLimits, HttpClient};

use crate::admin::Admin;

impl Admin<'_> {
    /// Returns a client that backs up this cluster to a directory, or restores a backup into it. It
    /// sends its requests to this node, and needs no token.
    ///
    /// # Examples
    /// ```
    /// # use clusterkit::{ClusterKit, Options};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path().join("node"));
    /// # let node = ClusterKit::start(options).await?;
    /// node.set_data("motd", &b"hello"[..]).await?;
    /// let summary = node.admin().backups().cluster_only(true).backup(dir.path().join("monday")).await?;
    /// assert_eq!(summary.data_keys, 1);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias("backup", "restore"))]
    pub fn backups(self) -> BackupClient {
        let network = Arc::clone(&self.node.inner.settings.environment.network);
        let http = HttpClient::over(network, ClientLimits::default());
        let client = BackupClient::new([self.node.address()]).http(http);
        match self.operator {
            Some(operator) => client.by(operator),
            None => client,
        }
    }

    /// Compares the replicas of each partition of `clusterkit-replica`: see
    /// [`BackupClient::verify_replicas`], which can also report its progress.
    ///
    /// # Errors
    /// The same as for `BackupClient::verify_replicas`.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    #[doc(alias("scrub", "checksum"))]
    pub async fn verify(self) -> Result<Vec<Comparison>, BackupError> {
        self.backups().verify_replicas().await
    }
}
