//! `cargo xtask bench`: builds the package in `../bench`, and starts it.

use std::process::Command;

use clap::Args;
use xtask::harness::ProgramArgs;

/// Options of `cargo xtask bench`. The benchmark parses them, and has its own `--help`.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct BenchArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

pub(crate) fn run(args: &BenchArgs) -> anyhow::Result<()> {
    let program = ProgramArgs::of(false, None).prepare_program("xtask-bench")?;
    Err(xtask_launcher::exec(Command::new(program).args(&args.options)).into())
}
