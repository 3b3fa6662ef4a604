//! Runs the protocol on random schedules: real replicas, a small control plane, and a network that
//! delays and loses messages.
//!
//! Every replica must apply the same operations in the same order, whatever fails. A lost
//! acknowledged operation shows as a different operation in its place, or as a log that ends too
//! early. After the last fault, all replicas must converge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit_core::partition::{Joining, Migration, OutOfSync, Partition, Stage};
use clusterkit_core::planted::{Bug, is_on, plant};
use clusterkit_core::time::{Instant, UnixMillis};

use self::flaws::Flaws;
use super::condition::Flaw;
use super::log::Entry;
use super::messages::Sent;
use super::{Append, Assignment, Checkpoint, Mark, NotFollowed, Quorum, ReplicaState, Reply};
use crate::position::Position;

mod control;
mod flaws;
mod schedules;

const P: PartitionId = PartitionId(0);
const WALL: UnixMillis = UnixMillis(1);
const NODES: usize = 4;
const STEPS: usize = 900;
const CALM_EVERY: usize = 300;
/// Rounds after the last fault within which all replicas must converge.
const ROUNDS: usize = 400;

type Verdict = Result<(), String>;

/// A WAL record.
enum Change {
    Log(u64, Vec<Entry>),
    Data(Position, Vec<Entry>),
    Quorum(Option<Quorum>),
    Checkpoint(Checkpoint),
}

#[derive(Clone, Default)]
struct Disk {
    position: Position,
    data: Vec<Entry>,
    log: Vec<Entry>,
    quorum: Option<Quorum>,
    checkpoint: Option<Checkpoint>,
}

#[derive(Default)]
struct Node {
    runs: bool,
    process: u32,
    replica: ReplicaState,
    /// The applied entries: the data of the application.
    data: Vec<Entry>,
    disk: Disk,
    unsaved: Vec<Change>,
    mark: Option<Mark>,
    /// The quorum announcement that was last submitted to the WAL.
    quorum: Option<Quorum>,
    /// Replies that wait for the fsync.
    replies: Vec<Message>,
    /// The version of the record that the node has seen. `None`: the control plane does not know
    /// this process yet.
    seen: Option<usize>,
    /// A snapshot that is being installed: its position, its data, and the log after it.
    snapshot: Option<(Position, Vec<Entry>, Vec<Entry>)>,
    /// The stage and the epoch in which the node follows a primary.
    follows: Option<(StageId, Epoch)>,
    /// The nodes that have not responded yet, and since when.
    unresponsive_since: BTreeMap<RaftId, Instant>,
    /// The requests in flight by their numbers, each with its receiver.
    requests: BTreeMap<u64, (RaftId, Sent)>,
    /// The flaws that cannot be derived from another field.
    flaws: BTreeSet<Flaw>,
    /// Whether the store has half of an operation that the other replicas have applied.
    has_panicked_alone: bool,
}

struct Message {
    from: (usize, u32),
    to: (usize, u32),
    request: u64,
    body: Body,
}

enum Body {
    Append(Append),
    Appended(Sent, Reply),
}

/// What nodes tell the control plane.
enum Report {
    Unreached(usize, Epoch, RaftId),
    Admitted(usize, StageId, Epoch),
}

struct World {
    rng: fastrand::Rng,
    nodes: Vec<Node>,
    /// The record of the partition after each change.
    versions: Vec<Partition>,
    down: [bool; NODES],
    stages: u64,
    requests: u64,
    /// The most requests in flight for one follower: one for a fast peer.
    window: usize,
    messages: Vec<Message>,
    reports: Vec<Report>,
    now: Instant,
    /// The entries that any replica has applied, in order.
    order: Vec<Entry>,
    next_op: u64,
    /// The size of an operation. Logs of large ones are trimmed soon.
    op_bytes: usize,
    /// The percentage of writes that use `Ack::Quorum`.
    quorum_percent: u32,
    /// How many members must be in sync to commit an operation.
    min_in_sync: usize,
    /// The node that primaries do not admit while they can spare it.
    slow: Option<RaftId>,
    /// Whether the next node that starts while it is behind has lost its disk.
    loses_disk: bool,
    /// Whether a disk was restored from a backup.
    is_restored: bool,
    /// Whether to print what happens.
    is_verbose: bool,
    flaws: Flaws,
    /// The combinations of flaws that replicas have had.
    conditions: BTreeSet<Vec<Flaw>>,
}

const fn id(node: usize) -> RaftId {
    RaftId(node as u64 + 1)
}

fn number(node: RaftId) -> usize {
    usize::try_from(node.0).unwrap() - 1
}

impl World {
    fn new(seed: u64, flaws: Flaws) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let first = Partition {
            primary: Some(id(0)),
            replicas: vec![id(1), id(2)],
            epoch: Epoch(1),
            ..Partition::default()
        };
        let node = || Node {
            runs: true,
            replica: ReplicaState::from_wal(Position::default(), Vec::new()),
            seen: Some(0),
            ..Node::default()
        };
        let mut world = Self {
            nodes: (0..NODES).map(|_| node()).collect(),
            versions: vec![first],
            down: [false; NODES],
            stages: 1,
            requests: 0,
            window: if seed % 3 == 2 { 3 } else { 1 },
            messages: Vec::new(),
            reports: Vec::new(),
            now: Instant::ZERO,
            order: Vec::new(),
            next_op: 0,
            op_bytes: [8, 20_000][rng.usize(0..2)],
            quorum_percent: [0, 90, 100][rng.usize(0..3)],
            min_in_sync: [1, 2][usize::from(seed % 2 == 1)],
            slow: (seed % 5 == 4).then_some(id(2)),
            loses_disk: false,
            is_restored: false,
            is_verbose: false,
            flaws,
            conditions: BTreeSet::new(),
            rng,
        };
        for node in 0..NODES {
            world.show(node, 0);
        }
        world
    }

    fn stage(&mut self) -> StageId {
        self.stages += 1;
        StageId(self.stages)
    }

    fn record(&self) -> Partition {
        self.versions[self.versions.len() - 1].clone()
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:?} {}", self.now, what());
        }
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(0..100) < percent
    }

    // The behaviour of a node. These methods mirror `partitions` and `replication`.

    /// Shows a node the given version of the partition's record.
    fn show(&mut self, node: usize, version: usize) {
        let mut record = Assignment::of(&self.versions[version], id(node));
        record.is_below_minimum = record.in_sync < self.min_in_sync;
        record.bypassed = self.slow.filter(|_| record.in_sync > 1);
        self.trace(|| format!("node {node} sees version {version}"));
        let member = &mut self.nodes[node];
        member.seen = Some(version);
        member.replica.set_assignment(record);
        if !member.replica.is_assigned() {
            member.reset_to(Position::default(), Vec::new());
        }
    }

    fn observe(&mut self, node: usize) {
        let newest = self.versions.len() - 1;
        if let Some(seen) = self.nodes[node].seen
            && seen < newest
        {
            let next = self.rng.usize(seen + 1..=newest);
            self.show(node, next);
        }
    }

    /// Applies what is committed, and gives new entries to the disk.
    fn settle(&mut self, node: usize) -> Verdict {
        self.check_condition(node)?;
        let member = &mut self.nodes[node];
        while member.replica.can_apply()
            && member.condition(self.flaws).may_apply()
            && let Some((position, entry)) = member.replica.next_to_apply()
        {
            member.check_apply()?;
            let at = member.data.len();
            if position.seq != at as u64 + 1 {
                return Err(format!("node {node} applies {position} after {at} entries"));
            }
            match self.order.get(at) {
                Some(known) if *known != entry => {
                    let before = known.0;
                    return Err(format!(
                        "{position} on node {node} was of epoch {before} before"
                    ));
                }
                Some(_) => {}
                None => self.order.push(entry.clone()),
            }
            member.data.push(entry);
        }
        if let Some((after, entries, mark)) = member.replica.take_unpersisted() {
            member.unsaved.push(Change::Log(after, entries));
            member.mark = Some(mark);
        }
        member.save_quorum();
        if self.min_in_sync > 1 && self.rng.u32(0..4) == 0 {
            let checkpoint = member.replica.take_checkpoint();
            member.unsaved.extend(checkpoint.map(Change::Checkpoint));
        }
        let is_current = member.seen == Some(self.versions.len() - 1) && !self.is_restored;
        if is_current
            && member.replica.is_established()
            && member.data.len() < self.order.len()
            && member.condition(self.flaws).may_lead()
            && member.condition(self.flaws).may_serve_reads()
        {
            let mut missing = self.order[member.data.len()..].iter();
            if missing.any(|entry| entry.2.is_some()) {
                return Err(format!("node {node} serves reads that lack an operation"));
            }
        }
        Ok(())
    }

    fn write(&mut self, node: usize) {
        let writer = &self.nodes[node];
        if writer.replica.is_primary() && writer.condition(self.flaws).may_lead() {
            self.next_op += 1;
            let mut op = vec![0; self.op_bytes];
            op[..8].copy_from_slice(&self.next_op.to_be_bytes());
            self.nodes[node].replica.append(Some(op.into()), WALL);
            if self.chance(self.quorum_percent) {
                self.nodes[node].replica.mark_quorum_write();
            }
        }
    }

    fn flush(&mut self, node: usize) {
        let member = &mut self.nodes[node];
        for change in member.unsaved.drain(..) {
            member.disk.change(change);
        }
        if let Some(mark) = member.mark.take() {
            member.replica.handle_persisted(mark);
        }
        self.messages.append(&mut member.replies);
    }

    fn send(&mut self, node: usize) {
        let replica = &self.nodes[node].replica;
        let due: Vec<RaftId> = replica
            .followers_to_send()
            .chain(replica.followers_to_notify())
            .collect();
        for to in due {
            let member = &mut self.nodes[node];
            let max_bytes = self.rng.usize(1..4 * self.op_bytes + 100);
            if member
                .requests
                .values()
                .filter(|(receiver, _)| *receiver == to)
                .count()
                < self.window
                && let Some(append) = member.replica.next_append(P, to, max_bytes)
            {
                self.requests += 1;
                member.requests.insert(self.requests, (to, append.sent()));
                member.unresponsive_since.entry(to).or_insert(self.now);
                let process = self.nodes[number(to)].process;
                self.messages.push(Message {
                    from: (node, self.nodes[node].process),
                    to: (number(to), process),
                    request: self.requests,
                    body: Body::Append(append),
                });
            }
        }
    }

    fn deliver(&mut self, message: Message) -> Verdict {
        let Message {
            from,
            to,
            request,
            body,
        } = message;
        let member = &mut self.nodes[to.0];
        if !member.runs || member.process != to.1 {
            return Ok(());
        }
        match body {
            Body::Append(append) => {
                let sent = append.sent();
                let reply = if member.snapshot.is_some() {
                    Reply::Later
                } else {
                    member.replica.handle_append(append)
                };
                let message = Message {
                    from: to,
                    to: from,
                    request,
                    body: Body::Appended(sent, reply),
                };
                if is_on(Bug::HeldBeforeFsync) {
                    self.messages.push(message);
                } else {
                    member.replies.push(message);
                }
                self.trace(|| format!("node {} answers node {}: {sent:?} {reply:?}", to.0, from.0));
                self.settle(to.0)
            }
            Body::Appended(sent, reply) => {
                member.requests.remove(&request);
                member.unresponsive_since.remove(&id(from.0));
                let epoch = member.replica.epoch();
                if !member
                    .replica
                    .handle_reply(id(from.0), sent, reply, self.now)
                {
                    self.reports
                        .push(Report::Unreached(to.0, epoch, id(from.0)));
                }
                self.settle(to.0)
            }
        }
    }

    fn report(&mut self, node: usize) {
        let member = &mut self.nodes[node];
        for (epoch, other) in member
            .replica
            .take_lagging(&member.unresponsive_since, self.now)
        {
            self.reports.push(Report::Unreached(node, epoch, other));
        }
    }

    /// Takes one catch-up step on a node outside the ISR.
    fn catch_up(&mut self, node: usize) -> Verdict {
        let is_lost = self.chance(10);
        let member = &mut self.nodes[node];
        if let Some((position, data, log)) = member.snapshot.take() {
            member.reset_to(position, data);
            member.replica.merge_entries(position, log);
            return Ok(());
        }
        let stage = member
            .replica
            .assignment
            .catching_up
            .get(&id(node))
            .copied();
        let (Some(stage), Some(seen)) = (stage, member.seen) else {
            return Ok(());
        };
        let needs_snapshot = member.condition(self.flaws).needs_snapshot();
        if let Some((followed, epoch)) = member.follows
            && !needs_snapshot
            && (followed, epoch) == (stage, member.replica.epoch())
        {
            if member.replica.is_admitted(stage, epoch) {
                self.reports.push(Report::Admitted(node, stage, epoch));
            }
            return Ok(());
        }
        let primary = self.versions[seen].primary.map(number);
        let primary = primary.filter(|candidate| self.nodes[*candidate].runs && *candidate != node);
        let Some(primary) = primary else {
            return Ok(());
        };
        self.flush(node);
        let ends = self.nodes[node].replica.applied_and_last();
        let from = &mut self.nodes[primary];
        let followed = if needs_snapshot {
            Err(NotFollowed::NeedsData)
        } else {
            let (applied, last) = ends;
            from.replica.handle_follow(id(node), stage, applied, last)
        };
        let is_source = self.is_source(primary)?;
        self.trace(|| format!("node {node} with {ends:?} asks node {primary}: {followed:?}"));
        let from = &mut self.nodes[primary];
        match followed {
            _ if is_lost => {}
            Ok(epoch) => self.nodes[node].follows = Some((stage, epoch)),
            Err(NotFollowed::NeedsData) if is_source => {
                let is_halted = from.condition(self.flaws).is_halted();
                if let Ok(position) = from.replica.pin_log(id(node), stage, is_halted, self.now) {
                    let data = from.data.clone();
                    let log = from.replica.entries_after(position, usize::MAX);
                    let log = log.filter(|_| position < ends.1).unwrap_or_default();
                    self.trace(|| {
                        format!("node {node} copies the data of {primary} as of {position}")
                    });
                    self.nodes[node].snapshot = Some((position, data, log));
                }
            }
            Err(_) => {}
        }
        self.settle(primary)
    }

    /// Reconciles the log of a new primary with those of the other members.
    fn reconcile(&mut self, node: usize) -> Verdict {
        let member = &self.nodes[node];
        let (true, Some(seen)) = (member.replica.needs_reconciliation(), member.seen) else {
            return Ok(());
        };
        let epoch = member.replica.epoch();
        let members: Vec<usize> = self.versions[seen].members().map(number).collect();
        let others: Vec<usize> = members
            .into_iter()
            .filter(|member| *member != node)
            .collect();
        if self.is_restored && others.iter().any(|other| !self.nodes[*other].runs) {
            return Ok(());
        }
        let mut newest = (self.nodes[node].replica.last(), node);
        let mut responded = 0;
        let mut intact = 0;
        for other in others {
            let is_lost = !self.is_restored && self.chance(30);
            let other_node = &mut self.nodes[other];
            if !other_node.runs || is_lost {
                continue;
            }
            let last = if other_node.snapshot.is_some() {
                Some(Position::default())
            } else {
                other_node.replica.handle_compare(epoch)
            };
            let Some(last) = last else { return Ok(()) };
            newest = newest.max((last, other));
            responded += 1;
            intact += usize::from(other_node.snapshot.is_none() && other_node.replica.is_intact());
        }
        if !self.nodes[node].replica.has_read_quorum(responded, intact) {
            return Ok(());
        }
        let (last, other) = newest;
        if other != node && last > self.nodes[node].replica.last() {
            let (applied, mine) = self.nodes[node].replica.applied_and_last();
            let source = &self.nodes[other];
            let known = [mine, applied].into_iter();
            let mut known =
                known.filter_map(|end| Some((end, source.replica.entries_after(end, usize::MAX)?)));
            let (end, entries) = match known.next() {
                Some(known) => known,
                None if !self.is_source(other)? => return Ok(()),
                None => {
                    let position = source.replica.applied();
                    let data = source.data.clone();
                    let entries = source
                        .replica
                        .entries_after(position, usize::MAX)
                        .unwrap_or_default();
                    self.nodes[node].reset_to(position, data);
                    (position, entries)
                }
            };
            self.nodes[node].replica.merge_entries(end, entries);
        }
        self.trace(|| format!("node {node} has compared its copy: node {other} has {last}"));
        self.nodes[node].replica.finish_reconciliation();
        self.settle(node)
    }

    fn crash(&mut self, node: usize) {
        self.trace(|| format!("node {node} crashes"));
        let member = &mut self.nodes[node];
        *member = Node {
            process: member.process + 1,
            disk: member.disk.clone(),
            ..Node::default()
        };
    }

    /// Interrupts takeovers, which random faults rarely hit. It replaces a primary before that
    /// primary has committed its no-op entry, or crashes a primary that has just applied entries of
    /// its predecessors beyond the first `known` entries.
    fn interrupt_takeover(&mut self, known: usize) {
        let applied = self.order.get(known).map(Entry::epoch);
        for node in 0..NODES {
            let Node { replica, data, .. } = &self.nodes[node];
            let has_inherited =
                data.len() > known && applied.is_some_and(|epoch| epoch < replica.epoch());
            let is_new = replica.is_primary() && !replica.is_established();
            if has_inherited && self.chance(50) {
                self.crash(node);
            } else if is_new && self.rng.u32(0..150) == 0 {
                self.mark_down(node);
            }
        }
    }

    /// Starts a new process of a node that has crashed.
    fn start(&mut self, node: usize) {
        if self.loses_disk && self.record().is_behind(id(node)) && self.down[node] {
            self.loses_disk = false;
            self.nodes[node].disk = Disk::default();
            self.distrust(node);
        }
        let disk = &self.nodes[node].disk;
        self.trace(|| {
            format!(
                "node {node} starts after {} with {} entries",
                disk.position,
                disk.log.len()
            )
        });
        let member = &mut self.nodes[node];
        (member.runs, member.data) = (true, member.disk.data.clone());
        member.replica = ReplicaState::from_wal(member.disk.position, member.disk.log.clone());
        if !self.is_restored {
            member.replica.mark_unclean();
        }
        member.quorum = member.disk.quorum;
        member.replica.set_quorum(member.quorum);
        member.replica.restore_checkpoint(member.disk.checkpoint);
    }

    /// Shuts all nodes down gracefully, and restores the disk of one of them from a backup.
    fn restore(&mut self, old: &Disk, node: usize) {
        for other in 0..NODES {
            self.flush(other);
            self.crash(other);
        }
        self.nodes[node].disk = old.clone();
        self.is_restored = true;
        for node in 0..NODES {
            self.start(node);
        }
    }

    fn step(&mut self) -> Verdict {
        self.now = self.now + Duration::from_millis(self.rng.u64(0..12));
        let node = self.rng.usize(0..NODES);
        self.change_flaws(node);
        if !self.nodes[node].runs {
            if self.chance(8) {
                self.start(node);
            } else if self.chance(20) {
                self.mark_down(node);
            }
            return Ok(());
        }
        if self.nodes[node].seen.is_none() {
            self.mark_up(node, true);
            return self.settle(node);
        }
        match self.rng.u32(0..100) {
            0..=14 => self.write(node),
            15..=29 => self.send(node),
            30..=54 if !self.messages.is_empty() => {
                let next = self.rng.usize(0..self.messages.len());
                let message = self.messages.swap_remove(next);
                return self.deliver(message);
            }
            55..=56 if !self.messages.is_empty() => {
                // The sender times out. The message may still arrive later.
                let next = self.rng.usize(0..self.messages.len());
                for sender in &mut self.nodes {
                    sender.time_out(|request| request == self.messages[next].request);
                }
                if self.chance(50) {
                    self.messages.swap_remove(next);
                }
            }
            57..=69 => self.flush(node),
            70..=76 => self.observe(node),
            77..=81 => self.report(node),
            82..=87 => self.catch_up(node)?,
            88..=90 => self.reconcile(node)?,
            91..=94 if !self.reports.is_empty() => {
                let next = self.rng.usize(0..self.reports.len());
                let report = self.reports.swap_remove(next);
                self.take_report(&report);
            }
            95..=96 => self.place(),
            97 if self.chance(40) => self.crash(node),
            // The power fails.
            97 if self.chance(15) => (0..NODES).for_each(|node| self.crash(node)),
            // A node that is only cut off from the Raft leader keeps running.
            98 if self.chance(30) => self.mark_down(node),
            99 => self.mark_up(node, false),
            _ => {}
        }
        self.settle(node)
    }

    /// Lets everything happen in order, without further faults. The node `slow` gets no messages.
    fn round(&mut self, slow: Option<usize>) -> Verdict {
        self.now = self.now + Duration::from_millis(30);
        for node in 0..NODES {
            self.end_flaws(node, 100);
            if !self.nodes[node].runs {
                self.start(node);
            }
            let is_new = self.nodes[node].seen.is_none();
            self.mark_up(node, is_new);
            self.show(node, self.versions.len() - 1);
            self.nodes[node].time_out(|_| true);
            self.reconcile(node)?;
            self.catch_up(node)?;
            self.settle(node)?;
            self.send(node);
            self.flush(node);
            self.settle(node)?;
            self.report(node);
        }
        for message in std::mem::take(&mut self.messages) {
            if Some(message.to.0) != slow {
                self.deliver(message)?;
            }
        }
        for report in std::mem::take(&mut self.reports) {
            self.take_report(&report);
        }
        Ok(())
    }

    /// Lets the primary write for a while without faults. The last operations do not reach one of
    /// the nodes.
    fn calm(&mut self) -> Verdict {
        let slow = self.rng.usize(0..NODES);
        let rounds = self.rng.usize(8..30);
        for left in (0..rounds).rev() {
            if left < 12 {
                (0..NODES).for_each(|node| self.write(node));
            }
            self.round((left < 9).then_some(slow))?;
        }
        if self.chance(50) {
            for node in (0..NODES).filter(|node| *node != slow) {
                self.crash(node);
            }
        }
        Ok(())
    }

    fn is_healed(&self) -> bool {
        let record = self.record();
        let has_converged = |node: RaftId| {
            self.is_sound(node) && self.nodes[number(node)].data.len() == self.order.len()
        };
        let primary = record.primary.map(|node| &self.nodes[number(node)].replica);
        primary.is_some_and(|replica| {
            replica.is_primary_in(record.epoch)
                && replica.is_established()
                && replica.is_fully_replicated()
        }) && record.behind.is_empty()
            && record.members().all(has_converged)
    }
}

impl Node {
    fn time_out(&mut self, is_due: impl Fn(u64) -> bool) {
        for (_, (receiver, sent)) in self.requests.extract_if(.., |request, _| is_due(*request)) {
            self.replica.handle_no_reply(receiver, sent);
        }
    }

    fn save_quorum(&mut self) {
        if self.quorum != self.replica.quorum() {
            self.quorum = self.replica.quorum();
            self.unsaved.push(Change::Quorum(self.quorum));
        }
    }

    fn reset_to(&mut self, position: Position, data: Vec<Entry>) {
        self.replica.reset_to(position);
        self.data = data;
        self.follows = None;
        self.flaws.clear();
        self.has_panicked_alone = false;
        let data = self.data.clone();
        self.unsaved.push(Change::Data(position, data));
    }
}

impl Disk {
    fn change(&mut self, change: Change) {
        match change {
            Change::Log(after, entries) => {
                let kept = after.saturating_sub(self.position.seq);
                self.log.truncate(usize::try_from(kept).unwrap());
                self.log.extend(entries);
            }
            Change::Data(position, data) => {
                *self = Self {
                    position,
                    data,
                    log: Vec::new(),
                    quorum: self.quorum,
                    checkpoint: None,
                };
            }
            Change::Quorum(quorum) => self.quorum = quorum,
            Change::Checkpoint(checkpoint) => self.checkpoint = Some(checkpoint),
        }
    }
}
