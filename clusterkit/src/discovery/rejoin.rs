//! Rejoining with a stale data directory, for example one that was restored from a backup or a
//! volume snapshot.
//!
//! The node learns that its directory is stale from a member that knows a later incarnation, or
//! from Raft (log reversion). If the cluster has a quorum without the node, the node joins as a new
//! member. Otherwise it keeps its data and waits: most nodes may have been restored, and after
//! `clusterkit recover` it returns as the same member. `lifecycle/start/` acts on the decision.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::storage::StorageError;
use clusterkit_core::id::{ClusterId, Incarnation, RaftId};
use clusterkit_core::member::ROUND_PAUSE;
use clusterkit_core::member::joining::{Greeting, Next, Peer, SearchState};
use clusterkit_core::time::Instant;
use clusterkit_raft::{
    RaftOptions, Rejoin, clear_reverted, find_rejoin, is_reverted, mark_reverted,
};

use crate::discovery::Discovery;
use crate::error::{JoinError, StartError};
use crate::member::local::{LocalNode, Phase};

/// How long a node waits for a quorum before it logs a warning, and between two warnings.
const WARN_EVERY: Duration = Duration::from_secs(5);

/// What a process needs in order to detect a stale data directory, and to rejoin.
#[derive(Debug)]
pub(super) struct RejoinState {
    /// The last process that was a member on this data directory, `None` if this process joins.
    last: Option<Incarnation>,
    /// The addresses of the running members that were heard from since the last decision.
    members: BTreeSet<Arc<str>>,
    warned_at: Instant,
}

impl RejoinState {
    pub(super) fn new(local: &LocalNode) -> Self {
        let identity = local.identity();
        Self {
            last: identity.raft_id.map(|_| identity.active),
            members: BTreeSet::new(),
            warned_at: local.started,
        }
    }
}

impl Discovery {
    /// Checks `greeting` for evidence that the data directory is stale. When nodes start together,
    /// such evidence arrives only after the Raft log was opened.
    pub(crate) fn check_greeting(&self, greeting: &Greeting) {
        let is_member = matches!(greeting.standing, SearchState::Member { .. });
        if !is_member || greeting.cluster != self.local.cluster() {
            return;
        }
        let Some(control) = self.raft.try_control() else {
            let address = Arc::clone(&greeting.from.address);
            self.rejoin_state().members.insert(address);
            return;
        };
        if greeting.generation < control.view().state.generation() {
            // A recovery has chosen this directory over whatever the sender remembers.
            return;
        }
        let me = (self.local.spec.disk, Some(control.raft_id()));
        let known = greeting
            .knows
            .iter()
            .find(|peer| (peer.disk, peer.raft_id) == me);
        if let Some(known) = known {
            self.check_incarnation(known.incarnation);
        }
    }

    /// Stops Raft if `known`, a process of this member that the cluster knows, did not run on this
    /// data directory.
    pub(crate) fn check_incarnation(&self, known: Incarnation) {
        let last = self.rejoin_state().last;
        let this = self.local.spec.incarnation;
        // If this node is already a member, a later process has simply superseded it, which the
        // driver handles.
        let is_other = known < this || (known > this && self.local.phase() < Phase::Member);
        if is_other
            && last.is_some_and(|last| known > last)
            && let Some(raft) = self.raft.control().raft()
        {
            raft.report_reversion(format!(
                "the data directory is stale: the cluster knows the later incarnation {known} of \
                 this node"
            ));
        }
    }

    /// Makes `response` name the incarnation of `requester` that is in the Raft state. If it named
    /// the requesting process, which this node has just discovered, that process could not detect
    /// that its directory is stale.
    pub(crate) fn name_logged_process(&self, response: &mut Greeting, requester: &Peer) {
        let Some((control, id)) = self.raft.try_control().zip(requester.raft_id) else {
            return;
        };
        let logged = control
            .views()
            .read(|view| Some(view.state.node(id)?.incarnation));
        let named = response.knows.iter_mut().find(|peer| *peer == requester);
        if let Some((named, logged)) = named.zip(logged) {
            named.incarnation = logged;
        }
    }

    /// Returns whether the member `requester` was admitted in a history that this cluster has
    /// abandoned. Raft refuses all its requests, so it cannot find that out from the log.
    pub(crate) fn disowns(&self, requester: &Greeting) -> bool {
        let Some((control, id)) = self.raft.try_control().zip(requester.from.raft_id) else {
            return false;
        };
        let state = &control.view().state;
        requester.cluster == state.cluster()
            && match state.node_record(id) {
                None => id.0 < state.generation(),
                // Both histories have admitted a node at that index. The lease shows which of them
                // has a quorum.
                Some(record) => record.disk != requester.from.disk && self.has_lease(),
            }
    }

    /// Ends this process if a response has shown that the cluster continues without it. The next
    /// start finds out whether the node may join as a new member.
    pub(super) fn stop_if_excluded(&self) {
        let excluded_by = self.search().take_exclusion();
        // An external log notifies its members of an exclusion by itself. A node with a lease is on
        // the side that has a quorum.
        if let Some(peer) = excluded_by
            && self.raft.control().raft().is_some()
            && !self.has_lease()
            && !self.local.is_over()
        {
            let reason = format!(
                "the cluster was recovered or restored without this member, says node `{}`: start \
                 this node again",
                peer.node
            );
            tracing::error!("{reason}");
            self.local.fail(reason);
        }
    }

    pub(super) fn has_lease(&self) -> bool {
        let member = self.member.published.load();
        member
            .as_ref()
            .is_some_and(|member| member.lease.is_live(self.clock.now()))
    }

    /// Decides how the member `me` rejoins. Returns `None` unless its data directory is known to be
    /// stale, from a mark on disk or from `next`, the result of the search. Pauses before it
    /// returns [`Rejoin::NoQuorum`].
    pub(crate) async fn rejoin(
        &self,
        cluster: ClusterId,
        me: RaftId,
        next: &Next,
    ) -> Result<Option<Rejoin>, StartError> {
        let storage = &*self.local.storage;
        let failed = |source: StorageError| StartError::Storage {
            path: storage.location(),
            source: Box::new(source),
        };
        if !is_reverted(storage, me).map_err(failed)? {
            if *next != Next::Outdated {
                return Ok(None);
            }
            // Mark the directory now, because the member that knows that it is stale may be down at
            // the next start.
            mark_reverted(storage, me).map_err(failed)?;
        }
        let members = std::mem::take(&mut self.rejoin_state().members);
        let mut options = RaftOptions::new(
            cluster,
            me,
            self.local.spec.disk,
            self.local.spec.peer_address(),
        );
        options.seeds = members.iter().map(ToString::to_string).collect();
        options.clock = Arc::clone(&self.clock);
        self.transport.identify(cluster, me);
        let found = find_rejoin(storage, self.transport.clone(), &options).await;
        let found = found.map_err(failed)?;
        match found {
            Rejoin::NoQuorum => self.wait_for_quorum(&options.seeds).await?,
            Rejoin::NewMember => {
                tracing::warn!("the data directory is stale: joining as a new node");
            }
            Rejoin::SameMember(known) => {
                tracing::warn!("the cluster was recovered: rejoining with a stale data directory");
                let mut identity = self.local.identity();
                identity.skip_incarnations(known);
                identity.save(storage).map_err(failed)?;
                clear_reverted(storage).map_err(failed)?;
            }
        }
        Ok(Some(found))
    }

    /// Reports what this node waits for, and pauses. `running` has the addresses of the running
    /// members.
    async fn wait_for_quorum(&self, running: &[String]) -> Result<(), StartError> {
        let mut why = String::from(
            "the data directory is stale, and the cluster has no quorum without this node: start \
             all other nodes",
        );
        if self.local.storage.has_lost_writes().unwrap_or_default() {
            why = String::from(
                "clusterkit.wal has lost its end, so this node does not vote: start all other \
                 nodes. Only if none of them has an intact directory, delete the file \
                 clusterkit.wal.lost to go on without the last changes",
            );
        }
        if !running.is_empty() {
            why = format!(
                "{why}. If most voters were restored from backups or are damaged, then continue \
                 from the newest data with `clusterkit recover --connect {}`",
                clusterkit_core::text::shell_word(&running.join(","))
            );
        }
        let now = self.clock.now();
        let after = self.settings.join_timeout;
        // As for a join, a node that expects others waits without a timeout.
        if self.settings.expect <= 1 && now >= self.local.started + after {
            let attempts = vec![why];
            return Err(StartError::Join(JoinError::Timeout { after, attempts }));
        }
        if now >= self.rejoin_state().warned_at + WARN_EVERY {
            self.rejoin_state().warned_at = now;
            tracing::warn!("{why}");
        }
        *self
            .local
            .waits_for
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = why;
        tokio::time::sleep(ROUND_PAUSE.1).await;
        Ok(())
    }

    /// Waits until Raft fails. Returns `Ok` if its Raft log has reverted: the node can then start
    /// again and rejoin.
    pub(crate) async fn until_reverted(&self) -> Result<(), StartError> {
        let control = self.raft.control();
        let reason = control.failed().await;
        match is_reverted(&*self.local.storage, control.raft_id()) {
            Ok(true) => Ok(()),
            _ => Err(StartError::Control {
                source: reason.into(),
            }),
        }
    }

    fn rejoin_state(&self) -> MutexGuard<'_, RejoinState> {
        self.rejoin_state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
