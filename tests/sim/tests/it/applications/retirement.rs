//! A rollout retires a named state while nodes crash. The default state must keep every write.

use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_replica::{OnDisk, Replica};
use clusterkit_sim::{Process, Program, ProgramError, SimClient, Simulation, Violation};

use super::{await_progress, check};
use crate::tally_state::{Op, P, Tally};

type Disk = OnDisk<Tally>;

const OLD: &str = "old";

/// A process that starts after this time has the build that retires the state. After
/// `RETIRED_FROM`, it has the build without that state's store.
const RETIRING_FROM: Duration = Duration::from_secs(2);
const RETIRED_FROM: Duration = Duration::from_secs(12);

const FAULTS: &str = "\
    2.5s crash node=1 unsynced=torn operation=0 lasts=0.3s
    4s crash node=2 unsynced=lost operation=0 lasts=0.3s
    5.5s restart node=3 older=false lasts=0.3s
    6.2s crash node=1 unsynced=torn operation=3 lasts=0.3s
    12s restart node=1 older=false lasts=0.3s
    14s restart node=2 older=false lasts=0.3s
    16s restart node=3 older=false lasts=0.3s
    18s crash node=1 unsynced=lost operation=0 lasts=0.3s";

#[derive(Default)]
struct Service(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    sums: Vec<u64>,
    old_writes: usize,
    /// When the build without the store last wrote.
    written_at: Duration,
}

impl Service {
    async fn write(&self, process: &Process, node: &Replica<Disk>, has_store: bool) {
        let mut pace = tokio::time::interval(Duration::from_millis(100));
        loop {
            pace.tick().await;
            if let Ok(old) = node.state::<Disk>(OLD)
                && old.write(P, Op::Add(1)).await.is_ok()
            {
                self.0.lock().unwrap().old_writes += 1;
            }
            if let Ok(written) = node.write(P, Op::Add(1)).await {
                let mut seen = self.0.lock().unwrap();
                seen.sums.push(written.answer);
                if !has_store {
                    seen.written_at = process.true_time();
                }
            }
        }
    }
}

#[async_trait]
impl Program for Service {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process.options().partitions(2);
        let started_at = process.true_time();
        let mut builder = Replica::builder(options.clone(), Disk::open(&options).await?);
        let has_store = started_at < RETIRED_FROM;
        if has_store {
            builder = builder.state(OLD, Disk::open_named(&options, OLD).await?);
        }
        if started_at >= RETIRING_FROM {
            builder = builder.retire(OLD);
        }
        let node = builder.start().await?;
        process.started(node.cluster());
        tokio::select! {
            () = process.stopped() => {}
            () = node.cluster().left() => {}
            () = self.write(&process, &node, has_store) => {}
        }
        node.shutdown().await;
        Ok(())
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        let now = client.true_time();
        await_progress(&client, "writes-go-on", || {
            if self.0.lock().unwrap().written_at <= now {
                Some("no write succeeds".into())
            } else {
                None
            }
        })
        .await?;
        let mut seen = self.0.lock().unwrap();
        assert!(seen.old_writes > 0, "the retired state never had data");
        seen.sums.sort_unstable();
        match seen
            .sums
            .array_windows()
            .find(|[first, second]| first == second)
        {
            Some([sum, _]) => Err(Violation::new(
                "no-write-is-lost",
                format!("two writes have made the sum {sum}"),
                now,
            )),
            None => Ok(()),
        }
    }
}

#[test]
fn a_state_is_retired_amid_crashes_and_the_others_keep_their_writes() {
    let simulation = Simulation::new(|_| Service::default()).nodes(3).clients(0);
    check(simulation.faults(FAULTS.parse().unwrap()), 2);
}
