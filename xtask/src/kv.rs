//! Reads and writes records of the key-value service through `clusterkit-client`.
//!
//! The service uses JSON strings, which are text. [`encode`] turns any bytes into text, [`decode`]
//! turns them back.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clusterkit_base::net::Network;
use clusterkit_client::{Client, HttpSource, HttpSourceTimeouts, Target, Token};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpError, HttpRequest, HttpResponse};
use clusterkit_http::headers;
use clusterkit_http::query::escape;
use clusterkit_tls::TlsNetwork;
use serde_json::{Value, json};

/// Timeout for one attempt, after which the client tries another node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The records of a running cluster.
#[derive(Debug)]
pub struct Records {
    client: Client,
    http: HttpClient,
}

/// The response of a primary to an accepted write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acceptance {
    /// The node that accepted the write.
    pub node: String,
    /// The partition of the key.
    pub partition: u64,
    /// The epoch of the partition for which the write was accepted.
    pub epoch: u64,
    /// The number of the write within that epoch.
    pub seq: u64,
    /// The epoch of the ownership token at the time of the acknowledgement.
    pub token: u64,
}

impl Acceptance {
    fn read(document: &Value) -> Option<Self> {
        let (epoch, seq) = document["version"].as_str()?.split_once('.')?;
        Some(Self {
            node: document["node_id"].as_str()?.to_owned(),
            partition: document["partition"].as_u64()?,
            epoch: epoch.parse().ok()?,
            seq: seq.parse().ok()?,
            token: document["token"].as_u64()?,
        })
    }
}

impl Records {
    /// Connects to the cluster through any of `seeds`.
    pub async fn connect(seeds: &[String]) -> anyhow::Result<Self> {
        let client = Client::connect(seeds.iter().map(String::as_str))
            .await
            .with_context(|| format!("cannot connect through {}", seeds.join(", ")))?;
        Ok(Self {
            client,
            http: HttpClient::default(),
        })
    }

    /// Connects to a secured cluster over `network`.
    pub async fn connect_over(
        network: Arc<dyn Network>,
        token: &Token,
        seeds: &[String],
    ) -> anyhow::Result<Self> {
        let network: Arc<dyn Network> = Arc::new(TlsNetwork::with_token(network, token)?);
        let source = HttpSource::over(Arc::clone(&network), HttpSourceTimeouts::default());
        let client = Client::builder(seeds.iter().map(String::as_str)).source(source);
        Ok(Self {
            client: client.connect().await?,
            http: HttpClient::over(network, ClientLimits::default()),
        })
    }

    /// Writes a record. `Ok` means that the write is acknowledged.
    pub async fn put(&self, key: &str, value: &[u8], timeout: Duration) -> anyhow::Result<()> {
        let document = json!({"key": key, "value": encode(value)});
        self.client
            .call(key.as_bytes())
            .idempotent(true)
            .deadline(timeout)
            .send(|target| self.set(target, &document))
            .await
            .with_context(|| format!("cannot write `{key}`"))
    }

    /// Writes a record directly to its primary, with the epoch of the topology that the client
    /// used. Other nodes refuse the write. Returns the accepting node and the version.
    pub async fn write(
        &self,
        key: &str,
        value: &[u8],
        timeout: Duration,
    ) -> anyhow::Result<Acceptance> {
        let document = json!({"key": key, "value": encode(value)});
        let accepted = self
            .client
            .call(key.as_bytes())
            .idempotent(true)
            .deadline(timeout)
            .send(|target| self.set_routed(target, &document))
            .await
            .with_context(|| format!("cannot write `{key}`"))?;
        Acceptance::read(&accepted).with_context(|| format!("unexpected response: {accepted}"))
    }

    async fn set(&self, target: Target, document: &Value) -> Result<(), HttpError> {
        let request = HttpRequest::post("/kv/set").json_body(document);
        let response = self.send(&target, request).await?;
        response.require_success(target.address())?;
        Ok(())
    }

    async fn set_routed(&self, target: Target, document: &Value) -> Result<Value, HttpError> {
        let request = HttpRequest::post("/kv/set")
            .header(headers::EPOCH, target.topology().epoch().to_string())
            .json_body(document);
        let response = self.send(&target, request).await?;
        let response = response.require_success(target.address())?;
        response.json(target.address())
    }

    /// Reads a record. `None` means that it does not exist.
    pub async fn get(&self, key: &str, timeout: Duration) -> anyhow::Result<Option<Vec<u8>>> {
        let found = self
            .client
            .call(key.as_bytes())
            .idempotent(true)
            .deadline(timeout)
            .send(|target| self.fetch(target, key))
            .await
            .with_context(|| format!("cannot read `{key}`"))?;
        found.as_deref().map(decode).transpose()
    }

    async fn fetch(&self, target: Target, key: &str) -> Result<Option<String>, HttpError> {
        let path = format!("/kv/get?key={}", escape(key));
        let request = HttpRequest::get(path);
        let response = self.send(&target, request).await?;
        if response.status() == 404 {
            return Ok(None);
        }
        let document: Value = response
            .require_success(target.address())?
            .json(target.address())?;
        Ok(document["value"].as_str().map(str::to_owned))
    }

    /// Sends `request` to the target's port for records, or to its cluster port if it has none.
    async fn send(&self, target: &Target, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let address = target.service("kv").unwrap_or_else(|| target.address());
        self.http
            .send(address, request.timeout(ATTEMPT_TIMEOUT))
            .await
    }

    /// Returns the partition of `key` and its primary in the topology of this client.
    pub fn locate(&self, key: &str) -> (usize, Option<String>) {
        let topology = self.client.topology();
        let partition = topology.partition(key.as_bytes());
        (
            partition.index(),
            topology.primary(partition).map(|node| node.id.to_string()),
        )
    }
}

/// Returns `value` as text: with the prefix `t` if it is text, otherwise in hexadecimal with the
/// prefix `x`.
pub fn encode(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) => format!("t{text}"),
        Err(_) => {
            let mut out = String::with_capacity(1 + 2 * value.len());
            out.push('x');
            for byte in value {
                for half in [byte >> 4, byte & 15] {
                    out.push(char::from_digit(u32::from(half), 16).unwrap_or_default());
                }
            }
            out
        }
    }
}

/// Returns the bytes for a text from [`encode`].
pub fn decode(text: &str) -> anyhow::Result<Vec<u8>> {
    match text.split_at_checked(1) {
        Some(("t", text)) => Ok(text.as_bytes().to_vec()),
        Some(("x", digits)) => {
            let digits: Option<Vec<u32>> = digits.chars().map(|c| c.to_digit(16)).collect();
            let digits = digits.context("a value is not in hexadecimal")?;
            let byte =
                |pair: &[u32]| u8::try_from(pair.iter().fold(0, |sum, half| sum * 16 + half));
            let bytes = digits.chunks(2).map(byte).collect::<Result<_, _>>();
            bytes.context("a value is not in hexadecimal")
        }
        _ => bail!("a value has an unknown encoding"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_survive() {
        for value in [
            &b""[..],
            b"text",
            b"x00",
            "\u{0}\u{1f}\"\\\u{2028}".as_bytes(),
            &[0xff, 0, 0x80, 0x0a],
        ] {
            assert_eq!(decode(&encode(value)).unwrap(), value);
        }
        let every: Vec<u8> = (0..=255).collect();
        assert_eq!(decode(&encode(&every)).unwrap(), every);
    }

    #[test]
    fn an_unknown_encoding_is_refused() {
        assert!(decode("").is_err());
        assert!(decode("zz").is_err());
        assert!(decode("xg0").is_err());
    }
}
