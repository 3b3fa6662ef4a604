//! The default topology source: `GET /v1/topology` and `GET /v1/watch`.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_base::net::{DnsCache, Network, TcpNetwork};
use clusterkit_core::config::ConfigError;
use clusterkit_core::text::describe;
use clusterkit_core::topology::Topology;
use clusterkit_http::api::{TopologyDelta, TopologyDocument};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpError, HttpRequest, ServerEvents};
use clusterkit_tls::{TlsNetwork, Token};

use crate::{SourceError, TopologyFeed, TopologySource};

/// The timeouts of [`HttpSource`].
#[derive(Clone, Copy, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from the default"
)]
pub struct HttpSourceTimeouts {
    /// Timeout of one request, including connecting. Default 2 s.
    pub request: Duration,
    /// Idle timeout of a watch: how long the node may send nothing, not even a keep-alive. Default
    /// 30 s. It must be longer than the server's keep-alive interval, otherwise clients of an idle
    /// cluster keep moving from node to node.
    pub idle_timeout: Duration,
}

impl Default for HttpSourceTimeouts {
    fn default() -> Self {
        Self {
            request: Duration::from_secs(2),
            idle_timeout: Duration::from_secs(30),
        }
    }
}

/// Returns an HTTP client for the nodes of a secured cluster, and for application services on the
/// same port.
///
/// # Errors
/// [`ConfigError`] if `token` is malformed.
///
/// # Examples
/// ```no_run
/// use clusterkit_client::http::HttpRequest;
/// use clusterkit_client::secured_http;
///
/// # async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
/// let http = secured_http(token)?;
/// let response = http.send("10.0.0.1:8080", HttpRequest::get("/notes/today")).await?;
/// # Ok(())
/// # }
/// ```
pub fn secured_http(token: &str) -> Result<HttpClient, ConfigError> {
    // The error must not show the token.
    let refused = |error: &dyn Display| {
        ConfigError::new("token", "ck1_...", format_args!("complete: {error}"))
    };
    let token: Token = token.parse().map_err(|error| refused(&error))?;
    let network = Arc::new(DnsCache::over(TcpNetwork::shared()));
    let network = TlsNetwork::with_token(network, &token);
    let network = network.map_err(|error| refused(&error))?;
    Ok(HttpClient::over(Arc::new(network), ClientLimits::default()))
}

/// Gets topologies over HTTP from the nodes themselves.
#[derive(Clone, Debug, Default)]
pub struct HttpSource {
    http: HttpClient,
    limits: HttpSourceTimeouts,
}

impl HttpSource {
    /// Returns a source with its own connections.
    #[must_use]
    pub fn new(limits: HttpSourceTimeouts) -> Self {
        Self {
            http: HttpClient::default(),
            limits,
        }
    }

    /// Returns a source for a secured cluster. `token` begins with `ck1_read_`, `ck1_data_` or
    /// `ck1_operate_`.
    ///
    /// # Errors
    /// [`ConfigError`] if `token` is malformed.
    pub fn with_token(token: &str, limits: HttpSourceTimeouts) -> Result<Self, ConfigError> {
        let http = secured_http(token)?;
        Ok(Self { http, limits })
    }

    /// Returns a source that connects over `network`.
    #[must_use]
    pub fn over(network: Arc<dyn Network>, limits: HttpSourceTimeouts) -> Self {
        Self {
            http: HttpClient::over(network, ClientLimits::default()),
            limits,
        }
    }
}

#[async_trait]
impl TopologySource for HttpSource {
    fn http(&self) -> Option<HttpClient> {
        Some(self.http.clone())
    }

    async fn fetch(
        &self,
        address: &str,
        known: Option<&Arc<Topology>>,
    ) -> Result<Option<Arc<Topology>>, SourceError> {
        let mut request = HttpRequest::get("/v1/topology").timeout(self.limits.request);
        if let Some(known) = known {
            request = request.header("if-none-match", format!("\"{}\"", known.epoch()));
        }
        let failed = |error: HttpError| unavailable(address, &error);
        let response = self.http.send(address, request).await.map_err(failed)?;
        if response.status() == 304 {
            return Ok(None);
        }
        let response = response.require_success(address).map_err(failed)?;
        let document: TopologyDocument = response.json(address).map_err(failed)?;
        read(address, &document).map(Some)
    }

    async fn watch(
        &self,
        address: &str,
        base: Arc<Topology>,
    ) -> Result<Box<dyn TopologyFeed>, SourceError> {
        let target = format!("/v1/watch?after={}", base.epoch());
        let request = HttpRequest::get(target).timeout(self.limits.request);
        let request = request.header("prefer", "deltas");
        match self
            .http
            .events(address, request, self.limits.idle_timeout)
            .await
        {
            Ok(events) => Ok(Box::new(HttpFeed {
                address: address.to_owned(),
                events,
                base,
            })),
            // The node responds, but not with a stream: a proxy may be in between.
            Err(error @ (HttpError::Protocol { .. } | HttpError::Status { .. }))
                if is_refusal(&error) =>
            {
                Err(SourceError::Unsupported {
                    address: address.to_owned(),
                    message: describe(&error),
                })
            }
            Err(error) => Err(unavailable(address, &error)),
        }
    }
}

fn is_refusal(error: &HttpError) -> bool {
    match error {
        HttpError::Status { status, .. } => !matches!(status, 429 | 500 | 503),
        _ => true,
    }
}

#[derive(Debug)]
struct HttpFeed {
    address: String,
    events: ServerEvents,
    /// The last topology of this stream, to which the next delta applies.
    base: Arc<Topology>,
}

#[async_trait]
impl TopologyFeed for HttpFeed {
    async fn next(&mut self) -> Result<Arc<Topology>, SourceError> {
        let ended = |message: String| SourceError::Unavailable {
            address: self.address.clone(),
            message,
        };
        let event = self.events.next().await;
        let event = event.map_err(|error| unavailable(&self.address, &error))?;
        let event = event.ok_or_else(|| ended("it closed the stream".to_owned()))?;
        let invalid =
            |error: &dyn Display| ended(format!("an event is not a valid topology: {error}"));
        self.base = if event.kind == "delta" {
            let delta: TopologyDelta =
                serde_json::from_str(&event.data).map_err(|error| invalid(&error))?;
            Arc::new(delta.apply(&self.base).map_err(|error| invalid(&error))?)
        } else {
            let document = serde_json::from_str(&event.data).map_err(|error| invalid(&error))?;
            read(&self.address, &document)?
        };
        Ok(Arc::clone(&self.base))
    }
}

fn read(address: &str, document: &TopologyDocument) -> Result<Arc<Topology>, SourceError> {
    match document.to_topology() {
        Ok(topology) => Ok(Arc::new(topology)),
        Err(source) => Err(SourceError::Incompatible {
            address: address.to_owned(),
            source,
        }),
    }
}

fn unavailable(address: &str, error: &HttpError) -> SourceError {
    SourceError::Unavailable {
        address: address.to_owned(),
        message: describe(error),
    }
}
