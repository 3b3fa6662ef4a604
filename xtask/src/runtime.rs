//! Runs one task until it ends or a signal stops it.
//!
//! Dropping the task cleans up: values inside the task own all processes and connections that it
//! started.

use std::fmt;
use std::process::ExitCode;

use anyhow::Context;

use crate::os;

/// A signal stopped the program: Ctrl-C, SIGTERM or a closed terminal.
#[derive(Debug)]
pub struct Interrupted(&'static str);

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stopped by {}", self.0)
    }
}

impl std::error::Error for Interrupted {}

/// Runs `task`. If a signal comes first, drops the task and returns [`Interrupted`].
pub fn run<F, T>(task: F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(async {
        let stop_signal = os::stop_signal()?;
        tokio::select! {
            outcome = task => outcome,
            name = stop_signal => Err(Interrupted(name).into()),
        }
    })
}

/// Prints the `error` that ends the program, and returns its exit code.
pub fn report(error: &anyhow::Error) -> ExitCode {
    eprintln!("{} {error:#}", console::style("error:").red().bold());
    if error.is::<Interrupted>() {
        // This is the exit code that shells report for a program that SIGINT ended.
        ExitCode::from(130)
    } else {
        ExitCode::FAILURE
    }
}
