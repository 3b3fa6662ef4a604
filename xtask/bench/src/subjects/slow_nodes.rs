//! `cargo xtask bench slow-nodes`: what a slow, killed or far node costs the writes of `kv` and of
//! etcd.
//!
//! The measurement is done by the scripts in `xtask/slow_nodes`, because a TUN device needs a
//! system call that safe Rust lacks.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::Value;
use xtask::harness::{Etcd, ProgramArgs, installed};
use xtask::ui;
use xtask::workspace::root;

use crate::command::framed;
use crate::figures::print_table;

/// Options of `cargo xtask bench slow-nodes`.
#[derive(Args)]
pub(crate) struct SlowNodesArgs {
    /// Print the results as JSON on the last line.
    #[arg(long)]
    json: bool,
    /// Measure the binary at this path.
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
}

pub(crate) fn run(args: &SlowNodesArgs) -> anyhow::Result<()> {
    Etcd::check_installed()?;
    for (program, package) in [
        ("python3", "python3"),
        ("strace", "strace"),
        ("ip", "iproute2"),
        ("unshare", "util-linux"),
    ] {
        installed(program, package)?;
    }
    let kv = ProgramArgs::of(true, args.program.clone()).prepare()?;
    framed(args.json, |_| {
        // All processes and devices end with the namespaces.
        let mut script = Command::new("unshare")
            .args([
                "--net",
                "--pid",
                "--mount-proc",
                "--kill-child",
                "python3",
                "-B",
            ])
            .args([root()?.join("xtask/slow_nodes/measure.py"), kv])
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run unshare")?;
        let spinner = ui::spinner(String::from("measuring for about six minutes"));
        let mut rows = Vec::new();
        for line in script
            .stdout
            .take()
            .map(BufReader::new)
            .into_iter()
            .flat_map(BufRead::lines)
        {
            rows.push(serde_json::from_str::<Value>(&line?)?);
        }
        spinner.finish_and_clear();
        print_table("what ClusterKit etcd", &rows);
        let status = script.wait()?;
        ensure!(
            status.success(),
            "the measurement, which needs root, has ended with {status}"
        );
        Ok(rows.into())
    })
}
