//! [`EtcdSource`]: a client's topology from the keys of `public.rs`.
//!
//! A feed watches only the small key `public/addresses`, from the current revision on, and reads
//! both keys when it changes. So it needs none of etcd's history. When a feed ends, the client's
//! follower opens the next feed.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_base::input;
use clusterkit_client::{
    ClientBuilder, HttpSource, HttpSourceTimeouts, SourceError, TopologyFeed, TopologySource,
};
use clusterkit_core::config::ConfigError;
use clusterkit_core::text::escaped;
use clusterkit_core::topology::Topology;
use clusterkit_http::api::TopologyDocument;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::time::timeout;

use crate::client::messages::{
    Compare, CompareResult, RequestOp, Target, TxnRequest, WatchCreateRequest,
};
use crate::client::{ErrorKind, EtcdClient, EtcdError, Watch};
use crate::options::Etcd;
use crate::public::{Addresses, PublicKeys};

/// The timeout of one request to etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a watch may be silent before the keys are read anyway. That detects a frozen member.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A [`TopologySource`] that follows the topology which the cluster publishes in etcd.
///
/// It needs permission to read `<prefix>public/`, and nothing else. It moves to the next endpoint
/// when a member fails, freezes or loses its quorum. It uses the HTTP API of the nodes in two
/// cases:
///
/// - The topology is too large to be published. etcd then has only the addresses of the nodes.
/// - The client refreshes its topology, for example after a failed call. The nodes may be ahead of
///   what they have published. If a node does not respond, the topology is read from etcd.
///
/// # Examples
/// ```no_run
/// use clusterkit_etcd::{Etcd, EtcdSource};
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let etcd = Etcd::new("10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379");
/// let client = EtcdSource::new(&etcd, "orders")?.into_builder().connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct EtcdSource {
    etcd: Arc<EtcdClient>,
    keys: PublicKeys,
    nodes: Arc<dyn TopologySource>,
}

/// What the public keys contain.
enum Published {
    Topology(Arc<Topology>),
    /// The topology is too large. These are the addresses of nodes, in random order.
    Addresses(Vec<String>),
}

impl EtcdSource {
    /// Returns a source for the cluster `cluster_name`. The name is not used if `etcd` has a
    /// prefix.
    ///
    /// # Errors
    /// The same as for [`Etcd::validate`].
    pub fn new(etcd: &Etcd, cluster_name: &str) -> Result<Self, ConfigError> {
        let name = input::value(cluster_name)
            .map_err(|limit| ConfigError::new("cluster_name", cluster_name, limit))?;
        Ok(Self {
            etcd: Arc::new(etcd.client()?),
            keys: PublicKeys::new(&etcd.prefix_of(name)),
            nodes: Arc::new(HttpSource::default()),
        })
    }

    /// Sets the token for requests to the nodes of a secured cluster. Use this in place of
    /// [`ClientBuilder::token`], which would replace the source.
    ///
    /// # Errors
    /// [`ConfigError`] if `token` is malformed.
    pub fn token(self, token: &str) -> Result<Self, ConfigError> {
        Ok(self.nodes(HttpSource::with_token(
            token,
            HttpSourceTimeouts::default(),
        )?))
    }

    /// Sets the source for requests to the nodes. Default: [`HttpSource`] without a token.
    #[must_use]
    pub fn nodes(mut self, source: impl TopologySource) -> Self {
        self.nodes = Arc::new(source);
        self
    }

    /// Returns the builder of a client with this source. Its seeds are the endpoints of etcd.
    pub fn into_builder(self) -> ClientBuilder {
        ClientBuilder::new(self.etcd.urls()).source(self)
    }

    /// Reads the public keys at the endpoint `at`, with the revision of the publication. Returns
    /// `None` if that revision equals `known`.
    async fn read(&self, at: usize, known: i64) -> Result<Option<(i64, Published)>, SourceError> {
        let keys = &self.keys;
        let known = Target::ModRevision(known);
        let txn = TxnRequest {
            compare: vec![Compare::new(
                &keys.addresses,
                CompareResult::NotEqual,
                known,
            )],
            success: vec![
                RequestOp::get(&keys.addresses),
                RequestOp::get(&keys.topology),
            ],
            failure: Vec::new(),
        };
        let send = || self.etcd.txn(at, None, &txn, REQUEST_TIMEOUT);
        let response = self.request(at, send).await?;
        if !response.succeeded {
            return Ok(None);
        }
        let addresses = response.kvs(0).first().ok_or_else(|| self.missing(at))?;
        let invalid = |key: &str, error: serde_json::Error| {
            self.unavailable(at, &format!("the etcd key `{key}` is not valid: {error}"))
        };
        let published = if let Some(topology) = response.kvs(1).first() {
            let document = serde_json::from_slice::<TopologyDocument>(&topology.value);
            let document = document.map_err(|error| invalid(&keys.topology, error))?;
            let topology = document.to_topology();
            Published::Topology(Arc::new(topology.map_err(|source| {
                let address = self.address(at);
                SourceError::Incompatible { address, source }
            })?))
        } else {
            let nodes = serde_json::from_slice::<Addresses>(&addresses.value);
            let mut nodes = nodes.map_err(|error| invalid(&keys.addresses, error))?;
            fastrand::shuffle(&mut nodes.addresses);
            Published::Addresses(nodes.addresses)
        };
        Ok(Some((addresses.mod_revision, published)))
    }

    /// Sends a request to the endpoint `at`. If the login is still in progress, waits for it to
    /// finish and sends the request again.
    async fn request<T, F: Future<Output = Result<T, EtcdError>>>(
        &self,
        at: usize,
        send: impl Fn() -> F,
    ) -> Result<T, SourceError> {
        let failed = |error| self.failed(at, &error);
        match send().await {
            Err(error) if error.kind == ErrorKind::LoggingIn => {}
            result => return result.map_err(failed),
        }
        self.etcd.set_up(at).await.map_err(failed)?;
        send().await.map_err(failed)
    }

    /// Reads the public keys, which must exist.
    async fn read_first(&self, at: usize) -> Result<(i64, Published), SourceError> {
        self.read(at, 0).await?.ok_or_else(|| self.missing(at))
    }

    /// Returns the first success of `request` among the nodes at `addresses`, or the last error.
    async fn ask_nodes<'a, T, F: Future<Output = Result<T, SourceError>>>(
        &self,
        at: usize,
        addresses: &'a [String],
        request: impl Fn(&'a str) -> F,
    ) -> Result<T, SourceError> {
        let mut cause = String::from("none is live");
        for address in addresses {
            match request(address).await {
                Err(error @ SourceError::Unavailable { .. }) => cause = error.to_string(),
                result => return result,
            }
        }
        let message =
            format!("the topology is too large for etcd, and no node returned it: {cause}");
        Err(self.unavailable(at, &message))
    }

    /// Waits for a publication after the one at revision `known`.
    async fn next(
        &self,
        at: usize,
        watch: &mut Watch,
        known: i64,
    ) -> Result<(i64, Arc<Topology>), SourceError> {
        loop {
            if let Ok(Err(error)) = timeout(POLL_INTERVAL, watch.next()).await {
                return Err(self.failed(at, &error));
            }
            match self.read(at, known).await? {
                None => {}
                Some((revision, Published::Topology(topology))) => return Ok((revision, topology)),
                Some((_, Published::Addresses(_))) => {
                    return Err(self.unavailable(at, "the topology has become too large for etcd"));
                }
            }
        }
    }

    /// Returns the address of the endpoint `at`, in the form in which the client stores its seeds.
    fn address(&self, at: usize) -> String {
        input::address(self.etcd.urls().nth(at).unwrap_or_default())
    }

    fn unavailable(&self, at: usize, message: &str) -> SourceError {
        SourceError::Unavailable {
            address: self.address(at),
            message: escaped(message),
        }
    }

    fn missing(&self, at: usize) -> SourceError {
        let key = &self.keys.addresses;
        let hint = "the cluster has not started, or has another name or prefix";
        self.unavailable(at, &format!("etcd has no key `{key}`: {hint}"))
    }

    /// Fails over from the endpoint `at` to the next one, and converts `error`.
    fn failed(&self, at: usize, error: &EtcdError) -> SourceError {
        self.etcd.fail_over(at);
        self.unavailable(at, &error.to_string())
    }
}

#[async_trait]
impl TopologySource for EtcdSource {
    async fn fetch(
        &self,
        address: &str,
        known: Option<&Arc<Topology>>,
    ) -> Result<Option<Arc<Topology>>, SourceError> {
        let seed = (0..self.etcd.urls().len()).find(|&at| self.address(at) == address);
        if seed.is_none() {
            match self.nodes.fetch(address, known).await {
                Err(error @ SourceError::Unavailable { .. }) => {
                    tracing::debug!(%error, "reading the topology from etcd instead");
                }
                result => return result,
            }
        }
        let at = seed.unwrap_or_else(|| self.etcd.current());
        match self.read_first(at).await?.1 {
            Published::Topology(topology) => {
                let version = |topology: &Topology| {
                    (topology.cluster(), topology.generation(), topology.epoch())
                };
                let is_known = known.is_some_and(|known| version(known) == version(&topology));
                Ok((!is_known).then_some(topology))
            }
            Published::Addresses(nodes) => {
                let fetch = |node| self.nodes.fetch(node, known);
                self.ask_nodes(at, &nodes, fetch).await
            }
        }
    }

    /// Watches the current endpoint of etcd, whatever `_address` is.
    async fn watch(
        &self,
        _address: &str,
        base: Arc<Topology>,
    ) -> Result<Box<dyn TopologyFeed>, SourceError> {
        let at = self.etcd.current();
        // The watch comes before the read, so that no publication falls between them.
        let request = WatchCreateRequest::key(&self.keys.addresses);
        let send = || self.etcd.watch(at, None, &request, REQUEST_TIMEOUT);
        let watch = self.request(at, send).await?;
        let (revision, first) = match self.read_first(at).await? {
            (revision, Published::Topology(topology)) => (revision, topology),
            (_, Published::Addresses(nodes)) => {
                let watch = |node| self.nodes.watch(node, Arc::clone(&base));
                return self.ask_nodes(at, &nodes, watch).await;
            }
        };
        let state = (self.clone(), watch, revision);
        let later = stream::try_unfold(state, move |(source, mut watch, known)| async move {
            let (revision, topology) = source.next(at, &mut watch, known).await?;
            Ok(Some((topology, (source, watch, revision))))
        });
        Ok(Box::new(Feed {
            address: self.address(at),
            topologies: stream::iter([Ok(first)]).chain(later).boxed(),
        }))
    }
}

/// The topologies from one endpoint. The stream keeps a read in progress when `next` is cancelled.
struct Feed {
    address: String,
    topologies: BoxStream<'static, Result<Arc<Topology>, SourceError>>,
}

#[async_trait]
impl TopologyFeed for Feed {
    async fn next(&mut self) -> Result<Arc<Topology>, SourceError> {
        self.topologies.next().await.unwrap_or_else(|| {
            Err(SourceError::Unavailable {
                address: self.address.clone(),
                message: String::from("the watch of etcd has ended"),
            })
        })
    }
}
