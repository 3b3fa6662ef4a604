//! The options of all commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::EnumValueParser;
use clap::{Args, ValueEnum};
use clusterkit_http::input;

use crate::args::normalize::{Lenient, name};
use crate::clock::duration;

/// Where a cluster is looked for if the user names no node: the usual port, and the first nodes of `clusterkit dev`.
pub(crate) const USUAL: [&str; 4] = [
    "127.0.0.1:8080",
    "127.0.0.1:28001",
    "127.0.0.1:28002",
    "127.0.0.1:28003",
];

/// The options of all commands.
#[derive(Debug, Args)]
pub(crate) struct Common {
    /// Nodes of the cluster, separated by commas. If one does not answer, the next one is asked. Default: 127.0.0.1:8080, or
    /// the cluster that `clusterkit dev` runs.
    #[arg(
        long,
        global = true,
        env = "CLUSTERKIT_CONNECT",
        value_parser = addresses,
        value_name = "HOST:PORT"
    )]
    pub(crate) connect: Vec<Addresses>,
    /// How the answer is written. `json` prints the document of the node unchanged.
    #[arg(long, global = true, value_parser = Lenient(EnumValueParser::<Format>::new()), default_value = "table")]
    pub(crate) format: Format,
    /// How long the command may wait for the cluster, such as `30s`. Default: 10 s for an answer, no limit with `--wait`.
    #[arg(long, global = true, value_parser = duration, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// File with a token, for a secured cluster. On the machine of a node: DATA_DIR/operator.
    #[arg(
        long,
        global = true,
        env = "CLUSTERKIT_CLI_TOKEN_FILE",
        value_name = "FILE",
        value_parser = input::path
    )]
    pub(crate) token_file: Option<PathBuf>,
    /// Your name, for the events of the cluster. In a secured cluster, the name of your token counts.
    #[arg(long, global = true, env = "CLUSTERKIT_OPERATOR", value_name = "NAME", value_parser = name())]
    pub(crate) operator: Option<String>,
    /// Print without colours. The variable NO_COLOR does the same.
    #[arg(long, global = true)]
    pub(crate) no_color: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    /// More columns.
    Wide,
    Json,
}

/// The value of one `--connect`.
type Addresses = Vec<String>;

fn addresses(text: &str) -> Result<Addresses, String> {
    match input::words(text).next() {
        Some(_) => input::words(text).map(address).collect(),
        None => Err(String::from("name at least one node")),
    }
}

/// Reads an address, also in the form in which a browser shows it.
fn address(text: &str) -> Result<String, String> {
    let bare = input::address(text);
    let port = bare.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(1..)) => Ok(bare),
        _ => Err(String::from(
            "write the address of a node like `127.0.0.1:8080`",
        )),
    }
}
