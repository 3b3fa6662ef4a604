//! [`Row`]: one line of the report, as Markdown and as JSON. A figure that was not measured carries
//! the reason.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;
use serde_json::{Value, json};
use xtask::skipped::Skipped;

use super::figures::{median, ratios};

pub(crate) const HEADER: &str = "| what | ClusterKit | compared with | ratio | target | result \
                                 |\n| --- | ---: | --- | ---: | --- | --- |";

/// A measurement, or the reason why there is none.
pub(crate) type Outcome<T> = Result<T, Missing>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Missing {
    Failed(String),
    /// This machine lacks something that the measurement needs.
    Skipped(String),
}

impl From<anyhow::Error> for Missing {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Skipped>() {
            Ok(Skipped(reason)) => Self::Skipped(reason),
            Err(error) => Self::Failed(format!("{error:#}")),
        }
    }
}

impl From<&Self> for Missing {
    fn from(missing: &Self) -> Self {
        missing.clone()
    }
}

impl Missing {
    pub(crate) fn skipped(reason: impl fmt::Display) -> Self {
        Self::Skipped(reason.to_string())
    }

    fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Failed(reason) => ("failed", reason),
            Self::Skipped(reason) => ("skipped", reason),
        }
    }
}

/// The results of the rounds of one measurement. One failed round fails all of them.
pub(crate) struct Rounds<T>(Outcome<Vec<T>>);

impl<T> Rounds<T> {
    pub(crate) const fn new() -> Self {
        Self(Ok(Vec::new()))
    }

    /// Runs one more round, unless an earlier one has no result.
    pub(crate) async fn run(&mut self, round: impl Future<Output = Outcome<T>>) {
        if let Ok(results) = &mut self.0 {
            match round.await {
                Ok(result) => results.push(result),
                Err(missing) => self.0 = Err(missing),
            }
        }
        // A round may block throughout. This lets Ctrl-C end the report.
        tokio::task::yield_now().await;
    }

    pub(crate) fn results(&self) -> Outcome<&[T]> {
        Ok(self.0.as_ref()?)
    }

    pub(crate) fn values(&self, figure: impl Fn(&T) -> f64) -> Outcome<Vec<f64>> {
        Ok(self.results()?.iter().map(figure).collect())
    }

    pub(crate) fn median(&self, figure: impl Fn(&T) -> f64) -> Outcome<f64> {
        Ok(median(&self.values(figure)?))
    }
}

/// A bound on the ratio of a row, or on the row's own figure if it has no baseline.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Target {
    AtLeast(f64),
    AtMost(f64),
}

/// One figure for each run of a section. If one run has no figure, the figures of all runs are
/// dropped.
type Runs = Outcome<Vec<f64>>;

#[derive(Debug)]
pub(crate) struct Row {
    what: String,
    ours: Runs,
    baseline: Option<(&'static str, Runs)>,
    target: Option<Target>,
}

impl Row {
    /// Creates a row. `what` describes the figure, including its unit.
    pub(crate) fn new(what: impl Into<String>, ours: Outcome<f64>) -> Self {
        Self {
            what: what.into(),
            ours: ours.map(|figure| vec![figure]),
            baseline: None,
            target: None,
        }
    }

    pub(crate) fn against(mut self, name: &'static str, figure: Outcome<f64>) -> Self {
        let figure = figure.and_then(|figure| {
            if figure > 0.0 {
                Ok(vec![figure])
            } else {
                Err(Missing::Failed(format!("{name} measured {figure}")))
            }
        });
        self.baseline = Some((name, figure));
        self
    }

    pub(crate) const fn at_least(mut self, bound: f64) -> Self {
        self.target = Some(Target::AtLeast(bound));
        self
    }

    pub(crate) const fn at_most(mut self, bound: f64) -> Self {
        self.target = Some(Target::AtMost(bound));
        self
    }

    /// Adds the figures of the same row of a `later` run.
    pub(crate) fn add_run(&mut self, later: Self) {
        append(&mut self.ours, later.ours);
        if let (Some((_, runs)), Some((_, later))) = (&mut self.baseline, later.baseline) {
            append(runs, later);
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.missing(), Some(Missing::Failed(_)))
    }

    /// Returns why a figure is missing. A failure takes precedence over a skip.
    fn missing(&self) -> Option<&Missing> {
        let baseline = self.baseline.iter().map(|(_, figure)| figure);
        let figures = baseline.chain([&self.ours]);
        figures.filter_map(|figure| figure.as_ref().err()).min()
    }

    /// Returns the ratio within each run.
    fn ratios(&self) -> Option<Vec<f64>> {
        let (_, baseline) = self.baseline.as_ref()?;
        Some(ratios(self.ours.as_ref().ok()?, baseline.as_ref().ok()?))
    }

    fn result(&self) -> &'static str {
        if let Some(missing) = self.missing() {
            return missing.parts().0;
        }
        let values = self.ratios().or_else(|| self.ours.clone().ok());
        match (self.target, values.as_deref().map(median)) {
            (None, _) => "measured",
            (Some(Target::AtLeast(bound)), Some(value)) if value >= bound => "met",
            (Some(Target::AtMost(bound)), Some(value)) if value <= bound => "met",
            (Some(_), _) => "missed",
        }
    }

    pub(crate) fn document(&self) -> Value {
        let baseline = self.baseline.as_ref();
        let ours = self.ours.as_deref().ok();
        let theirs = baseline.and_then(|(_, runs)| runs.as_deref().ok());
        json!({
            "what": self.what,
            "figure": ours.map(median),
            "runs": ours,
            "baseline": baseline.map(|(name, _)| name),
            "baseline_figure": theirs.map(median),
            "baseline_runs": theirs,
            "ratio": self.ratios().as_deref().map(median),
            "target": self.target,
            "result": self.result(),
            "reason": self.missing().map(|missing| missing.parts().1),
        })
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cell = |runs: &Runs| match runs {
            Ok(figures) => median_with_range(figures),
            Err(missing) => missing.parts().0.to_owned(),
        };
        let baseline = self.baseline.as_ref();
        let baseline = baseline.map(|(name, figure)| format!("{name}: {}", cell(figure)));
        let target = self.target.map(|target| match target {
            Target::AtLeast(bound) => format!("at least {bound}"),
            Target::AtMost(bound) => format!("at most {bound}"),
        });
        let ratio = self.ratios().as_deref().map(median_with_range);
        let optional = [baseline, ratio, target];
        let optional = optional.map(Option::unwrap_or_default).join(" | ");
        let what = &self.what;
        let ours = cell(&self.ours);
        let result = self.result();
        write!(f, "| {what} | {ours} | {optional} | {result} |")
    }
}

/// Appends `later` to `runs`. A failure takes precedence over a skip.
fn append(runs: &mut Runs, later: Runs) {
    match (&mut *runs, later) {
        (Ok(figures), Ok(later)) => figures.extend(later),
        (Ok(_), Err(later)) => *runs = Err(later),
        (Err(missing), Err(later)) if later < *missing => *missing = later,
        (Err(_), _) => {}
    }
}

/// Formats the median of `figures`, followed by their range unless they are all equal after
/// rounding.
fn median_with_range(figures: &[f64]) -> String {
    let least = number(figures.iter().copied().fold(f64::INFINITY, f64::min));
    let most = number(figures.iter().copied().fold(f64::NEG_INFINITY, f64::max));
    if least == most {
        return least;
    }
    format!("{} ({least} to {most})", number(median(figures)))
}

/// Returns a list of the rows that were skipped or have failed, by reason.
pub(crate) fn notes(rows: &[Row]) -> String {
    let mut by_reason: BTreeMap<&Missing, String> = BTreeMap::new();
    for row in rows {
        if let Some(missing) = row.missing() {
            let list = by_reason.entry(missing).or_default();
            list.push_str(&format!("- {}\n", row.what));
        }
    }
    let note = |(missing, list): (&Missing, String)| {
        let (result, reason) = missing.parts();
        format!("\n{result}: {reason}\n{list}")
    };
    by_reason.into_iter().map(note).collect()
}

/// Formats a figure with three significant digits. A figure that is an integer, or has more digits
/// before the point, gets no decimals.
pub(crate) fn number(figure: f64) -> String {
    if figure.fract() == 0.0 {
        return figure.to_string();
    }
    let bounds = [100.0, 10.0, 1.0, 0.1];
    let decimals = bounds.iter().filter(|&&bound| figure < bound).count();
    format!("{figure:.decimals$}")
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn row(ours: Outcome<f64>, etcd: Outcome<f64>) -> Row {
        Row::new("commits", ours).against("etcd", etcd)
    }

    #[test]
    fn a_target_bounds_the_ratio_or_the_only_figure() {
        assert_eq!(
            row(Ok(1500.0), Ok(1000.0)).at_least(1.2).to_string(),
            "| commits | 1500 | etcd: 1000 | 1.50 | at least 1.2 | met |"
        );
        assert_eq!(row(Ok(11.0), Ok(10.0)).at_least(1.2).result(), "missed");
        assert_eq!(row(Ok(11.0), Ok(10.0)).at_most(1.2).result(), "met");
        assert_eq!(Row::new("MB", Ok(20.0)).at_most(13.0).result(), "missed");
    }

    #[test]
    fn several_runs_give_medians_with_ranges_and_ratios_within_each_run() {
        let mut commits = row(Ok(1500.0), Ok(1000.0)).at_least(1.2);
        commits.add_run(row(Ok(1100.0), Ok(1000.0)));
        commits.add_run(row(Ok(2000.0), Ok(2000.0)));
        assert_eq!(
            commits.to_string(),
            "| commits | 1500 (1100 to 2000) | etcd: 1000 (1000 to 2000) | 1.10 (1 to 1.50) | at \
             least 1.2 | missed |"
        );
    }

    #[test]
    fn one_failed_run_fails_its_row() {
        let mut commits = row(Ok(1.0), Err(Missing::skipped("no etcd")));
        commits.add_run(row(Ok(1.0), Err(anyhow!("status 503").into())));
        commits.add_run(row(Ok(1.0), Ok(1.0)));
        assert!(commits.has_failed());
    }

    #[test]
    fn a_row_without_its_baseline_is_named_and_has_no_ratio() {
        let absent = anyhow!(Skipped("etcd is missing".into()));
        let row = row(Ok(5.0), Err(absent.into())).at_least(1.2);
        assert_eq!((row.result(), row.has_failed()), ("skipped", false));
        assert_eq!(row.document()["ratio"], Value::Null);
        assert_eq!(notes(&[row]), "\nskipped: etcd is missing\n- commits\n");
    }

    #[test]
    fn a_failure_is_not_hidden_by_a_skip_or_a_baseline_of_zero() {
        let failed = Err(anyhow!("status 503").into());
        assert!(row(failed, Err(Missing::skipped("no etcd"))).has_failed());
        assert!(row(Ok(1.0), Ok(0.0)).has_failed());
    }

    #[tokio::test]
    async fn one_failed_round_leaves_no_median() {
        let mut rounds = Rounds::new();
        let failure = Missing::Failed("status 503".into());
        for result in [Ok(1.0), Err(failure.clone()), Ok(3.0)] {
            rounds.run(async { result }).await;
        }
        assert_eq!(rounds.median(|figure| *figure), Err(failure));
    }
}
