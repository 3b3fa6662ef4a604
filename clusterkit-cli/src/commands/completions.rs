//! Shell completions, including the node ids of the running cluster.

use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser};
use clap_complete::CompletionCandidate;
use clap_complete::env::Shells;
use clusterkit_http::api::v1::NodeListDocument;
use tokio::time::timeout;

use crate::args::common::Common;
use crate::args::normalize::without_unset_variables;
use crate::cluster::{Cluster, Document};
use crate::failure::{Answer, Failure};
use crate::output;

/// How long a shell waits for node ids.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(200);

/// Prints the script that registers this binary as the shell's completer.
pub(crate) fn print_registration(name: &str) -> Result<Answer, Failure> {
    let known = Shells::builtins();
    let mut script = Vec::new();
    let written = known.completer(name).map(|shell| {
        shell.write_registration(
            "COMPLETE",
            "clusterkit",
            "clusterkit",
            "clusterkit",
            &mut script,
        )
    });
    match written {
        Some(Ok(())) => {
            output::say(String::from_utf8_lossy(&script));
            Ok(Answer::Yes)
        }
        _ => Err(Failure::Refused(format!(
            "there are no completions for {name}"
        ))),
    }
}

/// The global options, read from the environment only: the shell does not pass them to a completer.
#[derive(Parser)]
struct Environment {
    #[command(flatten)]
    common: Common,
}

/// Returns the node ids of the cluster that the environment names, or none after a timeout.
pub(crate) fn nodes() -> Vec<CompletionCandidate> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let matches =
        without_unset_variables(Environment::command()).try_get_matches_from(["clusterkit"]);
    let environment = matches.and_then(|matches| Environment::from_arg_matches(&matches));
    let (Ok(Environment { common }), Ok(runtime)) = (environment, runtime) else {
        return Vec::new();
    };
    let fetch = async {
        let cluster = Cluster::new(&common, false).await?;
        let found: Document<NodeListDocument> = cluster.get("/v1/nodes").await?;
        Ok::<_, Failure>(found.read.nodes)
    };
    // The timer needs the runtime.
    let found = runtime.block_on(async { timeout(COMPLETION_TIMEOUT, fetch).await });
    let nodes = found.into_iter().flatten().flatten();
    let ids = nodes.map(|entry| entry.node.id.to_string());
    ids.map(CompletionCandidate::new).collect()
}
