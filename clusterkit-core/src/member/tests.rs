//! Tests of [`Member`], in which the test itself plays the Raft log and responds to the proposals.

use alloc::boxed::Box;
use alloc::vec;
use core::assert_matches;

use super::joining::{Greeting, Peer, SearchState};
use super::message::{CopiesSeen, CopyNews, JoinReply, JoinRequest, Wanted};
use super::*;
use crate::command::Command;
use crate::config::ClusterConfig;
use crate::coordinator::Coordinator;
use crate::detector::DetectorConfig;
use crate::id::{ClusterId, DiskId, Epoch, LogIndex, NodeId, RaftId};
use crate::lease::{LeadershipProof, LeaseGrant, LeaseRequest, LeaseTiming};
use crate::node::NodeSpec;
use crate::time::UnixMillis;

const INTERVAL: Duration = Duration::from_millis(100);

fn spec(number: u8, start: u64) -> NodeSpec {
    let id = NodeId::new(alloc::format!("node-{number}")).unwrap();
    let address = alloc::format!("10.0.0.{number}:8080");
    let mut spec = NodeSpec::new(id, DiskId::from_bytes([number; 16]), &address);
    spec.incarnation = Incarnation {
        count: start,
        random: 0,
    };
    spec
}

/// Returns the response of the process `spec` to the leader's callback.
fn greeting(spec: NodeSpec) -> PeerReply {
    PeerReply::Identify(Box::new(Greeting {
        from: Peer {
            node: spec.id,
            disk: spec.disk,
            incarnation: spec.incarnation,
            raft_id: None,
            address: spec.address,
        },
        number: 1,
        cluster: None,
        cluster_name: None,
        standing: SearchState::Returning,
        is_seed: false,
        is_stopping: false,
        knows: Vec::new(),
        disowns: false,
        generation: 0,
        oldest_join: None,
        build_level: crate::level::FEATURE_LEVEL,
        cluster_level: 0,
    }))
}

/// A member and the log that it sees.
struct Node {
    member: Member,
    state: ClusterState,
    now: Instant,
}

impl Node {
    /// Returns the second of three active members, in its second process.
    fn second_of_three() -> Self {
        let mut state = ClusterState::new();
        let at = UnixMillis(1);
        let bootstrap = Command::Bootstrap {
            cluster: ClusterId::from_bytes([7; 16]),
            config: ClusterConfig::default(),
            node: spec(1, 1),
            at,
        };
        state.apply(LogIndex(2), &bootstrap).unwrap();
        for number in [2, 3] {
            let index = LogIndex(state.applied().0 + 1);
            let node = spec(number, 1);
            let replaces = None;
            let join = Command::Join { node, replaces, at };
            state.apply(index, &join).unwrap();
            let node = RaftId(index.0);
            let activate = Command::Activate { node, at };
            state.apply(LogIndex(index.0 + 1), &activate).unwrap();
        }
        let terms = LeaseTiming::LAN.into();
        state
            .apply(
                LogIndex(state.applied().0 + 1),
                &Command::SetLeaseTerms { terms, at },
            )
            .unwrap();
        let me = state.node_by_id("node-2").unwrap().raft_id;
        let settings = MemberSettings {
            cluster: ClusterId::from_bytes([7; 16]),
            me,
            spec: spec(2, 2),
            wanted: Wanted::default(),
            farewell: None,
            timing: LeaseTiming::LAN,
            seeds: Vec::new(),
        };
        let coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
        let mut member = Member::new(settings, coordinator.with_process(spec(2, 2).incarnation));
        let now = Instant::from_millis(1_000);
        let time = Time {
            now,
            wall: UnixMillis(1_000),
        };
        member.handle(Input::Settled, time);
        Self { member, state, now }
    }

    fn time(&self) -> Time {
        let wall = UnixMillis(self.now.as_nanos() / 1_000_000);
        Time {
            now: self.now,
            wall,
        }
    }

    fn apply(&mut self, command: &Command) {
        let index = LogIndex(self.state.applied().0 + 1);
        self.state.apply(index, command).unwrap();
    }

    /// Applies the announcement of process `start` of this node.
    fn apply_announcement(&mut self, start: u64) {
        self.apply(&Command::Announce {
            node: self.me(),
            spec: spec(2, start),
            at: UnixMillis(2),
        });
    }

    fn apply_down(&mut self, node: RaftId) {
        let nodes = vec![node];
        let promotions = Vec::new();
        let at = UnixMillis(2);
        self.apply(&Command::MarkDown {
            nodes,
            promotions,
            at,
        });
    }

    /// Returns the result of the last command.
    fn applied(&self) -> Applied {
        Applied {
            index: self.state.applied(),
            epoch: self.state.epoch(),
            node: None,
            refused: vec![],
            events: vec![],
        }
    }

    fn me(&self) -> RaftId {
        self.member.settings.me
    }

    /// Lets the member see the state, with `leader` as the leader of `term`.
    fn see(&mut self, leader: RaftId, term: u64) -> Vec<Output> {
        let leadership = Leadership {
            leader: Some(leader),
            is_leader: leader == self.me(),
            term,
            since: UnixMillis(0),
        };
        let state = Arc::new(self.state.clone());
        self.tell(Input::State { state, leadership })
    }

    fn tell(&mut self, input: Input) -> Vec<Output> {
        self.member.handle(input, self.time());
        self.poll_outputs()
    }

    fn poll_outputs(&mut self) -> Vec<Output> {
        let mut outputs = Vec::new();
        loop {
            match self.member.poll(self.time()) {
                Output::Wait(_) => return outputs,
                output => outputs.push(output),
            }
        }
    }

    fn wait(&mut self, span: Duration) -> Vec<Output> {
        self.now = self.now + span;
        self.poll_outputs()
    }

    /// Returns a member that the state shows as running.
    fn announced() -> Self {
        let mut node = Self::second_of_three();
        node.apply_announcement(2);
        node.see(RaftId::BOOTSTRAP, 1);
        assert_eq!(*node.member.status(), Participation::Member);
        node
    }
}

fn reports(outputs: &[Output]) -> Vec<CorrelationId> {
    let sent = outputs.iter().filter_map(|output| match output {
        Output::Send {
            correlation_id,
            body: PeerRequest::Heartbeat(_),
            ..
        } => Some(*correlation_id),
        _ => None,
    });
    sent.collect()
}

fn proposals(outputs: &[Output]) -> Vec<(CorrelationId, u64, Command)> {
    let proposals = outputs.iter().filter_map(|output| match output {
        Output::Propose {
            correlation_id,
            command,
            term,
        } => Some((*correlation_id, *term, command.clone())),
        _ => None,
    });
    proposals.collect()
}

#[test]
fn a_leader_names_itself_in_the_log_before_it_proposes_anything_else() {
    let mut node = Node::second_of_three();
    let me = node.me();
    // Its own announcement is due too.
    node.apply_down(me);
    let mut outputs = node.see(me, 2);
    let mut order = Vec::new();
    while let [(correlation_id, _, command)] = &proposals(&outputs)[..] {
        node.apply(command);
        let correlation_id = *correlation_id;
        let result = Ok(node.applied());
        order.push(command.clone());
        outputs = node.see(me, 2);
        outputs.extend(node.tell(Input::Proposed {
            correlation_id,
            result,
        }));
        if order.len() == 2 {
            break;
        }
    }
    assert_matches!(
        order[..],
        [Command::Lead { term: 2, .. }, Command::Announce { .. }],
        "{order:?}"
    );
}

#[test]
fn an_announcement_that_waits_for_the_name_of_the_leader_ends_with_the_leadership() {
    let mut node = Node::second_of_three();
    let me = node.me();
    node.apply_down(me);
    let first = proposals(&node.see(me, 2));
    assert_matches!(first[..], [(_, 2, Command::Lead { .. })]);
    node.see(RaftId::BOOTSTRAP, 3);
    let again = proposals(&node.see(me, 4));
    assert_matches!(again[..], [(_, 4, Command::Lead { .. })]);
    let lead = again[0].2.clone();
    node.apply(&lead);
    let correlation_id = again[0].0;
    let result = Ok(node.applied());
    node.see(me, 4);
    let mut outputs = node.tell(Input::Proposed {
        correlation_id,
        result,
    });
    outputs.extend(node.wait(INTERVAL));
    let next = proposals(&outputs);
    assert_matches!(next[..], [(_, 4, Command::Announce { .. })]);
}

#[test]
fn a_returning_process_asks_the_leader_until_its_own_state_shows_it() {
    let mut node = Node::second_of_three();
    let outputs = node.see(RaftId::BOOTSTRAP, 1);
    let asks = |outputs: &[Output]| -> Option<(CorrelationId, Receiver, bool)> {
        outputs.iter().find_map(|output| match output {
            Output::Send {
                correlation_id,
                to,
                body: PeerRequest::Join(request),
                ..
            } if request.member.is_some() => {
                Some((*correlation_id, to.clone(), request.catches_up))
            }
            _ => None,
        })
    };
    let (correlation_id, to, catches_up) = asks(&outputs).unwrap();
    assert!(!catches_up);
    assert_eq!(to, Receiver::Address(Arc::from("10.0.0.1:8080")));
    assert_eq!(reports(&outputs), [], "no report before the announcement");
    let admitted = JoinReply::Admitted {
        cluster: ClusterId::from_bytes([7; 16]),
        raft_id: node.me(),
        at: LogIndex(node.state.applied().0 + 1),
    };
    let reply = Ok(PeerReply::Join(admitted));
    assert!(
        asks(&node.tell(Input::Replied {
            correlation_id,
            reply
        }))
        .is_none()
    );
    assert_eq!(*node.member.status(), Participation::Announcing);
    let (.., catches_up) = asks(&node.wait(INTERVAL)).expect("it asks again");
    assert!(catches_up, "the log has its announcement already");
    node.apply_announcement(2);
    assert_eq!(reports(&node.see(RaftId::BOOTSTRAP, 1)).len(), 1);
    assert_eq!(*node.member.status(), Participation::Member);
}

#[test]
fn a_copied_data_directory_is_refused_with_another_code_than_an_unreachable_address() {
    let refusal_after = |reply| {
        let mut node = Node::announced();
        node.see(node.me(), 2);
        let body = PeerRequest::Join(Box::new(JoinRequest::new(spec(4, 1))));
        let outputs = node.tell(Input::Request {
            id: RequestId(1),
            body,
        });
        let Some(&Output::Send { correlation_id, .. }) = outputs.first() else {
            panic!("no call back: {outputs:?}");
        };
        match node
            .tell(Input::Replied {
                correlation_id,
                reply,
            })
            .first()
        {
            Some(Output::Answer {
                body: PeerReply::Join(JoinReply::Refused { refusal, .. }),
                ..
            }) => *refusal,
            other => panic!("no refusal: {other:?}"),
        }
    };
    let copy = Ok(greeting(spec(4, 2)));
    assert_eq!(refusal_after(copy), Refusal::NodeIdInUse);
    let silence = Err(NoReply::Silent("timed out".into()));
    assert_eq!(refusal_after(silence), Refusal::Unverified);
}

#[test]
fn a_lost_report_does_not_delay_the_next_one_and_few_wait_for_an_answer() {
    let mut node = Node::announced();
    let mut sent = 0;
    for _ in 0..10 {
        sent += reports(&node.wait(INTERVAL)).len();
    }
    assert_eq!(sent, 10, "the limit of an answer is three intervals");
    // The clock stands still for the requests, so none of them times out.
    let open = node.member.correlation_ids.values();
    let open = open.filter(|(_, purpose)| matches!(purpose, Purpose::Heartbeat { .. }));
    assert!(open.count() <= 4);
}

#[test]
fn an_idle_node_sends_its_probes_together_with_its_heartbeat() {
    let mut node = Node::announced();
    node.wait(INTERVAL / 3);
    // A new term triggers a heartbeat at once, which shifts the heartbeat schedule.
    assert_eq!(reports(&node.see(RaftId::BOOTSTRAP, 2)).len(), 1);
    node.wait(INTERVAL - INTERVAL / 3);
    node.wait(INTERVAL / 3);
    for _ in 0..3 {
        assert_eq!(node.member.probing.due, node.now + INTERVAL);
        assert_eq!(reports(&node.wait(INTERVAL)).len(), 1);
    }
}

#[test]
fn a_grant_for_an_answered_report_makes_the_lease_live() {
    let mut node = Node::announced();
    let correlation_id = reports(&node.wait(INTERVAL))[0];
    assert!(!node.member.view().lease.is_live(node.now));
    let grant = Some(LeaseGrant {
        incarnation: spec(2, 2).incarnation,
        number: 2,
        fence: Epoch(1),
    });
    let copies = CopyNews {
        upto: CopiesSeen::default(),
        reports: Vec::new(),
    };
    let reply = Ok(PeerReply::Heartbeat(HeartbeatReply::Counted {
        grant,
        copies,
    }));
    let outputs = node.tell(Input::Replied {
        correlation_id,
        reply,
    });
    assert_matches!(outputs[..], [Output::Publish, ..], "{outputs:?}");
    assert!(node.member.view().lease.is_live(node.now));
    node.wait(Duration::from_secs(1));
    assert!(!node.member.view().lease.is_live(node.now));
}

#[test]
fn a_new_leader_shortens_the_lease_at_once_and_the_wait_only_after_it() {
    let mut node = Node::announced();
    let at = UnixMillis(2);
    let me = node.me();
    let slow = LeaseTiming::WAN;
    let own = LeaseTiming::LAN;
    node.apply(&Command::SetLeaseTerms {
        terms: slow.into(),
        at,
    });
    node.see(me, 2);
    assert_eq!(
        node.member.coordinator.leases().over_at(RaftId::BOOTSTRAP),
        node.now + slow.wait()
    );
    for wait in [slow.wait(), own.wait()] {
        node.now = node.now + slow.wait();
        node.apply(&node.member.change_terms(node.time()).unwrap());
        node.see(me, 2);
        let terms = node.state.lease_terms().unwrap();
        assert_eq!((terms.lease, terms.wait), (own.lease, wait));
        assert_eq!(node.member.change_terms(node.time()), None);
    }
}

#[test]
fn a_process_ends_when_the_log_names_a_later_one() {
    let mut node = Node::announced();
    node.apply_announcement(3);
    node.see(RaftId::BOOTSTRAP, 1);
    assert_eq!(*node.member.status(), Participation::Superseded);
    let target = node.me();
    assert!(
        node.member
            .answer_probe(&Probe { target }, node.now)
            .is_err()
    );
}

#[test]
fn a_leader_decides_while_a_placement_is_computed_and_only_in_its_own_term() {
    let mut node = Node::announced();
    let me = node.me();
    let places = |outputs: &[Output]| {
        let mut outputs = outputs.iter();
        outputs.any(|output| matches!(output, Output::Place { .. }))
    };
    let mut outputs = node.see(me, 2);
    let mut placing = places(&outputs);
    for _ in 0..40 {
        let term = 2;
        let begun_at = node.now;
        let proof = LeadershipProof { term, begun_at };
        node.member.handle(Input::Proof(proof), node.time());
        if let Some((correlation_id, term, command)) = proposals(&outputs).pop() {
            assert_eq!(term, 2);
            node.apply(&command);
            let result = Ok(node.applied());
            outputs = node.see(me, 2);
            outputs.extend(node.tell(Input::Proposed {
                correlation_id,
                result,
            }));
        } else {
            outputs = node.wait(INTERVAL);
        }
        placing |= places(&outputs);
        let down = node
            .state
            .nodes()
            .filter(|member| !member.status.is_live())
            .count();
        if placing && down > 0 {
            break;
        }
    }
    assert!(placing, "the first placement was requested");
    let down = node.state.nodes().filter(|member| !member.status.is_live());
    assert!(down.count() > 0, "silent nodes are marked down meanwhile");
    // Another leadership of the same node begins with nothing left to propose.
    let outputs = node.see(me, 3);
    assert!(proposals(&outputs).iter().all(|(_, term, _)| *term == 3));
}

/// The only sign of life that a leader gets from a node that sends no heartbeats.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sign {
    AnswersProbes,
    /// The node repeats its announcement, and responds to the callback.
    CatchesUp,
    /// A new process announces itself once, just before the heartbeat timeout.
    RestartsLate,
}

/// Returns the nodes that a leader marks down in `rounds` intervals without heartbeats. The third
/// node gives the `sign`.
fn marked_down_without_heartbeats(sign: Sign, rounds: u64) -> Vec<RaftId> {
    let mut node = Node::announced();
    let process = spec(3, 1 + u64::from(sign == Sign::RestartsLate));
    if sign == Sign::RestartsLate {
        // The leader accepts no announcement before it knows which other nodes run.
        node.apply_down(RaftId::BOOTSTRAP);
    }
    let me = node.me();
    let silent = node.state.node_by_id("node-3").unwrap().raft_id;
    let mut outputs = node.see(me, 2);
    let mut down = Vec::new();
    for round in 0..rounds {
        let term = 2;
        let begun_at = node.now;
        let proof = LeadershipProof { term, begun_at };
        node.member.handle(Input::Proof(proof), node.time());
        let mut next = Vec::new();
        let catches_up = sign == Sign::CatchesUp;
        if catches_up || (sign, round) == (Sign::RestartsLate, 8) {
            let mut request = JoinRequest::new(process.clone());
            request.member = Some(silent);
            request.catches_up = catches_up;
            let id = RequestId(round);
            let body = PeerRequest::Join(Box::new(request));
            outputs.extend(node.tell(Input::Request { id, body }));
        }
        for output in outputs {
            match output {
                Output::Send {
                    correlation_id,
                    body: PeerRequest::Identify,
                    ..
                } => {
                    let reply = Ok(greeting(process.clone()));
                    next.extend(node.tell(Input::Replied {
                        correlation_id,
                        reply,
                    }));
                }
                Output::Send {
                    correlation_id,
                    body: PeerRequest::Probe(Probe { target }),
                    ..
                } if target == silent && sign == Sign::AnswersProbes => {
                    let incarnation = process.incarnation;
                    let reply = ProbeReply {
                        node: target,
                        incarnation,
                    };
                    let reply = Ok(PeerReply::Probe(reply));
                    next.extend(node.tell(Input::Replied {
                        correlation_id,
                        reply,
                    }));
                }
                Output::Propose {
                    correlation_id,
                    command,
                    ..
                } => {
                    if let Command::MarkDown { nodes, .. } = &command {
                        down.extend(nodes.clone());
                    }
                    node.apply(&command);
                    let result = Ok(node.applied());
                    next.extend(node.see(me, 2));
                    next.extend(node.tell(Input::Proposed {
                        correlation_id,
                        result,
                    }));
                }
                _ => {}
            }
        }
        next.extend(node.wait(INTERVAL));
        outputs = next;
    }
    down
}

#[test]
fn a_leader_marks_down_no_silent_node_that_answers_its_probes() {
    let down = marked_down_without_heartbeats(Sign::AnswersProbes, 25);
    assert_eq!(down, [RaftId::BOOTSTRAP], "node-1 answers nothing");
}

#[test]
fn a_leader_marks_down_no_restarted_node_that_still_catches_up_with_the_log() {
    let down = marked_down_without_heartbeats(Sign::CatchesUp, 25);
    assert_eq!(down, [RaftId::BOOTSTRAP], "node-1 answers nothing");
}

#[test]
fn the_silence_of_an_earlier_process_does_not_count_against_one_that_was_just_announced() {
    assert_eq!(marked_down_without_heartbeats(Sign::RestartsLate, 18), []);
    let down = marked_down_without_heartbeats(Sign::RestartsLate, 30);
    assert_eq!(down.len(), 1, "the new process stays silent, too");
}

#[test]
fn a_leader_that_a_quorum_follows_but_no_request_reaches_transfers_its_leadership_once() {
    for is_reached in [false, true] {
        let mut node = Node::announced();
        node.see(node.me(), 2);
        if is_reached {
            let id = RequestId(1);
            let target = node.me();
            let body = PeerRequest::Probe(Probe { target });
            node.tell(Input::Request { id, body });
        }
        let mut transfers = 0;
        for _ in 0..10 {
            let term = 2;
            let begun_at = node.now;
            for output in node.tell(Input::Proof(LeadershipProof { term, begun_at })) {
                if let Output::Transfer { correlation_id, .. } = output {
                    transfers += 1;
                    node.tell(Input::Transferred(correlation_id));
                }
            }
            node.wait(INTERVAL);
        }
        assert_eq!(transfers, usize::from(!is_reached));
    }
}

impl Node {
    /// Lets the first process of `node` send a heartbeat to this leader.
    fn heartbeat_of(&mut self, node: RaftId) -> Vec<Output> {
        let incarnation = spec(0, 1).incarnation;
        let report = Heartbeat {
            node,
            incarnation,
            applied: self.state.applied(),
            lease: LeaseRequest {
                node,
                incarnation,
                number: 1,
                released: self.state.epoch(),
            },
            health: HealthReport::default(),
            late: false,
            copies: Vec::new(),
            copies_seen: CopiesSeen::default(),
            sightings: Vec::new(),
        };
        let id = RequestId(1);
        let body = PeerRequest::Heartbeat(Box::new(report));
        self.tell(Input::Request { id, body })
    }

    /// Commits the proposals in `outputs` and those that follow from them. Returns the commands.
    fn commit(&mut self, mut outputs: Vec<Output>) -> Vec<Command> {
        let mut commands = Vec::new();
        while let Some((correlation_id, term, command)) = proposals(&outputs).pop() {
            self.apply(&command);
            commands.push(command);
            let result = Ok(self.applied());
            outputs = self.see(self.me(), term);
            outputs.extend(self.tell(Input::Proposed {
                correlation_id,
                result,
            }));
        }
        commands
    }
}

#[test]
fn a_new_leader_marks_its_dead_predecessor_down_once_it_has_heard_the_others_and_no_time_passes() {
    let mut node = Node::announced();
    let dead = RaftId::BOOTSTRAP;
    let other = node.state.node_by_id("node-3").unwrap();
    let other = other.raft_id;
    let time = node.time();
    node.member.handle_death(dead, spec(1, 1).incarnation, time);
    // This death notice names a different process than the log does.
    node.member
        .handle_death(other, spec(3, 2).incarnation, time);
    let outputs = node.see(node.me(), 2);
    node.commit(outputs);
    assert!(node.state.is_live(dead), "node-3 may have died too");
    let outputs = node.heartbeat_of(other);
    node.commit(outputs);
    assert!(!node.state.is_live(dead) && node.state.is_live(other));
    assert!(!node.state.is_stopping(dead), "a crash is an outage");
    let outputs = node.heartbeat_of(dead);
    assert_eq!(node.commit(outputs), [], "a late heartbeat revives nothing");
}

#[test]
fn nodes_that_die_together_are_marked_down_together() {
    let mut node = Node::announced();
    let second = node.state.node_by_id("node-3").unwrap().raft_id;
    let both = [RaftId::BOOTSTRAP, second];
    let outputs = node.see(node.me(), 2);
    node.commit(outputs);
    for other in both {
        let outputs = node.heartbeat_of(other);
        node.commit(outputs);
    }
    let mut marked = Vec::new();
    for dead in both {
        node.now = node.now + Duration::from_millis(5);
        let time = node.time();
        node.member.handle_death(dead, spec(0, 1).incarnation, time);
        let outputs = node.see(node.me(), 2);
        for command in node.commit(outputs) {
            if let Command::MarkDown { nodes, .. } = command {
                marked.push(nodes);
            }
        }
    }
    assert_eq!(marked, [both]);
}

#[test]
fn a_leaving_leader_gives_its_departure_as_the_reason_for_the_transfer() {
    let mut node = Node::announced();
    node.apply(&Command::Drain {
        node: node.me(),
        on: true,
        leave: true,
        at: UnixMillis(2),
        by: None,
    });
    node.see(node.me(), 2);
    node.member.hand_over(vec![RaftId::BOOTSTRAP]);
    let own_roles = node
        .poll_outputs()
        .into_iter()
        .find_map(|output| match output {
            Output::Note(Note::HandsOver { own_roles, .. }) => Some(own_roles),
            _ => None,
        });
    assert_eq!(own_roles, Some(true));
}
