//! [`Leadership`]: drives the election, confirms the leadership of this process while it leads, and
//! transfers the leadership.
//!
//! `election.rs` decides when to act. A term begins with one transaction that appends
//! `Command::Lead` and replaces the `leader` record, so a process that sees itself in the record
//! has applied all entries of earlier terms.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_core::command::Command;
use clusterkit_core::control::{Confirmation, ProposeError};
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::time;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::append::{Fence, append};
use super::election::{Complaints, Election, Step};
use super::known::Known;
use super::layout::{self, Leader, Stored, Suspicion, holds, written_at};
use super::shared::{Shared, lock};
use crate::client::EtcdError;
use crate::client::messages::{DeleteRangeRequest, RequestOp, TxnRequest};

/// The minimum election timeout, in lease renewal intervals.
const TIMEOUT_RENEWALS: u32 = 3;

/// This process's part in the election.
#[derive(Debug)]
pub(super) struct Leadership {
    shared: Arc<Shared>,
    /// The origin of the times in `election`.
    origin: Instant,
    /// The election timeout.
    timeout: Duration,
    election: Mutex<Election>,
    /// The term and the start time of the last successful confirmation.
    confirmed: Mutex<Option<(u64, Instant)>>,
}

impl Leadership {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let renewals = shared.context.leases.heartbeat * TIMEOUT_RENEWALS;
        let timeout = shared.context.election_timeout.max(renewals);
        Self {
            shared,
            origin: clock::now(),
            timeout,
            election: Mutex::new(Election::new(timeout, fastrand::f64(), time::Instant::ZERO)),
            confirmed: Mutex::default(),
        }
    }

    fn now(&self) -> time::Instant {
        time::Instant::ZERO + (clock::now() - self.origin)
    }

    pub(super) fn leader_responded(&self, renewed: bool) {
        if self.shared.known().leadership().is_none() {
            lock(&self.election).responded(renewed, self.now());
        }
    }

    pub(super) fn confirmed(&self) -> Option<Confirmation> {
        let (term, begun) = (*lock(&self.confirmed))?;
        let leads = self.shared.known().leadership()?.value.term == term;
        if leads && !self.shared.stop.is_cancelled() {
            Some(Confirmation {
                term,
                begun_ago: clock::now() - begun,
            })
        } else {
            None
        }
    }

    /// Takes part in the election. Never returns.
    pub(super) async fn run(&self) {
        loop {
            let known = self.shared.until(Known::may_lead).await;
            let Some(record) = &known.log.leader else {
                let key = &self.shared.keys.leader;
                return self
                    .shared
                    .fail(format!("the key {key:?} is missing from etcd"));
            };
            let is_over = |now: &Known| now.log.leader != known.log.leader || !now.may_lead();
            let acting = async {
                match known.leadership() {
                    Some(_) => self.lead(record).await,
                    None => self.stand_by(record).await,
                }
            };
            tokio::select! {
                biased;
                _ = self.shared.until(is_over) => {}
                () = acting => {}
            }
        }
    }

    /// Confirms the leadership of `record` once per heartbeat.
    async fn lead(&self, record: &Stored<Leader>) {
        let shared = &*self.shared;
        let context = &self.shared.context;
        let mut complaints = Complaints::new(self.timeout);
        let mut timeout = shared.link.timeout;
        loop {
            let begun = clock::now();
            if let Ok(Some(suspicions)) = confirm(shared, record, timeout).await {
                *lock(&self.confirmed) = Some((record.value.term, begun));
                let known = shared.known();
                let now = self.now();
                let is_announced = |member: Option<RaftId>, process| {
                    let node = member.and_then(|member| known.state.node(member));
                    node.is_some_and(|node| node.incarnation == process)
                };
                // A complaint counts only if this process or the complaining process is announced.
                // Before its announcement, the log may lack the address of this process. A
                // successor that is not announced either would be just as unreachable, and no
                // leader would last long enough to announce itself.
                let counts = |suspicion: &&Suspicion| {
                    suspicion.silent
                        && (is_announced(known.me, context.incarnation)
                            || is_announced(suspicion.member, suspicion.incarnation))
                };
                for suspicion in suspicions.iter().filter(counts) {
                    if let Some(member) =
                        suspicion.member.filter(|member| Some(*member) != known.me)
                    {
                        complaints.record(member, suspicion.incarnation, now);
                    }
                }
                let is_live = |member| known.state.is_live(member);
                if let Some((node, incarnation)) =
                    complaints.successor(&known.standbys, is_live, now)
                {
                    tracing::warn!(
                        to = known.state.name_of(node),
                        "transferring leadership: most standbys cannot reach this node"
                    );
                    complaints = Complaints::new(self.timeout);
                    lock(&self.election).yielded();
                    let _ = begin_term(shared, record, node, incarnation, None).await;
                }
            }
            // The timeout must be short to fail over from a frozen endpoint soon, but long enough
            // for a slow etcd.
            let is_slow = clock::now() > begun + shared.link.timeout / 2;
            timeout = shared.link.timeout * if is_slow { 2 } else { 1 };
            sleep_until(begun + context.heartbeat).await;
        }
    }

    /// Runs the election timer against the leader of `record`.
    async fn stand_by(&self, record: &Stored<Leader>) {
        let shared = &*self.shared;
        let context = &self.shared.context;
        lock(&self.election).restart(self.now());
        while let known = shared.known()
            && let Some(me) = known.me
        {
            let key = format!("{}{me}", shared.keys.suspicions);
            let now = self.now();
            let step = lock(&self.election).poll(known.incumbent(), known.is_standby(), now);
            match step {
                Step::Wait(until) => {
                    let pause = until.saturating_since(now).min(context.heartbeat);
                    let changed = shared.until(|current| current.incumbent() != known.incumbent());
                    let _ = timeout(pause, changed).await;
                    let late = self.now().saturating_since(now + pause);
                    if late > context.heartbeat {
                        lock(&self.election).paused(late, self.now());
                    }
                }
                Step::Suspect { is_silent } => match suspect(shared, record, &key, is_silent).await
                {
                    Ok(Some(revision)) => lock(&self.election).suspected(revision, self.now()),
                    Ok(None) | Err(_) => sleep(context.heartbeat).await,
                },
                Step::Claim { suspicion } => {
                    let suspicion = suspicion.map(|revision| (&*key, revision));
                    let claimed = begin_term(shared, record, me, context.incarnation, suspicion);
                    if let Err(error) = claimed.await {
                        tracing::debug!(%error, "this node was not elected");
                        lock(&self.election).lost(self.now());
                    }
                }
            }
        }
    }
}

/// Makes the best other live member the leader, if this process leads.
pub(super) async fn transfer(shared: &Shared, preferred: &[RaftId]) -> Result<(), ProposeError> {
    let known = shared.known();
    let others = known.state.nodes();
    let others = others.filter(|node| Some(node.raft_id) != known.me && node.status.is_live());
    let successor = others.min_by_key(|node| {
        let id = node.raft_id;
        let rank = preferred.iter().position(|candidate| *candidate == id);
        let is_fit = known.state.may_be_primary(id);
        let is_standby = known.standbys.contains(&id);
        (rank.unwrap_or(usize::MAX), !is_fit, !is_standby)
    });
    let (Some(record), Some(node)) = (known.leadership(), successor) else {
        return Ok(());
    };
    match begin_term(shared, record, node.raft_id, node.incarnation, None).await {
        Err(ProposeError::NotLeading { .. }) => {
            let deposed = shared.catch_up(|current| current.log.leader != known.log.leader);
            deposed.await.map(drop).ok_or_else(|| shared.behind())
        }
        result => result,
    }
}

/// Vacates the leadership of this process, which has stopped, so that the next leader need not wait
/// for a timeout.
pub(super) async fn resign(shared: &Shared) {
    if let Some(record) = shared.known().leadership()
        && let Some(mut txn) = if_current(shared, record)
    {
        let vacancy = Stored::new(Leader {
            member: None,
            ..record.value
        });
        txn.success = replace_leader(shared, &vacancy);
        // If this fails, the next leader waits for the election timeout.
        let _ = shared.link.attempt(&txn, shared.link.timeout).await;
    }
}

/// Begins the term after the term of `record`, if `record` is still current and the key in
/// `suspicion` still has the given revision.
pub(super) async fn begin_term(
    shared: &Shared,
    record: &Stored<Leader>,
    node: RaftId,
    incarnation: Incarnation,
    suspicion: Option<(&str, i64)>,
) -> Result<(), ProposeError> {
    let term = record.value.term + 1;
    let at = shared.context.clock.wall();
    let mut fence = Fence::new(shared, record);
    fence
        .compare
        .extend(suspicion.map(|(key, revision)| written_at(key, revision)));
    let next = Leader {
        term,
        member: Some(node),
        incarnation,
    };
    fence.also = replace_leader(shared, &Stored::new(next));
    let lead = Command::Lead { node, term, at };
    append(shared, &lead, &fence).await.map(drop)
}

/// Returns the operations that write the `leader` record.
pub(super) fn replace_leader(shared: &Shared, next: &Stored<Leader>) -> Vec<RequestOp> {
    vec![
        RequestOp::put(&shared.keys.leader, next.bytes.clone()),
        RequestOp::put(&shared.keys.round, layout::round(0)),
        RequestOp::delete_range(DeleteRangeRequest::prefix(&shared.keys.suspicions)),
    ]
}

/// Deletes and returns all suspicions, if `record` is current. If there are none, the transaction
/// still goes through etcd's log, but adds no revision.
pub(super) async fn confirm(
    shared: &Shared,
    record: &Stored<Leader>,
    timeout: Duration,
) -> Result<Option<Vec<Suspicion>>, EtcdError> {
    let Some(mut txn) = if_current(shared, record) else {
        return Ok(None);
    };
    txn.success
        .push(RequestOp::delete_range(DeleteRangeRequest {
            prev_kv: true,
            ..DeleteRangeRequest::prefix(&shared.keys.suspicions)
        }));
    let response = shared.link.attempt(&txn, timeout).await?;
    if !response.succeeded {
        shared.hurry.notify_one();
        return Ok(None);
    }
    let suspicions = response
        .kvs(0)
        .iter()
        .filter_map(|deleted| Stored::parse(deleted).ok());
    Ok(Some(suspicions.map(|suspicion| suspicion.value).collect()))
}

/// Writes a suspicion to `key` and returns its revision, if `record` is current.
pub(super) async fn suspect(
    shared: &Shared,
    record: &Stored<Leader>,
    key: &str,
    silent: bool,
) -> Result<Option<i64>, EtcdError> {
    let Some(mut txn) = if_current(shared, record) else {
        return Ok(None);
    };
    let suspicion = Suspicion {
        member: shared.known().me,
        incarnation: shared.context.incarnation,
        silent,
    };
    txn.success
        .push(RequestOp::put(key, Stored::new(suspicion).bytes));
    let response = shared.link.send(&txn).await.result?;
    if !response.succeeded {
        shared.hurry.notify_one();
    }
    Ok(response.succeeded.then(|| response.revision()))
}

/// Returns a transaction without operations that compares the guard and `record`. Returns `None`
/// while the log is halted.
pub(super) fn if_current(shared: &Shared, record: &Stored<Leader>) -> Option<TxnRequest> {
    let known = shared.known();
    let leader = vec![holds(&shared.keys.leader, Some(record))];
    if !known.is_halted() {
        Some(TxnRequest {
            compare: [shared.guard(&known), leader].concat(),
            ..TxnRequest::default()
        })
    } else {
        None
    }
}
