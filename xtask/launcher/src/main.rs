//! The program that `cargo xtask` starts. It runs the tasks that only call cargo. For all other
//! tasks, it builds and starts `xtask`, which also has the help of every task.
#![allow(
    clippy::print_stderr,
    reason = "a command-line program talks to its terminal"
)]

use std::env::consts::EXE_SUFFIX;
use std::io;
use std::process::{Command, ExitCode};

use xtask_launcher::suite::{self, Tests};
use xtask_launcher::{cargo, exec, run_command, simulator, unoptimised};

#[derive(Debug, PartialEq, Eq)]
enum Task<'a> {
    Dev {
        options: &'a [&'a str],
    },
    Sim {
        options: &'a [&'a str],
    },
    Test {
        tests: Tests<'a>,
        filters: &'a [&'a str],
    },
    Other {
        args: &'a [&'a str],
    },
}

impl<'a> Task<'a> {
    fn parse(args: &'a [&'a str]) -> Self {
        let has = |flag: &str| args.iter().any(|arg| arg.split('=').next() == Some(flag));
        let is_name = |arg: &&str| !arg.starts_with('-');
        match args {
            _ if has("--help") || has("-h") || has("--") => Self::Other { args },
            ["dev", options @ ..] if !has("--load") && !has("--control-plane") => {
                Self::Dev { options }
            }
            ["sim", options @ ..] => Self::Sim { options },
            ["test", "-p" | "--package", package, rest @ ..] => {
                let (tests, filters) = match rest {
                    ["--lib", filters @ ..] => (Tests::Library(package), filters),
                    filters => (Tests::Package(package), filters),
                };
                if filters.iter().all(is_name) {
                    Self::Test { tests, filters }
                } else {
                    Self::Other { args }
                }
            }
            _ => Self::Other { args },
        }
    }

    fn run(self) -> io::Result<()> {
        let launcher = std::env::current_exe()?;
        let built = |name: &str| launcher.with_file_name(format!("{name}{EXE_SUFFIX}"));
        match self {
            Self::Dev { options } => {
                let binaries = ["--bin=clusterkit", "--bin=kv"];
                if built("xtask").exists() {
                    // Most libraries are built already, with the features that the whole workspace
                    // needs.
                    build(&binaries)?;
                } else {
                    // The first cluster in a fresh clone should not have to build anything that is
                    // only for tests.
                    let packages = ["build", "-p=clusterkit-cli", "-p=clusterkit-examples"];
                    run_command(cargo().args(packages).args(binaries).args(unoptimised()?))?;
                }
                let mut cli = Command::new(built("clusterkit"));
                Err(exec(
                    cli.arg("dev").args(options).arg("--").arg(built("kv")),
                ))
            }
            Self::Sim { options } => Err(exec(simulator().args(options))),
            Self::Test { tests, filters } => suite::run(tests, filters).map(drop),
            Self::Other { args } => {
                build(&["--bin=xtask"])?;
                Err(exec(Command::new(built("xtask")).args(args)))
            }
        }
    }
}

fn build(targets: &[&str]) -> io::Result<()> {
    run_command(cargo().args(["build", "--workspace"]).args(targets))
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if let Err(error) = Task::parse(&args).run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xtask_is_built_only_for_the_tasks_that_need_it() {
        for (line, needs_xtask) in [
            ("dev", false),
            ("dev --nodes 5", false),
            ("dev --nodes 5 --load", true),
            ("dev --control-plane=etcd", true),
            ("sim --seeds 3", false),
            ("sim --help", true),
            ("test", true),
            ("test -p clusterkit-core lease", false),
            ("test -p clusterkit-core --lib lease", false),
            ("test -p clusterkit-core --full", true),
        ] {
            let args: Vec<&str> = line.split(' ').collect();
            assert_eq!(
                Task::parse(&args) == Task::Other { args: &args },
                needs_xtask,
                "{line}"
            );
        }
    }
}
