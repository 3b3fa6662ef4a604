//! [`Condition`]: what a replica may do. It follows from the replica's [`Flaw`]s by one table,
//! [`Flaw::rules`].
//!
//! A replica can have several flaws, and may do only what all of them allow. Each flaw is stored by
//! the part that finds it, so a condition is derived and never stored: see `partitions::local`.
//! `model` runs the table on random schedules.

use clusterkit_core::planted;

use super::state::ReplicaState;

/// One way in which a replica differs from a sound one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    /// Its process did not shut down cleanly, so the WAL may have lost its end: see `unclean`.
    Unclean,
    /// The store lacks data up to the applied position: a snapshot is being installed, or the store
    /// has failed a call.
    Restoring,
    /// The store has found damage. It fails every call that would use the damaged records, and
    /// serves the others.
    Damaged,
    /// The replica cannot catch up from the primary's log, for example after a restore that it has
    /// missed.
    Stranded,
    /// This build cannot read the next entry.
    Halted,
    /// This build cannot read all of the snapshot.
    Unreadable,
    /// It has a part of the changes of an operation that has failed, and is being rebuilt from the
    /// WAL.
    Torn,
    /// A result differs from the primary's, and the states are not compared yet.
    Suspect,
    /// Its state differs from the primary's, or can no longer be compared with it.
    Diverged,
    /// `apply` has just panicked, perhaps on every replica.
    Panicked,
    /// `apply` has panicked only here, or in an earlier process.
    Tainted,
    /// It has applied operations of another build, and may store other bytes than its peers for the
    /// same data.
    Drifted,
    /// The replica has drifted, is known to differ from its peers, and is about to install the
    /// snapshot of a peer.
    Aligning,
    /// It is a follower that stays at one position, for a comparison or an alignment.
    Held,
}

/// Whether a replica may be the primary. Later values are stricter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lead {
    Yes,
    /// It keeps the role, but does not begin to act in it.
    Waits,
    /// It asks the cluster for another primary, and serves until there is one.
    Yields,
    /// It asks for another primary, and refuses requests meanwhile.
    Refuses,
}

/// What ends a flaw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Reconciliation,
    Snapshot,
    LeavingIsr,
    OtherBuild,
    PeerOutcomes,
    Restart,
    Alignment,
    Comparison,
    Rebuild,
    Verdict,
    Repair,
}

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// Whether reads may see the data, as far as it is applied.
    pub(super) reads: bool,
    pub(crate) lead: Lead,
    /// Whether another replica may start from its snapshot.
    pub(super) source: bool,
    /// Whether it stays in the ISR, which needs only a complete log.
    pub(super) synced: bool,
    /// Whether it applies further entries.
    pub(super) applies: bool,
    pub(crate) end: End,
}

impl Flaw {
    /// All flaws, in the order in which a condition checks them. Another thread may turn `Panicked`
    /// into `Tainted` during the check, so `Tainted` comes later.
    pub(crate) const ALL: [Self; 14] = [
        Self::Unclean,
        Self::Restoring,
        Self::Damaged,
        Self::Stranded,
        Self::Halted,
        Self::Unreadable,
        Self::Torn,
        Self::Suspect,
        Self::Diverged,
        Self::Panicked,
        Self::Tainted,
        Self::Drifted,
        Self::Aligning,
        Self::Held,
    ];

    #[rustfmt::skip]
    pub(crate) const fn rules(self) -> Rules {
        let (reads, lead, source, synced, applies, end) = match self {
            //                  reads  lead           source synced applies
            Self::Unclean =>   (true,  Lead::Waits,   true,  true,  true,  End::Reconciliation),
            Self::Restoring => (false, Lead::Waits,   false, true,  false, End::Snapshot),
            Self::Damaged =>   (true,  Lead::Yields,  true,  false, true,  End::Snapshot),
            Self::Stranded =>  (true,  Lead::Yes,     true,  false, true,  End::LeavingIsr),
            Self::Halted =>    (true,  Lead::Refuses, true,  true,  false, End::OtherBuild),
            Self::Unreadable => (false, Lead::Refuses, true, true,  false, End::OtherBuild),
            Self::Torn =>      (false, Lead::Yes,     false, true,  false, End::Rebuild),
            Self::Suspect =>   (false, Lead::Refuses, true,  true,  true,  End::Verdict),
            Self::Diverged =>  (false, Lead::Refuses, true,  true,  false, End::Repair),
            Self::Panicked =>  (false, Lead::Yes,     false, true,  false, End::PeerOutcomes),
            Self::Tainted =>   (false, Lead::Refuses, false, true,  false, End::Restart),
            Self::Drifted =>   (true,  Lead::Yes,     true,  true,  true,  End::Alignment),
            Self::Aligning =>  (true,  Lead::Yields,  true,  true,  true,  End::Alignment),
            Self::Held =>      (true,  Lead::Yes,     true,  true,  false, End::Comparison),
        };
        Rules { reads, lead, source, synced, applies, end }
    }
}

/// The condition of one replica. The function says whether the replica has a flaw. It is asked only
/// about the flaws that matter for a decision, because some take a lock that all partitions share.
pub(crate) struct Condition<F>(pub(crate) F);

impl<F: Fn(Flaw) -> bool> Condition<F> {
    pub(crate) fn has(&self, flaw: Flaw) -> bool {
        self.0(flaw)
    }

    fn allows(&self, rule: impl Fn(Rules) -> bool) -> bool {
        Flaw::ALL
            .iter()
            .all(|flaw| rule(flaw.rules()) || !self.has(*flaw))
    }

    pub(crate) fn may_serve_reads(&self) -> bool {
        self.allows(|rules| rules.reads)
    }

    /// Returns whether its data may be hashed, which a verdict needs.
    pub(crate) fn may_be_compared(&self) -> bool {
        self.allows(|rules| rules.reads || rules.end == End::Verdict)
    }

    /// Returns whether the replica takes requests once it acts as the primary.
    pub(crate) fn may_lead(&self) -> bool {
        self.allows(|rules| rules.lead < Lead::Refuses)
    }

    pub(crate) fn may_be_source(&self) -> bool {
        self.allows(|rules| rules.source)
    }

    pub(crate) fn counts_as_synced(&self) -> bool {
        self.allows(|rules| rules.synced)
    }

    pub(crate) fn may_apply(&self) -> bool {
        self.allows(|rules| rules.applies)
    }

    /// Returns whether the data is of no further use, so that the replica cannot catch up from any
    /// log.
    pub(crate) fn needs_snapshot(&self) -> bool {
        !self.allows(|rules| rules.end != End::Snapshot)
    }

    /// Returns whether the store is at the applied position.
    pub(crate) fn is_complete(&self) -> bool {
        !self.has(Flaw::Restoring)
    }

    /// Returns whether damage has kept the store from reaching the applied position. The log is
    /// intact in that case.
    pub(crate) fn has_stopped_at_damage(&self) -> bool {
        !self.is_complete() && self.has(Flaw::Damaged)
    }

    /// Returns whether the application keeps entries from being applied, so that the log grows.
    pub(crate) fn is_halted(&self) -> bool {
        [
            Flaw::Halted,
            Flaw::Unreadable,
            Flaw::Diverged,
            Flaw::Panicked,
            Flaw::Tainted,
        ]
        .into_iter()
        .any(|flaw| self.has(flaw))
    }

    /// Checks that the flaws fit the role of `replica`, in debug builds.
    pub(crate) fn assert_fits(&self, replica: &ReplicaState) {
        debug_assert!(
            !(replica.is_primary() && self.has(Flaw::Held)),
            "a primary is held"
        );
        debug_assert!(
            !(replica.is_catching_up() && self.has(Flaw::Stranded)),
            "a replica outside the ISR is stranded"
        );
        planted!(RestoredStoreIsTruth => return);
        debug_assert!(
            !(replica.is_primary() && self.has(Flaw::Unclean)),
            "an unclean replica acts as the primary"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_the_same_table() {
        let page = include_str!("../../../docs/guides/operations/troubleshooting.md");
        for flaw in Flaw::ALL {
            let condition = Condition(|other| other == flaw);
            let [reads, source, synced, applies] = [
                condition.may_serve_reads(),
                condition.may_be_source(),
                condition.counts_as_synced(),
                condition.may_apply(),
            ]
            .map(|is_allowed| if is_allowed { "yes" } else { "no" });
            let lead = flaw.rules().lead;
            let row =
                format!("| {flaw:?} | {reads} | {lead:?} | {source} | {synced} | {applies} |");
            assert!(page.contains(&row.to_lowercase()), "{row}");
        }
    }
}
