//! The section `sqlite`: the service of `clusterkit new --sqlite`, against hiqlite. `measure-calls`
//! is the client of our service.

use std::time::Duration;

use xtask::harness::{NodeArgs, hiqlite_rates};

use super::calls::Servers;
use crate::figures::median;
use crate::nodes::Nodes;
use crate::programs::{Program, Programs};
use crate::row::{Outcome, Row};
use crate::turns::Turns;

const MANY: usize = 64;

/// The number of rows that are inserted first, to fill the logs and the caches of the nodes.
const FIRST_ROWS: f64 = 100_000.0;

/// The minimum duration of a load that fills the tables.
const FILL_TURN: Duration = Duration::from_secs(3);

pub(crate) async fn rows(programs: &Programs, turns: &Turns) -> Vec<Row> {
    let measured = Box::pin(measure(programs, turns)).await;
    measured.unwrap_or_else(|missing| vec![Row::new("SQLite inserts per second", Err(missing))])
}

async fn measure(programs: &Programs, turns: &Turns) -> Outcome<Vec<Row>> {
    // hiqlite runs first and alone. A pause between our warm-up and our loads would let the machine
    // empty its page cache.
    let lasts = turns.lasts * turns.rounds.into();
    let peer =
        async { Outcome::Ok(hiqlite_rates(programs.path(Program::MeasureHiqlite)?, lasts).await?) }
            .await;
    let nodes = Nodes::three(programs.path(Program::Sqlite), NodeArgs::default()).await?;
    let ours = Servers {
        program: programs.path(Program::MeasureCalls)?,
        name: "sqlite",
        addresses: nodes.cluster.seeds(),
        pids: nodes.cluster.pids(),
    };
    let rate = |access: &str, callers: usize| {
        let rounds = (0..turns.rounds).map(|_| Ok(ours.load(access, callers, turns.lasts)?[0]));
        anyhow::Ok(median(&rounds.collect::<anyhow::Result<Vec<_>>>()?))
    };
    let fill = |mut rows: f64| {
        // Each load is a new client, which the nodes remember. With only a few loads, the memory
        // depends on the rows alone.
        let mut turn = FILL_TURN;
        while rows > 0.0 {
            let rate = ours.load("insert", 1_024, turn)?[0];
            rows -= rate * turn.as_secs_f64();
            turn = Duration::try_from_secs_f64(rows / rate)
                .map_or(FILL_TURN, |rest| rest.max(FILL_TURN));
        }
        anyhow::Ok(-rows)
    };
    ours.load("set", MANY, Duration::ZERO)?;
    let first_rows = FIRST_ROWS + fill(FIRST_ROWS)?;
    let row = |what: &str, callers: usize, ours: f64| {
        let theirs = peer
            .clone()
            .map(|rates| rates[usize::from(callers == MANY)][usize::from(what == "reads")]);
        Row::new(
            format!("SQLite {what} per second, {callers} at once"),
            Ok(ours),
        )
        .against("hiqlite", theirs)
    };
    let lone_inserts = rate("insert", 1)?;
    let inserts = rate("insert", MANY)?;
    let mut rows = vec![
        row("inserts", 1, lone_inserts).at_least(1.0),
        row("inserts", MANY, inserts).at_least(1.5),
        row("reads", 1, rate("get", 1)?),
        row("reads", MANY, rate("get", MANY)?).at_least(2.0),
    ];
    let count = first_rows + (lone_inserts + inserts) * lasts.as_secs_f64();
    let memory = ours.memory()?;
    fill(count * 9.0)?;
    let grown = |what: &str, ratio| {
        Row::new(
            format!("SQLite {what} with ten times the rows, to before"),
            Ok(ratio),
        )
    };
    rows.push(grown("inserts per second", rate("insert", MANY)? / inserts).at_least(0.7));
    rows.push(grown("anonymous memory", ours.memory()? / memory).at_most(1.2));
    nodes.check_unchanged().await?;
    Ok(rows)
}
