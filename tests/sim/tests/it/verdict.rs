//! What the tests of whole clusters expect of a run.

use clusterkit_sim::{Checker, SeedReport};

/// Fails unless every check of the run has passed, apart from those in `skipped`.
pub(crate) fn assert_passed(report: &SeedReport, skipped: &[Checker]) {
    assert_skips_only(report, skipped);
    assert_eq!(report.outcome.open_checks.excused, 0, "{}", report.faults);
}

/// Checks a run that has stopped all replicas of a store in memory. Fails unless the run skips only
/// the checks that need the lost data.
pub(crate) fn assert_lost_only_memory(report: &SeedReport) {
    assert_skips_only(
        report,
        &[
            Checker::NoWriteIsLost,
            Checker::Linearizable,
            Checker::Restores,
            Checker::RequestIds,
            Checker::TypedCommands,
            Checker::FinalCounters,
            Checker::FeedOrder,
            Checker::FeedCatchesUp,
            Checker::CursorsLast,
            Checker::TimersAreExact,
            Checker::TimersFire,
        ],
    );
    assert!(report.outcome.open_checks.excused > 0, "{}", report.faults);
}

fn assert_skips_only(report: &SeedReport, allowed: &[Checker]) {
    let outcome = &report.outcome;
    let faults = &report.faults;
    let seed = outcome.seed;
    let open = outcome.open_checks;
    let skipped = &outcome.checks.skipped;
    assert_eq!(outcome.violation, None, "seed {seed}: {faults}");
    // The seed decides whether the operator restores a backup, whatever the faults are.
    let expected = skipped.iter().filter(|(checker, fault)| {
        allowed.contains(checker) || (*fault == "restore" && **checker != Checker::Availability)
    });
    assert!(
        open.undecided == 0 && open.skipped == expected.count() as u64,
        "seed {seed} has open checks ({open}) {skipped:?}: {faults}"
    );
}
