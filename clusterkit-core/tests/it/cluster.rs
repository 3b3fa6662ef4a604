//! A virtual cluster for tests: members that run a node's state machine ([`Member`]), copy data,
//! die and return.
//!
//! The log and the network are perfect, unless a test cuts links: every command is applied at once,
//! and every request is answered at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::{Leadership, ProposeError};
use clusterkit_core::coordinator::{Coordinator, PlanRequest, plan_request};
use clusterkit_core::detector::DetectorConfig;
use clusterkit_core::event::{ChangeStage, PartitionChanged};
use clusterkit_core::health::{ApplicationReport, HealthReport};
use clusterkit_core::id::{ClusterId, DiskId, LogIndex, NodeId, PartitionId, RaftId, StageId};
use clusterkit_core::lease::{LeadershipProof, LeaseTiming};
use clusterkit_core::member::message::Wanted;
use clusterkit_core::member::{
    CorrelationId, Input, Member, MemberSettings, MemberView, NoReply, Output, Participation,
    PeerRequest, Receiver, RequestId, Time,
};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::partition::{Partition, Stage};
use clusterkit_core::placement::{MinimalMove, Placement, verify};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::{Instant, UnixMillis};

const TICK: Duration = Duration::from_millis(50);

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

/// A process whose loops are late runs only once in this many ticks.
const LATE: u64 = 4;

/// The process of a virtual node, and whether it runs.
pub(crate) struct Process {
    pub(crate) up: bool,
    spec: NodeSpec,
    member: Member,
    /// The state, the term and the health report that the member has seen last.
    seen: (LogIndex, u64, HealthReport),
}

/// An acknowledgement of a copy or a release that a node has not sent yet.
#[derive(Clone, Copy, Debug)]
struct Task {
    node: RaftId,
    partition: PartitionId,
    stage: StageId,
    copies: bool,
}

pub(crate) struct Cluster {
    pub(crate) state: ClusterState,
    pub(crate) now: Instant,
    index: u64,
    pub(crate) processes: BTreeMap<RaftId, Process>,
    disks: u8,
    ticks: u64,
    pub(crate) leader: RaftId,
    term: u64,
    /// Pairs of nodes that do not reach each other, in both directions.
    pub(crate) cut: BTreeSet<(RaftId, RaftId)>,
    /// The voters, `None` if every node can become leader.
    pub(crate) voters: Option<Vec<RaftId>>,
    /// Each handover of leadership: when, from which node, to which node.
    pub(crate) yielded: Vec<(Instant, RaftId, RaftId)>,
    /// The number of copies requested so far.
    pub(crate) copies: usize,
    /// The number of plans proposed so far.
    pub(crate) plans: usize,
    /// Whether acknowledgements are held back until [`Cluster::finish`].
    pub(crate) slow: bool,
    tasks: Vec<Task>,
    /// The health reports of nodes, and whether they report late loops.
    pub(crate) reports: BTreeMap<RaftId, (HealthReport, bool)>,
    /// How many more copies the active plan may start, and how many the last placement needs.
    allowed: usize,
    needed: usize,
    /// How many nodes the leader expects: the number that is certain to join, and the number that
    /// probably joins.
    expected: (usize, usize),
    /// The requests that have no response yet, each with the process that waits for the response.
    asked: BTreeMap<RequestId, (RaftId, CorrelationId)>,
    requests: u64,
}

impl Cluster {
    pub(crate) fn new(partitions: u32) -> Self {
        Self::with(ClusterConfig {
            partition_count: partitions,
            repair_delay_ms: 5_000,
            ..ClusterConfig::default()
        })
    }

    pub(crate) fn with(config: ClusterConfig) -> Self {
        let mut world = Self {
            state: ClusterState::new(),
            now: Instant::from_millis(1),
            index: 1,
            processes: BTreeMap::new(),
            disks: 0,
            ticks: 0,
            leader: RaftId::BOOTSTRAP,
            term: 1,
            cut: BTreeSet::new(),
            voters: None,
            yielded: Vec::new(),
            copies: 0,
            plans: 0,
            slow: false,
            tasks: Vec::new(),
            reports: BTreeMap::new(),
            allowed: 0,
            needed: 0,
            expected: (1, 1),
            asked: BTreeMap::new(),
            requests: 0,
        };
        let node = world.spec("node-1");
        let cluster = CLUSTER;
        let at = world.wall();
        let spec = node.clone();
        world
            .apply(&Command::Bootstrap {
                cluster,
                config,
                node,
                at,
            })
            .unwrap();
        world.boot(RaftId::BOOTSTRAP, spec);
        world
    }

    /// Starts a process of the member `me`.
    fn boot(&mut self, me: RaftId, spec: NodeSpec) {
        let coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
        let mut coordinator = coordinator.with_process(spec.incarnation);
        coordinator.expect(self.expected.0);
        coordinator.expect_soon(self.expected.1);
        if self.state.term() == 0 {
            coordinator.leases().bootstrap();
        }
        let settings = MemberSettings {
            cluster: CLUSTER,
            me,
            spec: spec.clone(),
            wanted: Wanted::default(),
            farewell: None,
            timing: LeaseTiming {
                heartbeat: TICK,
                ..DetectorConfig::default().lease_timing()
            },
            seeds: Vec::new(),
        };
        let mut member = Member::new(settings, coordinator);
        member.handle(Input::Settled, self.time());
        let process = Process {
            up: true,
            spec,
            member,
            seen: (LogIndex(0), 0, HealthReport::default()),
        };
        self.processes.insert(me, process);
    }

    /// Makes the first placement wait for `certain` nodes without a timeout, and for `probable`
    /// nodes for a limited time.
    pub(crate) fn expect(&mut self, certain: usize, probable: usize) {
        self.expected = (certain, probable);
        let spec = self.processes[&self.leader].spec.clone();
        self.boot(self.leader, spec);
    }

    fn time(&self) -> Time {
        Time {
            now: self.now,
            wall: self.wall(),
        }
    }

    /// Returns the view of its member that the application of `node` has.
    pub(crate) fn view(&self, node: RaftId) -> MemberView {
        self.processes[&node].member.view()
    }

    fn spec(&mut self, id: &str) -> NodeSpec {
        self.disks += 1;
        let disk = DiskId::from_bytes([self.disks; 16]);
        NodeSpec::new(
            NodeId::new(id).unwrap(),
            disk,
            &format!("{id}.test:{}", self.disks),
        )
    }

    pub(crate) fn wall(&self) -> UnixMillis {
        UnixMillis(self.now.as_nanos() / 1_000_000)
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Result<Applied, Rejected> {
        self.index += 1;
        let before = self.state.clone();
        let applied = self.state.apply(LogIndex(self.index), command);
        self.state.check_invariants().unwrap();
        self.check_step(&before, command);
        if let Ok(applied) = &applied {
            let changes = applied.events.iter().flat_map(|event| event.kind.changes());
            for change in changes {
                self.answer(change);
            }
        }
        applied
    }

    /// Lets the target of a change copy or release the data, if the node runs.
    fn answer(&mut self, change: &PartitionChanged) {
        if !self
            .processes
            .get(&change.target)
            .is_some_and(|process| process.up)
        {
            return;
        }
        let copies = match change.stage {
            ChangeStage::Syncing => true,
            ChangeStage::Cleanup | ChangeStage::Reverted | ChangeStage::Releasing => false,
            ChangeStage::Switched => return,
        };
        self.copies += usize::from(copies);
        self.tasks.push(Task {
            node: change.target,
            partition: change.partition,
            stage: change.stage_id,
            copies,
        });
        if !self.slow {
            self.finish(self.tasks.len() - 1);
        }
    }

    /// Sends one of the pending acknowledgements. The process may have died or received a newer
    /// request in the meantime.
    pub(crate) fn finish(&mut self, task: usize) {
        if self.tasks.is_empty() {
            return;
        }
        let task = self.tasks.swap_remove(task % self.tasks.len());
        if !self.processes[&task.node].up {
            return;
        }
        let node = task.node;
        let at = self.wall();
        let stages = vec![(task.partition, task.stage)];
        let command = if task.copies {
            Command::Synced { node, stages, at }
        } else {
            Command::Released { node, stages, at }
        };
        let _ = self.apply(&command);
    }

    /// Drops the pending acknowledgements of `node`, or of all nodes if it is `None`, as if their
    /// hooks never returned.
    pub(crate) fn lose(&mut self, node: Option<RaftId>) {
        self.tasks
            .retain(|task| node.is_some_and(|node| task.node != node));
    }

    /// Sends all pending acknowledgements. Later acknowledgements are sent at once.
    pub(crate) fn hurry(&mut self) {
        self.slow = false;
        while !self.tasks.is_empty() {
            self.finish(0);
        }
    }

    /// Checks the effect of one command: a partition loses copies only when a node is lost, all
    /// limits hold, and a plan starts no more copies than its placement needs.
    fn check_step(&mut self, before: &ClusterState, command: &Command) {
        let copies = |state: &ClusterState, partition: &Partition| {
            let live = partition.in_sync().filter(|&node| state.is_live(node));
            live.count()
        };
        let takers = self.state.nodes().filter(|node| node.takes_data()).count();
        let wanted = takers.min(self.state.config().replication_factor as usize);
        let takes_nodes_away = matches!(
            command,
            Command::MarkDown { .. }
                | Command::Goodbye { .. }
                | Command::Announce { .. }
                | Command::Remove { .. }
        );
        for (id, after) in self.state.partitions_by_id() {
            let Some(was) = before.partition(id) else {
                continue;
            };
            let had = copies(before, was);
            let has = copies(&self.state, after);
            // A move under way keeps its target until the next plan.
            let wanted = match &was.stage {
                Stage::Syncing(migration) => wanted.min(migration.target.len()),
                Stage::Stable | Stage::Cleanup { .. } => wanted,
            };
            assert!(
                takes_nodes_away || has >= had.min(wanted),
                "{id}: {had} copies became {has} by {command:?}"
            );
        }
        let joins = |state: &ClusterState| {
            let joining = state
                .partitions()
                .iter()
                .map(|partition| partition.joining().len());
            joining.sum::<usize>()
        };
        // A copy that ended because its node died starts again when the node returns.
        let ended = before.partitions_by_id().map(|(id, was)| {
            let now = self.state.partition(id).map_or(&[][..], Partition::joining);
            let ended = was.joining().iter().filter(|joining| {
                let node = joining.node;
                let live = before.is_live(joining.node);
                !live && now.iter().all(|joining| joining.node != node)
            });
            ended.count()
        });
        self.allowed += ended.sum::<usize>();
        if let Command::StartMoves { .. } = command {
            let begun = joins(&self.state) - joins(before);
            assert!(
                begun <= self.allowed,
                "{begun} copies, {} needed",
                self.allowed
            );
            self.allowed -= begun;
            self.check_limits();
        }
    }

    /// Checks that the running moves and copies are within their limits.
    fn check_limits(&self) {
        let config = self.state.config();
        assert!(self.state.moves_in_flight() <= config.moves_in_flight as usize);
        let mut served: BTreeMap<RaftId, u32> = BTreeMap::new();
        let mut received = served.clone();
        for partition in self.state.partitions() {
            for joining in partition.joining().iter().filter(|joining| !joining.synced) {
                let source = partition.sources(joining.node)[0];
                *served.entry(source).or_default() += 1;
                *received.entry(joining.node).or_default() += 1;
            }
        }
        for counts in [served, received] {
            let most = counts.values().max().copied().unwrap_or(0);
            assert!(most <= config.moves_per_node, "{counts:?}");
        }
    }

    pub(crate) fn join(&mut self, id: &str) -> RaftId {
        let node = self.spec(id);
        let at = self.wall();
        let spec = node.clone();
        let joined = self
            .apply(&Command::Join {
                node,
                replaces: None,
                at,
            })
            .unwrap();
        let raft_id = joined.node.unwrap();
        self.boot(raft_id, spec);
        raft_id
    }

    /// Resumes a paused process, which then answers all requests made in the meantime.
    pub(crate) fn resume(&mut self, node: RaftId) {
        self.processes.get_mut(&node).unwrap().up = true;
        let at = self.wall();
        // A node that was marked down before it saw its announcement repeats the announcement.
        // `send` drops such requests, so it is applied here.
        let is_down = self
            .state
            .node(node)
            .is_some_and(|record| !record.status.is_live());
        if is_down && self.view(node).status == Participation::Announcing {
            let spec = self.processes[&node].spec.clone();
            self.apply(&Command::Announce { node, spec, at }).unwrap();
        }
        let mut copied = Vec::new();
        let mut released = Vec::new();
        for (id, partition) in self.state.partitions_by_id() {
            let joining = partition.joining().iter().filter(|j| j.node == node);
            copied.extend(joining.map(|joining| (id, joining.stage)));
            let behind = partition.behind.iter().filter(|b| b.node == node);
            copied.extend(behind.filter_map(|behind| Some((id, behind.stage?))));
            if let Stage::Cleanup {
                id: stage, leaving, ..
            } = &partition.stage
                && leaving.contains(&node)
            {
                released.push((id, *stage));
            }
        }
        self.copies += copied.len();
        for command in [
            Command::Synced {
                node,
                stages: copied,
                at,
            },
            Command::Released {
                node,
                stages: released,
                at,
            },
        ] {
            self.apply(&command).unwrap();
        }
    }

    /// Starts the process of `node` again, and announces it.
    pub(crate) fn restart(&mut self, node: RaftId) {
        if self.state.node(node).is_some() {
            let spec = self.boot_again(node);
            let at = self.wall();
            self.apply(&Command::Announce { node, spec, at }).unwrap();
        }
    }

    /// Starts the process of `node` again. A leader announces itself.
    pub(crate) fn boot_again(&mut self, node: RaftId) -> NodeSpec {
        let mut spec = self.processes[&node].spec.clone();
        spec.incarnation = spec.incarnation.next(0);
        self.boot(node, spec.clone());
        spec
    }

    /// Makes `leader` the Raft leader.
    pub(crate) fn change_leader(&mut self, leader: RaftId) {
        (self.leader, self.term) = (leader, self.term + 1);
    }

    /// Advances the time.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.now + TICK;
            self.ticks += 1;
            let begun_at = self.now;
            let term = self.term;
            if !self.sleeps(self.leader) {
                let proof = Input::Proof(LeadershipProof { term, begun_at });
                self.tell(self.leader, proof);
                let voters = Input::Successors(self.voters.clone());
                self.tell(self.leader, voters);
            }
            for turn in 0.. {
                assert!(turn < 1_000, "the members never rest");
                if !self.poll_outputs() {
                    break;
                }
            }
        }
    }

    /// Returns whether the process of `node` does not run in this tick, because its loops are late.
    fn sleeps(&self, node: RaftId) -> bool {
        let is_late = self.reports.get(&node).is_some_and(|(_, late)| *late);
        is_late && !self.ticks.is_multiple_of(LATE)
    }

    /// Passes `input` to the member `node`, if its process runs.
    pub(crate) fn tell(&mut self, node: RaftId, input: Input) {
        let time = self.time();
        if let Some(process) = self.processes.get_mut(&node).filter(|process| process.up) {
            process.member.handle(input, time);
        }
    }

    /// Lets every process act at the current time. Returns whether any process had something to do.
    fn poll_outputs(&mut self) -> bool {
        let state = Arc::new(self.state.clone());
        let time = self.time();
        let mut outputs = Vec::new();
        let asleep = self.processes.keys().filter(|node| self.sleeps(**node));
        let asleep: BTreeSet<RaftId> = asleep.copied().collect();
        for (&node, process) in &mut self.processes {
            if !process.up || asleep.contains(&node) {
                continue;
            }
            let (report, _) = self.reports.get(&node).cloned().unwrap_or_default();
            let news = (state.applied(), self.term, report.clone());
            if process.seen != news {
                process.seen = news;
                let leadership = Leadership {
                    leader: Some(self.leader),
                    is_leader: node == self.leader,
                    term: self.term,
                    since: UnixMillis(0),
                };
                let state = Arc::clone(&state);
                let member = &mut process.member;
                member.handle(Input::State { state, leadership }, time);
                member.handle(Input::Health(report), time);
            }
            loop {
                match process.member.poll(time) {
                    Output::Wait(_) => break,
                    output => outputs.push((node, output)),
                }
            }
        }
        let has_acted = !outputs.is_empty();
        for (node, output) in outputs {
            self.execute(node, output);
        }
        has_acted
    }

    fn execute(&mut self, node: RaftId, output: Output) {
        match output {
            Output::Send {
                correlation_id,
                to,
                body,
                ..
            } => self.send(node, correlation_id, &to, body),
            Output::Answer { id, body } => {
                if let Some((asker, correlation_id)) = self.asked.remove(&id) {
                    let reply = Ok(body);
                    self.tell(
                        asker,
                        Input::Replied {
                            correlation_id,
                            reply,
                        },
                    );
                }
            }
            Output::Propose {
                correlation_id,
                command,
                term,
            } => {
                let leads = (node, term) == (self.leader, self.term);
                let result = if leads {
                    self.apply(&command).map_err(ProposeError::Rejected)
                } else {
                    Err(ProposeError::NotLeading { term })
                };
                if let (Command::Plan { .. }, Ok(_)) = (&command, &result) {
                    self.allowed = self.needed;
                }
                self.tell(
                    node,
                    Input::Proposed {
                        correlation_id,
                        result,
                    },
                );
            }
            Output::Place {
                correlation_id,
                request,
            } => {
                let placement = self.compute(&request);
                let plan = Some(request.command(&placement));
                self.tell(
                    node,
                    Input::Placed {
                        correlation_id,
                        plan,
                    },
                );
            }
            Output::Transfer {
                correlation_id, to, ..
            } => {
                let mut others = to
                    .iter()
                    .copied()
                    .chain(self.voters.clone().unwrap_or_default());
                let successor = others.find(|other| *other != node && self.processes[other].up);
                if let Some(successor) = successor.filter(|_| node == self.leader) {
                    self.yielded.push((self.now, node, successor));
                    self.change_leader(successor);
                }
                self.tell(node, Input::Transferred(correlation_id));
            }
            Output::EndWork(lost) => {
                // The application runs no jobs.
                self.tell(node, Input::WorkEnded(lost));
            }
            Output::Publish | Output::Note(_) | Output::Wait(_) => {}
        }
    }

    /// Delivers a request, if the nodes reach each other.
    fn send(
        &mut self,
        from: RaftId,
        correlation_id: CorrelationId,
        to: &Receiver,
        body: PeerRequest,
    ) {
        let to = match to {
            Receiver::Member(node) => Some(*node),
            // A joining node has the log at once here, so its heartbeats are enough, and these
            // requests are dropped.
            Receiver::Address(_) | Receiver::Holder(..) => None,
        };
        let to = to.filter(|to| self.reach(from, *to) && self.processes[to].up);
        let Some(to) = to else {
            let reply = Err(NoReply::Silent(String::from("no answer")));
            return self.tell(
                from,
                Input::Replied {
                    correlation_id,
                    reply,
                },
            );
        };
        self.requests += 1;
        let id = RequestId(self.requests);
        self.asked.insert(id, (from, correlation_id));
        self.tell(to, Input::Request { id, body });
    }

    fn reach(&self, one: RaftId, other: RaftId) -> bool {
        !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one))
    }

    /// Makes a new plan, as an operator can request at any time.
    pub(crate) fn replan(&mut self) {
        let request = plan_request(&self.state, self.state.plan_basis(), self.wall());
        let request = request.expect("a node takes data");
        let placement = self.compute(&request);
        if self.apply(&request.command(&placement)).is_ok() {
            self.allowed = self.needed;
        }
    }

    fn compute(&mut self, request: &PlanRequest) -> Placement {
        let (placement, refuted) = request.compute(&MinimalMove::default()).unwrap();
        assert_eq!(refuted, None);
        if placement.certificate.is_some() && !request.input.policy.keep_members {
            verify(&request.input, &placement).unwrap();
        }
        self.plans += 1;
        self.needed = placement.moves as usize;
        placement
    }

    /// Returns a settled cluster of `nodes` nodes: 36 partitions with `factor` copies each and a
    /// repair delay of 5 s.
    pub(crate) fn settled(nodes: u32, factor: u32) -> Self {
        let mut world = Self::with(ClusterConfig {
            partition_count: 36,
            replication_factor: factor,
            repair_delay_ms: 5_000,
            ..ClusterConfig::default()
        });
        for number in 2..=nodes {
            world.join(&format!("node-{number}"));
        }
        world.run(Duration::from_secs(2));
        world.check_settled();
        world
    }

    /// Returns the id of the node called `name`.
    pub(crate) fn id(&self, name: &str) -> RaftId {
        self.state.node_by_id(name).unwrap().raft_id
    }

    /// Returns the id of the node called `node-{number}`, which may have left.
    pub(crate) fn nth(&self, number: u32) -> RaftId {
        let name = format!("node-{number}");
        let mut processes = self.processes.iter();
        *processes
            .find(|(_, process)| process.spec.id == *name)
            .unwrap()
            .0
    }

    /// Commits a change of what the process of `node` reports about its application.
    pub(crate) fn report(&mut self, node: RaftId, change: impl FnOnce(&mut ApplicationReport)) {
        let mut report = self
            .state
            .application_report(node)
            .cloned()
            .unwrap_or_default();
        change(&mut report);
        let command = Command::ReportApplication {
            node,
            incarnation: self.state.node(node).unwrap().incarnation,
            report,
            at: self.wall(),
        };
        self.apply(&command).unwrap();
    }

    pub(crate) fn kill(&mut self, node: RaftId) {
        self.processes.get_mut(&node).unwrap().up = false;
    }

    /// Runs until no node gets fewer primaries because of past failures.
    pub(crate) fn forgive(&mut self) {
        while let Some(at) = self.state.full_share_at() {
            self.run(at.saturating_since(self.wall()) + Duration::from_secs(10));
        }
    }

    /// Checks that the cluster is settled and balanced.
    pub(crate) fn check_settled(&self) {
        let takers: Vec<RaftId> = self
            .state
            .nodes()
            .filter(|node| node.takes_data())
            .map(|node| node.raft_id)
            .collect();
        let copies = takers
            .len()
            .min(self.state.config().replication_factor as usize);
        let mut replicas: BTreeMap<RaftId, usize> = takers.iter().map(|&id| (id, 0)).collect();
        let mut primaries = replicas.clone();
        for (id, partition) in self.state.partitions_by_id() {
            assert_eq!(
                partition.in_sync().count(),
                copies,
                "partition {id}: {partition:?}"
            );
            assert_eq!(partition.leaving(), [], "partition {id}");
            for member in partition.members() {
                *replicas
                    .get_mut(&member)
                    .expect("only nodes that take data hold copies") += 1;
            }
            *primaries.get_mut(&partition.primary.unwrap()).unwrap() += 1;
        }
        for counts in [replicas, primaries] {
            let min = counts.values().min();
            let max = counts.values().max();
            assert!(max.unwrap() - min.unwrap() <= 1, "{counts:?}");
        }
        assert!(self.state.plan().is_none());
    }
}

pub(crate) fn drain(world: &mut Cluster, name: &str, leave: bool) -> RaftId {
    let node = world.state.node_by_id(name).unwrap().raft_id;
    let at = world.wall();
    let command = Command::Drain {
        node,
        on: true,
        leave,
        at,
        by: None,
    };
    world.apply(&command).unwrap();
    node
}
