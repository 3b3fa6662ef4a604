//! Results of a bench: percentiles, the table for humans and the JSON line.

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::ui;

/// The measurements of one failover run. All times start at the kill.
#[derive(Clone, Debug)]
pub(super) struct Run {
    /// Whether the killed node was the leader.
    pub(super) leader: bool,
    /// Until another node became the leader, if the killed node was it.
    pub(super) elected: Option<Duration>,
    /// Until the leader marked the node down.
    pub(super) marked_down: Duration,
    /// Until the new primary called its hook.
    pub(super) hook: Duration,
    /// Until all partitions of the node had a new primary, by their hooks.
    pub(super) last_hook: Duration,
    /// Until the new primary accepted a write.
    pub(super) write: Duration,
}

/// One measurement: its name in JSON, its name for humans and its value in a run.
type Measure = (&'static str, &'static str, fn(&Run) -> Option<Duration>);

const MEASURES: [Measure; 5] = [
    ("elected", "a new leader is elected", |run| run.elected),
    ("marked_down", "the node is marked down", |run| {
        Some(run.marked_down)
    }),
    ("hook", "the hook of the new primary", |run| Some(run.hook)),
    ("last_hook", "the last hook of all partitions", |run| {
        Some(run.last_hook)
    }),
    ("write", "the first write is accepted", |run| {
        Some(run.write)
    }),
];

/// Returns the smallest of `times` that is not exceeded by `percent` of them (nearest rank).
pub(crate) fn percentile(times: &[Duration], percent: usize) -> Option<Duration> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// Returns the middle one of `values`, the upper one of two.
pub(super) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

fn of(runs: &[&Run], measure: fn(&Run) -> Option<Duration>) -> Vec<Duration> {
    runs.iter().filter_map(|run| measure(run)).collect()
}

/// Formats all measurements, with followers and leaders in separate rows.
pub(super) fn table(runs: &[Run]) -> String {
    let header = [
        "from kill -9 to",
        "killed",
        "runs",
        "min",
        "p50",
        "p99",
        "max",
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for (_, what, measure) in MEASURES {
        for (whom, leader) in [("follower", false), ("leader", true)] {
            let chosen: Vec<&Run> = runs.iter().filter(|run| run.leader == leader).collect();
            let times = of(&chosen, measure);
            let shown = |percent| percentile(&times, percent).map_or_else(String::new, millis);
            if times.is_empty() {
                continue;
            }
            let mut row = vec![what.to_owned(), whom.to_owned(), times.len().to_string()];
            row.extend([0, 50, 99, 100].map(shown));
            rows.push(row);
        }
    }
    ui::table(&rows)
}

/// Returns all results as one JSON object. `p50_ms` and `p99_ms` are the times until the first
/// write.
pub(super) fn document(runs: &[Run], profile: &str) -> Value {
    let mut document = Map::new();
    document.insert("profile".into(), json!(profile));
    document.insert("runs".into(), json!(runs.len()));
    let all: Vec<&Run> = runs.iter().collect();
    let write = of(&all, |run| Some(run.write));
    for percent in [50, 99] {
        let name = format!("p{percent}_ms");
        document.insert(name, rounded(percentile(&write, percent)));
    }
    let groups = [
        ("", None),
        ("follower_", Some(false)),
        ("leader_", Some(true)),
    ];
    for (prefix, leader) in groups {
        let chosen = runs
            .iter()
            .filter(|run| leader.is_none_or(|wanted| run.leader == wanted));
        let chosen: Vec<&Run> = chosen.collect();
        if leader.is_some() {
            document.insert(format!("{prefix}runs"), json!(chosen.len()));
        }
        for (name, _, measure) in MEASURES {
            let times = of(&chosen, measure);
            for percent in [50, 99] {
                let name = format!("{prefix}{name}_p{percent}_ms");
                document.insert(name, rounded(percentile(&times, percent)));
            }
        }
    }
    Value::Object(document)
}

pub(super) fn rounded(time: Option<Duration>) -> Value {
    // The clock of this process is not more precise than a tenth of a millisecond.
    time.map_or(Value::Null, |time| {
        json!((time.as_secs_f64() * 10_000.0).round() / 10.0)
    })
}

pub(super) fn millis(time: Duration) -> String {
    format!("{} ms", time.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(leader: bool, write: u64) -> Run {
        let ms = Duration::from_millis;
        Run {
            leader,
            elected: leader.then_some(ms(50)),
            marked_down: ms(write - 20),
            hook: ms(write - 10),
            last_hook: ms(write - 5),
            write: ms(write),
        }
    }

    #[test]
    fn percentiles_are_measured_values() {
        let ms = Duration::from_millis;
        let times: Vec<Duration> = (1..=50).rev().map(ms).collect();
        assert_eq!(percentile(&times, 50), Some(ms(25)));
        assert_eq!(percentile(&times, 99), Some(ms(50)));
        assert_eq!(percentile(&times, 0), Some(ms(1)));
        assert_eq!(percentile(&times[..1], 99), Some(ms(50)));
        assert_eq!(percentile(&[], 50), None);
    }

    #[test]
    fn leaders_and_followers_are_separate() {
        let runs = [run(false, 100), run(true, 300), run(false, 200)];
        let document = document(&runs, "fast");
        assert_eq!(document["runs"], 3);
        assert_eq!(document["p50_ms"], 200.0);
        assert_eq!(document["p99_ms"], 300.0);
        assert_eq!(document["leader_runs"], 1);
        assert_eq!(document["follower_write_p50_ms"], 100.0);
        assert_eq!(document["leader_hook_p50_ms"], 290.0);
        assert_eq!(document["follower_elected_p50_ms"], Value::Null);
        assert_eq!(table(&runs).lines().count(), 2 + 9);
    }
}
