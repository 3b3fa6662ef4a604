//! What the tests of whole clusters expect of a run.

use clusterkit_sim::SeedReport;

/// Fails unless every check of the run has passed, apart from those in `skipped`. Only a run with a trace can skip any.
pub(crate) fn assert_passed(report: &SeedReport, skipped: &[&str]) {
    let (outcome, faults) = (&report.outcome, &report.faults);
    let (seed, open) = (outcome.seed, outcome.open_checks);
    assert_eq!(outcome.violation, None, "seed {seed}: {faults}");
    let lines = report.trace.lines().iter();
    let found: Vec<&str> = lines
        .filter_map(|line| Some(line.split_once("skipped: ")?.1))
        .collect();
    let expected = found.iter().filter(|check| skipped.contains(check)).count();
    assert!(
        open.excused == 0 && open.undecided == 0 && open.skipped == expected as u64,
        "seed {seed} has open checks ({open}) {found:?}: {faults}"
    );
}

/// Fails unless a run that has stopped all replicas in memory skips only the one check that needs their data.
pub(crate) fn assert_lost_only_memory(report: &SeedReport) {
    let open = report.outcome.open_checks;
    assert_eq!(report.outcome.violation, None, "{}", report.faults);
    assert!(
        open.excused > 0 && open.skipped == 1 && open.undecided == 0,
        "{open}: {}",
        report.faults
    );
}
