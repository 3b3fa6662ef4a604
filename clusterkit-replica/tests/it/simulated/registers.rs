//! Registers on replicated partitions under the faults of the simulator. Every answer must fit into one order.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::PartitionId;
use clusterkit_replica::{Ack, Error, Fresh, InMemory, Position, Replica, State, Write, Written};
use clusterkit_sim::check::linear::{self, Linear};
use clusterkit_sim::check::{Answer, ClientCall, Ending, History, Seen, Value, WriteVersion};
use clusterkit_sim::{Process, Program, ProgramError, SimClient, Simulation, Violation};
use serde::{Deserialize, Serialize};

use super::{check, goes_on};

const PARTITIONS: u32 = 4;
const KEYS: u64 = 8;
/// Maximum number of situations that the search for an order examines per key.
const STEPS: u64 = 100_000;

/// One partition: the value of each key, and the position of the last write.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Registers(BTreeMap<u64, u64>, Position);

#[derive(Serialize, Deserialize)]
struct Set(u64, u64);

impl State for Registers {
    type Op = Set;
    type Answer = ();

    fn apply(&mut self, write: Write<Set>) {
        let Set(key, value) = write.op;
        self.0.insert(key, value);
        self.1 = write.position;
    }
}

/// What all nodes together have seen.
#[derive(Default)]
struct Seens {
    history: History,
    /// When a write to each partition was acknowledged last.
    written: BTreeMap<PartitionId, Duration>,
    next: u64,
    /// A write that a read on its own primary did not see.
    unseen: Option<(PartitionId, Position)>,
    /// How many processes of each node run (two with a copied directory), and when the last one ended.
    processes: BTreeMap<String, (u32, Duration)>,
    /// A write that needed two copies, and was acknowledged with one.
    lone: Option<(PartitionId, Position)>,
}

/// Notes the end of a process, also in a crash.
struct Running<'a>(&'a Service, &'a Process);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut seen = self.0.seen();
        let known = seen.processes.entry(self.1.id()).or_default();
        *known = (known.0 - 1, self.1.true_time());
    }
}

#[derive(Default)]
struct Service {
    seens: Mutex<Seens>,
    /// Whether the copies are only in memory.
    in_memory: bool,
    /// Whether the last copy takes writes with `Ack::All`.
    goes_on_alone: bool,
    /// The longest time without a write to a partition.
    patience: Option<Duration>,
}

type Node = Replica<InMemory<Registers>>;

impl Service {
    fn seen(&self) -> MutexGuard<'_, Seens> {
        self.seens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that a primary reads the write that it has acknowledged alone, as long as it stays the primary.
    async fn read_back(&self, node: &Node, partition: PartitionId, written: Position) {
        let last = node.read(partition, Fresh::Latest, |it| it.1).await;
        let token = node.cluster().ownership(partition);
        if last.is_ok_and(|it| it < written) && token.is_ok_and(|it| it.epoch() == written.epoch) {
            self.seen().unseen = Some((partition, written));
        }
    }

    /// Checks that a node with another copy has run since an acknowledged write `began`.
    fn count_copies(&self, node: &Node, written: (PartitionId, Position), began: Duration) {
        let (topology, mut seen) = (node.cluster().topology(), self.seen());
        let copies = topology
            .members(written.0)
            .chain(topology.joining(written.0));
        let processes = copies.filter_map(|it| seen.processes.get(it.id.as_str()));
        let running = processes.filter(|(count, ended)| *count > 0 || *ended >= began);
        if running.count() < topology.members(written.0).count().min(2) {
            seen.lone = Some(written);
        }
    }

    /// Reads and writes random keys through this node.
    async fn use_node(&self, process: &Process, node: &Node, client: u32) {
        let mut pace = tokio::time::interval(Duration::from_millis(fastrand::u64(3..20)));
        loop {
            pace.tick().await;
            let key = fastrand::u64(0..KEYS);
            let name = key.to_string();
            let partition = node.partition(name.as_bytes());
            let writes = fastrand::bool();
            let ticket = {
                let mut seen = self.seen();
                seen.next += 1;
                let value = Value(seen.next);
                let call = match writes {
                    true => ClientCall::Write(value),
                    false => ClientCall::Read { fresh: true },
                };
                (
                    seen.history
                        .invoke(client, &name, call, process.true_time()),
                    value,
                )
            };
            let (ticket, value) = ticket;
            let done = match writes {
                true => {
                    let ack = match fastrand::u32(0..40) {
                        // Each of them may take effect later, which makes the search for an order longer.
                        0 => Ack::Primary,
                        1..=9 => Ack::Quorum,
                        _ => Ack::All,
                    };
                    let began = process.true_time();
                    let written = node.write_with(partition, Set(key, value.0), ack).await;
                    if let Ok(written) = &written
                        && (ack == Ack::Quorum || (ack == Ack::All && !self.goes_on_alone))
                    {
                        self.count_copies(node, (partition, written.position), began);
                    }
                    match written {
                        // It can be lost with the primary.
                        Ok(Written { position, .. }) if ack == Ack::Primary => {
                            self.read_back(node, partition, position).await;
                            Err(Error::Unknown {
                                partition,
                                position,
                            })
                        }
                        written => {
                            written.map(|written| Answer::Written(Some(version(written.position))))
                        }
                    }
                }
                false => {
                    let read = |registers: &Registers| registers.0.get(&key).copied();
                    let found = node.read(partition, Fresh::Latest, read).await;
                    found.map(|found| {
                        let value = found.map(|value| Seen::Value(Value(value), None));
                        Answer::Found(value.unwrap_or(Seen::Absent))
                    })
                }
            };
            let now = process.true_time();
            let mut seen = self.seen();
            if writes && done.is_ok() {
                seen.written.insert(partition, now);
            }
            let ending = match done {
                Ok(answer) => Ending::Done(answer),
                Err(Error::Unknown { .. }) => Ending::Unknown,
                Err(_) => Ending::Failed,
            };
            seen.history.ended(ticket, now, ending);
        }
    }
}

fn version(position: Position) -> WriteVersion {
    let mut version = WriteVersion::default();
    (version.epoch, version.number) = (position.epoch.0, position.seq);
    version
}

#[async_trait]
impl Program for Service {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        self.seen().processes.entry(process.id()).or_default().0 += 1;
        let _running = Running(self, &process);
        let mut options = process
            .options()
            .partitions(PARTITIONS)
            .replication_factor(3);
        if self.goes_on_alone {
            options = options.min_in_sync(1);
        }
        let node = match self.in_memory {
            true => Replica::start_in_memory(options, InMemory::default()).await?,
            false => Replica::start(options, InMemory::default()).await?,
        };
        process.started(node.cluster());
        let number = process.number() * 2;
        tokio::select! {
            () = process.stopped() => {}
            () = node.cluster().left() => {}
            () = self.use_node(&process, &node, number) => {}
            () = self.use_node(&process, &node, number + 1) => {}
        }
        node.shutdown().await;
        Ok(())
    }

    fn check(&self, now: Duration) -> Result<(), Violation> {
        if let Some((id, position)) = self.seen().unseen {
            let detail = format!("the primary of partition {id} did not read its write {position}");
            return Err(Violation::new("reads-see-writes", detail, now));
        }
        if let Some((id, position)) = self.seen().lone {
            let detail = format!("only the primary of partition {id} has the write {position}");
            return Err(Violation::new("enough-copies", detail, now));
        }
        let Some(patience) = self.patience else {
            return Ok(());
        };
        let seen = self.seen();
        let mut written = seen.written.iter();
        let Some((id, at)) = written.find(|(_, at)| now > **at + patience) else {
            return Ok(());
        };
        let detail = format!("no write to partition {id} has succeeded since {at:?}");
        Err(Violation::new("writes-go-on", detail, now))
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        if client.disks_lost() > 0 {
            // The disks of all members of a partition may be lost, and with them its data.
            return Ok(());
        }
        let asked = client.true_time();
        goes_on(&client, "writes-go-on", || {
            let seen = self.seen();
            // A partition without a key is never written to.
            let mut written = seen.written.iter();
            let idle = written.find(|(_, at)| **at <= asked);
            idle.map(|(id, _)| format!("no write to partition {id} succeeds"))
        })
        .await?;
        let seen = self.seen();
        let done = seen.history.operations().iter();
        let done = done
            .filter(|it| matches!(it.outcome, Ending::Done(_)))
            .count();
        if done < 50 {
            let detail = format!("only {done} answers");
            return Err(Violation::new("writes-go-on", detail, client.true_time()));
        }
        match linear::check(&seen.history, STEPS)? {
            Linear::Holds | Linear::Undecided(_) => Ok(()),
        }
    }
}

#[test]
fn every_answer_fits_into_one_order_under_faults() {
    let simulation = Simulation::new(|rng| Service {
        in_memory: rng.chance(300),
        goes_on_alone: rng.chance(300),
        ..Service::default()
    });
    check(simulation.clients(0), 3);
}

/// A primary goes on without a copy that it does not reach, although all other nodes reach that copy.
#[test]
fn writes_go_on_within_two_seconds_after_the_link_between_two_nodes_is_cut() {
    // The first node forms the cluster, so it leads.
    for link in ["from=n1 to=n2", "from=n2 to=n3"] {
        let faults = format!("4s cut {link} both=true lasts=8s");
        let simulation = Simulation::new(|_| Service {
            patience: Some(Duration::from_secs(2)),
            ..Service::default()
        });
        let simulation = simulation.nodes(3).clients(0);
        check(simulation.faults(faults.parse().unwrap()), 1);
    }
}

/// The primary takes writes until it learns that the other copy has died. It must not acknowledge them.
#[test]
fn a_write_is_not_acknowledged_when_its_second_copy_dies_meanwhile() {
    let faults = "4s crash node=2 unsynced=kept operation=0 lasts=3s";
    let simulation = Simulation::new(|_| Service::default()).nodes(2).clients(0);
    check(simulation.faults(faults.parse().unwrap()), 3);
}
