//! The lease of this node, and the ownership tokens made from it.
//!
//! Lease requests are piggybacked on heartbeats. `clusterkit_core::lease` has the rules of both
//! sides, and the proof that two tokens never overlap. A token needs no lock: it is made from the
//! published lease and the applied state.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clusterkit_base::clock::Clock as _;
use clusterkit_base::codec;
use clusterkit_base::storage::{StorageError, WriteOp};
use clusterkit_core::control::View;
use clusterkit_core::id::{ClusterId, Epoch, Incarnation, PartitionId};
use clusterkit_core::lease::{
    Farewell, LeaseView, LockId, NoToken, Ownership, OwnershipToken, ProcessRecord,
};
use clusterkit_core::member::Input;
use clusterkit_core::planted;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::Instant;

use crate::config::options::Settings;
use crate::member::handle::MemberHandle;
use crate::member::local::{LocalNode, Phase};
use crate::member::raft::RaftHandle;
use crate::ownership::proof::LeaseProof;
use crate::rt::cluster_clock::ClusterClock;
use crate::rt::guards::Guards;
use crate::rt::runtime::Runtimes;

/// The storage key for the last saved farewell, which is the record that a process has ended its
/// lease.
const FAREWELL_KEY: &str = "farewell";

/// Issues the ownership tokens of this node, and tracks the work that runs under them.
pub(crate) struct OwnershipManager {
    pub(crate) guards: Arc<Guards>,
    /// Whether the application reports this node as down. It then issues no ownership tokens.
    pub(crate) is_down: AtomicBool,
    /// Whether the lease was ended. The `Member` may not know this, because its driver stops when
    /// the control plane fails.
    has_ended: AtomicBool,
    pub(crate) settings: Arc<Settings>,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) runtimes: Runtimes,
    pub(super) local: Arc<LocalNode>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(super) member: Arc<MemberHandle>,
}

impl OwnershipManager {
    pub(crate) fn new(
        settings: Arc<Settings>,
        clock: Arc<ClusterClock>,
        runtimes: Runtimes,
        local: Arc<LocalNode>,
        raft: Arc<RaftHandle>,
        member: Arc<MemberHandle>,
    ) -> Self {
        Self {
            guards: Arc::default(),
            is_down: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            clock,
            settings,
            runtimes,
            local,
            raft,
            member,
        }
    }

    /// Ends the lease: when this function returns, this node no longer issues ownership tokens.
    /// Call it before the storage is closed, because whoever acquires the storage's lock next
    /// concludes that this process issues no more tokens.
    pub(crate) async fn end_lease(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        if self.settings.delegates_ownership {
            self.outlast_delegations().await;
        }
        // The driver may hang. The process then leaves no farewell.
        let told = self
            .runtimes
            .timeout(self.settings.stop_limit, self.member.tell(Input::EndLease));
        if told.await != Ok(true) {
            self.member.changes.send_replace(());
        }
    }

    /// Waits until no other process can act under this lease. For a process with a delegation, the
    /// lease stays valid until it would have expired.
    async fn outlast_delegations(&self) {
        let member = self.member.published.load_full();
        let until = member.and_then(|member| member.lease.until());
        let left = until.unwrap_or_default().saturating_since(self.clock.now());
        self.member.changes.send_replace(());
        let ended = self.guards.delegations_ended();
        let _ = self.runtimes.timeout(left, ended).await;
    }

    /// Waits until each delegation of these lost ownerships is dropped, or the last deadline that
    /// it has promised has passed.
    pub(crate) async fn outlast_promises(&self, ownerships: &[Ownership]) {
        for ownership in ownerships {
            while let Some(promised) = self.guards.promised(ownership)
                && promised > self.clock.now()
            {
                let left = promised.saturating_since(self.clock.now());
                let _ = self
                    .runtimes
                    .timeout(left, self.guards.delegation_ended(ownership))
                    .await;
            }
        }
    }

    /// Saves a farewell, which tells the next process that this process has ended its lease.
    pub(crate) fn save_farewell(&self) -> Result<(), StorageError> {
        debug_assert!(self.has_ended.load(Ordering::SeqCst), "end the lease first");
        let member = self.member.published.load();
        let farewell = member.as_ref().and_then(|member| member.lease.farewell());
        let Some(left) = self.local.cluster().zip(farewell) else {
            return Ok(());
        };
        let value = codec::encode(FAREWELL_KEY, &left);
        let value = value.expect("invariant: a farewell is plain data and always encodes");
        self.local.storage.write(&[WriteOp::SetMeta {
            key: FAREWELL_KEY,
            value: value.into(),
        }])
    }

    /// Returns the farewell of this node's latest process in this cluster that either saved a
    /// farewell or is proven dead. Without a farewell, the cluster waits until the lease of the
    /// earlier process has expired.
    pub(crate) fn load_farewell(&self) -> Option<Farewell> {
        let saved = self.saved_farewell();
        let dead = self.dead_predecessor().map(|incarnation| Farewell {
            incarnation,
            // A fence stays valid, whichever process has received it.
            fence: saved.map_or(Epoch(0), |farewell| farewell.fence),
        });
        let known = saved.into_iter().chain(dead);
        known.max_by_key(|farewell| farewell.incarnation)
    }

    /// Returns the identity of the lock that this process holds on its data directory. Returns
    /// `None` for a storage that the application supplied, whose lock proves nothing: that storage
    /// may be shared or closed early.
    pub(crate) fn directory_lock(&self) -> Option<LockId> {
        let lock = self.local.storage.lock_id();
        lock.filter(|_| self.settings.storage.is_none())
    }

    /// Returns the earlier process of this member that has held the same lock.
    pub(crate) fn dead_predecessor(&self) -> Option<Incarnation> {
        let held = self.directory_lock()?;
        let record = self.settings.directory.read(ProcessRecord::FILE).ok()??;
        let record: ProcessRecord = serde_json::from_slice(&record).ok()?;
        let notice = record.prove_death(&held)?;
        let me = self.local.cluster().zip(self.local.raft_id());
        if me == Some((notice.cluster, notice.node)) {
            Some(notice.incarnation)
        } else {
            None
        }
    }

    fn saved_farewell(&self) -> Option<Farewell> {
        let bytes = self.local.storage.meta(FAREWELL_KEY).ok()??;
        let (cluster, farewell): (ClusterId, Farewell) =
            codec::decode_own(FAREWELL_KEY, &bytes).ok()?;
        if self.local.cluster() == Some(cluster) {
            Some(farewell)
        } else {
            None
        }
    }

    /// Returns whether the lease of this node is live.
    pub(crate) fn has_lease(&self) -> bool {
        let member = self.member.published.load();
        let lease = member.as_ref().map(|member| &member.lease);
        lease.is_some_and(|lease| lease.is_live(self.lease_clock(lease)))
    }

    /// Returns the time against which to check `lease`.
    fn lease_clock(&self, lease: &LeaseView) -> Instant {
        lease.clock(self.clock.now(), self.clock.system.wall())
    }

    /// Returns when this node was last in contact with the cluster: when it sent the heartbeat for
    /// which it got its last lease.
    pub(crate) fn last_contact(&self) -> Instant {
        let member = self.member.published.load();
        let renewed_at = member.as_ref().and_then(|member| member.lease.renewed_at());
        renewed_at.unwrap_or(self.local.started)
    }

    /// Returns whether this process has ever had a lease. If so, its state includes everything that
    /// was committed before its start.
    pub(crate) fn has_had_lease(&self) -> bool {
        let member = self.member.published.load();
        member
            .as_ref()
            .is_some_and(|member| member.lease.renewed_at().is_some())
    }

    /// Runs `proof` on the current lease and the applied state, without taking a lock.
    pub(crate) fn prove<T>(
        &self,
        proof: impl Fn(&LeaseView, &ClusterState, Instant) -> Result<T, NoToken>,
    ) -> Result<T, NoToken> {
        self.proof()?.check(proof)
    }

    /// Returns the current lease with the applied state, without taking a lock.
    pub(crate) fn proof(&self) -> Result<LeaseProof, NoToken> {
        // An owner timestamps and expires data, so its clock must have been compared with those of
        // the other members.
        if self.is_down.load(Ordering::SeqCst)
            || !self.clock.is_checked()
            || self.local.is_in_second_cluster()
        {
            return Err(NoToken::LeaseExpired);
        }
        loop {
            let member = self.member.published.load();
            let view = self.raft.control().views().load();
            // The lease and the state must be current at the same moment. Combined with a newer
            // lease, an older state could name this node as the primary of a partition that it has
            // released.
            if member.as_ref().map(Arc::as_ptr)
                != self.member.published.load().as_ref().map(Arc::as_ptr)
            {
                continue;
            }
            let lease = &member.as_ref().ok_or(NoToken::LeaseExpired)?.lease;
            // Read the clock last, because the lease must still be live after everything else was
            // read.
            let now = self.lease_clock(lease);
            planted!(CheckTokenBeforeRead => let now = self.last_contact());
            return Ok(LeaseProof {
                member,
                view,
                now,
                has_ended: self.has_ended.load(Ordering::SeqCst),
            });
        }
    }

    /// Returns the token of `partition`, based on the state that is applied now.
    pub(crate) fn ownership(&self, partition: PartitionId) -> Result<OwnershipToken, NoToken> {
        self.prove(|lease, state, now| lease.token(state, partition, now))
    }

    /// Returns the token of `partition` for new work. Waits for it if this node is the primary, or
    /// may become the primary because the partition has none.
    pub(crate) async fn await_ownership(
        &self,
        partition: PartitionId,
    ) -> Result<OwnershipToken, NoToken> {
        let try_token = |view: &View| self.ownership_of_new_work(view, partition);
        // A stopping node waits for its guarded writes, so those writes must stop waiting for a
        // token.
        let stopping = self.local.stopping.cancelled();
        self.await_token(partition, try_token, stopping).await
    }

    /// Returns a newer token for work that began with `token`. If the lease has expired and this
    /// node is still the primary, waits for the next grant: it proves that no other node was the
    /// primary in between.
    pub(crate) async fn await_renewal(
        &self,
        token: &OwnershipToken,
    ) -> Result<OwnershipToken, NoToken> {
        let try_token = |_: &View| match self.renew_ownership(token) {
            // The fence waits for the caller's work, so the caller must not wait for the fence.
            Err(NoToken::NotReleased {
                partition, epoch, ..
            }) if epoch != token.epoch() => Err(NoToken::Superseded {
                partition,
                given: token.epoch(),
                current: epoch,
            }),
            result => result,
        };
        self.await_token(token.partition(), try_token, pending())
            .await
    }

    async fn await_token(
        &self,
        partition: PartitionId,
        try_token: impl Fn(&View) -> Result<OwnershipToken, NoToken>,
        cancelled: impl Future<Output = ()>,
    ) -> Result<OwnershipToken, NoToken> {
        if let Ok(token) = try_token(&self.raft.view()) {
            return Ok(token);
        }
        let limit = self.settings.timing.leases.wait() * 2;
        let waiting = async {
            let mut cancelled = pin!(cancelled);
            let mut member = self.member.changes.subscribe();
            loop {
                let view = self.raft.view();
                let result = try_token(&view);
                let is_final = matches!(result, Ok(_) | Err(NoToken::Superseded { .. }));
                if is_final || !self.may_own(&view, partition) {
                    return result;
                }
                tokio::select! {
                    _ = self.raft.control().changed(view.version) => {}
                    Ok(()) = member.changed() => {}
                    () = &mut cancelled => return result,
                }
            }
        };
        // The box keeps the future of each write small.
        let waited = Box::pin(self.runtimes.timeout(limit, waiting)).await;
        waited.unwrap_or_else(|_| try_token(&self.raft.view()))
    }

    /// Returns the token of `partition`, unless another node is about to take over.
    fn ownership_of_new_work(
        &self,
        view: &View,
        partition: PartitionId,
    ) -> Result<OwnershipToken, NoToken> {
        match view.state.handover(partition) {
            Some(_) => Err(NoToken::HandingOver { partition }),
            None => self.ownership(partition),
        }
    }

    /// Returns whether this node is the primary of `partition` in the applied state, or may become
    /// the primary because the partition has none.
    fn may_own(&self, view: &View, partition: PartitionId) -> bool {
        let Some((me, record)) = self.local.raft_id().zip(view.state.partition(partition)) else {
            return false;
        };
        let is_down = self.is_down.load(Ordering::SeqCst);
        let may_serve =
            self.local.phase() <= Phase::Member && !is_down && !self.local.is_in_second_cluster();
        may_serve
            && match record.primary {
                Some(primary) => primary == me,
                None => record.is_unplaced() || record.is_in_sync(me),
            }
    }

    /// Returns a newer token of the ownership that `token` proves. A later ownership has a later
    /// epoch, and a process with a live lease has applied every epoch for which other nodes got
    /// tokens. So if the epoch is the same, no other node was the primary in between.
    pub(crate) fn renew_ownership(
        &self,
        token: &OwnershipToken,
    ) -> Result<OwnershipToken, NoToken> {
        let newer = self.ownership(token.partition())?;
        if newer.epoch() == token.epoch() {
            return Ok(newer);
        }
        Err(NoToken::Superseded {
            partition: token.partition(),
            given: token.epoch(),
            current: newer.epoch(),
        })
    }

    /// Checks that `token` is still valid in the state that is applied now.
    pub(crate) fn check_ownership(&self, token: &OwnershipToken) -> Result<(), NoToken> {
        self.prove(|lease, state, now| lease.check(state, token, now))
    }
}
