//! [`ClientBuilder`]: the settings of a client, and its first contact with the cluster.

use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use clusterkit_base::clock;
use clusterkit_base::tasks::Task;
use clusterkit_core::config::ConfigError;
use clusterkit_core::hash::{CustomHash, KeyHasher};
use clusterkit_http::client::HttpClient;
use tokio::time::sleep;

use crate::client::CallDefaults;
use crate::follow::{Intervals, follow};
use crate::shared::{Shared, ask, with_key_hasher};
use crate::{
    Client, ConnectError, DefaultRouting, ExponentialBackoff, HttpSource, HttpSourceTimeouts,
    RetryBudget, RetryPolicy, RoutingPolicy, SourceError, TopologySource, ZoneRouting,
};

/// The largest number of seeds.
const SEEDS_MAX: usize = 256;

/// Builds a [`Client`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it connects"]
pub struct ClientBuilder {
    seeds: Vec<String>,
    source: Arc<dyn TopologySource>,
    http: Option<HttpClient>,
    routing: Arc<dyn RoutingPolicy>,
    retry: Arc<dyn RetryPolicy>,
    budget: RetryBudget,
    defaults: CallDefaults,
    intervals: Intervals,
    seeds_within: Duration,
    key_hasher: Option<Result<CustomHash, ConfigError>>,
}

impl ClientBuilder {
    /// Returns a builder with 1 to 256 seeds (`host:port`) and defaults for everything else.
    pub fn new<S: Into<String>>(seeds: impl IntoIterator<Item = S>) -> Self {
        Self {
            seeds: normalised(seeds),
            source: Arc::new(HttpSource::default()),
            http: None,
            routing: Arc::new(DefaultRouting),
            retry: Arc::new(ExponentialBackoff::default()),
            budget: RetryBudget::default(),
            defaults: CallDefaults {
                deadline: Duration::from_secs(5),
                attempt_timeout: Duration::from_secs(1),
            },
            intervals: Intervals {
                poll: Duration::from_secs(2),
                verify: Duration::from_secs(30),
            },
            seeds_within: Duration::ZERO,
            key_hasher: None,
        }
    }

    /// Sets how long [`connect`](Self::connect) keeps retrying unavailable seeds. Default 0: it
    /// tries every seed once.
    pub const fn wait_for_seeds(mut self, within: Duration) -> Self {
        self.seeds_within = within;
        self
    }

    /// Sets the deadline of calls that do not set their own. Default 5 s.
    pub const fn call_deadline(mut self, deadline: Duration) -> Self {
        self.defaults.deadline = deadline;
        self
    }

    /// Sets the timeout of one attempt of an idempotent call. Default 1 s. If it is too short, slow
    /// responses are discarded; if it is too long, a hung node uses up the whole deadline. For
    /// typed calls, it is the time for which a node may be silent.
    pub const fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.defaults.attempt_timeout = timeout;
        self
    }

    /// Sets how often the client polls a node that cannot be watched. Default 2 s; at least 10 ms.
    pub const fn poll_interval(mut self, interval: Duration) -> Self {
        self.intervals.poll = interval;
        self
    }

    /// Sets how often the client cross-checks the watched node against a second one, and how long
    /// it polls a node before it retries the watch. Default 30 s; at least 10 ms.
    pub const fn verify_interval(mut self, interval: Duration) -> Self {
        self.intervals.verify = interval;
        self
    }

    /// Sets the source of the topology. Default: HTTP with the timeouts of
    /// [`HttpSourceTimeouts`](crate::HttpSourceTimeouts).
    pub fn source(mut self, source: impl TopologySource) -> Self {
        self.source = Arc::new(source);
        self
    }

    /// Sets the token with which the client authenticates to a secured cluster. It begins with
    /// `ck1_read_`, which is enough for the topology, or with `ck1_data_` or `ck1_operate_`, which
    /// typed calls need. For other calls, see [`Client::http`].
    ///
    /// # Errors
    /// [`ConfigError`] if `token` is malformed.
    pub fn token(self, token: &str) -> Result<Self, ConfigError> {
        let source = HttpSource::with_token(token, HttpSourceTimeouts::default())?;
        let http = source.http();
        Ok(Self {
            http,
            ..self.source(source)
        })
    }

    /// Sets the HTTP client that opens the connections for typed calls. Default: the HTTP client of
    /// the [`source`](Self::source), if that is an [`HttpSource`].
    pub fn http(mut self, http: HttpClient) -> Self {
        self.http = Some(http);
        self
    }

    /// Sets the application's hash function for keys, for a cluster whose nodes use the same
    /// function. If the hasher differs from the cluster's, or is missing,
    /// [`connect`](Self::connect) fails with [`ConnectError::Incompatible`].
    pub fn key_hasher(mut self, hasher: &'static (impl KeyHasher + RefUnwindSafe)) -> Self {
        self.key_hasher = Some(CustomHash::new(hasher));
        self
    }

    /// Sets the policy that chooses nodes. Default [`DefaultRouting`].
    pub fn routing(mut self, routing: impl RoutingPolicy) -> Self {
        self.routing = Arc::new(routing);
        self
    }

    /// Sets the zone of this client. Reads that any replica may serve then prefer an available one
    /// in that zone.
    pub fn zone(self, zone: impl Into<String>) -> Self {
        self.routing(ZoneRouting::new(zone))
    }

    /// Sets the policy for retries. Default [`ExponentialBackoff`].
    pub fn retry(mut self, retry: impl RetryPolicy) -> Self {
        self.retry = Arc::new(retry);
        self
    }

    /// Sets the limit on unsuccessful retries, shared by all calls of this client.
    pub const fn retry_budget(mut self, budget: RetryBudget) -> Self {
        self.budget = budget;
        self
    }

    /// Fetches the topology from the first seed that responds, and starts to watch for changes.
    ///
    /// Tries the seeds in order. The next request starts as soon as the previous one has failed or
    /// has taken 100 ms, so that a dead seed does not delay the others.
    ///
    /// # Errors
    /// As [`Client::connect`].
    ///
    /// # Cancel safety
    /// Nothing is left behind when the future is dropped.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        self.validate()?;
        let key_hasher = self.key_hasher.transpose()?;
        let until = clock::deadline(self.seeds_within);
        let mut pauses = ExponentialBuilder::new()
            .with_min_delay(Duration::from_millis(20))
            .with_max_delay(Duration::from_millis(500))
            .with_jitter()
            .without_max_times()
            .build();
        let (address, topology) = loop {
            let mut failures = match ask(&*self.source, &self.seeds, None, |_| true).await {
                Ok(Some(found)) => break found,
                // Without a known topology a source must not respond "unchanged"; treat it as no
                // response.
                Ok(None) => Vec::new(),
                Err(failures) => failures,
            };
            if let Some(at) = failures
                .iter()
                .position(|failure| matches!(failure.error, SourceError::Incompatible { .. }))
            {
                let source = failures.swap_remove(at).error;
                return Err(ConnectError::Incompatible { source });
            }
            let pause = pauses.next().unwrap_or_default();
            if clock::now() + pause >= until {
                failures.sort_by_key(|failure| {
                    self.seeds.iter().position(|seed| *seed == failure.address)
                });
                return Err(ConnectError::NoSeedAnswered { failures });
            }
            sleep(pause).await;
        };
        let topology = with_key_hasher(&topology, key_hasher, &address)
            .map_err(|source| ConnectError::Incompatible { source })?;
        let http = self.http.or_else(|| self.source.http()).unwrap_or_default();
        let shared = Arc::new(Shared::new(topology, self.source, self.seeds));
        let follower = Task::spawn(follow(Arc::clone(&shared), self.intervals));
        Ok(Client::new(
            shared,
            self.routing,
            self.retry,
            self.budget,
            self.defaults,
            http,
            follower,
        ))
    }

    fn validate(&self) -> Result<(), ConfigError> {
        check_addresses("seeds", &self.seeds)?;
        let at_least = |field, value: Duration, min: Duration| {
            if value >= min {
                Ok(())
            } else {
                let limit = format_args!("at least {min:?}");
                Err(ConfigError::new(field, format_args!("{value:?}"), limit))
            }
        };
        let brief = Duration::from_millis(10);
        at_least("poll_interval", self.intervals.poll, brief)?;
        at_least("verify_interval", self.intervals.verify, brief)?;
        at_least(
            "call_deadline",
            self.defaults.deadline,
            Duration::from_millis(1),
        )?;
        at_least(
            "attempt_timeout",
            self.defaults.attempt_timeout,
            Duration::from_millis(1),
        )
    }
}

/// Returns `addresses` as `host:port`, even if they are URLs or have white space around them.
pub(crate) fn normalised<S: Into<String>>(addresses: impl IntoIterator<Item = S>) -> Vec<String> {
    let addresses = addresses.into_iter();
    addresses
        .map(|address| clusterkit_base::input::address(&address.into()))
        .collect()
}

/// Checks the number and the form of `addresses`.
pub(crate) fn check_addresses(
    field: &'static str,
    addresses: &[String],
) -> Result<(), ConfigError> {
    if addresses.is_empty() || addresses.len() > SEEDS_MAX {
        let limit = format_args!("1 to {SEEDS_MAX} addresses");
        return Err(ConfigError::new(field, addresses.len(), limit));
    }
    for address in addresses {
        let port = address
            .rsplit_once(':')
            .map(|(_, port)| port.parse::<u16>());
        if !matches!(port, Some(Ok(1..))) {
            return Err(ConfigError::new(field, address, "host:port"));
        }
    }
    Ok(())
}

impl Client {
    /// Connects to the cluster that any of `seeds` (`host:port`) belongs to, with the defaults of
    /// [`ClientBuilder`].
    ///
    /// # Errors
    /// [`ConnectError`] when a seed is malformed, no seed responds (each is listed with its cause),
    /// or the cluster uses something that this version does not support, for example a hash
    /// algorithm.
    ///
    /// # Cancel safety
    /// Nothing is left behind when the future is dropped.
    pub async fn connect<S: Into<String>>(
        seeds: impl IntoIterator<Item = S>,
    ) -> Result<Self, ConnectError> {
        Self::builder(seeds).connect().await
    }

    /// Returns a builder for a client of the cluster that any of `seeds` belongs to.
    pub fn builder<S: Into<String>>(seeds: impl IntoIterator<Item = S>) -> ClientBuilder {
        ClientBuilder::new(seeds)
    }
}
