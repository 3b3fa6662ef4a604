//! A sharded work queue on typed calls: `sdk` declares them, and `rules` applies them. Run it with
//! `clusterkit dev -- queue`.

mod rules;
mod sdk;

use clusterkit::log::{LogOutput, exit_code};
use clusterkit_replica::{InMemory, Options, Replica};

use self::rules::{Op, Queue};

#[tokio::main]
async fn main() -> std::process::ExitCode {
    exit_code(run_node().await)
}

async fn run_node() -> anyhow::Result<()> {
    let log = LogOutput::stdout();
    tracing_subscriber::fmt().with_writer(log.writer()).init();
    let builder = Replica::builder(Options::from_env()?, InMemory::<Queue>::default());
    let builder = builder.calls(|calls| {
        let calls = calls.query(|queue, sdk::Depth| queue.ready.len());
        calls
            .command(Op::Enqueue)
            .command(Op::Lease)
            .command(Op::Ack)
    });
    Ok(builder.start().await?.run_until_signal().await?)
}
