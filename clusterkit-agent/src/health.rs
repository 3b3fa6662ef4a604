//! Checks the application, and tells the cluster when it hangs, has died or has lost its memory.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use clusterkit::ClusterKit;
use clusterkit::internal::{LocalFinding, NodeHandle};
use clusterkit::status::{Health, HealthReport};
use tokio::time::{sleep, timeout};

use crate::application::{Application, Run};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before a failed check or report is repeated.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

const EXPOSED: &str = "the application listens on all addresses, so others can bypass its agent \
                       and forge its headers: bind it to 127.0.0.1";

/// Where the replicas of this node are, which decides what a failure of the application costs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    /// In the application's memory. A failure loses the replicas.
    Memory,
    /// In the application's `--store`. During a failure, the replicas fall behind.
    Store,
    /// In the agent, with `--state`. The replicas stay in sync during a failure.
    Agent,
}

/// Shows the warning `text` in the status while it `applies`. Returns whether it has just appeared.
pub(crate) fn set_warning(node: &ClusterKit, text: &'static str, applies: bool) -> bool {
    let finding = applies.then(|| LocalFinding::application(text));
    NodeHandle::new(node.clone()).report(text, finding) && applies
}

/// Follows the application from run to run. Never returns.
pub(crate) async fn watch(node: ClusterKit, application: Arc<Application>, storage: Storage) {
    let partitions = Vec::from_iter(node.topology().partitions());
    loop {
        if let Ok(run) = application.current() {
            if set_warning(&node, EXPOSED, run.is_exposed()) {
                tracing::warn!("{EXPOSED}");
            }
            tokio::select! {
                () = run.ended() => {}
                () = check(&node, &application, &run, storage) => {}
            }
        }
        report_failure(&node, storage, "the application has stopped or restarted");
        while storage == Storage::Memory
            && let Err(error) = node.report_lost(&partitions).await
        {
            tracing::debug!(%error, "could not report the loss of the application's data; \
                retrying");
            sleep(RETRY_BACKOFF).await;
        }
        // The next run may get requests only now that the cluster knows that it has no data.
        if let Ok(run) = application.wait_for_start(Duration::MAX).await {
            application.adopt(run);
        }
    }
}

/// Checks and reports the health of `run` in a loop.
async fn check(node: &ClusterKit, application: &Application, run: &Run, storage: Storage) {
    // `silence` is the sum of consecutive timeouts. Unlike the elapsed time, it does not grow while
    // the agent is paused too.
    let check = &application.check;
    let mut silence = Duration::ZERO;
    let interval = CHECK_INTERVAL.min(check.timeout / 2);
    loop {
        let earlier_silence = std::mem::take(&mut silence);
        run.close_expired();
        // A response to any request shows that the application is alive, even if it is slow.
        let is_alive = run.take_responded() && check.path.is_none();
        let probing = async {
            loop {
                match application.probe(run).await {
                    Ok(status) => return status,
                    Err(problem) => tracing::debug!("{}", problem.message),
                }
                sleep(RETRY_BACKOFF).await;
            }
        };
        let probed = if is_alive {
            Ok(StatusCode::OK)
        } else {
            timeout(check.timeout, probing).await
        };
        match (probed, &check.path) {
            (Err(_), _) if !run.take_responded() => {
                report_failure(node, storage, "the application does not respond");
                silence = earlier_silence + check.timeout + interval;
                if silence >= check.hung_after {
                    application.hung.notify_waiters();
                }
            }
            (Err(_), Some(_)) => {}
            (Ok(status), Some(_)) if !status.is_success() => {
                let reason = format!(
                    "the application's health check has status {}",
                    status.as_u16()
                );
                report(node, described(Health::Unhealthy, &reason));
            }
            _ => report(node, described(Health::Healthy, "")),
        }
        run.take_responded();
        sleep(interval).await;
    }
}

fn report_failure(node: &ClusterKit, storage: Storage, reason: &str) {
    let mut failure = described(Health::Down, reason);
    if storage == Storage::Agent {
        // A blocked node stays a follower, and its primaries move without waiting for the
        // application.
        failure.health = Health::Unhealthy;
        failure.is_blocked = true;
    }
    report(node, failure);
}

/// Returns whether this node has reported that its application hangs or has stopped.
pub(crate) fn has_failed(node: &ClusterKit) -> bool {
    let report = node.own_health();
    report.health == Health::Down || report.is_blocked
}

fn described(health: Health, reason: &str) -> HealthReport {
    HealthReport::new(health, reason).expect("invariant: the reasons are short")
}

fn report(node: &ClusterKit, report: HealthReport) {
    if node.own_health() != report {
        match report.health {
            Health::Healthy => tracing::info!("the application is healthy"),
            _ => tracing::warn!("{}: this node gives up its primaries", report.reason),
        }
        node.set_health_report(report);
    }
}
