//! `cargo xtask demo`: forms a cluster of real processes, loads data, breaks it and shows that it
//! recovers.
//!
//! This file has the options, the table at the end and `--keep`. The steps are in `steps`.

mod input;
mod steps;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use console::style;
use xtask::harness::{Cluster, NodeArgs, ProgramArgs, View};
use xtask::kv::Records;
use xtask::times::human;
use xtask::ui::{self, headline, say};
use xtask::{picture, runtime};

use input::Input;

/// Options of `cargo xtask demo`.
#[derive(Args)]
pub(crate) struct DemoArgs {
    /// Load the lines of this file, one record per line (default: the files of this repository).
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Keep the cluster running at the end, print its URLs and wait for Ctrl-C.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    program: ProgramArgs,
}

/// The number of partitions. Three, four and five nodes can share it evenly, so every node,
/// including the leader, is the primary of many partitions.
const PARTITIONS: u32 = 240;

/// Runs the demo.
pub(crate) fn run(args: &DemoArgs) -> anyhow::Result<()> {
    let input = Input::read(args.input.as_deref())?;
    args.node_args.check_tools()?;
    let binary = args.program.prepare()?;
    let mut node_args = args.node_args;
    node_args.partitions.get_or_insert(PARTITIONS);
    let mut kept = false;
    let outcome = runtime::run(async {
        let mut demo = Demo {
            cluster: Cluster::new(&binary, node_args)?,
            input,
            records: None,
            rows: Vec::new(),
            notes: Vec::new(),
        };
        let outcome = demo.steps().await;
        demo.close(&outcome);
        if args.keep && outcome.is_ok() {
            kept = true;
            demo.stay_up().await;
        }
        outcome
    });
    match outcome {
        // All steps are done. Ctrl-C is the normal end of a cluster that was kept.
        Err(error) if kept && error.is::<runtime::Interrupted>() => Ok(()),
        outcome => outcome,
    }
}

struct Demo {
    cluster: Cluster,
    input: Input,
    records: Option<Records>,
    rows: Vec<Row>,
    /// Further measurements, printed below the table.
    notes: Vec<String>,
}

/// One line of the table at the end.
struct Row {
    step: String,
    took: Duration,
    /// The number of replicas copied and the proven minimum. `None` if the step copies none.
    moved: Option<(usize, usize)>,
    verified: usize,
}

impl Demo {
    fn records(&self) -> anyhow::Result<&Records> {
        self.records
            .as_ref()
            .context("the client is not connected yet")
    }

    fn show(&self, view: &View) {
        print!("{}", picture::draw(view, ui::columns(), ui::is_terminal()));
    }

    fn row(&mut self, step: &str, took: Duration, moved: Option<(usize, usize)>, verified: usize) {
        self.rows.push(Row {
            step: step.to_owned(),
            took,
            moved,
            verified,
        });
    }

    /// Prints the table at the end, and the path of the logs after a failure.
    fn close(&mut self, outcome: &anyhow::Result<()>) {
        headline("summary");
        let header = ["step", "took", "moved", "minimum", "records verified"];
        let mut rows = vec![header.map(str::to_owned).to_vec()];
        rows.extend(self.rows.iter().map(|row| {
            let figure = |value: Option<usize>| {
                value.map_or_else(|| "-".to_owned(), |count| count.to_string())
            };
            let verified = figure(Some(row.verified).filter(|verified| *verified > 0));
            vec![
                row.step.clone(),
                human(row.took),
                figure(row.moved.map(|(moved, _)| moved)),
                figure(row.moved.map(|(_, minimum)| minimum)),
                verified,
            ]
        }));
        print!("{}", ui::table(&rows));
        println!();
        for note in &self.notes {
            say(note);
        }
        match outcome {
            Ok(()) => println!(
                "  {} the cluster recovered from every step with the minimum data movement; every \
                 record is verified",
                style("ok:").green().bold()
            ),
            Err(error) => {
                println!("  {} {error:#}", style("failed:").red().bold());
                println!(
                    "  logs and data: {}",
                    self.cluster.keep_directory().display()
                );
            }
        }
    }

    /// Prints the addresses of the cluster, and waits forever.
    async fn stay_up(&self) {
        headline("the cluster keeps running; stop it with Ctrl-C");
        for member in self.cluster.members().filter(|member| member.is_up()) {
            let pid = member.pid().unwrap_or_default();
            let address = member.address();
            say(&format!(
                "{}  http://{address}/ui/  http://127.0.0.1:{}/kv/stats  pid {pid}",
                member.id, member.kv_port
            ));
        }
        say(&format!(
            "directory: {}",
            self.cluster.directory().display()
        ));
        std::future::pending().await
    }
}
