//! Shows the condition of the replicas on this node in the status: one notice for each flaw, which
//! also says what ends the flaw. The warnings of the stores follow these notices. A corrupted WAL
//! that was set aside has a notice too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::PartitionId;
use clusterkit::internal::LocalFinding;
use clusterkit_core::notice::Notice;
use clusterkit_core::text::counted;
use tokio::time::sleep;

use crate::monitor::Monitor;
use crate::persist::writer::{DAMAGED_FILE, Disk};
use crate::protocol::condition::{End, Flaw};

/// How long a flaw must last before it is shown. A shorter flaw is part of ordinary work, such as a
/// start, a move or the scrub.
const SHOWN_AFTER: Duration = Duration::from_secs(3);

/// How often a node checks whether the operator has deleted a corrupted WAL.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Since when each replica has had each of its flaws.
pub(crate) type Onsets = BTreeMap<PartitionId, BTreeMap<Flaw, UnixMillis>>;

impl Monitor {
    /// Returns whether a store with a migrator has yet to upgrade `partition`. Only such a store
    /// takes long for an upgrade, even in an empty partition.
    fn awaits_migration(&self, partition: PartitionId) -> bool {
        self.machine.states.iter().any(|state| {
            let versions = &state.versions;
            state.store.internals().migrator().is_some()
                && versions.before(partition, u64::MAX) < versions.cluster()
        })
    }

    /// Updates `onsets` and the status. A replica that another thread is using keeps its last
    /// condition.
    pub(crate) fn show_conditions(&self, onsets: &mut Onsets) {
        let now = self.host.node().wall();
        // Asked once for all partitions, because the store lists all its damage at each call.
        let damaged = self.machine.damaged();
        let mut is_migrating = false;
        for partition in self.partitions.ids() {
            self.partitions.try_peek(partition, |local| {
                let known = onsets.remove(&partition).unwrap_or_default();
                if !local.replica.is_assigned() {
                    return;
                }
                is_migrating |= local.awaits_apply && self.awaits_migration(partition);
                let has = |flaw: &Flaw| match flaw {
                    Flaw::Damaged => damaged.contains(&partition),
                    _ => local.condition().has(*flaw),
                };
                for flaw in Flaw::ALL.into_iter().filter(has) {
                    let onset = known.get(&flaw).copied().unwrap_or(now);
                    onsets.entry(partition).or_default().insert(flaw, onset);
                }
            });
        }
        let node = self.host.node().node_id();
        let notices = Flaw::ALL.into_iter().filter_map(|flaw| {
            let has_lasted = |onset: &UnixMillis| now.saturating_since(*onset) >= SHOWN_AFTER;
            let mut flawed = onsets
                .iter()
                .filter(|(_, flaws)| flaws.get(&flaw).is_some_and(has_lasted));
            let (first, flaws) = flawed.next()?;
            let noun = format!("{flaw:?} replica").to_lowercase();
            let replicas = counted(1 + flawed.count(), &noun);
            let end = describe(flaw.rules().end);
            let text = format!("{node} has {replicas}, among them partition {first}");
            Some(
                Notice::new("replica", text)
                    .since(flaws[&flaw])
                    .with_next(format!("this ends when {end}")),
            )
        });
        let warnings = self
            .machine
            .stores()
            .filter_map(|store| store.internals().warning());
        let warnings = warnings.map(|(text, next)| Notice::new("schema", text).with_next(next));
        let warnings = warnings.chain(is_migrating.then(|| {
            Notice::new(
                "schema",
                "partitions wait for their migration, and their calls with them",
            )
            .with_next("wait: a node migrates one partition after the other")
        }));
        let findings = notices.chain(warnings).map(LocalFinding::Notice);
        self.host.handle().report("conditions", findings);
    }

    /// Warns of a corrupted WAL that was set aside, until its file is gone.
    pub(crate) async fn show_damaged_wal(self: Arc<Self>, disk: Arc<Disk>) {
        let show = |finding: Option<LocalFinding>| {
            self.host.handle().report("damaged WAL", finding);
        };
        let node = self.host.node().node_id();
        let text = format!("{node} has set a corrupted WAL aside as {DAMAGED_FILE}");
        let notice = Notice::new("replica", text)
            .since(self.host.node().wall())
            .with_next("check the disk, and delete that file when all replicas are in sync");
        loop {
            match disk.has_damaged_wal().await {
                Some(true) => show(Some(LocalFinding::Notice(notice.clone()))),
                Some(false) => return show(None),
                // An I/O error neither begins the warning nor ends it.
                None => {}
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

const fn describe(end: End) -> &'static str {
    match end {
        End::Reconciliation => "it has compared its log with another complete one",
        End::Snapshot => "it has installed a snapshot",
        End::LeavingIsr => "it has left the ISR to catch up",
        End::OtherBuild => "it runs a build that reads the data, or the rollback is complete",
        End::PeerOutcomes => "the in-sync replicas have said whether they have panicked too",
        End::Restart => "it has restarted and reached the in-sync replicas",
        End::Alignment => "the rollout has ended and the replicas are equal",
        End::Rebuild => "it has read its snapshot and its log from the WAL again",
        End::Verdict => "its primary has compared their states",
        End::Repair => "it has set its state aside, and has installed the primary's",
        End::Comparison => "a comparison or an alignment has ended",
    }
}
