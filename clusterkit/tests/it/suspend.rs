//! Tests of leases on a machine that is suspended, or whose wall clock is stepped.

use std::time::Duration;

use clusterkit::Options;
use clusterkit::error::GuardError;
use clusterkit::options::Profile;
use clusterkit::ownership::NoToken;
use clusterkit::testing::TestCluster;

use crate::stepped_clock::SteppedClock;
use crate::support::wait_until;

const HOUR_MS: i64 = 3_600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_when_the_wall_clock_jumps_past_it_and_the_next_one_is_valid() {
    let clock = SteppedClock::new();
    let environment = clock.environment();
    let options = move |_, options: Options| {
        let options = options.profile(Profile::Wan).partitions(4);
        options.environment(environment.clone())
    };
    let cluster = TestCluster::start_with(1, options).await.unwrap();
    let node = cluster.running().next().unwrap();
    let partition = node.partition(b"key");
    for _ in 0..2 {
        wait_until("it has a token", || node.ownership(partition).is_ok()).await;
        let job = node.run_while_owned(partition, async |_| {
            // To the node, this is a suspend: its monotonic clock has not moved.
            clock.step(HOUR_MS);
            tokio::task::yield_now().await;
        });
        let lost = GuardError::Lost(NoToken::LeaseExpired);
        assert_eq!(job.await, Err(lost));
        wait_until("it has a token again", || node.ownership(partition).is_ok()).await;
        let before = node.ownership(partition).unwrap().valid_until();
        let job = node.run_while_owned(partition, async |_| {
            // A step back may hide a suspend.
            clock.step(-2 * HOUR_MS);
            tokio::task::yield_now().await;
        });
        assert_eq!(job.await, Err(GuardError::Lost(NoToken::LeaseExpired)));
        // The next lease may have been requested before the clock step, so wait for a later one.
        let later = before + Duration::from_secs(1);
        wait_until("the lease is renewed after a step back", || {
            node.ownership(partition)
                .is_ok_and(|token| token.valid_until() > later)
        })
        .await;
    }
    cluster.shutdown().await;
}
