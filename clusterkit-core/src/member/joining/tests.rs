//! Starts groups of nodes with all kinds of seed lists, in every order and under faults. In the end
//! there is one cluster, and two clusters are never both settled.

extern crate std;

mod large;
mod outdated;

mod alone;

use core::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::format;
use std::string::String;
use std::sync::Arc;
use std::time::Duration;
use std::vec;
use std::vec::Vec;

use super::*;

/// How long a round waits for responses.
const LIMIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    /// One host name resolves to all nodes.
    OneName,
    Others,
    SelfFirst,
    SelfLast,
    /// The first node is the only seed of all nodes, including itself.
    Hub,
    /// The seed of each node is the next one.
    Ring,
    /// The seed of each node is the previous node; the first node is its own seed.
    Chain,
}

const SHAPES: [Shape; 7] = [
    Shape::OneName,
    Shape::Others,
    Shape::SelfFirst,
    Shape::SelfLast,
    Shape::Hub,
    Shape::Ring,
    Shape::Chain,
];

impl Shape {
    fn seeds(self, of: usize, nodes: usize) -> Vec<usize> {
        let others = (0..nodes).filter(|node| *node != of);
        match self {
            Self::OneName => (0..nodes).collect(),
            Self::Others => others.collect(),
            Self::SelfFirst => [of].into_iter().chain(others).collect(),
            Self::SelfLast => others.chain([of]).collect(),
            Self::Hub => vec![0],
            Self::Ring => vec![(of + 1) % nodes],
            Self::Chain => vec![of.saturating_sub(1)],
        }
    }
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
struct Plan {
    shape: Shape,
    nodes: usize,
    expect: usize,
    /// The percentage of messages that are lost.
    loss: u64,
    /// The number of network partitions and restarts in the first minute.
    faults: u64,
}

struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % end.max(1)
    }

    fn index(&mut self, end: usize) -> usize {
        usize::try_from(self.below(end as u64)).unwrap()
    }

    fn millis(&mut self, end: u64) -> Duration {
        Duration::from_millis(self.below(end))
    }
}

/// The data that survives a process.
#[derive(Clone, Debug, Default)]
struct Disk {
    /// How many disks the node had before.
    earlier: u8,
    last: Incarnation,
    member: Option<(ClusterId, RaftId)>,
    settled: bool,
}

struct Node {
    disk: Disk,
    joining: Option<ClusterSearch>,
    /// Incremented with every start, stop and new search. Events for an earlier value are ignored.
    life: u64,
    pending: usize,
    round: u64,
}

enum Event {
    Start(usize),
    Stop(usize),
    /// The disk of a stopped node is replaced.
    Wipe(usize),
    Cut(u64),
    Heal,
    Round(usize, u64),
    Question {
        from: usize,
        life: u64,
        round: u64,
        to: usize,
        greeting: Greeting,
        asked_at: Instant,
    },
    Answer {
        to: usize,
        life: u64,
        round: u64,
        from: usize,
        greeting: Option<Greeting>,
        asked_at: Instant,
    },
    Timeout(usize, u64, u64),
    Formed(usize, u64),
    Admission(usize, u64, Vec<Arc<str>>),
}

struct Lab {
    plan: Plan,
    rng: Rng,
    now: Instant,
    agenda: BTreeMap<(Instant, u64), Event>,
    sequence: u64,
    nodes: Vec<Node>,
    /// The network partition, as one bit per node: nodes on different sides do not reach each
    /// other.
    side: u64,
    /// The nodes that were admitted to each cluster.
    clusters: BTreeMap<ClusterId, BTreeSet<usize>>,
    settled: BTreeSet<ClusterId>,
    /// A node that no cluster admits.
    barred: Option<usize>,
    notes: Vec<String>,
}

fn address(node: usize) -> Arc<str> {
    Arc::from(format!("10.0.0.{node}:1"))
}

impl Lab {
    fn new(plan: Plan, starts: &[Duration], seed: u64) -> Self {
        let mut lab = Self {
            plan,
            rng: Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1),
            now: Instant::ZERO,
            agenda: BTreeMap::new(),
            sequence: 0,
            nodes: Vec::new(),
            side: 0,
            clusters: BTreeMap::new(),
            settled: BTreeSet::new(),
            barred: None,
            notes: Vec::new(),
        };
        for (node, after) in starts.iter().enumerate() {
            lab.nodes.push(Node {
                disk: Disk::default(),
                joining: None,
                life: 0,
                pending: 0,
                round: 0,
            });
            lab.plan_in(*after, Event::Start(node));
        }
        for _ in 0..plan.faults {
            let at = lab.rng.millis(40_000);
            let lasts = lab.rng.millis(20_000);
            if lab.rng.below(2) == 0 {
                let side = lab.rng.below(1 << plan.nodes);
                lab.plan_in(at, Event::Cut(side));
                lab.plan_in(at + lasts, Event::Heal);
            } else {
                let node = lab.rng.index(plan.nodes);
                lab.plan_in(at, Event::Stop(node));
                lab.plan_in(at + lasts, Event::Start(node));
            }
        }
        lab.plan_in(Duration::from_secs(60), Event::Heal);
        lab
    }

    fn plan_in(&mut self, after: Duration, event: Event) {
        self.sequence += 1;
        self.agenda.insert((self.now + after, self.sequence), event);
    }

    fn note(&mut self, text: &str) {
        let now = self.now.as_nanos() / 1_000_000;
        self.notes.push(format!("{now} ms: {text}"));
    }

    fn search(&mut self, node: usize, known: Vec<Arc<str>>) {
        let disk = &mut self.nodes[node].disk;
        let last = disk.last;
        disk.last = last.next(0);
        let mut bytes = [0; 16];
        // Disk ids sort in a different order than node ids.
        bytes[1] = u8::try_from(node).unwrap();
        bytes[0] = bytes[1].wrapping_mul(101);
        bytes[2] = disk.earlier;
        let me = Peer {
            node: NodeId::new(format!("node-{node}")).unwrap(),
            disk: DiskId::from_bytes(bytes),
            incarnation: disk.last,
            raft_id: disk.member.map(|(_, raft_id)| raft_id),
            address: address(node),
        };
        let rules = Rules {
            expect: self.plan.expect,
            ..Rules::default()
        };
        let cluster = disk.member.map(|(cluster, _)| cluster);
        let joining = ClusterSearch::new(me, last, cluster, disk.settled, rules, self.now);
        self.nodes[node].joining = Some(joining.knowing(known));
        self.nodes[node].life += 1;
        let life = self.nodes[node].life;
        self.plan_in(Duration::ZERO, Event::Round(node, life));
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        (self.side >> a) & 1 == (self.side >> b) & 1
    }

    fn is_lost(&mut self, a: usize, b: usize) -> bool {
        !self.reaches(a, b) || self.rng.below(100) < self.plan.loss
    }

    fn run(&mut self) {
        while let Some(((at, _), event)) = self.agenda.pop_first() {
            if at > Instant::from_millis(180_000) {
                return;
            }
            self.now = at;
            self.step(event);
            assert!(
                self.plan.expect < 2 || self.settled.len() < 2,
                "two clusters"
            );
        }
    }

    fn step(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Start(node) if self.nodes[node].joining.is_none() => {
                self.note(&format!("{node} starts"));
                self.search(node, Vec::new());
            }
            Event::Stop(node) => {
                self.note(&format!("{node} stops"));
                self.nodes[node].joining = None;
                self.nodes[node].life += 1;
            }
            Event::Wipe(node) => {
                let disk = &mut self.nodes[node].disk;
                *disk = Disk {
                    earlier: disk.earlier + 1,
                    ..Disk::default()
                };
                // A cluster no longer exists once no disk belongs to it.
                let disks = self.nodes.iter().filter_map(|node| node.disk.member);
                let exist: BTreeSet<ClusterId> = disks.map(|(cluster, _)| cluster).collect();
                self.settled.retain(|cluster| exist.contains(cluster));
            }
            Event::Cut(side) => {
                self.note(&format!("cut {side:b}"));
                self.side = side;
            }
            Event::Heal => self.side = 0,
            Event::Round(node, life) if self.nodes[node].life == life => self.ask(node, life),
            Event::Question {
                from,
                life,
                round,
                to,
                greeting,
                asked_at,
            } => {
                let answer = self.nodes[to].joining.as_mut().map(|joining| {
                    joining.handle_question(&greeting, now);
                    joining.greet(None, now)
                });
                if !self.is_lost(from, to) {
                    let asker = from;
                    let from = to;
                    let to = asker;
                    let after = self.rng.millis(self.delay());
                    self.plan_in(
                        after,
                        Event::Answer {
                            to,
                            life,
                            round,
                            from,
                            greeting: answer,
                            asked_at,
                        },
                    );
                }
            }
            Event::Answer {
                to,
                life,
                round,
                from,
                greeting,
                asked_at,
            } if self.nodes[to].life == life => {
                let node = &mut self.nodes[to];
                if node.round != round {
                    return;
                }
                if let (Some(joining), Some(greeting)) = (&mut node.joining, greeting) {
                    joining.handle_answer(&address(from), &greeting, asked_at, now);
                }
                node.pending -= 1;
                if node.pending == 0 {
                    self.decide(to, life);
                }
            }
            Event::Timeout(node, life, round)
                if self.nodes[node].life == life && self.nodes[node].round == round =>
            {
                self.decide(node, life);
            }
            Event::Formed(node, life) if self.nodes[node].life == life => {
                self.take_part(node, life);
            }
            Event::Admission(node, life, through) if self.nodes[node].life == life => {
                self.admit(node, &through);
                self.plan_in(Duration::from_millis(100), Event::Round(node, life));
            }
            _ => {}
        }
    }

    fn delay(&self) -> u64 {
        if self.plan.loss == 0 { 5 } else { 700 }
    }

    fn ask(&mut self, node: usize, life: u64) {
        let now = self.now;
        let seeds = self.plan.shape.seeds(node, self.plan.nodes);
        let seeds: Vec<Arc<str>> = seeds.into_iter().map(address).collect();
        let may_be_more = self.plan.shape == Shape::OneName;
        let joining = self.nodes[node].joining.as_mut().unwrap();
        let targets = joining.begin_round(&seeds, may_be_more, now);
        let questions: Vec<(usize, Greeting)> = targets
            .iter()
            .map(|target| {
                let to = (0..self.plan.nodes)
                    .find(|node| address(*node) == *target)
                    .unwrap();
                (to, joining.greet(Some(target), now))
            })
            .collect();
        self.nodes[node].round += 1;
        self.nodes[node].pending = questions.len();
        let round = self.nodes[node].round;
        for (to, greeting) in questions {
            if !self.is_lost(node, to) {
                let after = self.rng.millis(self.delay());
                let question = Event::Question {
                    from: node,
                    life,
                    round,
                    to,
                    greeting,
                    asked_at: now,
                };
                self.plan_in(after, question);
            }
        }
        let limit = if self.nodes[node].pending == 0 {
            Duration::ZERO
        } else {
            LIMIT
        };
        self.plan_in(limit, Event::Timeout(node, life, round));
    }

    fn decide(&mut self, node: usize, life: u64) {
        let now = self.now;
        self.nodes[node].round += 1;
        let member = self.nodes[node].disk.member;
        let is_alone = member.is_some_and(|(cluster, raft_id)| {
            raft_id == RaftId::BOOTSTRAP && self.clusters[&cluster].len() == 1
        });
        let next = self.nodes[node]
            .joining
            .as_mut()
            .unwrap()
            .decide(is_alone, now);
        if !matches!(next, Next::Wait(_)) && !self.nodes[node].disk.settled {
            self.note(&format!("{node}: {next:?}"));
        }
        match next {
            Next::Wait(_) => {
                let pause = Duration::from_millis(20) + self.rng.millis(480);
                self.plan_in(pause, Event::Round(node, life));
            }
            Next::Bootstrap => {
                let mut bytes = [0; 16];
                bytes[..8].copy_from_slice(&self.rng.below(u64::MAX).to_be_bytes());
                let cluster = ClusterId::from_bytes(bytes);
                self.nodes[node].disk.member = Some((cluster, RaftId::BOOTSTRAP));
                self.clusters.insert(cluster, BTreeSet::from([node]));
                let after = self.rng.millis(500);
                self.plan_in(after, Event::Formed(node, life));
            }
            Next::Join(through) => {
                let after = self.rng.millis(200);
                self.plan_in(after, Event::Admission(node, life, through));
            }
            Next::Return => self.take_part(node, life),
            Next::Settled => {
                self.nodes[node].disk.settled = true;
                self.settled.insert(member.unwrap().0);
                // A member keeps greeting its seeds: a seed may know no other node.
                let pause = Duration::from_secs(2);
                self.plan_in(pause, Event::Round(node, life));
            }
            Next::Abandon => {
                let (cluster, _) = member.unwrap();
                self.clusters.get_mut(&cluster).unwrap().remove(&node);
                self.nodes[node].disk.member = None;
                let joining = self.nodes[node].joining.as_ref().unwrap();
                let known = joining.members_met(now);
                self.search(node, known);
            }
            Next::Copy(_) | Next::GivenUp(_) | Next::Outdated => panic!("{node}: {next:?}"),
        }
    }

    fn take_part(&mut self, node: usize, life: u64) {
        let (cluster, raft_id) = self.nodes[node].disk.member.unwrap();
        self.nodes[node]
            .joining
            .as_mut()
            .unwrap()
            .belongs(cluster, raft_id);
        self.plan_in(Duration::ZERO, Event::Round(node, life));
    }

    fn admit(&mut self, node: usize, through: &[Arc<str>]) {
        let asked = (0..self.plan.nodes).find(|other| {
            let runs = self.nodes[*other].joining.is_some();
            runs && self.reaches(node, *other) && through.contains(&address(*other))
        });
        let Some((cluster, _)) = asked.and_then(|other| self.nodes[other].disk.member) else {
            return;
        };
        // In this model the founder is always the Raft leader.
        let leads =
            |other: &usize| self.nodes[*other].disk.member == Some((cluster, RaftId::BOOTSTRAP));
        let leader = (0..self.plan.nodes).find(leads);
        let leader = leader.filter(|founder| {
            self.nodes[*founder].joining.is_some() && self.reaches(node, *founder)
        });
        if leader.is_none() || self.barred == Some(node) {
            return;
        }
        self.clusters.get_mut(&cluster).unwrap().insert(node);
        if self.rng.below(100) < self.plan.loss {
            return;
        }
        let raft_id = RaftId(2 + node as u64);
        self.nodes[node].disk.member = Some((cluster, raft_id));
        self.nodes[node]
            .joining
            .as_mut()
            .unwrap()
            .belongs(cluster, raft_id);
    }

    fn in_the_end(&self) -> BTreeSet<Option<ClusterId>> {
        let member = |node: &Node| node.disk.member.filter(|_| node.disk.settled);
        self.nodes
            .iter()
            .map(|node| member(node).map(|(cluster, _)| cluster))
            .collect()
    }
}

#[track_caller]
fn one_cluster(plan: Plan, starts: &[Duration], seed: u64) {
    let mut lab = Lab::new(plan, starts, seed);
    let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| lab.run()));
    let end = lab.in_the_end();
    if ran.is_err() || end.len() != 1 || end.contains(&None) {
        for note in &lab.notes {
            std::eprintln!("{note}");
        }
        for node in &mut lab.nodes {
            let next = node
                .joining
                .as_mut()
                .map(|joining| joining.decide(false, lab.now));
            std::eprintln!("{next:?}");
        }
        panic!("{plan:?}, starts {starts:?}, seed {seed}: {end:?}");
    }
}

fn orders(nodes: usize) -> Vec<Vec<usize>> {
    let mut orders = vec![Vec::new()];
    for next in 0..nodes {
        let longer = orders.iter().flat_map(|order: &Vec<usize>| {
            (0..=order.len()).map(move |at| {
                let mut longer = order.clone();
                longer.insert(at, next);
                longer
            })
        });
        orders = longer.collect();
    }
    orders
}

#[test]
fn rule_21_every_kind_of_seed_list_makes_one_cluster_in_every_start_order() {
    for nodes in 1..=4 {
        for (number, order) in orders(nodes).iter().enumerate() {
            for shape in SHAPES {
                for expect in [0, nodes] {
                    // Without a number of expected nodes, a node whose only seed is silent forms a
                    // cluster as soon as another node has it as a seed. Nodes in a chain must
                    // therefore start in order.
                    if shape == Shape::Chain && expect == 0 && !order.is_sorted() {
                        continue;
                    }
                    for gap in [0, 30, 700, 5_000] {
                        let plan = Plan {
                            shape,
                            nodes,
                            expect,
                            loss: 0,
                            faults: 0,
                        };
                        let starts = order
                            .iter()
                            .map(|at| Duration::from_millis(*at as u64 * gap));
                        one_cluster(plan, &starts.collect::<Vec<_>>(), number as u64);
                    }
                }
            }
        }
    }
}

#[test]
fn rule_21_with_a_number_of_expected_nodes_no_fault_makes_a_second_cluster() {
    for seed in 1..=RUNS {
        let mut rng = Rng(seed * 7_919);
        let nodes = 2 + rng.index(4);
        let shape = SHAPES[rng.index(SHAPES.len())];
        let loss = rng.below(30);
        let faults = rng.below(6);
        let plan = Plan {
            shape,
            nodes,
            expect: nodes,
            loss,
            faults,
        };
        let starts: Vec<_> = (0..nodes).map(|_| rng.millis(6_000)).collect();
        one_cluster(plan, &starts, seed);
    }
}

const RUNS: u64 = 2_000;

#[test]
fn nodes_choose_another_founder_if_theirs_stops_before_it_forms_a_cluster() {
    let mut replaced = 0;
    for seed in 1..=300 {
        let plan = Plan {
            shape: Shape::SelfFirst,
            nodes: 3,
            expect: 3,
            loss: 20,
            faults: 0,
        };
        let mut lab = Lab::new(plan, &[Duration::ZERO; 3], seed);
        let stops = lab.rng.millis(1_500);
        lab.plan_in(stops, Event::Stop(0));
        lab.run();
        // In this model, a cluster admits no node without its founder.
        if lab.clusters.values().any(|members| members.contains(&0)) {
            continue;
        }
        replaced += 1;
        let end: BTreeSet<_> = lab.nodes[1..].iter().map(|node| node.disk.member).collect();
        let clusters: BTreeSet<_> = end.iter().map(|member| member.map(|(id, _)| id)).collect();
        assert!(
            clusters.len() == 1 && !clusters.contains(&None),
            "seed {seed}: {end:?}"
        );
    }
    assert!(replaced > 10, "{replaced}");
}

#[test]
fn additional_nodes_form_no_second_cluster_while_the_members_of_the_first_are_stopped() {
    let plan = Plan {
        shape: Shape::SelfFirst,
        nodes: 4,
        expect: 3,
        loss: 0,
        faults: 0,
    };
    let late = Duration::from_secs(20);
    let mut lab = Lab::new(plan, &[Duration::ZERO, Duration::ZERO, late, late], 1);
    for member in [0, 1] {
        lab.plan_in(Duration::from_secs(10), Event::Stop(member));
        lab.plan_in(Duration::from_secs(60), Event::Start(member));
    }
    lab.run();
    assert_eq!(lab.in_the_end().len(), 1, "{:?}", lab.notes);
}

#[test]
fn a_new_node_that_starts_together_with_returning_members_forms_no_second_cluster() {
    let peer = |node: u8, raft_id| Peer {
        node: NodeId::new(format!("node-{node}")).unwrap(),
        disk: DiskId::from_bytes([node; 16]),
        incarnation: Incarnation::first(u64::from(node)),
        raft_id,
        address: address(node.into()),
    };
    let now = Instant::from_millis(1);
    let none = Incarnation::default();
    let rules = Rules::default();
    let cluster = Some(ClusterId::from_bytes([7; 16]));
    let mut new = ClusterSearch::new(peer(0, None), none, None, false, rules.clone(), now);
    let member = peer(1, Some(RaftId::BOOTSTRAP));
    let mut returns = ClusterSearch::new(member, none, cluster, true, rules, now);
    let seeds = [address(0), address(1)];
    for target in new.begin_round(&seeds, false, now) {
        let answer = if target == seeds[0] {
            new.greet(None, now)
        } else {
            returns.greet(None, now)
        };
        new.handle_answer(&target, &answer, now, now);
    }
    let next = new.decide(false, now);
    assert_matches!(next, Next::Wait(_));
}

#[test]
fn a_process_that_was_paused_after_its_seeds_answered_asks_again_before_it_forms_a_cluster() {
    let peer = |number: u8| Peer {
        node: NodeId::new(format!("n{number}")).unwrap(),
        disk: DiskId::from_bytes([number; 16]),
        incarnation: Incarnation::first(1),
        raft_id: None,
        address: address(usize::from(number)),
    };
    let me = peer(0);
    let member = peer(1);
    let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
    let seeds = [Arc::clone(&me.address), Arc::clone(&member.address)];
    let last = Incarnation::default();
    let mut joining = ClusterSearch::new(me, last, None, false, Rules::default(), at(0));
    let round = |joining: &mut ClusterSearch, now| {
        joining.begin_round(&seeds, false, now);
        let own = joining.greet(None, now);
        joining.handle_answer(&seeds[0], &own, now, now);
        let greeting = Greeting {
            from: member.clone(),
            number: now.as_nanos(),
            cluster: Some(ClusterId::from_bytes([7; 16])),
            standing: SearchState::Member { settled: true },
            ..own
        };
        joining.handle_answer(&seeds[1], &greeting, now, now);
    };
    round(&mut joining, at(0));
    let next = joining.decide(false, at(9));
    assert_matches!(next, Next::Wait(_));
    round(&mut joining, at(9));
    assert_eq!(
        joining.decide(false, at(9)),
        Next::Join(vec![seeds[1].clone()])
    );
}

/// Three nodes without faults except those that the test plans.
const QUIET_THREE: Plan = Plan {
    shape: Shape::SelfFirst,
    nodes: 3,
    expect: 3,
    loss: 0,
    faults: 0,
};

#[test]
fn a_node_that_has_met_a_member_of_a_cluster_neither_forms_another_one_nor_lets_others_do_it() {
    let mut lab = Lab::new(QUIET_THREE, &[Duration::ZERO; 3], 1);
    // The third node only looks for the cluster: its admission never comes.
    lab.barred = Some(2);
    let at = Duration::from_secs(10);
    lab.plan_in(at, Event::Stop(0));
    lab.plan_in(at, Event::Stop(1));
    lab.plan_in(at, Event::Wipe(1));
    lab.plan_in(at, Event::Start(1));
    lab.run();
    assert_eq!(lab.settled.len(), 1, "{:?}", lab.notes);
}

/// The member that the node meets names no other members.
#[test]
fn a_node_that_has_met_one_member_remembers_that_the_cluster_has_more() {
    let late = Duration::from_secs(5);
    let mut lab = Lab::new(QUIET_THREE, &[Duration::ZERO, Duration::ZERO, late], 1);
    lab.barred = Some(2);
    lab.plan_in(late - Duration::from_secs(1), Event::Stop(0));
    let at = Duration::from_secs(10);
    lab.plan_in(at, Event::Stop(1));
    lab.plan_in(at, Event::Wipe(1));
    lab.plan_in(at, Event::Start(1));
    lab.run();
    assert_eq!(lab.settled.len(), 1, "{:?}", lab.notes);
}

/// This happens when containers without volumes are recreated one after the other.
#[test]
fn a_node_forms_a_new_cluster_when_all_disks_of_the_one_that_it_has_met_were_replaced() {
    let late = Duration::from_secs(5);
    let mut lab = Lab::new(QUIET_THREE, &[late, Duration::ZERO, Duration::ZERO], 1);
    // The cluster stops before it admits this node.
    lab.barred = Some(0);
    for (node, at) in [(1, 10), (2, 12)] {
        let at = Duration::from_secs(at);
        lab.plan_in(at, Event::Stop(node));
        lab.plan_in(at, Event::Wipe(node));
        lab.plan_in(at, Event::Start(node));
    }
    lab.run();
    let end = lab.in_the_end();
    assert!(end.len() == 1 && !end.contains(&None), "{:?}", lab.notes);
}

#[test]
fn two_of_three_seeds_on_empty_disks_wait_for_the_third() {
    let plan = Plan {
        expect: 0,
        ..QUIET_THREE
    };
    let mut lab = Lab::new(plan, &[Duration::ZERO; 3], 1);
    let at = Duration::from_secs(10);
    for node in 0..3 {
        lab.plan_in(at, Event::Stop(node));
    }
    for node in 0..2 {
        lab.plan_in(at, Event::Wipe(node));
        lab.plan_in(at, Event::Start(node));
    }
    lab.run();
    assert_eq!(lab.clusters.len(), 1, "{:?}", lab.notes);
}
