//! Reads `regressions.txt`: the runs that have found a bug, each with its own fault schedule.
//! `runner` runs them first.

use std::fmt;

use clusterkit_sim::{FaultSchedule, Level};

const REGRESSIONS: &str = include_str!("../regressions.txt");

pub(crate) struct Regression {
    pub(crate) level: Level,
    pub(crate) seed: u64,
    /// The number of nodes, or `None` if it is drawn from the seed.
    pub(crate) nodes: Option<u32>,
    pub(crate) external_log: bool,
    pub(crate) objects: bool,
    pub(crate) faults: FaultSchedule,
    /// What the run has found.
    note: &'static str,
}

pub(crate) fn read() -> Result<Vec<Regression>, String> {
    let entries = REGRESSIONS
        .split("\n\n")
        .filter(|entry| !entry.lines().all(|line| line.starts_with('#')));
    entries
        .map(|entry| {
            parse(entry).ok_or_else(|| format!("regressions.txt has a malformed entry:\n{entry}"))
        })
        .collect()
}

fn parse(entry: &'static str) -> Option<Regression> {
    let (head, faults) = entry.split_once('\n').unwrap_or((entry, ""));
    let external = head.strip_prefix("external-log ");
    let head = external.unwrap_or(head);
    let objects = head.strip_prefix("objects ");
    let mut words = objects.unwrap_or(head).splitn(4, ' ');
    Some(Regression {
        level: words.next()?.parse().ok()?,
        seed: words.next()?.strip_prefix("seed=")?.parse().ok()?,
        nodes: match words.next()?.strip_prefix("nodes=")? {
            "drawn" => None,
            count => Some(count.parse().ok()?),
        },
        external_log: external.is_some(),
        objects: objects.is_some(),
        note: words.next()?,
        faults: faults.parse().ok()?,
    })
}

impl fmt::Display for Regression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            level,
            seed,
            nodes,
            external_log,
            objects,
            faults,
            note,
        } = self;
        let log = if *external_log { " --external-log" } else { "" };
        let objects = if *objects { " --objects" } else { "" };
        let nodes = nodes.map_or_default(|count| format!(" --nodes {count}"));
        writeln!(f, "  in the regression: {note}")?;
        writeln!(
            f,
            "  repeat with: cargo xtask sim --level {level}{log}{objects}{nodes} --seed {seed} \
             --trace --faults"
        )?;
        write!(f, "  and on standard input:\n{faults}")
    }
}
