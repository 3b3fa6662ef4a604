//! The security options of a node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clusterkit_base::disk::Directory;
use clusterkit_base::input;
use clusterkit_base::storage::{Identity, Storage, StorageError};
use clusterkit_core::config::ConfigError;
use clusterkit_core::security::Grant;
use clusterkit_raft::storage::RedbStorage;
use clusterkit_tls::Token;

use super::Options;
use super::settings::{Protection, Reception};
use crate::config::files::read_file;

/// The name under which the storage has the keys of a secured node.
pub(crate) const KEYS: &str = "keys";

impl Reception {
    /// Returns these options with each origin spelled as browsers send it.
    pub(super) fn validated(&self) -> Result<Self, ConfigError> {
        let origins = self.origins.iter().map(|given| {
            let limit = "http:// or https:// and a host, such as https://ops.example.com";
            origin(given).ok_or_else(|| ConfigError::new("allow_origin", given, limit))
        });
        let origins = origins.collect::<Result<_, _>>()?;
        Ok(Self {
            origins,
            ..self.clone()
        })
    }
}

/// Returns the origin of `url`: without its path and its default port.
fn origin(url: &str) -> Option<String> {
    let url = input::clean(url).to_ascii_lowercase();
    let (scheme, rest) = url.split_once("://")?;
    let default_port = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => return None,
    };
    let site = rest.split('/').next()?;
    let site = site.trim_suffix(default_port);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:[]".contains(c);
    if !site.is_empty() && site.chars().all(is_allowed) {
        Some(format!("{scheme}://{site}"))
    } else {
        None
    }
}

/// # Security and endpoints
impl Options {
    /// Secures the cluster that this node bootstraps: members and clients authenticate, and all
    /// traffic uses TLS. Other nodes need a token to join: see
    /// [`ClusterKit::join_token`](crate::ClusterKit::join_token) and
    /// [`join_with`](Self::join_with). A restarted node needs no option for it.
    ///
    /// If several nodes start together, give all of them the same [`token`](Self::token) instead.
    pub fn secure(mut self) -> Self {
        self.is_secure = true;
        self
    }

    /// Adds a seed of a secured cluster, and the token with which the node joins. The token begins
    /// with `ck1_join_`.
    pub fn join_with(self, seed: impl Into<String>, token: impl Into<String>) -> Self {
        self.join(seed).token(token)
    }

    /// Sets the join token that all nodes of a secured cluster share. It can be generated before
    /// the cluster exists, with [`Token::generate`](crate::admin::Token::generate), and lets nodes
    /// join until it is revoked.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Lets a node that is not secured listen on an address that other machines reach. Anyone who
    /// reaches the port can then read all traffic and remove nodes: use it only where something
    /// else guards the network.
    pub fn insecure_network(mut self) -> Self {
        self.is_guarded = true;
        self
    }

    /// Lets unauthenticated callers read the state of a secured cluster: everything that needs the
    /// permission `read`, such as the topology, the status and the metrics.
    pub fn open_reads(mut self) -> Self {
        self.reception.open_reads = true;
        self
    }

    /// Also serves `/metrics`, `/health/detailed` and the read endpoints of the Go library over
    /// plain HTTP, unauthenticated. For monitoring that cannot use TLS. Everything else stays
    /// encrypted.
    pub fn plain_reads(mut self) -> Self {
        self.reception.plain_reads = true;
        self
    }

    /// Sets whether the node serves gRPC on its port: `clusterkit.v1.Cluster`, health and
    /// reflection, with the same authorization as HTTP. Default false, which leaves these paths to
    /// the application's service.
    #[cfg(feature = "grpc")]
    pub fn grpc(mut self, on: bool) -> Self {
        self.reception.grpc = on;
        self
    }

    /// Lets web pages of `origin`, such as `https://ops.example.com`, use the node: for the
    /// dashboard behind a reverse proxy, or a front end on another port. An unsecured node on
    /// loopback also accepts the origin's host name in the header `Host`. By default, only pages
    /// from the node's own address may use it. Call this method once for each origin.
    pub fn allow_origin(mut self, origin: impl Into<String>) -> Self {
        self.reception.origins.push(origin.into());
        self
    }

    /// Presents your own certificate to browsers, curl and other clients of a secured node, in
    /// place of the one that the cluster's CA (`ca.pem` in the data directory) signs. The files
    /// have the certificate chain and its key, in PEM.
    ///
    /// The node reloads the files every 10 s. If they are invalid then, it logs a warning and keeps
    /// the last good certificate. Nodes, and clients with a token, authenticate each other with
    /// their own keys: an expired file does not stop the cluster.
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.reception.certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Returns the protection of the node, and whether the application must treat its cluster as
    /// secured. A member of a secured cluster may restart without any option that says so.
    pub(super) fn effective_protection(
        &self,
        directory: &Arc<dyn Directory>,
        reads_directory: bool,
    ) -> Result<(Protection, bool), ConfigError> {
        Ok(match self.protection(directory)? {
            Protection::Unset if !reads_directory => (Protection::Unset, true),
            Protection::Unset => match self.is_stored_as_secured(directory) {
                Ok(true) => (Protection::Secured(None), true),
                Ok(false) => (Protection::Unset, false),
                // The start of the node reports the error.
                Err(_) => (Protection::Unset, true),
            },
            Protection::Guarded => (Protection::Guarded, false),
            secured @ Protection::Secured(_) => (secured, true),
        })
    }

    fn is_stored_as_secured(&self, directory: &Arc<dyn Directory>) -> Result<bool, StorageError> {
        self.read_storage(directory, |storage| {
            has_keys(storage, Identity::load(storage)?.as_ref())
        })
    }

    /// Calls `read` with the node's storage. Returns false for an empty directory.
    fn read_storage(
        &self,
        directory: &Arc<dyn Directory>,
        read: fn(&dyn Storage) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        match &self.storage {
            Some(storage) => read(&**storage),
            None => RedbStorage::peek(Arc::clone(directory))?
                .map_or(Ok(false), |storage| read(&storage)),
        }
    }

    fn is_member(&self, directory: &Arc<dyn Directory>) -> bool {
        let found = self.read_storage(directory, |storage| {
            Ok(Identity::load(storage)?.is_some_and(|identity| identity.raft_id.is_some()))
        });
        found.unwrap_or(false)
    }

    fn protection(&self, directory: &Arc<dyn Directory>) -> Result<Protection, ConfigError> {
        let token = self.token.as_ref().map(|text| text.parse::<Token>());
        // The error must not show the token.
        let token = token.transpose().map_err(|error| {
            ConfigError::new("token", "ck1_...", format_args!("complete: {error}"))
        });
        let token = token?;
        if let Some(token) = token.as_ref().filter(|token| token.grant() != Grant::Join) {
            let given = format_args!("ck1_{}_...", token.grant());
            return Err(ConfigError::new(
                "token",
                given,
                "one that begins with `ck1_join_`",
            ));
        }
        let is_secured = self.is_secure || token.is_some();
        if is_secured && self.is_guarded {
            let limit = "left out on a secured node";
            return Err(ConfigError::new("insecure_network", true, limit));
        }
        // A member needs no token. If its cluster is not secured, the error of its start says what
        // to do.
        if self.is_secure && token.is_none() && !self.seeds.is_empty() && !self.is_member(directory)
        {
            let limit = "set on a secured node with seeds: `Token::generate` makes one for all \
                         nodes, and the file `join-token` of a member has it";
            return Err(ConfigError::new("token", "", limit));
        }
        Ok(match (is_secured, self.is_guarded) {
            (true, _) => Protection::Secured(token),
            (false, true) => Protection::Guarded,
            (false, false) => Protection::Unset,
        })
    }

    /// Reads the token from the file `path`, which the variable `name` gives.
    pub(super) fn token_file(self, name: &str, path: &Path) -> Result<Self, ConfigError> {
        let refuse = |limit: String| ConfigError::new(name, path.display(), limit);
        let token = Token::from_file_content(&read_file(path).map_err(refuse)?);
        let token = token.map_err(|error| refuse(format!("a file with a token: {error}")))?;
        Ok(self.token(&token))
    }
}

/// Returns whether `storage`, whose identity is `identity`, belongs to a secured cluster.
pub(crate) fn has_keys(
    storage: &dyn Storage,
    identity: Option<&Identity>,
) -> Result<bool, StorageError> {
    // Keys without a cluster are from a start that failed.
    Ok(
        identity.is_some_and(|identity| identity.cluster.is_some())
            && storage.meta(KEYS)?.is_some(),
    )
}
