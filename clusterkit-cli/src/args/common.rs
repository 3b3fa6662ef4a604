//! The global options.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::EnumValueParser;
use clap::{Args, ValueEnum};
use clusterkit_base::input;

use crate::args::normalize::{Lenient, name};
use crate::times::duration;

/// The addresses tried without `--connect`: the default port, and the first nodes of
/// `clusterkit dev`.
pub(crate) const USUAL: [&str; 4] = [
    "127.0.0.1:8080",
    "127.0.0.1:28001",
    "127.0.0.1:28002",
    "127.0.0.1:28003",
];

/// The global options.
#[derive(Debug, Args)]
pub(crate) struct Common {
    /// Node addresses, separated by commas and tried in order. Default: 127.0.0.1:8080, or the
    /// cluster that `clusterkit dev` runs.
    #[arg(
        long,
        global = true,
        env = "CLUSTERKIT_CONNECT",
        value_parser = addresses,
        value_name = "HOST:PORT"
    )]
    pub(crate) connect: Vec<Addresses>,
    /// Output format. `json` prints the node's response unchanged.
    #[arg(
        long,
        global = true,
        value_parser = Lenient(EnumValueParser::<Format>::new()),
        default_value = "table"
    )]
    pub(crate) format: Format,
    /// Timeout, such as `30s`. Default: 10 s per request, none with `--wait`, 60 s per step of a
    /// backup or restore.
    #[arg(long, global = true, value_parser = duration, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// File with a token, for a secured cluster. On a node's machine: DATA_DIR/operator.
    #[arg(
        long,
        global = true,
        env = "CLUSTERKIT_CLI_TOKEN_FILE",
        value_name = "FILE",
        value_parser = input::path
    )]
    pub(crate) token_file: Option<PathBuf>,
    /// Your name, recorded in cluster events. A secured cluster records the name of your token
    /// instead.
    #[arg(
        long,
        global = true,
        env = "CLUSTERKIT_OPERATOR",
        value_name = "NAME",
        value_parser = name()
    )]
    pub(crate) operator: Option<String>,
    /// Disable colours. The variable NO_COLOR does the same.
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
    let words = input::words(text).map_err(|limit| format!("must be {limit}"))?;
    if words.is_empty() {
        return Err(String::from("name at least one node"));
    }
    words.into_iter().map(address).collect()
}

/// Parses an address, which may be written as a URL.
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
