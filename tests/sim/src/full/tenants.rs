//! Hot tenants that come and go, so that the balancer moves primaries and replicas among the faults
//! of a run.
//!
//! In the simulator, no time passes within a `poll`, and the clients send few requests. So the
//! nodes report their load in units that the application defines.

use std::time::Duration;

use clusterkit::id::PartitionId;
use clusterkit::load::{BalanceMode, Balancing, LoadMeasure};
use clusterkit::{ClusterKit, Options};
use clusterkit_sim::Process;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const LOAD_INTERVAL: Duration = Duration::from_millis(60);
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// The tenants change after this many seconds.
const TENANT_SECONDS: u64 = 3;

pub(super) fn balancing(mode: BalanceMode) -> Balancing {
    Balancing::from(mode).by(LoadMeasure::Units)
}

pub(super) fn balanced(options: Options, mode: BalanceMode) -> Options {
    options
        .balance(balancing(mode))
        .load_interval(LOAD_INTERVAL)
}

/// Reports the load of this node's primaries, until the faults have ended. Never returns.
pub(super) async fn run(process: &Process, node: &ClusterKit) {
    while !process.is_closing() {
        let period = process.true_time().as_secs() / TENANT_SECONDS;
        for partition in (0..node.topology().partition_count()).map(PartitionId) {
            if node
                .primary(partition)
                .is_some_and(|primary| primary.id == *node.node_id())
            {
                let draw = xxh3_64_with_seed(&partition.0.to_be_bytes(), period);
                node.load().add(partition, 10 << (draw % 4));
            }
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
    std::future::pending().await
}
