//! `ClusterKit::delegate` under faults: workers in other processes, which hang at times and outlive
//! their nodes.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::ClusterKit;
use clusterkit::delegation::Delegation;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit_sim::check::owners::{PrimaryClaim, check_tokens};
use clusterkit_sim::{FaultKind, Process, Program, ProgramError, Rng};
use clusterkit_sim::{SimClient, Simulation, Violation};
use futures_util::future::join_all;
use tokio::time::interval;

use crate::seeds::seeds;
use crate::verdict::assert_passed;

const PARTITIONS: u32 = 6;
const RENEW_INTERVAL: Duration = Duration::from_millis(20);
const RECOVERY_LIMIT: Duration = Duration::from_secs(5);

struct Workers {
    /// Whether a node keeps the delegation of a worker that hangs.
    keeps_delegation: bool,
    /// How many workers in a thousand hang when they are told to stop.
    hanging: u32,
    rng: Mutex<Rng>,
    /// The periods in which each worker may have worked. A worker's clock shows the true time.
    claims: Mutex<Vec<PrimaryClaim>>,
}

impl Workers {
    /// Returns how many partitions have a worker at `now`.
    fn served(&self, now: Duration) -> usize {
        let claims = self.claims.lock().unwrap();
        let current = claims.iter().filter(|claim| claim.until > now);
        BTreeSet::from_iter(current.map(|claim| claim.partition)).len()
    }

    async fn follow(&self, process: &Process, node: &ClusterKit, partition: PartitionId) {
        while let Some(delegation) = node.delegate(partition).await {
            self.lend(process, node, delegation).await;
        }
    }

    async fn lend(&self, process: &Process, node: &ClusterKit, delegation: Delegation) {
        let index = self.claims.lock().unwrap().len();
        let now = process.true_time();
        self.claims.lock().unwrap().push(PrimaryClaim {
            node: RaftId(process.number().into()),
            partition: delegation.partition(),
            epoch: delegation.epoch(),
            from: now,
            until: now,
        });
        let mut ticks = interval(RENEW_INTERVAL);
        let renewing = async {
            while let Some(until) = delegation.valid_until() {
                let until = process.true_time() + until.saturating_since(node.now());
                self.claims.lock().unwrap()[index].until = until;
                ticks.tick().await;
            }
        };
        tokio::select! {
            biased;
            () = delegation.lost() => {}
            () = delegation.releasing() => {}
            () = renewing => {}
        }
        let until = self.claims.lock().unwrap()[index].until;
        if !self.rng.lock().unwrap().chance(self.hanging) {
            self.claims.lock().unwrap()[index].until = until.min(process.true_time());
        } else if self.keeps_delegation {
            while process.true_time() < until {
                ticks.tick().await;
            }
        }
    }
}

#[async_trait]
impl Program for Workers {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process.options().partitions(PARTITIONS);
        let node = ClusterKit::start(options.delegates_ownership()).await?;
        process.started(&node);
        let following =
            (0..PARTITIONS).map(|index| self.follow(&process, &node, PartitionId(index)));
        let stopping = async {
            tokio::select! {
                () = process.stopped() => {}
                () = node.left() => {}
            }
            node.shutdown().await;
        };
        tokio::join!(join_all(following), stopping);
        Ok(())
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        let until = client.true_time() + RECOVERY_LIMIT;
        let mut ticks = interval(RENEW_INTERVAL);
        while self.served(client.true_time()) < PARTITIONS as usize && !client.may_have_lost_data()
        {
            if client.true_time() > until {
                return Err(Violation::new("no-worker", "a partition has none", until));
            }
            ticks.tick().await;
        }
        if !client.clocks_are_kept() {
            let check = format_args!("one worker: a clock drifts too far");
            client.observer().skipped(check);
            return Ok(());
        }
        check_tokens(&self.claims.lock().unwrap())
    }
}

fn simulation(hanging: u32, keeps_delegation: bool) -> Simulation {
    let make = move |rng: &mut Rng| Workers {
        keeps_delegation,
        hanging,
        rng: Mutex::new(rng.split("workers")),
        claims: Mutex::default(),
    };
    // A suspend stops the clock on which a worker's deadline is measured.
    (Simulation::new(make).clients(0)).without(&[FaultKind::Suspend])
}

/// Faults that end an ownership before its lease expires.
const EARLY_ENDS: [&str; 5] = [
    "2s drain node=2 on=true leave=false",
    "2s restart node=2 older=false lasts=0.05s",
    "2s crash node=2 unsynced=kept operation=0 lasts=0.01s",
    "2s lose-copy node=2 partition=0",
    "2s remove node=2 force=true",
];

#[test]
fn no_two_workers_overlap_under_drawn_faults() {
    simulation(500, true).check(seeds(3)).unwrap();
}

#[test]
fn a_worker_has_its_time_when_its_node_gives_up_early() {
    for faults in EARLY_ENDS {
        let simulation = simulation(1_000, true)
            .nodes(3)
            .faults(faults.parse().unwrap());
        assert_passed(&simulation.run(1), &[]);
    }
}

#[test]
fn a_delegation_that_is_dropped_too_early_lets_workers_overlap() {
    let faults = EARLY_ENDS[0].parse().unwrap();
    let report = simulation(1_000, false).nodes(3).faults(faults).run(1);
    assert_eq!(report.outcome.violation.unwrap().rule, "tokens-overlap");
}
