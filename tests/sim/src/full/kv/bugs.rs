//! Bugs that are planted in the simulated application. `clusterkit_core::planted` has the bugs that
//! are planted in ClusterKit itself.

use std::sync::OnceLock;
use std::time::Duration;

use clusterkit::{ClusterKit, Options};
use clusterkit_examples::kv::KvLimits;

const ALARM_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    HideAlarms,
    NoLockGrace,
    RefuseValues,
}

static PLANTED: OnceLock<Bug> = OnceLock::new();

/// Plants the bug `name` for the life of this process. Returns false if `kv` has no such bug.
pub fn plant_in_kv(name: &str) -> bool {
    let bug = match name {
        "hide-alarms" => Bug::HideAlarms,
        "no-lock-grace" => Bug::NoLockGrace,
        "refuse-values" => Bug::RefuseValues,
        _ => return false,
    };
    PLANTED.set(bug).is_ok()
}

pub(super) fn misconfigure(mut options: Options, mut limits: KvLimits) -> (Options, KvLimits) {
    match PLANTED.get() {
        Some(Bug::NoLockGrace) => options = options.lock_grace(Duration::ZERO),
        Some(Bug::RefuseValues) => limits.value_max_bytes = 0,
        Some(Bug::HideAlarms) | None => {}
    }
    (options, limits)
}

/// Acknowledges every alarm, if that bug is planted, until `stopped` resolves.
pub(super) async fn hide_alarms(cluster: &ClusterKit, stopped: impl Future<Output = ()>) {
    let hiding = async {
        loop {
            tokio::time::sleep(ALARM_POLL_INTERVAL).await;
            if !cluster.log_view().state.alarms().is_empty() {
                drop(cluster.admin().acknowledge().await);
            }
        }
    };
    tokio::select! {
        biased;
        () = stopped => {}
        () = hiding, if PLANTED.get() == Some(&Bug::HideAlarms) => {}
    }
}
