//! The last lines of `cargo xtask test`: the result and the cost of each step, and the tests that
//! were left out.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use console::style;
use xtask::skipped::Skipped;
use xtask::times::{cpu_time, human};
use xtask::workspace::{metadata, walk};

/// A step that has run.
pub(super) struct Report {
    name: String,
    took: Duration,
    cpu: Option<Duration>,
    result: anyhow::Result<()>,
}

impl Report {
    pub(super) fn of(name: String, step: impl FnOnce() -> anyhow::Result<()>) -> Self {
        let watch = Stopwatch::start();
        let cpu_before = cpu_time();
        let result = step();
        let cpu = cpu_time()
            .zip(cpu_before)
            .map(|(after, before)| after - before);
        Self {
            name,
            took: watch.elapsed(),
            cpu,
            result,
        }
    }

    pub(super) fn failure(&self) -> Option<&anyhow::Error> {
        let error = self.result.as_ref().err();
        error.filter(|error| !error.is::<Skipped>() && !error.is::<Incomplete>())
    }
}

/// The error of a step whose tests have all passed, but which had to leave out the tests that the
/// string describes.
#[derive(Debug)]
pub(super) struct Incomplete(pub(super) String);

impl Incomplete {
    pub(super) fn because(skipped: &anyhow::Error) -> anyhow::Error {
        Self(format!("some tests: {skipped}")).into()
    }
}

impl fmt::Display for Incomplete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "without {}", self.0)
    }
}

impl std::error::Error for Incomplete {}

/// Returns a line for each step followed by the totals, and the names of the steps that failed.
pub(super) fn summarize(reports: &[Report]) -> (String, Vec<String>) {
    let mut lines = format!("{:<14} {:>12} {:>12}\n", "step", "time", "CPU time");
    let mut failed = Vec::new();
    let mut skipped = 0;
    for Report {
        name,
        took,
        cpu,
        result,
    } in reports
    {
        let verdict = match result {
            Ok(()) => style(String::from("ok")).green(),
            Err(error) if error.is::<Incomplete>() => style(format!("ok, {error}")).green(),
            Err(error) if error.is::<Skipped>() => {
                skipped += 1;
                style(format!("skipped: {error}")).yellow()
            }
            Err(_) => {
                failed.push(name.clone());
                style(String::from("FAILED")).red()
            }
        };
        let cpu = cpu.map(human).unwrap_or_default();
        lines += &format!("{name:<14} {:>12} {cpu:>12}  {verdict}\n", human(*took));
    }
    let passed = reports.len() - failed.len() - skipped;
    let totals = format!(
        "{passed} steps passed, {} failed, {skipped} skipped",
        failed.len()
    );
    (lines + &totals, failed)
}

/// Counts the integration tests in their source, because compiling them takes minutes. A few depend
/// on the platform.
pub(super) fn count_integration_tests() -> anyhow::Result<usize> {
    let metadata = metadata()?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let targets = packages.filter_map(|package| package["targets"].as_array());
    let tests = targets
        .flatten()
        .filter(|target| target["kind"][0] == "test");
    let mut count = 0;
    for folder in tests.filter_map(|test| Path::new(test["src_path"].as_str()?).parent()) {
        for file in walk(folder)?.iter().filter(|file| file.ends_with(".rs")) {
            let source = std::fs::read_to_string(folder.join(file))?;
            count += source.matches("#[test]").count() + source.matches("#[tokio::test").count();
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::needs;

    #[test]
    fn a_step_without_its_tool_is_named_as_skipped_and_does_not_count_as_passed() {
        console::set_colors_enabled(false);
        let (summary, failed) = summarize(&[
            Report::of("fmt".into(), || needs("true")),
            Report::of("book".into(), || needs("no-such-tool --version")),
            Report::of("tidy".into(), || Err(anyhow::anyhow!("broken"))),
        ]);
        let lines: Vec<&str> = summary.lines().collect();
        assert!(lines[2].starts_with("book "), "{summary}");
        assert!(lines[2].ends_with("skipped: `no-such-tool --version` does not work here"));
        assert_eq!(lines[4], "1 steps passed, 1 failed, 1 skipped");
        assert_eq!(failed, ["tidy"]);
    }

    #[test]
    fn a_step_that_left_some_tests_out_has_passed_and_names_them() {
        console::set_colors_enabled(false);
        let step = || Err(Incomplete("the tests that need etcd".into()).into());
        let (summary, _) = summarize(&[Report::of("tests".into(), step)]);
        let end = "ok, without the tests that need etcd\n1 steps passed, 0 failed, 0 skipped";
        assert!(summary.ends_with(end), "{summary}");
    }
}
