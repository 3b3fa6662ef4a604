//! Runs the rules on random schedules: real copies, a small control plane, and a network that delays and loses messages.
//!
//! Every copy must apply the same operations in the same order, whatever fails. A lost acknowledged operation shows as a
//! different one in its place, or as a log that ends too early. After the last fault, all copies must become the same.

use clusterkit_core::planted::{Bug, is_on, plant};
use std::collections::BTreeSet;

use clusterkit_core::partition::{Behind, Joining, Migration, Partition, Stage};

use super::*;

mod control;

const P: PartitionId = PartitionId(0);
const WALL: UnixMillis = UnixMillis(1);
const NODES: usize = 4;
const STEPS: usize = 900;
const CALM_EVERY: usize = 300;
/// Rounds after the last fault in which all copies must become the same.
const ROUNDS: usize = 400;

type Broken = Result<(), String>;

/// What has changed on a disk.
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
    copy: Copy,
    /// The applied entries: the data of the program.
    data: Vec<Entry>,
    disk: Disk,
    unsaved: Vec<Change>,
    mark: Option<Mark>,
    /// What the disk was given last.
    quorum: Option<Quorum>,
    /// Answers that wait for the disk.
    answers: Vec<Message>,
    /// The version of the record that the node has seen. `None`: the start of the process is not in the log yet.
    seen: Option<usize>,
    /// Data that the node is copying, as of a position, and the log after it.
    taken: Option<(Position, Vec<Entry>, Vec<Entry>)>,
    /// The stage and the epoch in which the node follows a primary.
    follows: Option<(StageId, Epoch)>,
    /// The nodes that have not answered yet, and since when.
    asked: BTreeMap<RaftId, Instant>,
    busy: BTreeSet<usize>,
}

struct Message {
    from: (usize, u32),
    to: (usize, u32),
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
    messages: Vec<Message>,
    reports: Vec<Report>,
    now: Instant,
    /// What was applied anywhere.
    order: Vec<Entry>,
    next_op: u64,
    /// The size of an operation. Logs of large ones are trimmed soon.
    op_bytes: usize,
    /// How many of 100 writes wait only for a majority.
    for_majority: u32,
    /// How many members must be in sync to commit an operation.
    min_in_sync: usize,
    /// Whether the next node that starts while it is behind has lost its disk.
    loses_disk: bool,
    /// Whether a disk was replaced by an old copy of itself.
    is_restored: bool,
    /// Whether to print what happens.
    is_told: bool,
}

const fn id(node: usize) -> RaftId {
    RaftId(node as u64 + 1)
}

fn number(node: RaftId) -> usize {
    usize::try_from(node.0).unwrap() - 1
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let first = Partition {
            primary: Some(id(0)),
            replicas: vec![id(1), id(2)],
            epoch: Epoch(1),
            ..Partition::default()
        };
        let node = || Node {
            runs: true,
            copy: Copy::on_disk(Position::default(), Vec::new()),
            seen: Some(0),
            ..Node::default()
        };
        let mut world = Self {
            nodes: (0..NODES).map(|_| node()).collect(),
            versions: vec![first],
            down: [false; NODES],
            stages: 1,
            messages: Vec::new(),
            reports: Vec::new(),
            now: Instant::ZERO,
            order: Vec::new(),
            next_op: 0,
            op_bytes: [8, 20_000][rng.usize(0..2)],
            for_majority: [0, 90, 100][rng.usize(0..3)],
            min_in_sync: [1, 2][usize::from(seed % 2 == 1)],
            loses_disk: false,
            is_restored: false,
            is_told: false,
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

    fn tell(&self, what: impl FnOnce() -> String) {
        if self.is_told {
            println!("{:?} {}", self.now, what());
        }
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(0..100) < percent
    }

    // A node. `engine`, `links`, `catch_up` and `compare` do the same.

    /// Shows a node the record in this version.
    fn show(&mut self, node: usize, version: usize) {
        let mut record = Record::of(&self.versions[version], id(node));
        record.is_below_minimum = record.in_sync < self.min_in_sync;
        self.tell(|| format!("node {node} sees version {version}"));
        let it = &mut self.nodes[node];
        it.seen = Some(version);
        it.copy.take_record(record, WALL);
        if !it.copy.takes_part() {
            it.restart_at(Position::default(), Vec::new());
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
    fn settle(&mut self, node: usize) -> Broken {
        let it = &mut self.nodes[node];
        while let Some((position, entry)) = it.copy.next_to_apply() {
            let at = it.data.len();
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
            it.data.push(entry);
        }
        if let Some((after, entries, mark)) = it.copy.unsaved() {
            it.unsaved.push(Change::Log(after, entries));
            it.mark = Some(mark);
        }
        it.save_quorum();
        if self.min_in_sync > 1 && self.rng.u32(0..4) == 0 {
            let checkpoint = it.copy.take_checkpoint();
            it.unsaved.extend(checkpoint.map(Change::Checkpoint));
        }
        let is_current = it.seen == Some(self.versions.len() - 1) && !self.is_restored;
        if is_current && it.copy.is_established() && it.data.len() < self.order.len() {
            let mut missing = self.order[it.data.len()..].iter();
            if missing.any(|entry| entry.2.is_some()) {
                return Err(format!("node {node} serves reads that lack an operation"));
            }
        }
        Ok(())
    }

    fn write(&mut self, node: usize) {
        if self.nodes[node].copy.is_primary() {
            self.next_op += 1;
            let mut op = vec![0; self.op_bytes];
            op[..8].copy_from_slice(&self.next_op.to_be_bytes());
            self.nodes[node].copy.push(Some(op.into()), WALL);
            if self.chance(self.for_majority) {
                self.nodes[node].copy.wait_for_majority();
            }
        }
    }

    fn flush(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        for change in it.unsaved.drain(..) {
            it.disk.change(change);
        }
        if let Some(mark) = it.mark.take() {
            it.copy.handle_stored(mark);
        }
        self.messages.append(&mut it.answers);
    }

    fn send(&mut self, node: usize) {
        let copy = &self.nodes[node].copy;
        let due: Vec<RaftId> = copy.lacking().chain(copy.untold()).collect();
        for to in due {
            let it = &mut self.nodes[node];
            let max_bytes = self.rng.usize(1..4 * self.op_bytes + 100);
            if !it.busy.contains(&number(to))
                && let Some(append) = it.copy.next_append(P, to, max_bytes)
            {
                it.busy.insert(number(to));
                it.asked.entry(to).or_insert(self.now);
                let process = self.nodes[number(to)].process;
                self.messages.push(Message {
                    from: (node, self.nodes[node].process),
                    to: (number(to), process),
                    body: Body::Append(append),
                });
            }
        }
    }

    fn deliver(&mut self, message: Message) -> Broken {
        let Message { from, to, body } = message;
        let it = &mut self.nodes[to.0];
        if !it.runs || it.process != to.1 {
            return Ok(());
        }
        match body {
            Body::Append(append) => {
                let sent = append.sent();
                let reply = match it.taken.is_some() {
                    true => Reply::Later,
                    false => it.copy.handle_append(append),
                };
                let answer = Message {
                    from: to,
                    to: from,
                    body: Body::Appended(sent, reply),
                };
                match is_on(Bug::HeldBeforeFsync) {
                    true => self.messages.push(answer),
                    false => it.answers.push(answer),
                }
                self.tell(|| format!("node {} answers node {}: {sent:?} {reply:?}", to.0, from.0));
                self.settle(to.0)
            }
            Body::Appended(sent, reply) => {
                it.busy.remove(&from.0);
                it.asked.remove(&id(from.0));
                let epoch = it.copy.epoch();
                if !it.copy.handle_reply(id(from.0), sent, reply, self.now) {
                    self.reports
                        .push(Report::Unreached(to.0, epoch, id(from.0)));
                }
                self.settle(to.0)
            }
        }
    }

    fn report(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        for (epoch, other) in it.copy.stuck(&it.asked, self.now) {
            self.reports.push(Report::Unreached(node, epoch, other));
        }
    }

    /// Goes on with the copy of a node that is not in sync.
    fn catch_up(&mut self, node: usize) -> Broken {
        let is_lost = self.chance(10);
        let it = &mut self.nodes[node];
        if let Some((position, data, log)) = it.taken.take() {
            it.restart_at(position, data);
            it.copy.take_over(position, log);
            return Ok(());
        }
        let stage = it.copy.record.copying.get(&id(node)).copied();
        let (Some(stage), Some(seen)) = (stage, it.seen) else {
            return Ok(());
        };
        if let Some((followed, epoch)) = it.follows
            && (followed, epoch) == (stage, it.copy.epoch())
        {
            if it.copy.is_admitted(stage, epoch) {
                self.reports.push(Report::Admitted(node, stage, epoch));
            }
            return Ok(());
        }
        let primary = self.versions[seen].primary.map(number);
        let primary = primary.filter(|it| self.nodes[*it].runs && *it != node);
        let Some(primary) = primary else {
            return Ok(());
        };
        self.flush(node);
        let ends = self.nodes[node].copy.ends();
        let from = &mut self.nodes[primary];
        let followed = from.copy.follow(id(node), stage, ends);
        self.tell(|| format!("node {node} with {ends:?} asks node {primary}: {followed:?}"));
        let from = &mut self.nodes[primary];
        match followed {
            _ if is_lost => {}
            Ok(epoch) => self.nodes[node].follows = Some((stage, epoch)),
            Err(NotFollowed::NeedsData) => {
                if let Ok(position) = from.copy.pin(id(node), stage, self.now) {
                    let data = from.data.clone();
                    let log = from.copy.after(position, usize::MAX);
                    let log = log.filter(|_| position < ends.1).unwrap_or_default();
                    self.tell(|| {
                        format!("node {node} copies the data of {primary} as of {position}")
                    });
                    self.nodes[node].taken = Some((position, data, log));
                }
            }
            Err(_) => {}
        }
        self.settle(primary)
    }

    /// Compares the copy of a new primary with those of the other members.
    fn compare(&mut self, node: usize) -> Broken {
        let it = &self.nodes[node];
        let (true, Some(seen)) = (it.copy.must_compare(), it.seen) else {
            return Ok(());
        };
        let epoch = it.copy.epoch();
        let members: Vec<usize> = self.versions[seen].members().map(number).collect();
        let others: Vec<usize> = members.into_iter().filter(|it| *it != node).collect();
        if self.is_restored && others.iter().any(|it| !self.nodes[*it].runs) {
            return Ok(());
        }
        let mut newest = (self.nodes[node].copy.ends().1, node);
        let (mut answered, mut intact) = (0, 0);
        for other in others {
            let is_lost = !self.is_restored && self.chance(30);
            let other_node = &mut self.nodes[other];
            if !other_node.runs || is_lost {
                continue;
            }
            let last = match other_node.taken.is_some() {
                true => Some(Position::default()),
                false => other_node.copy.compare(epoch),
            };
            let Some(last) = last else { return Ok(()) };
            newest = newest.max((last, other));
            answered += 1;
            intact += usize::from(other_node.taken.is_none() && other_node.copy.is_intact());
        }
        if !self.nodes[node].copy.has_heard_enough(answered, intact) {
            return Ok(());
        }
        let (last, other) = newest;
        if other != node && last > self.nodes[node].copy.ends().1 {
            let (applied, mine) = self.nodes[node].copy.ends();
            let source = &self.nodes[other];
            let known = [mine, applied].into_iter();
            let mut known =
                known.filter_map(|end| Some((end, source.copy.after(end, usize::MAX)?)));
            let (end, entries) = match known.next() {
                Some(known) => known,
                None => {
                    let (position, data) = (source.copy.applied(), source.data.clone());
                    let entries = source.copy.after(position, usize::MAX).unwrap_or_default();
                    self.nodes[node].restart_at(position, data);
                    (position, entries)
                }
            };
            self.nodes[node].copy.take_over(end, entries);
        }
        self.tell(|| format!("node {node} has compared its copy: node {other} has {last}"));
        self.nodes[node].copy.prove(WALL);
        self.settle(node)
    }

    fn crash(&mut self, node: usize) {
        self.tell(|| format!("node {node} crashes"));
        let it = &mut self.nodes[node];
        *it = Node {
            process: it.process + 1,
            disk: it.disk.clone(),
            ..Node::default()
        };
    }

    /// Starts a new process of a node that has crashed.
    fn start(&mut self, node: usize) {
        if self.loses_disk && self.record().is_behind(id(node)) && self.down[node] {
            (self.loses_disk, self.nodes[node].disk) = (false, Disk::default());
            self.distrust(node);
        }
        let disk = &self.nodes[node].disk;
        self.tell(|| {
            format!(
                "node {node} starts after {} with {} entries",
                disk.position,
                disk.log.len()
            )
        });
        let it = &mut self.nodes[node];
        (it.runs, it.data) = (true, it.disk.data.clone());
        it.copy = Copy::on_disk(it.disk.position, it.disk.log.clone());
        it.quorum = it.disk.quorum;
        it.copy.set_quorum(it.quorum);
        it.copy.restore_checkpoint(it.disk.checkpoint);
    }

    /// Stops all nodes in good order, and puts an old copy of its disk into one of them.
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

    fn step(&mut self) -> Broken {
        self.now = self.now + Duration::from_millis(self.rng.u64(0..12));
        let node = self.rng.usize(0..NODES);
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
                // The sender gives up. The message may still arrive later.
                let next = self.rng.usize(0..self.messages.len());
                let (from, to) = (self.messages[next].from, self.messages[next].to);
                self.nodes[from.0].busy.remove(&to.0);
                self.nodes[to.0].busy.remove(&from.0);
                if self.chance(50) {
                    self.messages.swap_remove(next);
                }
            }
            57..=69 => self.flush(node),
            70..=76 => self.observe(node),
            77..=81 => self.report(node),
            82..=87 => self.catch_up(node)?,
            88..=90 => self.compare(node)?,
            91..=94 if !self.reports.is_empty() => {
                let next = self.rng.usize(0..self.reports.len());
                let report = self.reports.swap_remove(next);
                self.take_report(&report);
            }
            95..=96 => self.place(),
            97 if self.chance(40) => self.crash(node),
            // The power fails.
            97 if self.chance(15) => (0..NODES).for_each(|node| self.crash(node)),
            // A node that is only cut off from the leader goes on.
            98 if self.chance(30) => self.mark_down(node),
            99 => self.mark_up(node, false),
            _ => {}
        }
        self.settle(node)
    }

    /// Lets everything happen in order, without further faults. The node `slow` gets no messages.
    fn round(&mut self, slow: Option<usize>) -> Broken {
        self.now = self.now + Duration::from_millis(30);
        for node in 0..NODES {
            if !self.nodes[node].runs {
                self.start(node);
            }
            let is_new = self.nodes[node].seen.is_none();
            self.mark_up(node, is_new);
            self.show(node, self.versions.len() - 1);
            self.nodes[node].busy.clear();
            self.compare(node)?;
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

    /// Lets the primary write for a while without faults. The last operations do not reach one of the nodes.
    fn calm(&mut self) -> Broken {
        let (slow, rounds) = (self.rng.usize(0..NODES), self.rng.usize(8..30));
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
        let is_even = |node: RaftId| {
            let node = &self.nodes[number(node)];
            node.taken.is_none() && node.data.len() == self.order.len()
        };
        let primary = record.primary.map(|it| &self.nodes[number(it)].copy);
        primary
            .is_some_and(|it| it.is_primary_in(record.epoch) && it.is_established() && it.is_even())
            && record.behind.is_empty()
            && record.members().all(is_even)
    }
}

impl Node {
    fn save_quorum(&mut self) {
        if self.quorum != self.copy.quorum() {
            self.quorum = self.copy.quorum();
            self.unsaved.push(Change::Quorum(self.quorum));
        }
    }

    fn restart_at(&mut self, position: Position, data: Vec<Entry>) {
        self.copy.restart_at(position);
        self.data = data;
        self.follows = None;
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

fn run(seed: u64, is_told: bool) -> Broken {
    let mut world = World::new(seed);
    world.is_told = is_told;
    let (restores, victim) = (world.chance(15), world.rng.usize(0..3));
    world.loses_disk = !restores && world.chance(50);
    let mut old = None;
    for step in 0..STEPS {
        if restores && step == STEPS / 3 {
            old = Some(world.nodes[victim].disk.clone());
        }
        // Faults come so often that few primaries would get as far as to go on without a copy.
        if world.for_majority > 0 && step % CALM_EVERY == 0 {
            world.calm()?;
        }
        world.step()?;
    }
    if let Some(old) = old {
        for _ in 0..ROUNDS {
            world.round(None)?;
        }
        world.restore(&old, victim);
    }
    for _ in 0..ROUNDS {
        world.round(None)?;
        if world.is_healed() {
            return Ok(());
        }
    }
    let lengths: Vec<usize> = world.nodes.iter().map(|node| node.data.len()).collect();
    let (record, applied) = (world.record(), world.order.len());
    Err(format!(
        "the copies have {lengths:?} of {applied} operations: {record:?}"
    ))
}

#[test]
fn no_schedule_loses_or_reorders_operations() {
    if let Ok(seed) = std::env::var("SCHEDULE") {
        panic!("{:?}", run(seed.parse().unwrap(), true));
    }
    let seeds = std::env::var("SCHEDULES").map_or(400, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        if let Err(broken) = run(seed, false) {
            panic!("seed {seed}: {broken}");
        }
    }
}

#[test]
fn the_schedules_find_every_planted_bug() {
    for &bug in Bug::REPLICA_MODEL {
        plant(Some(bug));
        let found = (0..2_000).find_map(|seed| Some((seed, run(seed, false).err()?)));
        plant(None);
        let (seed, broken) = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}: seed {seed}: {broken}");
    }
}
