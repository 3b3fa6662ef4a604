//! The command line. The manual's page "The agent" lists it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::http::HeaderValue;
use axum::http::uri::{Authority, PathAndQuery};
use clap::Parser;
use clusterkit::admin::{Grant, Token};
use clusterkit::input;
use clusterkit::options::NodeArgs;
use clusterkit_objects::HOOKS_MAX;
use tokio::net::{TcpListener, lookup_host};

use crate::application::HealthCheck;
use crate::health::Storage;
use crate::key::{KeySource, Routes};
use crate::sticky::Sticky;

pub(crate) const API_VARIABLE: &str = "CLUSTERKIT_AGENT_API";
pub(crate) const TOKEN_VARIABLE: &str = "CLUSTERKIT_AGENT_TOKEN";
pub(crate) const HOOK_TOKEN_VARIABLE: &str = "CLUSTERKIT_AGENT_HOOK_TOKEN";
pub(crate) const STATE_VARIABLE: &str = "CLUSTERKIT_AGENT_STATE";

const TOKEN_MIN_BYTES: usize = 16;

/// The number of health timeouts for which an application must be silent to count as hung. By
/// default, they add up to the timeout of the hook `alarm`.
const HUNG_TIMEOUTS: u32 = 6;

/// Shards an HTTP application: passes each request to the instance that owns its key.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) struct Args {
    /// Address for clients; `:port` for every interface, a port alone for 127.0.0.1
    #[arg(long, env = "PORT", value_name = "HOST:PORT", value_parser = listen_address)]
    pub(crate) listen: String,
    /// Address of the application. Default, with a command: a free port, which it finds in PORT
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_parser = address,
        required_unless_present = "command"
    )]
    upstream: Option<String>,
    /// Where a request has its key: segment:N (from 0), query:NAME, header:NAME or cookie:NAME. Of
    /// several, the first that it has counts
    #[arg(long, required_unless_present = "sticky", value_name = "SOURCE")]
    key: Vec<KeySource>,
    /// Give a request without a key this cookie, and route by it. Attributes may follow: 'ck;
    /// SameSite=None; Secure'
    #[arg(long, value_name = "NAME")]
    pub(crate) sticky: Option<Sticky>,
    /// Path that every node serves itself, without a key. A final `*` matches any rest (repeatable)
    #[arg(long, value_name = "PATH", value_parser = path)]
    local: Vec<String>,
    /// Path under which the application has its hooks, such as /clusterkit. Clients cannot reach it
    #[arg(long, value_name = "PATH", value_parser = prefix)]
    pub(crate) hooks: Option<String>,
    /// Path that responds with 2xx while the application is healthy. Default: any response counts
    #[arg(long, value_name = "PATH", value_parser = path)]
    health: Option<String>,
    /// How long the application may be silent before it loses its primaries
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    health_timeout: Duration,
    /// How long the application may take to respond for the first time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = timeout)]
    pub(crate) start_timeout: Duration,
    /// How long the application may take to begin its response to a request. Default: no limit
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    pub(crate) response_timeout: Option<Duration>,
    /// Directory with the application's data, if a restart keeps it. Default: the data is in memory
    #[arg(long, value_name = "DIR", value_parser = input::path)]
    pub(crate) store: Option<PathBuf>,
    /// Keep durable objects with alarms for the application, which reaches them at /v1/state of the
    /// local API
    #[arg(long, env = STATE_VARIABLE, value_parser = switch)]
    pub(crate) state: bool,
    /// The application has no state that must follow a key: what an instance remembers may be lost,
    /// or outdated
    #[arg(long, conflicts_with = "store")]
    stateless: bool,
    /// How many alarm hooks this node runs at once. Default: 32, or three quarters of the
    /// application's workers
    #[arg(long, value_name = "COUNT", value_parser = hook_count)]
    pub(crate) alarms_at_once: Option<u32>,
    /// Loopback address of the local API. Its token is in CLUSTERKIT_AGENT_TOKEN. Default, with a
    /// command: a free port and a random token
    #[arg(long, env = API_VARIABLE, value_name = "HOST:PORT", value_parser = address)]
    api: Option<String>,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// The application and its arguments. Without them, the agent is a sidecar
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

impl Args {
    /// Returns the address of the application, for an agent that listens at `listen`.
    pub(crate) async fn upstream(&self, listen: SocketAddr) -> anyhow::Result<Authority> {
        let Some(upstream) = &self.upstream else {
            let free = TcpListener::bind("127.0.0.1:0").await?.local_addr()?;
            return Ok(free.to_string().parse()?);
        };
        // The name of a container may not resolve yet.
        for address in lookup_host(upstream).await.into_iter().flatten() {
            let is_here = listen.ip().is_unspecified() && address.ip().is_loopback();
            ensure!(
                address.port() != listen.port() || !(is_here || address.ip() == listen.ip()),
                "--upstream is `{upstream}`, must differ from --listen"
            );
        }
        Ok(upstream.parse()?)
    }

    /// Returns the address and the token of the local API, unless it is off.
    pub(crate) fn local_api(&self) -> anyhow::Result<Option<(&str, String)>> {
        let has_command = !self.command.is_empty();
        let Some(address) = (self.api.as_deref()).or_else(|| has_command.then_some("127.0.0.1:0"))
        else {
            ensure!(
                !self.state,
                "--state needs the local API: give a sidecar --api and {TOKEN_VARIABLE}"
            );
            return Ok(None);
        };
        let given = std::env::var(TOKEN_VARIABLE).unwrap_or_default();
        let token = match input::value(&given)
            .map_err(|limit| anyhow::anyhow!("{TOKEN_VARIABLE} must be {limit}"))?
        {
            "" if has_command => uuid::Uuid::new_v4().simple().to_string(),
            given => given.to_owned(),
        };
        let length = token.len();
        ensure!(
            length >= TOKEN_MIN_BYTES,
            "{TOKEN_VARIABLE} has {length} bytes, --api needs at least {TOKEN_MIN_BYTES}"
        );
        Ok(Some((address, token)))
    }

    /// Returns the secret by which the application recognises the hooks of its agent. A sidecar
    /// must be given one.
    pub(crate) fn hook_token(&self) -> anyhow::Result<Option<HeaderValue>> {
        let given = std::env::var(HOOK_TOKEN_VARIABLE).unwrap_or_default();
        let token = match given.trim() {
            "" if self.command.is_empty() => return Ok(None),
            "" => uuid::Uuid::new_v4().simple().to_string(),
            given => given.to_owned(),
        };
        let length = token.len();
        ensure!(
            length >= TOKEN_MIN_BYTES && token.bytes().all(|byte| matches!(byte, b' '..=b'~')),
            "{HOOK_TOKEN_VARIABLE} has {length} bytes, must have at least {TOKEN_MIN_BYTES} of \
             printable ASCII"
        );
        Ok(Some(token.try_into()?))
    }

    pub(crate) fn health_check(&self) -> HealthCheck {
        HealthCheck {
            path: self.health.clone(),
            timeout: self.health_timeout,
            hung_after: (self.health_timeout * HUNG_TIMEOUTS)
                .max(self.response_timeout.unwrap_or_default()),
        }
    }

    /// Returns the hooks without which the application would serve outdated data, or none at all.
    pub(crate) fn required_hooks(&self) -> anyhow::Result<&'static [&'static str]> {
        if self.state {
            ensure!(
                self.store.is_none(),
                "--store is set, must not be with --state: the objects are in the data directory"
            );
            ensure!(
                !self.stateless,
                "--stateless is set, must not be with --state"
            );
        }
        if self.state || self.stateless {
            return Ok(&[]);
        }
        if self.store.is_some() {
            ensure!(
                self.hooks.is_some(),
                "--hooks is missing, must be set with --store: the hooks `copy` and `delete` move \
                 the data with its partition"
            );
            return Ok(&["copy", "delete"]);
        }
        ensure!(
            self.hooks.is_some(),
            "the agent must know where the application's state is. Give it --state for durable \
             objects, --hooks PATH if the hook `release` drops what is in memory, or --stateless \
             if no instance remembers anything that could be outdated"
        );
        Ok(&["release"])
    }

    pub(crate) const fn storage(&self) -> Storage {
        match self.store {
            _ if self.state => Storage::Agent,
            Some(_) => Storage::Store,
            None => Storage::Memory,
        }
    }

    pub(crate) fn routes(&self) -> Routes {
        let sticky = self
            .sticky
            .iter()
            .map(|sticky| KeySource::Cookie(sticky.name.clone()));
        Routes {
            keys: self.key.iter().cloned().chain(sticky).collect(),
            local: self.local.clone(),
            hooks: self.hooks.clone(),
        }
    }
}

/// Returns the environment variables that hold or point to the node's credentials. With them, the
/// application could join the cluster.
pub(crate) fn node_credentials() -> Vec<OsString> {
    let is_join_token = |token: Token| token.grant() == Grant::Join;
    let is_credential = |name: &str, value: &str| match name.strip_prefix("CLUSTERKIT_") {
        Some("ETCD_PASSWORD_FILE" | "ETCD_CERTIFICATE" | "CERTIFICATE") => true,
        // The application may use these names for a token of its own.
        short if short.unwrap_or(name) == "TOKEN_FILE" => {
            let content = input::path(value)
                .ok()
                .and_then(|path| std::fs::read(path).ok());
            content
                .is_some_and(|content| Token::from_file_content(&content).is_ok_and(is_join_token))
        }
        _ => value.parse().is_ok_and(is_join_token),
    };
    let variables = std::env::vars_os();
    let credentials = variables
        .filter(|(name, value)| is_credential(&name.to_string_lossy(), &value.to_string_lossy()));
    credentials.map(|(name, _)| name).collect()
}

fn address(text: &str) -> anyhow::Result<String> {
    const FORM: &str = "must be HOST:PORT, :PORT or PORT, with a port up to 65535";
    let is_tls = text.to_ascii_lowercase().contains("https://");
    ensure!(!is_tls, "must be plain HTTP: the agent has no TLS here");
    let address = input::address(text);
    let address = match address.rsplit_once(':') {
        None => format!("127.0.0.1:{address}"),
        Some(("", port)) => format!("0.0.0.0:{port}"),
        Some(_) => address,
    };
    let parsed = address.parse::<Authority>().ok();
    parsed
        .and_then(|authority| authority.port_u16())
        .context(FORM)?;
    Ok(address)
}

/// Like [`address`], but keeps `:port`, which means IPv6 too.
fn listen_address(text: &str) -> anyhow::Result<String> {
    let typed = input::address(text);
    let complete = address(text)?;
    Ok(if typed.starts_with(':') {
        typed
    } else {
        complete
    })
}

fn path(text: &str) -> Result<String, &'static str> {
    let path = input::clean(text);
    if path.starts_with('/') && path.parse::<PathAndQuery>().is_ok() {
        Ok(path.to_owned())
    } else {
        Err("must be a path that begins with `/`")
    }
}

fn prefix(text: &str) -> Result<String, &'static str> {
    let path = path(text)?;
    let prefix = path.trim_end_matches('/');
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "/-_.".contains(character);
    if !prefix.is_empty() && prefix.chars().all(is_plain) {
        Ok(prefix.to_owned())
    } else {
        Err("must be a path of letters, digits and `-_./`, other than `/`")
    }
}

fn switch(text: &str) -> Result<bool, &'static str> {
    if input::clean(text).is_empty() {
        return Ok(false);
    }
    clusterkit::internal::switch(text).map_err(|_| "must be true or false")
}

fn hook_count(text: &str) -> Result<u32, String> {
    let count = input::clean(text)
        .parse()
        .ok()
        .filter(|count| (1..=HOOKS_MAX).contains(count));
    count.ok_or_else(|| format!("must be a whole number from 1 to {HOOKS_MAX}"))
}

fn timeout(text: &str) -> Result<Duration, &'static str> {
    let limits = Duration::from_millis(100)..=Duration::from_secs(86_400);
    let duration = input::duration(text)
        .ok()
        .filter(|duration| limits.contains(duration));
    duration.ok_or("must be a duration from 100ms to 1d")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_the_usual_forms() {
        for (given, expected) in [
            ("3000", "127.0.0.1:3000"),
            (":3000", "0.0.0.0:3000"),
            (" \"http://LOCALHOST:3000/\" ", "localhost:3000"),
            ("[::1]:3000", "[::1]:3000"),
        ] {
            assert_eq!(address(given).unwrap(), expected);
        }
        assert_eq!(listen_address(" :3000").unwrap(), ":3000");
        for wrong in ["", "app", "app:70000", "https://app:443", "a b:1"] {
            assert!(address(wrong).is_err(), "{wrong}");
        }
    }
}
