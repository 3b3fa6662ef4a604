//! The conformance suites for control planes: [`check_control_plane`] for any control plane, and
//! [`check_engine`] for an external one.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::{Applied, Command, Expected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::{ControlPlane, ProposeError};
use clusterkit_core::id::{ClusterId, DiskId, LogIndex, NodeId, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::text::describe;
use clusterkit_core::time::UnixMillis;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{interval, timeout};

use crate::command::COMMAND_MAX_BYTES;
use crate::engine::{ControlEngine, EngineContext, ExternalLog, LocalState};
use crate::storage::MemoryStorage;

/// The timeout for each condition. It is much longer than a condition normally takes, so that only
/// a hang fails the check.
const LIMIT: Duration = Duration::from_secs(30);

/// The interval at which conditions are polled, and at which a simulated leader responds.
const TICK: Duration = Duration::from_millis(10);

/// The age up to which a confirmation shows that a leader is alive.
const FRESH: Duration = Duration::from_millis(250);

/// A violation of the contract of [`ControlPlane`] or [`ExternalLog`].
#[derive(Debug, thiserror::Error)]
#[error("{rule}: {found}")]
#[non_exhaustive]
pub struct ControlViolation {
    /// The rule that was checked.
    pub rule: &'static str,
    /// What happened instead.
    pub found: String,
}

type Checked<T = ()> = Result<T, ControlViolation>;

fn violation(rule: &'static str, found: impl Display) -> ControlViolation {
    let found = found.to_string();
    ControlViolation { rule, found }
}

fn ensure(rule: &'static str, holds: bool, found: impl std::fmt::Debug) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(violation(rule, format_args!("{found:?}")))
    }
}

fn must<T>(rule: &'static str, result: Result<T, impl std::error::Error + 'static>) -> Checked<T> {
    result.map_err(|error| violation(rule, describe(&error)))
}

async fn within<T>(rule: &'static str, work: impl Future<Output = T>) -> Checked<T> {
    let done = timeout(LIMIT, work).await;
    done.map_err(|_| violation(rule, format_args!("not within {LIMIT:?}")))
}

async fn until<T>(rule: &'static str, mut probe: impl FnMut() -> Option<T>) -> Checked<T> {
    let mut ticks = interval(TICK);
    within(rule, async {
        loop {
            ticks.tick().await;
            if let Some(found) = probe() {
                return found;
            }
        }
    })
    .await
}

fn write(key: &str, value: Vec<u8>, expected: Expected) -> Command {
    Command::write_data(key.to_owned(), Some(value.into()), expected)
}

/// Returns the term in which `member` is the confirmed leader.
fn leads(member: &dyn ControlPlane) -> Option<u64> {
    let leadership = member.view().leadership;
    let confirmed = member
        .confirmed()
        .filter(|confirmation| confirmation.begun_ago < FRESH)?;
    if leadership.is_leader && confirmed.term == leadership.term {
        Some(confirmed.term)
    } else {
        None
    }
}

/// Waits for a confirmed leader in a term after `term` that all `members` know. Returns its
/// position and its term.
async fn leader_after(
    rule: &'static str,
    members: &[Arc<dyn ControlPlane>],
    term: u64,
) -> Checked<(usize, u64)> {
    until(rule, || {
        let mut leaders = members.iter().enumerate();
        let (at, now) = leaders.find_map(|(at, member)| Some((at, leads(&**member)?)))?;
        let known = |member: &Arc<dyn ControlPlane>| member.view().leadership.term == now;
        if now > term && members.iter().all(known) {
            Some((at, now))
        } else {
            None
        }
    })
    .await
}

/// Checks three `members` of one running cluster against the contract of [`ControlPlane`], and
/// shuts them down.
///
/// It checks the order of commands, that each is applied once, read barriers, size limits,
/// transfers of leadership, the fencing of a former leader, and the election after a leader has
/// stopped. It injects no network fault.
///
/// # Errors
/// The first [`ControlViolation`].
///
/// # Cancel safety
/// Dropping the future leaves the members running.
pub async fn check_control_plane(members: [Arc<dyn ControlPlane>; 3]) -> Checked {
    let checked = async {
        leader_after("a leader is confirmed", &members, 0).await?;
        check_order(&members).await?;
        check_refusals(&members).await?;
        check_fencing(&members).await?;
        check_election(&members).await
    };
    let checked = checked.await;
    join_all(members.iter().map(|member| member.shutdown())).await;
    checked
}

async fn check_order(members: &[Arc<dyn ControlPlane>]) -> Checked {
    const ONCE: &str = "a command is applied once, and its proposer sees it";
    let proposals = members.iter().cycle().take(30).enumerate();
    let proposals = proposals.map(|(number, member)| async move {
        let key = format!("order/{number}");
        let applied = member.propose(write(&key, vec![1], Expected::Any)).await;
        // A change of leader may hide the outcome.
        let applied = match applied {
            Err(ProposeError::Unknown { .. } | ProposeError::NoLeader { .. }) => return Ok(None),
            applied => must(ONCE, applied)?,
        };
        let seen = member.view().state.data(&key).map(|stored| stored.version);
        ensure(ONCE, seen == Some(applied.index), (applied.index, seen))?;
        Ok(Some((key, applied.index)))
    });
    let written: Vec<(String, LogIndex)> =
        Vec::from_iter(try_join_all(proposals).await?.into_iter().flatten());
    let indexes = BTreeSet::from_iter(written.iter().map(|(_, index)| *index));
    let are_distinct = !written.is_empty() && indexes.len() == written.len();
    ensure("commands get distinct indexes", are_distinct, &written)?;
    for member in members {
        const BARRIER: &str = "after a read barrier, a member has every committed command";
        must(BARRIER, member.read_barrier().await)?;
        let view = member.view();
        for (key, index) in &written {
            let seen = view.state.data(key).map(|stored| stored.version);
            ensure(BARRIER, seen == Some(*index), (key, index, seen))?;
        }
    }
    let version = members[0].view().version;
    let change = members[1].propose(write("change", vec![1], Expected::Any));
    must("a command is committed", change.await)?;
    let changed = within("`changed` reports a view", members[0].changed(version)).await?;
    ensure("versions rise", changed.version > version, changed.version)
}

async fn check_refusals(members: &[Arc<dyn ControlPlane>]) -> Checked {
    let claim = || write("claim", vec![1], Expected::Absent);
    let claims = join_all(members.iter().map(|member| member.propose(claim()))).await;
    let is_lost = |result: &&Result<Applied, _>| matches!(result, Err(ProposeError::Rejected(_)));
    let counts = (
        claims.iter().flatten().count(),
        claims.iter().filter(is_lost).count(),
    );
    let rule = "of three conflicting commands, two are rejected";
    ensure(rule, counts == (1, 2), &claims)?;
    let large = write("large", vec![0; COMMAND_MAX_BYTES], Expected::Any);
    let large = members[0].propose(large).await;
    let is_refused = matches!(large, Err(ProposeError::TooLarge { .. }));
    ensure("a command above the limit is refused", is_refused, large)
}

async fn check_fencing(members: &[Arc<dyn ControlPlane>]) -> Checked {
    const FENCED: &str = "only the leader of a term commits a decision of that term";
    let decide = |key: &str| write(key, vec![1], Expected::Any);
    let (leader, term) = leader_after("a leader is confirmed", members, 0).await?;
    let follower = &members[(leader + 1) % members.len()];
    let leader = &members[leader];
    let usurped = follower.propose_as_leader(term, decide("fenced")).await;
    let is_fenced = matches!(usurped, Err(ProposeError::NotLeading { .. }));
    ensure(FENCED, is_fenced, usurped)?;
    let decided = leader.propose_as_leader(term, decide("decided")).await;
    must("the leader commits its decision", decided)?;

    must(
        "leadership is transferred",
        leader.transfer_leadership().await,
    )?;
    leader_after("a transfer begins a later term", members, term).await?;
    for member in members {
        let late = member.propose_as_leader(term, decide("fenced")).await;
        let is_fenced = matches!(late, Err(ProposeError::NotLeading { .. }));
        ensure(FENCED, is_fenced, late)?;
    }
    must(FENCED, leader.read_barrier().await)?;
    let view = leader.view();
    let fenced = view.state.data("fenced");
    ensure(FENCED, fenced.is_none(), fenced)
}

async fn check_election(members: &[Arc<dyn ControlPlane>]) -> Checked {
    let (leader, term) = leader_after("a leader is confirmed", members, 0).await?;
    let mut others = members.to_vec();
    let stopped = others.remove(leader);
    within("a member shuts down", stopped.shutdown()).await?;
    let late = stopped.propose(write("late", vec![1], Expected::Any)).await;
    let is_stopped = matches!(late, Err(ProposeError::Stopped { .. }));
    ensure("a stopped member proposes nothing", is_stopped, late)?;
    let (leader, term) = leader_after("a stopped leader is replaced", &others, term).await?;
    let decision = write("successor", vec![1], Expected::Any);
    let decided = others[leader].propose_as_leader(term, decision).await;
    must("the next leader commits its decision", decided).map(drop)
}

/// Checks that `engine` fulfils the obligations of [`ControlEngine`] and [`ExternalLog`].
///
/// It opens the cluster `conformance`, which must not exist yet, as three processes. It checks that
/// only one of them bootstraps the cluster, and that a later process catches up. Then it runs
/// [`check_control_plane`].
///
/// # Errors
/// The first [`ControlViolation`].
///
/// # Cancel safety
/// Dropping the future drops the logs without shutting them down.
pub async fn check_engine(engine: &dyn ControlEngine) -> Checked {
    const FOUNDER: &str = "exactly one process bootstraps the cluster";
    let mut processes = Vec::new();
    for number in 1..=2 {
        processes.push(Process::open(engine, number).await?);
    }
    let formed = processes
        .iter()
        .map(|process| process.log.form(process.bootstrap()));
    let formed = must(FOUNDER, try_join_all(formed).await)?;
    ensure(FOUNDER, formed[0] != formed[1], &formed)?;
    if formed[1] {
        processes.swap(0, 1);
    }
    processes[0].belongs(RaftId::BOOTSTRAP);
    processes.push(Process::open(engine, 3).await?);
    let clusters = Vec::from_iter(
        processes
            .iter()
            .map(|process| process.log.view().state.cluster()),
    );
    let are_current = clusters
        .iter()
        .all(|cluster| *cluster == Some(processes[0].cluster));
    ensure("every process sees the cluster", are_current, clusters)?;

    let checked = async {
        for process in &processes[1..] {
            process.join_through(&*processes[0].log).await?;
        }
        let plane = |at: usize| -> Arc<dyn ControlPlane> { processes[at].log.clone() };
        check_control_plane([plane(0), plane(1), plane(2)]).await
    };
    // In a real node, the responses to its heartbeats cause these calls of `leader_responded`.
    let respond = async {
        let mut ticks = interval(TICK);
        loop {
            ticks.tick().await;
            if processes
                .iter()
                .any(|process| leads(&*process.log).is_some())
            {
                processes
                    .iter()
                    .for_each(|process| process.log.leader_responded(true));
            }
        }
    };
    tokio::select! {
        checked = checked => checked,
        never = respond => never,
    }
}

/// One simulated process of a node.
struct Process {
    log: Arc<dyn ExternalLog>,
    state: Arc<LocalState>,
    spec: NodeSpec,
    /// The id of the cluster that it would bootstrap.
    cluster: ClusterId,
}

impl Process {
    async fn open(engine: &dyn ControlEngine, number: u8) -> Checked<Self> {
        let id = NodeId::new(format!("node-{number}")).expect("invariant: a valid id");
        let disk = DiskId::from_bytes([number; 16]);
        let address = format!("{id}:1");
        let mut spec = NodeSpec::new(id, disk, &address);
        spec.incarnation = spec.incarnation.next(number.into());
        let storage = Arc::new(MemoryStorage::new());
        let context = EngineContext::new("conformance", disk, spec.incarnation, storage);
        let state = Arc::clone(&context.state);
        Ok(Self {
            log: must("the log opens", engine.open(context).await)?,
            state,
            spec,
            cluster: ClusterId::from_bytes([number; 16]),
        })
    }

    fn bootstrap(&self) -> Command {
        Command::Bootstrap {
            cluster: self.cluster,
            config: ClusterConfig {
                name: String::from("conformance"),
                ..ClusterConfig::default()
            },
            node: self.spec.clone(),
            at: UnixMillis(0),
        }
    }

    fn belongs(&self, me: RaftId) {
        self.state.set_member(me);
        self.log.belongs(me);
    }

    async fn join_through(&self, member: &dyn ExternalLog) -> Checked {
        const JOINS: &str = "a node joins";
        let node = self.spec.clone();
        let replaces = None;
        let at = UnixMillis(0);
        let joined = member.propose(Command::Join { node, replaces, at }).await;
        let node = RaftId(must(JOINS, joined)?.index.0);
        must(JOINS, member.propose(Command::Activate { node, at }).await)?;
        self.belongs(node);
        Ok(())
    }
}
