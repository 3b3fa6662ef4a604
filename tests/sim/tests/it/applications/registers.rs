//! Registers on replicated partitions under the faults of the simulator. The history must be
//! linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_replica::{Ack, Error, Fresh, Position, Replica, State, Write, Written};
use clusterkit_sim::check::linear::{self, Linear};
use clusterkit_sim::check::{ClientCall, History, Outcome, Response, Seen, Value, WriteVersion};
use clusterkit_sim::{Process, Program, ProgramError, SimClient, Simulation, Violation};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};

use super::{await_progress, check};
use crate::file_store::Files;

const PARTITIONS: u32 = 4;
const KEYS: u64 = 8;
/// The time by which a cluster without faults has created its replicas.
const STARTED: Duration = Duration::from_millis(3_500);
/// The maximum number of states that the linearizability checker examines per key.
const STEPS: u64 = 100_000;

/// One partition: the value of each key, the position of the last write, and the number of writes.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Registers(BTreeMap<u64, u64>, Position, u64);

#[derive(Serialize, Deserialize)]
struct Set(u64, u64);

impl State for Registers {
    type Op = Set;
    type Answer = ();

    fn apply(&mut self, write: Write<Set>) {
        let Set(key, value) = write.op;
        self.0.insert(key, value);
        self.1 = write.position;
        self.2 += 1;
    }
}

/// What all nodes together have seen.
#[derive(Default)]
struct Observations {
    history: History,
    /// When a write to each partition was acknowledged last.
    written: BTreeMap<PartitionId, Duration>,
    next: u64,
    /// The writes to each partition that were acknowledged by more than the primary, and when.
    acknowledged: BTreeMap<PartitionId, Vec<(Duration, Position)>>,
    /// A read that was staler than its staleness bound allowed.
    too_old: Option<String>,
    /// A write that a later read on the same primary did not see.
    unseen: Option<(PartitionId, Position)>,
    /// For each node, how many of its processes run (two if its directory was copied), and when the
    /// last one ended.
    processes: BTreeMap<String, (u32, Duration)>,
    /// A write that needed two replicas, and was acknowledged with one.
    lone: Option<(PartitionId, Position)>,
    /// The longest time that a write has taken after the start of the cluster.
    slowest: Duration,
    /// The number of writes that had been applied at each position.
    counts: BTreeMap<(PartitionId, Position), u64>,
    /// A position at which two replicas had applied different numbers of writes.
    uneven: Option<(PartitionId, Position)>,
}

/// Records the end of a process when it is dropped, which also happens in a crash.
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
    seens: Mutex<Observations>,
    /// Whether the replicas are only in memory.
    in_memory: bool,
    /// Whether the last in-sync replica accepts writes with `Ack::All`.
    goes_on_alone: bool,
    /// Whether all writes use `Ack::Quorum`.
    only_quorum: bool,
    /// Whether all writes use `Ack::Primary`, and no fault excuses their loss.
    only_primary: bool,
    /// The number of operations after which the store persists its data itself, or 0 if it never
    /// does.
    keeps_every: u64,
    /// The longest time that may pass without a write to a partition.
    patience: Option<Duration>,
    /// The longest time that a write may take after the start of the cluster.
    write_limit: Option<Duration>,
}

type Node = Replica<Files<Registers>>;

impl Service {
    fn seen(&self) -> MutexGuard<'_, Observations> {
        self.seens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that a primary reads the write that it has acknowledged alone, as long as it stays
    /// the primary.
    async fn read_back(&self, node: &Node, partition: PartitionId, written: Position) {
        let last = node
            .read(partition, Fresh::Latest, |registers| registers.1)
            .await;
        let token = node.cluster().ownership(partition);
        if last.is_ok_and(|last| last < written)
            && token.is_ok_and(|token| token.epoch() == written.epoch)
        {
            self.seen().unseen = Some((partition, written));
        }
    }

    /// Checks that a node with another replica has been running at some time since `began`, when
    /// the acknowledged write started.
    fn count_copies(&self, node: &Node, written: (PartitionId, Position), began: Duration) {
        let topology = node.cluster().topology();
        let mut seen = self.seen();
        let copies = topology
            .members(written.0)
            .chain(topology.joining(written.0));
        let processes = copies.filter_map(|member| seen.processes.get(member.id.as_str()));
        let running = processes.filter(|(count, ended)| *count > 0 || *ended >= began);
        if running.count() < topology.members(written.0).count().min(2) {
            seen.lone = Some(written);
        }
    }

    /// Checks that the replica on `node` has applied as many writes as every other one at the same
    /// position.
    fn count_writes(&self, node: &Node, partition: PartitionId) {
        let read = node.read(partition, Fresh::After(Position::START), |registers| {
            (registers.1, registers.2)
        });
        if let Some(Ok((position, count))) = read.now_or_never() {
            let mut seen = self.seen();
            if *seen.counts.entry((partition, position)).or_insert(count) != count {
                seen.uneven = Some((partition, position));
            }
        }
    }

    /// Checks that reads of the replica on `node` are no staler than their staleness bound allows.
    async fn read_copies(&self, process: &Process, node: &Node) {
        let mut pace = tokio::time::interval(Duration::from_millis(100));
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            pace.tick().await;
            let partition = PartitionId(fastrand::u32(0..PARTITIONS));
            let age = Duration::from_millis(fastrand::u64(0..3) * 200);
            let now = process.true_time();
            let known = self.seen().acknowledged.get(&partition).and_then(|all| {
                // The clock of the node may be slow.
                all.iter().rfind(|(at, _)| *at + 2 * age < now).copied()
            });
            let Some((_, written)) = known else { continue };
            let fresh = if fastrand::bool() {
                Fresh::Within(age)
            } else {
                Fresh::After(written)
            };
            if let Ok(last) = node.read(partition, fresh, |registers| registers.1).await
                && last < written
            {
                let id = process.id();
                self.seen().too_old = Some(format!(
                    "at {now:?}, {id} reads partition {partition} {fresh:?} and finds {last}, not \
                     {written}"
                ));
            }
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
            self.count_writes(node, partition);
            // A read waits for the followers, and a handover waits for the read.
            let only_writes = self.only_primary && process.true_time() < Duration::from_secs(5);
            let writes = only_writes || fastrand::bool();
            let ticket = {
                let mut seen = self.seen();
                seen.next += 1;
                let value = Value(seen.next);
                let call = if writes {
                    ClientCall::Write(value)
                } else {
                    ClientCall::Read { fresh: true }
                };
                (
                    seen.history
                        .invoke(client, &name, call, process.true_time()),
                    value,
                )
            };
            let (ticket, value) = ticket;
            let done = if writes {
                let ack = match fastrand::u32(0..40) {
                    _ if self.only_quorum => Ack::Quorum,
                    _ if self.only_primary => Ack::Primary,
                    // Such writes are rare here: each of them may take effect later, which makes
                    // the linearizability check slower.
                    0 => Ack::Primary,
                    1..=9 => Ack::Quorum,
                    _ => Ack::All,
                };
                let began = process.true_time();
                let written = node.write_with(partition, Set(key, value.0), ack).await;
                if began > STARTED {
                    let mut seen = self.seen();
                    seen.slowest = seen.slowest.max(process.true_time() - began);
                }
                if let Ok(written) = &written
                    && (ack == Ack::Quorum || (ack == Ack::All && !self.goes_on_alone))
                {
                    self.count_copies(node, (partition, written.position), began);
                }
                match written {
                    // A write that only the primary has acknowledged can be lost with the primary.
                    Ok(Written { position, .. }) if ack == Ack::Primary && !self.only_primary => {
                        self.read_back(node, partition, position).await;
                        Err(Error::Unknown {
                            partition,
                            position,
                        })
                    }
                    written => {
                        written.map(|written| Response::Written(Some(version(written.position))))
                    }
                }
            } else {
                let read = |registers: &Registers| registers.0.get(&key).copied();
                let found = node.read(partition, Fresh::Latest, read).await;
                found.map(|found| {
                    let value = found.map(|value| Seen::Value(Value(value), None));
                    Response::Found(value.unwrap_or(Seen::Absent))
                })
            };
            let now = process.true_time();
            let mut seen = self.seen();
            if writes && done.is_ok() {
                seen.written.insert(partition, now);
            }
            if let Ok(Response::Written(Some(version))) = done {
                let epoch = Epoch(version.epoch);
                let seq = version.number;
                let all = seen.acknowledged.entry(partition).or_default();
                all.push((now, Position { epoch, seq }));
            }
            let ending = match done {
                Ok(answer) => Outcome::Done(answer),
                Err(Error::Unknown { .. }) => Outcome::Unknown,
                Err(_) => Outcome::Failed,
            };
            seen.history.ended(ticket, now, ending);
        }
    }
}

fn version(position: Position) -> WriteVersion {
    WriteVersion {
        epoch: position.epoch.0,
        number: position.seq,
    }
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
        if self.only_primary {
            // With more partitions, the primaries of one node are spread over both other nodes.
            options = options.partitions(3 * PARTITIONS);
        }
        let store = Files::open(process.directory(), PARTITIONS, self.keeps_every)?;
        let node = if self.in_memory {
            Replica::start_in_memory(options, store).await?
        } else {
            Replica::start(options, store).await?
        };
        process.started(node.cluster());
        let number = process.number() * 2;
        tokio::select! {
            () = process.stopped() => {}
            () = node.cluster().left() => {}
            () = self.read_copies(&process, &node) => {}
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
        let slowest = self.seen().slowest;
        if self.write_limit.is_some_and(|limit| slowest > limit) {
            return Err(Violation::new(
                "writes-go-on",
                format!("a write took {slowest:?}"),
                now,
            ));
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
        if client.may_have_lost_data() {
            client
                .observer()
                .skipped(format_args!("registers: the faults have destroyed data"));
            return Ok(());
        }
        if let Some((id, position)) = self.seen().uneven {
            let detail = format!(
                "two copies of partition {id} have applied different writes up to {position}"
            );
            return Err(Violation::new("applied-once", detail, client.true_time()));
        }
        if let Some(detail) = self.seen().too_old.take()
            && client.clocks_are_kept()
        {
            return Err(Violation::new("reads-are-new", detail, client.true_time()));
        }
        for (id, all) in &self.seen().acknowledged {
            // A later write hides the loss of an earlier write from all reads, but it reuses the
            // sequence number of the lost write.
            let mut numbers = BTreeSet::new();
            if let Some((at, position)) = all
                .iter()
                .find(|(_, position)| !numbers.insert(position.seq))
            {
                let detail = format!("{position} of partition {id} replaces an acknowledged write");
                return Err(Violation::new("no-write-is-lost", detail, *at));
            }
        }
        let asked = client.true_time();
        await_progress(&client, "writes-go-on", || {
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
            .filter(|operation| matches!(operation.outcome, Outcome::Done(_)))
            .count();
        if done < 50 {
            let detail = format!("only {done} answers");
            return Err(Violation::new("writes-go-on", detail, client.true_time()));
        }
        if let Linear::Undecided(keys) = linear::check(&seen.history, STEPS)? {
            let check = format_args!("linearizability of {keys:?}");
            client.observer().undecided(check);
        }
        Ok(())
    }
}

#[test]
fn the_history_is_linearizable_under_faults() {
    let simulation = Simulation::new(|rng| Service {
        in_memory: rng.chance(300),
        goes_on_alone: rng.chance(300),
        only_quorum: rng.chance(400),
        keeps_every: rng.within(0..=1) * rng.within(1..=40),
        ..Service::default()
    });
    check(simulation.clients(0), 3);
}

/// A primary removes a follower that it cannot reach from the ISR, although all other nodes reach
/// that follower.
#[test]
fn writes_resume_within_two_seconds_after_the_link_between_two_nodes_is_cut() {
    // The first node bootstraps the cluster, so it is the Raft leader.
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

/// Two replicas that cannot reach each other are all that is left of a partition, and only one of
/// them may have the last write.
#[test]
fn writes_continue_while_a_link_is_cut_and_the_third_replica_is_dead() {
    for (only_quorum, dead) in [(false, 4), (true, 4), (true, 5)] {
        let faults = format!(
            "4s cut from=n2 to=n3 both=true lasts=9s\n4.1s crash node={dead} unsynced=lost \
             operation=0 lasts=8.9s"
        );
        let simulation = Simulation::new(move |_| Service {
            only_quorum,
            patience: Some(Duration::from_secs(6)),
            ..Service::default()
        });
        let simulation = simulation.nodes(5).clients(0);
        check(simulation.faults(faults.parse().unwrap()), 1);
    }
}

/// The primary accepts writes until it learns that the other replica has died. It must not
/// acknowledge them.
#[test]
fn a_write_is_not_acknowledged_when_its_second_replica_dies_meanwhile() {
    let faults = "4s crash node=2 unsynced=kept operation=0 lasts=3s";
    let simulation = Simulation::new(|_| Service::default()).nodes(2).clients(0);
    check(simulation.faults(faults.parse().unwrap()), 3);
}

/// With `Ack::All`, writes would wait for half a second, until the follower is reported as lagging.
#[test]
fn a_quorum_write_does_not_wait_for_a_replica_that_is_cut_off() {
    let faults = "4s cut from=n2 to=n3 both=true lasts=3s";
    let simulation = Simulation::new(|_| Service {
        only_quorum: true,
        write_limit: Some(Duration::from_millis(250)),
        ..Service::default()
    });
    let simulation = simulation.nodes(3).clients(0);
    check(simulation.faults(faults.parse().unwrap()), 1);
}

/// Each of the two other nodes in turn lacks acknowledged writes when their primary dies, and still
/// counts as in sync.
#[test]
fn a_new_primary_adopts_what_only_a_quorum_had() {
    for slow in ["n1", "n3"] {
        let faults = format!(
            "4s cut from=n2 to={slow} both=true lasts=1s\n4.3s crash node=2 unsynced=kept \
             operation=0 lasts=5s"
        );
        let simulation = Simulation::new(|_| Service {
            only_quorum: true,
            ..Service::default()
        });
        let simulation = simulation.nodes(3).clients(0);
        check(simulation.faults(faults.parse().unwrap()), 2);
    }
}

/// The successor lacks the last writes when the handover begins.
#[test]
fn a_handover_loses_nothing_that_only_the_primary_has_acknowledged() {
    for node in [2, 3] {
        let faults = format!(
            "4s cut from=n2 to=n3 both=true lasts=0.4s\n4.2s handover node={node} force=false \
             lasts=2s"
        );
        let simulation = Simulation::new(|_| Service {
            only_primary: true,
            ..Service::default()
        });
        let simulation = simulation.nodes(3).clients(0);
        check(simulation.faults(faults.parse().unwrap()), 2);
    }
}
