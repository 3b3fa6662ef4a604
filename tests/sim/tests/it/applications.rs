//! Applications on replicated partitions under the faults of the simulator.

use std::time::Duration;

use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use clusterkit_sim::{SimClient, Simulation, Violation};

use crate::seeds::seeds;

mod consumer;
mod registers;
mod resp;
mod retirement;
mod scheduler;

/// The time after the last fault within which progress must resume.
const RECOVERY: Duration = Duration::from_secs(10);
/// The timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// What a client knows about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    /// The request had no effect, and will have none.
    Refused,
    Unknown,
}

/// Sends `request` to a random node.
async fn send(client: &mut SimClient, request: HttpRequest) -> Outcome {
    let http = HttpClient::over(client.network(), ClientLimits::default());
    let seeds = client.seeds().to_vec();
    let address = client.rng().pick(&seeds).unwrap();
    match http.send(address, request.timeout(REQUEST_TIMEOUT)).await {
        Ok(answer) if answer.is_success() => Outcome::Done,
        Ok(answer) if matches!(answer.status(), 421 | 429 | 503) => Outcome::Refused,
        Err(error) if !error.is_outcome_unknown() => Outcome::Refused,
        Ok(_) | Err(_) => Outcome::Unknown,
    }
}

/// Returns the timer by which `client` sends its requests. Its period is 10 to 60 ms, multiplied by
/// `factor`.
fn pace(client: &mut SimClient, factor: u64) -> tokio::time::Interval {
    let every = client.rng().within(10..=60) * factor;
    let mut pace = tokio::time::interval(Duration::from_millis(every));
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    pace
}

/// Waits after the last fault until `missing` returns `None`. `missing` describes what has not
/// happened yet.
async fn await_progress(
    client: &SimClient,
    rule: &str,
    missing: impl Fn() -> Option<String>,
) -> Result<(), Violation> {
    let until = client.true_time() + RECOVERY;
    let mut looks = tokio::time::interval(Duration::from_millis(50));
    loop {
        looks.tick().await;
        let Some(missing) = missing() else {
            return Ok(());
        };
        if client.true_time() > until {
            return Err(Violation::new(rule, missing, client.true_time()));
        }
    }
}

/// Runs the [`seeds`] up to `last`. `SEEDS=1-100` chooses other seeds, and `SEED=7` prints the
/// trace of one seed.
#[allow(clippy::print_stdout, reason = "a long run says what it has done")]
fn check(simulation: Simulation, last: u64) {
    if let Ok(seed) = std::env::var("SEED") {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let log = tracing_subscriber::fmt().with_env_filter(filter);
        log.without_time().with_writer(std::io::stderr).init();
        let report = simulation.trace().run(seed.parse().unwrap());
        panic!("{}\n{:?}", report.trace.lines().join("\n"), report.outcome);
    }
    let parse = |chosen: String| {
        let (from, to) = chosen.split_once('-').expect("SEEDS has the form 1-100");
        from.parse().unwrap()..=to.parse().unwrap()
    };
    let chosen = std::env::var("SEEDS").map_or_else(|_| seeds(last), parse);
    let totals = simulation
        .check(chosen.clone())
        .unwrap_or_else(|failure| panic!("{failure}"));
    println!("seeds {chosen:?}: {totals:?}");
    assert_eq!(totals.open_checks.undecided, 0);
}
