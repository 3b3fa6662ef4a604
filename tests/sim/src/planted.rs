//! Plants each bug of `table`, and searches for a seed in which the bug's checker finds it.

mod defaults;
mod isolation;
mod mistakes;
mod objects;
mod row;
mod scenes;
mod status;
mod table;

use clusterkit_base::clock::Stopwatch;
use clusterkit_sim::{FaultSchedule, Level, SeedOutcome};
use console::style;

use self::row::Row;
use crate::cli::Cli;
use crate::runner::Pool;

/// Plants every bug of the table in turn. Returns true if all were found within their limits.
pub(crate) fn run(cli: &Cli) -> Result<bool, String> {
    let watch = Stopwatch::start();
    let rows = table::rows().filter(|row| cli.plant.as_deref().is_none_or(|only| only == row.name));
    let mut found_all = true;
    let mut bugs = 0;
    println!(
        "{:<26} {:<5} {:>8} {:>7}  {:<33} breaks",
        "bug", "level", "seed", "limit", "check"
    );
    for row in rows {
        bugs += 1;
        let found = find(cli, row)?;
        let (seed, check) = match found {
            Some(seed) => (seed.to_string(), style(row.check).green()),
            None => (String::from("MISSED"), style(row.check).red().bold()),
        };
        println!(
            "{:<26} {:<5} {seed:>8} {:>7}  {check:<33} {}",
            row.name, row.level, row.limit, row.breaks
        );
        found_all &= found.is_some();
    }
    let wall = watch.elapsed().as_secs_f64();
    println!(
        "{bugs} bugs, {} found within their limits, {wall:.1} wall seconds",
        if found_all { "all" } else { "NOT all" }
    );
    Ok(found_all)
}

/// Returns a seed in which the check of `row` finds its bug. It is an error if that seed also fails
/// without the bug.
fn find(cli: &Cli, row: &Row) -> Result<Option<u64>, String> {
    let mut cli = Cli {
        level: Some(row.level),
        external_log: row.is_on_etcd,
        objects: row.has_objects,
        nodes: row.scene.map(|(nodes, _)| nodes),
        plant: Some(row.name.to_owned()),
        ..cli.clone()
    };
    let faults = row.scene.map(|(_, faults)| faults.parse::<FaultSchedule>());
    let faults = faults.transpose().map_err(|error| error.to_string())?;
    let found = search(&Pool::new(&cli), row, faults.as_ref())?;
    cli.plant = None;
    if let Some(seed) = found
        && let Some(violation) = Pool::new(&cli).once(seed, faults.as_ref())?.violation
    {
        let name = row.name;
        let rule = violation.rule;
        return Err(format!("seed {seed} breaks `{rule}` even without `{name}`"));
    }
    Ok(found)
}

/// Runs the seeds of `row` until the row's check fails, and returns that seed. A run in which
/// another check fails first proves nothing.
fn search(
    pool: &Pool<'_>,
    row: &Row,
    faults: Option<&FaultSchedule>,
) -> Result<Option<u64>, String> {
    let is_found = |outcome: &SeedOutcome| outcome.failed_check() == Some(row.check);
    if let Some(seed) = row.known_seed
        && is_found(&pool.once(seed, faults)?)
    {
        return Ok(Some(seed));
    }
    if faults.is_some() {
        for seed in 1..=row.limit {
            if is_found(&pool.once(seed, faults)?) {
                return Ok(Some(seed));
            }
        }
        return Ok(None);
    }
    // Each step runs a few seeds per worker and takes the smallest seed that failed, so the result
    // does not depend on the number of workers.
    let (step, each) = match row.level {
        Level::Core => (40, 20),
        Level::Full => (2, 1),
    };
    let mut at = 1;
    while at <= row.limit {
        let end = (at + step).min(row.limit + 1);
        let mut found: Option<u64> = None;
        let pieces = (at..end).step_by(each);
        let pieces = pieces.map(|from| (from, (end - from).min(each as u64)));
        pool.run(pieces.collect(), |outcome| {
            if is_found(&outcome) && found.is_none_or(|seed| outcome.seed < seed) {
                found = Some(outcome.seed);
            }
            true
        })?;
        if found.is_some() {
            return Ok(found);
        }
        at = end;
    }
    Ok(None)
}
