//! The idealised Raft log and the state that it leads to. `consensus` appends to it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::control::Leadership;
use clusterkit_core::id::{DiskId, LogIndex, RaftId};
use clusterkit_core::member::{Input, Member};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use clusterkit_sim::{Checker, Rng};

use super::agenda::{Purpose, Slot};
use crate::core_level::oracles::violation::{Check, ensure};

/// A command on its way to the log.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) from: Slot,
    pub(crate) life: u32,
    pub(crate) command: Command,
    pub(crate) purpose: Purpose,
    pub(crate) term: u64,
    /// When the proposer decided the command, if it did so as the leader of `term`.
    pub(crate) decided_at: Option<Duration>,
    /// Whether the proposer was the only node with a vote. Then no other node has to confirm it as
    /// the leader.
    pub(crate) is_sole_voter: bool,
    /// The nodes that the command marks down again, because an external log left the outcome of the
    /// first attempt unknown.
    pub(crate) repeats: Vec<RaftId>,
    /// The number of attempts in which no leader could append the command.
    pub(crate) tries: u32,
}

/// The log and the state that it leads to.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) rng: Rng,
    /// The state after the last entry.
    pub(crate) state: Arc<ClusterState>,
    pub(crate) index: LogIndex,
    pub(crate) term: u64,
    pub(crate) leader: Option<Slot>,
    /// No leader is elected before this time.
    pub(crate) headless_until: Duration,
    /// Every member that ever joined, with its slot and disk.
    pub(crate) members: BTreeMap<RaftId, (Slot, DiskId)>,
    /// Successors that the last leader asked for. One of them is elected next, if one can lead.
    pub(crate) successors: Vec<Slot>,
    pub(crate) last_entry_at: Duration,
    /// When each entry of an external log was committed.
    pub(crate) committed_at: BTreeMap<LogIndex, Duration>,
    /// Time of the last entry or election.
    pub(crate) last_change_at: Duration,
    /// Delay that a slow disk adds, by slot.
    pub(crate) slow: BTreeMap<Slot, Duration>,
    pub(crate) proposals: BTreeMap<u64, Proposal>,
    pub(crate) proposed: u64,
    pub(crate) second: ClusterState,
    pub(crate) ahead: VecDeque<(LogIndex, Command, Result<Applied, Rejected>)>,
    pub(crate) catch_ups: u32,
    /// The slots of the voters. With an external log, the slots of all members.
    pub(crate) voters: Vec<Slot>,
    /// Whether the log is external: see `external_log`.
    pub(crate) is_external: bool,
    /// An external log responds to no request before this time.
    pub(crate) paused_until: Duration,
    /// The situations of leaders that have already been written to the trace, each with its term.
    pub(crate) situations: BTreeSet<(u64, &'static str)>,
}

impl Log {
    pub(crate) fn new(rng: Rng, is_external: bool) -> Self {
        Self {
            rng,
            state: Arc::default(),
            // The first entry of a log is the formation of the Raft cluster itself.
            index: LogIndex(1),
            term: 1,
            leader: None,
            headless_until: Duration::ZERO,
            members: BTreeMap::new(),
            successors: Vec::new(),
            last_entry_at: Duration::ZERO,
            committed_at: BTreeMap::new(),
            last_change_at: Duration::ZERO,
            slow: BTreeMap::new(),
            proposals: BTreeMap::new(),
            proposed: 0,
            second: ClusterState::new(),
            ahead: VecDeque::new(),
            catch_ups: 0,
            voters: Vec::new(),
            is_external,
            paused_until: Duration::ZERO,
            situations: BTreeSet::new(),
        }
    }

    /// Returns the slots of the nodes with a vote.
    pub(crate) fn voters(&self) -> &[Slot] {
        &self.voters
    }

    /// Returns true if no proposal is on its way.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposals.is_empty()
    }

    /// Applies the missing commands to the second replica, and compares the results. With `whole`,
    /// also compares the states.
    pub(crate) fn agree(&mut self, whole: bool) -> Check {
        while let Some((index, command, expected)) = self.ahead.pop_front() {
            let outcome = self.second.apply(index, &command);
            ensure(outcome == expected, Checker::ReplicasAgree, || {
                format!(
                    "entry {index} {command:?} gave {expected:?} on one replica and {outcome:?} \
                     on the other"
                )
            })?;
        }
        self.catch_ups += 1;
        if whole || self.catch_ups.is_multiple_of(64) {
            ensure(self.second == *self.state, Checker::ReplicasAgree, || {
                format!(
                    "the states of two replicas differ at log index {}",
                    self.index
                )
            })?;
        }
        Ok(())
    }
}

/// A cluster that is not settled yet, and its log.
#[derive(Debug)]
pub(crate) struct Founded {
    pub(crate) state: Arc<ClusterState>,
    pub(crate) entries: Vec<Command>,
    /// The `life` of the process that leads the cluster, and that process's `Member`. Each process
    /// of the founder leads in a term of its own.
    pub(crate) leader: Option<(u32, Box<Member>)>,
    pub(crate) term: u64,
    /// Whether the founder had waited so long for a seed that it considered the seed absent.
    pub(crate) missed_seeds: bool,
    /// Whether the founder or one of its backers knew a settled cluster.
    pub(crate) knew_cluster: bool,
}

impl Founded {
    pub(crate) fn append(&mut self, command: Command) -> Result<Applied, Rejected> {
        // The first entry of a log is the formation of the Raft cluster itself.
        let index = LogIndex(self.entries.len() as u64 + 2);
        let applied = Arc::make_mut(&mut self.state).apply(index, &command);
        // A rejected command is an entry of the log, too.
        self.entries.push(command);
        applied
    }

    /// Returns what the leader knows of the log.
    pub(crate) fn shown(&self) -> Input {
        Input::State {
            state: Arc::clone(&self.state),
            leadership: Leadership {
                leader: Some(RaftId::BOOTSTRAP),
                is_leader: true,
                term: self.term,
                since: UnixMillis(0),
            },
        }
    }
}
