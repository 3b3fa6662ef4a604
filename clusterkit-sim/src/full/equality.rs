//! The final check that the replicas of each partition are equal.

use std::time::Duration;

use clusterkit::error::describe;
use clusterkit_client::BackupClient;
use clusterkit_http::client::{ClientLimits, HttpClient};

use super::program::SimClient;
use crate::Violation;
use crate::coverage::Checker;

/// Time after the last fault for which replicas may differ. Every two seconds the service looks for
/// unfinished writes, and it finishes each within five seconds.
pub const COPIES_MAX: Duration = Duration::from_secs(15);
/// Pause before differing replicas are compared again.
pub const COPIES_PAUSE: Duration = Duration::from_millis(250);
/// How long one step of an operator's command is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that `verify` finds all replicas intact and equal.
pub async fn check_equal(client: &SimClient) -> Result<(), Violation> {
    let violation = |rule, detail: String| Violation::new(rule, detail, client.true_time());
    Checker::ReplicasEndEqual.ran();
    let compared = backups(client).verify_replicas().await;
    let all = compared.map_err(|error| violation("copy-unreadable", describe(&error)))?;
    match all
        .iter()
        .find(|comparison| !comparison.differing().is_empty() || !comparison.skipped.is_empty())
    {
        Some(comparison) => Err(violation("replicas-differ", format!("{comparison:?}"))),
        None => Ok(()),
    }
}

/// Repeats [`check_equal`] until it passes, for at most [`COPIES_MAX`].
pub async fn await_equal(client: &SimClient) -> Result<(), Violation> {
    let until = client.true_time() + COPIES_MAX;
    loop {
        match check_equal(client).await {
            Err(_) if client.true_time() < until => tokio::time::sleep(COPIES_PAUSE).await,
            checked => return checked,
        }
    }
}

/// Returns the operator's client on the machine of `client`.
pub fn backups(client: &SimClient) -> BackupClient {
    let http = HttpClient::over(client.network(), ClientLimits::default());
    let backups = BackupClient::new(client.seeds()).http(http);
    backups.retry_timeout(RETRY_TIMEOUT).overwrite(true)
}
