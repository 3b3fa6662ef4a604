//! The command `clusterkit`: looks at a cluster, operates it, and runs one on this machine.
//!
//! `args` has the commands with their options. `look` only reads, `act` changes the cluster, `data` has the commands for
//! custom data and tokens, and `dev` runs a program as a local cluster. `cluster` sends the requests. No rule about clusters
//! is here: the nodes judge, plan and explain.

mod act;
mod args;
mod clock;
mod cluster;
mod common;
mod data;
mod dev;
mod failure;
mod look;
mod output;
mod shell;
mod typed;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use clap_complete::CompleteEnv;

use args::{Cli, Command, TokenCommand};
use cluster::Cluster;
use failure::{Answer, Failure};

fn main() -> ExitCode {
    // Answers the shell if it asks for completions, and ends then.
    CompleteEnv::with_factory(Cli::command).complete();
    typed::warn_of_misspelt_variables(&Cli::command());
    let matches = typed::without_unset_variables(Cli::command()).try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            // The message quotes the refused argument.
            output::tell(output::escaped_lines(error.to_string().trim_end()));
            return ExitCode::from(2);
        }
        Err(help) => help.exit(),
    };
    if cli.common.no_color {
        console::set_colors_enabled(false);
        console::set_colors_enabled_stderr(false);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let ended = match runtime {
        Ok(runtime) => {
            let ended = runtime.block_on(run(cli));
            // A thread may still wait for a line of input.
            runtime.shutdown_background();
            ended
        }
        Err(error) => Err(Failure::Refused(format!("cannot start: {error}"))),
    };
    match ended {
        Ok(answer) => answer.into(),
        Err(failure) => {
            output::warn(&failure);
            failure.exit()
        }
    }
}

async fn run(Cli { common, command }: Cli) -> Result<Answer, Failure> {
    if let Command::Dev(args) = command {
        return dev::run(args).await;
    }
    if let Command::Completions { shell } = command {
        return shell::print_registration(&shell);
    }
    if let Command::Token(TokenCommand::Generate) = command {
        return data::generate_token();
    }
    let cluster = Cluster::new(&common, command.waits()).await?;
    match command {
        Command::Status(args) => look::status(&cluster, &args).await,
        Command::Ready { wait } => look::ready(&cluster, wait).await,
        Command::Watch => look::watch(&cluster).await,
        Command::Nodes(args) => look::nodes(&cluster, &args).await,
        Command::Partitions(args) => look::partitions(&cluster, &args).await,
        Command::Locate(args) => look::locate(&cluster, &args).await,
        Command::Explain(args) => look::explain(&cluster, &args).await,
        Command::Events(args) => look::events(&cluster, &args).await,
        Command::Operations(args) => look::operations(&cluster, &args).await,
        Command::Pauses => look::pauses(&cluster).await,
        Command::MayStop {
            nodes,
            wait,
            reserve,
        } => match reserve {
            Some(time) => act::reserve_stop(&cluster, &nodes, time, wait).await,
            None => look::may_stop(&cluster, &nodes, wait).await,
        },
        Command::Plan(args) => act::plan(&cluster, &args).await,
        Command::Apply { id, wait } => act::apply(&cluster, &id, wait).await,
        Command::Set(args) => act::set(&cluster, &args).await,
        Command::Drain(args) => act::drain(&cluster, &args).await,
        Command::Remove(args) => act::remove(&cluster, &args).await,
        Command::Recover { lost, dry_run, yes } => act::recover(&cluster, lost, dry_run, yes).await,
        Command::Handover(args) => act::handover(&cluster, &args).await,
        Command::Pause { work, reason } => act::pause(&cluster, &work, reason).await,
        Command::Resume { work, dry_run } => act::resume(&cluster, &work, dry_run).await,
        Command::Data(command) => data::data(&cluster, command).await,
        Command::Token(command) => data::token(&cluster, command).await,
        Command::Authority(command) => data::authority(&cluster, command).await,
        Command::Dev(_) | Command::Completions { .. } => Ok(Answer::Yes),
    }
}
