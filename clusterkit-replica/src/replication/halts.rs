//! Reports the replicas that have halted (`machine::halts`), and lets them continue where that is
//! safe:
//!
//! - After a panic, if every other in-sync replica has had the same panic.
//! - From the snapshot of a replica that is past the entry, so that a rollback keeps the writes of
//!   the newer build. This is not done if that replica's build can read the entry, because this
//!   node is then about to be upgraded.
//! - From the primary's snapshot, if the state has diverged. A diverged primary yields its role if
//!   it can.
//! - After an error of the store, when a retry succeeds.
//! - From the snapshot of a primary that leaves the cluster: see `succession`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit::internal::{LocalFinding, Pool};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::text::counted;
use futures_util::future::join_all;

use crate::host::view::ClusterView;
use crate::machine::halts::{Cause, Halt, Outcomes, cure};
use crate::net::queries::{Query, QueryReply};
use crate::persist::suspects::Suspects;
use crate::persist::writer::Disk;
use crate::replication::Replication;
use crate::replication::discard::Reason;
use crate::replication::succession::{Succession, Volunteers};
use crate::store::StoreError;

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The first and the longest pause between two rounds.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// The pause between two attempts at an entry that a store has rejected. Each may take an fsync.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How many replicas ask their peers at the same time.
const QUERIES_MAX: usize = 16;

/// Another member of the partition that has responded.
struct Peer {
    node: RaftId,
    outcomes: Outcomes,
    is_in_sync: bool,
    can_read: bool,
}

#[derive(PartialEq, Eq)]
enum Retry {
    Soon,
    /// The primary has another build, so a retry can only help after the primary has been replaced
    /// or has left.
    InNextEpoch,
    /// The replica has read a snapshot of this leaving primary, and volunteers as its successor.
    AtHandover(RaftId),
}

impl Replication {
    pub(crate) async fn resolve_halts(self: Arc<Self>, disk: Option<Arc<Disk>>) {
        let halts = &self.machine.halts;
        let mut saved = Suspects::default();
        let mut backoff = BACKOFF.0;
        let mut has_reported_replay = false;
        let mut drift = self.machine.drift.changed.subscribe();
        let mut next_change = async || {
            tokio::select! {
                biased;
                () = halts.changed.notified() => {}
                _ = drift.changed() => {}
            }
        };
        let mut waiting = BTreeMap::new();
        let mut volunteers = Volunteers::default();
        let mut retry_at = self.host.now();
        loop {
            let mut halted = halts.all();
            if let Some(disk) = disk
                .clone()
                .filter(|_| Suspects::of(&self.machine) != saved)
            {
                match self
                    .machine
                    .call_store(move |machine| disk.save_suspects(machine))
                    .await
                {
                    Ok(suspects) => saved = suspects,
                    Err(error) => tracing::debug!(%error, "cannot record the suspects yet"),
                }
            }
            self.report_halts(&halted, &volunteers);
            has_reported_replay = has_reported_replay || self.report_changed_replay();
            if halted.is_empty() {
                next_change().await;
                continue;
            }
            let rejected = Vec::from_iter(
                halted.extract_if(.., |(_, halt)| matches!(halt.cause, Cause::Error { .. })),
            );
            if self.host.now() >= retry_at {
                retry_at = self.host.now() + RETRY_INTERVAL;
                for (partition, _) in rejected {
                    self.partitions
                        .update(partition, |_| halts.request_retry(partition));
                }
            }
            let view = self.host.view();
            let now = self.host.node().wall();
            let succession = |partition| Succession::of(&view, partition, now);
            let moment = |partition, halt: &Halt| {
                (
                    halt.position,
                    view.partition(partition).map(|record| record.epoch()),
                    succession(partition),
                )
            };
            halted.retain(|(partition, halt)| {
                let awaits_handover = volunteers.hides(&view, *partition)
                    && succession(*partition).is_some_and(|succession| !succession.has_begun);
                !awaits_handover && waiting.get(partition) != Some(&moment(*partition, halt))
            });
            for chunk in halted.chunks(QUERIES_MAX) {
                let results = join_all(chunk.iter().map(|(partition, halt)| {
                    self.resolve(*partition, halt, &view, succession(*partition))
                }))
                .await;
                for ((partition, halt), result) in chunk.iter().zip(results) {
                    match result {
                        Ok(Retry::Soon) => {}
                        Ok(Retry::AtHandover(primary)) => volunteers.set(*partition, Some(primary)),
                        Ok(Retry::InNextEpoch) => {
                            volunteers.set(*partition, None);
                            waiting.insert(*partition, moment(*partition, halt));
                        }
                        Err(error) => tracing::debug!(%partition, %error, "a replica stays halted"),
                    }
                }
            }
            let changed = tokio::time::timeout(backoff, next_change()).await;
            backoff = if changed.is_ok() {
                BACKOFF.0
            } else {
                BACKOFF.1.min(backoff * 2)
            };
        }
    }

    /// Keeps the node from being ready while it has a snapshot that it cannot read, so that a
    /// rollout stops here.
    pub(crate) fn report_unreadable(&self) {
        let mut halted = self.machine.halts.all().into_iter();
        let unreadable = halted.find(|(_, halt)| halt.cause == Cause::Snapshot);
        let reason =
            unreadable.map(|(partition, halt)| format!("partition {partition}: {}", halt.reason));
        self.host.handle().report_unreadable(reason);
    }

    fn report_halts(&self, halted: &[(PartitionId, Halt)], volunteers: &Volunteers) {
        let sizes = halted.iter().filter_map(|(partition, _)| {
            self.partitions
                .peek(*partition, |local| local.replica.log_bytes())
        });
        // Above this limit, the halted replicas leave the ISR.
        let is_full = sizes.sum::<usize>() > self.machine.memory.share(Pool::Retained);
        self.machine.halts.is_full.store(is_full, Ordering::Relaxed);
        self.report_unreadable();
        let lasting = Vec::from_iter(halted.iter().filter(|(_, halt)| halt.cause.is_lasting()));
        let node = self.host.node();
        let view = self.host.view();
        self.host.handle().report_halted(
            lasting
                .iter()
                .filter(|(partition, _)| !volunteers.hides(&view, *partition))
                .map(|(partition, _)| *partition)
                .chain(self.machine.drift.aligning())
                .collect_tree(),
        );
        let Some((
            partition,
            Halt {
                position,
                reason,
                cause,
            },
        )) = lasting.first()
        else {
            self.host.handle().report("halts", []);
            return;
        };
        let mut text = format!(
            "{} has halted {}, first partition {partition} at {position}: {reason}",
            node.node_id(),
            counted(lasting.len(), "replica")
        );
        if matches!(cause, Cause::Error { .. }) {
            text = format!("{text}; {}", cure(*partition, *position));
        }
        let alarm = LocalFinding::alarm(AlarmKind::ReplicaHalted, text, lasting.len());
        self.host.handle().report("halts", [alarm]);
    }

    /// Raises an alarm if a replay of the WAL gave different results than the first time. Returns
    /// whether there was such a replay.
    fn report_changed_replay(&self) -> bool {
        let Some((partition, position)) = self.machine.halts.changed_replay.get() else {
            return false;
        };
        let node = self.host.node();
        let text = format!(
            "{} has replayed its WAL with other results than the first time, first partition \
             {partition} up to {position}: `apply` is not deterministic, or has changed without a \
             new `VERSION`",
            node.node_id()
        );
        let alarm = LocalFinding::alarm(AlarmKind::Divergence, text, 1);
        self.host.handle().report("replay", [alarm]);
        true
    }

    async fn resolve(
        &self,
        partition: PartitionId,
        halt: &Halt,
        view: &ClusterView<'_>,
        succession: Option<Succession>,
    ) -> Result<Retry, StoreError> {
        let found = view.partition(partition).zip(view.me());
        let (record, me) = found.ok_or("this process is not announced")?;
        if halt.cause == Cause::Diverged && record.primary() == Some(me) {
            self.adopt_diverged(partition, halt, view).await;
            return Ok(Retry::Soon);
        }
        if halt.cause == Cause::LocalPanic {
            return Ok(Retry::InNextEpoch);
        }
        let entry = match &halt.cause {
            Cause::Entry(bytes) => Some(bytes.clone()),
            _ => None,
        };
        let query = &Query::Outcomes(partition, entry);
        let others = Vec::from_iter(record.members().filter(|node| *node != me));
        let asking = others
            .iter()
            .filter(|node| view.is_live(**node))
            .map(async |&node| {
                let QueryReply::Outcomes(outcomes, can_read) =
                    self.peers.query(node, query, QUERY_TIMEOUT).await?
                else {
                    return None;
                };
                Some(Peer {
                    node,
                    outcomes,
                    is_in_sync: record.is_in_sync(node),
                    can_read,
                })
            });
        let peers = Vec::from_iter(join_all(asking).await.into_iter().flatten());
        let in_sync = Vec::from_iter(peers.iter().filter(|peer| peer.is_in_sync));
        let has_all = peers.len() == others.len();
        if halt.cause.is_panic() {
            let has_isr = record.in_sync().filter(|node| *node != me).count() == in_sync.len();
            // A member outside the ISR may be the one that has not panicked.
            let has_enough = halt.cause == Cause::Panic
                || !in_sync.is_empty()
                || (has_all
                    && peers.iter().all(|peer| {
                        peer.outcomes.is_halted || peer.outcomes.applied < halt.position
                    }));
            if has_isr && has_enough {
                self.resolve_panic(partition, halt, &in_sync).await?;
            }
            return Ok(Retry::Soon);
        }
        let primary = in_sync
            .iter()
            .find(|peer| Some(peer.node) == record.primary() && peer.is_past(halt));
        let Some(primary) = primary else {
            return Ok(Retry::Soon);
        };
        if halt.cause == Cause::Diverged {
            let is_unreadable = self
                .machine
                .divergence
                .may_repair(partition, self.host.now())
                && !self
                    .skip_to_snapshot(partition, primary.node, Reason::Diverged)
                    .await?;
            return Ok(if is_unreadable {
                Retry::InNextEpoch
            } else {
                Retry::Soon
            });
        }
        let is_due = succession.is_some() || !primary.can_read;
        let has_skipped = is_due
            && self
                .skip_to_snapshot(partition, primary.node, Reason::Skip)
                .await?;
        Ok(if !has_skipped {
            Retry::InNextEpoch
        } else if succession.is_some() {
            Retry::AtHandover(primary.node)
        } else {
            Retry::Soon
        })
    }

    /// Lets a diverged primary serve, with an alarm, once the cluster knows of its halt and has no
    /// other replica for the role.
    async fn adopt_diverged(&self, partition: PartitionId, halt: &Halt, view: &ClusterView<'_>) {
        let is_last = view.partition(partition).is_some_and(|record| {
            let mut in_sync = record.in_sync();
            in_sync.all(|node| record.is_halted(node) || !view.is_live(node))
        });
        if !is_last
            || self
                .partitions
                .peek(partition, |local| local.replica.is_primary())
                != Some(true)
        {
            return;
        }
        // After a changed replay, no further alarm is raised: the replay's alarm names the cause,
        // and a node has only one alarm of each kind.
        let replay = self.machine.halts.changed_replay.get();
        if replay.is_none() {
            let text = format!(
                "{} has become the primary of partition {partition}, although its results have \
                 differed from its predecessor's since {}: acknowledged writes may have had \
                 another effect",
                self.host.node().node_id(),
                halt.position
            );
            tracing::error!("{text}");
            let alarm = LocalFinding::alarm(AlarmKind::Divergence, text, 1);
            self.host.handle().report("diverged primary", [alarm]);
        }
        self.host
            .handle()
            .alarm_committed(AlarmKind::Divergence)
            .await;
        self.resume(partition, halt);
    }

    async fn resolve_panic(
        &self,
        partition: PartitionId,
        halt: &Halt,
        peers: &[&Peer],
    ) -> Result<(), StoreError> {
        let own = self.machine.halts.outcomes(partition);
        let panics = || own.panics.range(halt.position.seq..).copied();
        if peers.iter().any(|peer| {
            !peer.outcomes.is_halted && panics().any(|seq| peer.outcomes.applied.seq < seq)
        }) {
            return Ok(());
        }
        let lacked = |peer: &Peer| {
            panics().rfind(|seq| {
                *seq <= peer.outcomes.applied.seq && !peer.outcomes.panics.contains(seq)
            })
        };
        if halt.cause == Cause::Panic
            && peers
                .iter()
                .any(|peer| lacked(peer) > Some(peer.outcomes.known_after))
        {
            // This build would panic again after a snapshot.
            self.machine
                .halts
                .halt_after_panic(partition, halt.position, Cause::LocalPanic);
        } else if let Some(peer) = peers
            .iter()
            .find(|peer| peer.is_past(halt) && lacked(peer).is_some())
        {
            // The cluster learns of this cause, and so replaces this replica as the primary.
            if halt.cause == Cause::Panic {
                self.machine
                    .halts
                    .halt_after_panic(partition, halt.position, Cause::EarlierPanic);
            }
            self.skip_to_snapshot(partition, peer.node, Reason::Skip)
                .await?;
        } else {
            self.resume(partition, halt);
        }
        Ok(())
    }

    /// Ends `halt`, unless a snapshot has replaced the replica meanwhile.
    fn resume(&self, partition: PartitionId, halt: &Halt) {
        let halts = &self.machine.halts;
        self.partitions.update(partition, |_| {
            let current = halts.get(partition);
            if current.is_some_and(|current| current.position == halt.position) {
                halts.resume(partition);
            }
        });
    }

    /// Replaces the data by the snapshot of `source`, and stays in the ISR. Returns false, and
    /// changes nothing, unless this build reads all of it.
    pub(crate) async fn skip_to_snapshot(
        &self,
        partition: PartitionId,
        source: RaftId,
        reason: Reason,
    ) -> Result<bool, StoreError> {
        let _slot = self.fetch_slot().await?;
        let mut data = self.fetch_snapshot(source, partition, None).await?;
        let pages = data.pages.clone();
        let position = data.position;
        if !self
            .machine
            .call_store(move |machine| Ok(pages.iter().all(|page| machine.can_read_page(page))))
            .await?
        {
            return Ok(false);
        }
        let committed = self.partitions.wait_for(partition, QUERY_TIMEOUT, |local| {
            local.replica.can_skip_to(position).then_some(())
        });
        // A replica whose log is behind has nothing to keep after the snapshot.
        let keeps_log = committed.await.is_some();
        data.keeps_log = keeps_log;
        let discarded = self.discard(partition, reason).await?;
        discarded
            .replace(data, |replica| {
                if keeps_log {
                    replica.can_skip_to(position)
                } else {
                    replica.is_catching_up() && replica.last() < position
                }
            })
            .await?;
        Ok(true)
    }
}

impl Peer {
    fn is_past(&self, halt: &Halt) -> bool {
        !self.outcomes.is_halted && self.outcomes.applied >= halt.position
    }
}
