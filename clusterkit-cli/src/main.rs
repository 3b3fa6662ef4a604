//! The `clusterkit` command: inspects and operates a cluster, and runs one on this machine.
//!
//! ```text
//! clusterkit dev -- ./my-service     # runs three nodes of an application
//! clusterkit status --wait healthy   # in a second terminal: succeeds once the cluster is healthy
//! ```
//!
//! `clusterkit --help` lists the commands. The crate has no Cargo features.
//!
//! The manual, which these pages cite, is in the repository.
//!
//! # Source layout
//!
//! `args` defines the commands and their options. In `commands`, `inspect` only reads, `change`
//! changes the cluster, `data` handles custom data, tokens and the CA, `new` writes a service,
//! `dev` runs one as a local cluster, and `run` supervises one node. `cluster` sends the requests.
//! There is no cluster logic here: the nodes validate, plan and explain.

mod args;
mod bounded;
mod cluster;
mod commands;
mod failure;
mod output;
mod times;
mod workload;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use clap_complete::CompleteEnv;
// Only the SQLite template needs this dependency. Without the import, Cargo would report it as
// unused when it builds only the unit tests.
#[cfg(test)]
use clusterkit_sqlite as _;

use args::common::Format;
use args::{ALARMS, Cli, Command, TokenCommand};
use cluster::Cluster;
use failure::{Answer, Failure};

fn main() -> ExitCode {
    // If the shell requests completions, this prints them and exits.
    CompleteEnv::with_factory(Cli::command).complete();
    clusterkit_base::net::raise_open_file_limit();
    args::normalize::warn_of_misspelt_variables(&Cli::command());
    let matches = args::normalize::without_unset_variables(Cli::command()).try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            // The message is escaped because it quotes the rejected argument.
            output::tell(output::escaped_lines(error.to_string().trim_end()));
            return ExitCode::from(2);
        }
        Err(help) => help.exit(),
    };
    if cli.common.format == Format::Json {
        output::use_json();
    }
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
    if let Command::New(args) = command {
        return commands::new::run(args);
    }
    if let Command::Dev(args) = command {
        return commands::dev::run(args).await;
    }
    #[cfg(unix)]
    if let Command::Run { program } = command {
        return commands::run::run(&program).await;
    }
    if let Command::Completions { shell } = command {
        return commands::completions::print_registration(&shell);
    }
    if let Command::Token(TokenCommand::Generate) = command {
        return commands::data::generate_token();
    }
    // A node writes its token only once it has joined.
    if workload::Workload::configured().is_some()
        && common
            .token_file
            .as_ref()
            .is_some_and(|file| !file.exists())
    {
        output::tell("the node of this pod has not joined a cluster yet: its log says why");
        match command {
            Command::Prestop => return Ok(Answer::Yes),
            Command::Status(_) => workload::advise(None).await,
            _ => {}
        }
    }
    let cluster = Cluster::new(&common, command.waits()).await?;
    // The output of `status` already says when it is stale.
    let tells_if_stale = !matches!(command, Command::Status(_));
    let answer = match command {
        Command::Status(args) => commands::inspect::status(&cluster, &args).await,
        Command::Ready { wait, synced } => commands::inspect::ready(&cluster, wait, synced).await,
        Command::Prestop => commands::prestop::prestop(&cluster).await,
        Command::Config { changes, dry_run } => {
            commands::config::config(&cluster, changes, dry_run).await
        }
        Command::Watch => commands::inspect::watch(&cluster).await,
        Command::Nodes(args) => commands::inspect::nodes(&cluster, &args).await,
        Command::Partitions(args) => commands::inspect::partitions(&cluster, &args).await,
        Command::Locate(args) => commands::inspect::locate(&cluster, &args).await,
        Command::Explain(args) => commands::inspect::explain(&cluster, &args).await,
        Command::Events(args) => commands::events::events(&cluster, &args).await,
        Command::Operations(args) => commands::inspect::operations(&cluster, &args).await,
        Command::Pauses => commands::inspect::pauses(&cluster).await,
        Command::MayStop {
            nodes,
            wait,
            reserve,
        } => match reserve {
            Some(time) => commands::change::reserve_stop(&cluster, &nodes, time, wait).await,
            None => commands::inspect::may_stop(&cluster, &nodes, wait).await,
        },
        Command::Plan(args) => commands::change::plan(&cluster, &args).await,
        Command::Apply { id, wait } => commands::change::apply(&cluster, &id, wait).await,
        Command::Set(args) => commands::change::set(&cluster, &args).await,
        Command::Load(args) => commands::load::load(&cluster, &args).await,
        Command::Balance(args) => commands::load::balance(&cluster, args).await,
        Command::Move(args) => commands::load::move_partition(&cluster, &args).await,
        Command::Drain(args) => commands::change::drain(&cluster, &args).await,
        Command::Remove(args) => commands::change::remove(&cluster, &args).await,
        Command::Recover { lost, dry_run, yes } => {
            commands::change::recover(&cluster, lost, dry_run, yes).await
        }
        Command::Handover(args) => commands::change::handover(&cluster, &args).await,
        Command::Pause { work, reason } if work == ALARMS => {
            commands::objects::pause_alarms(&cluster, &reason).await
        }
        Command::Resume { work, dry_run } if work == ALARMS => {
            commands::objects::resume_alarms(&cluster, dry_run).await
        }
        Command::Pause { work, reason } => commands::change::pause(&cluster, &work, reason).await,
        Command::Resume { work, dry_run } => {
            commands::change::resume(&cluster, &work, dry_run).await
        }
        Command::Acknowledge => commands::change::acknowledge(&cluster).await,
        Command::ResetTime => commands::change::reset_time(&cluster).await,
        Command::Backup {
            dir,
            keep,
            cluster_only,
        } => match keep {
            Some(keep) => {
                commands::backup::backup_in_series(&cluster, &dir, keep, cluster_only).await
            }
            None => commands::backup::backup(&cluster, &dir, cluster_only).await,
        },
        Command::Restore {
            dir,
            overwrite,
            pause_alarms,
        } => commands::backup::restore(&cluster, &dir, overwrite, pause_alarms).await,
        Command::Verify => commands::backup::verify(&cluster).await,
        Command::Data(command) => commands::data::data(&cluster, command).await,
        Command::Objects(command) => commands::objects::objects(&cluster, command).await,
        Command::Token(command) => commands::data::token(&cluster, command).await,
        Command::Authority(command) => commands::data::authority(&cluster, command).await,
        #[cfg(unix)]
        Command::Run { .. } => Ok(Answer::Yes),
        Command::New(_) | Command::Dev(_) | Command::Completions { .. } => Ok(Answer::Yes),
    };
    if tells_if_stale {
        cluster.tell_if_stale();
    }
    answer
}
