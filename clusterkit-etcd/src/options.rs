//! [`Etcd`]: where etcd is, and how to authenticate to it. `client/` makes the connections.

use std::fmt;
use std::net::Ipv6Addr;
use std::sync::Arc;

use clusterkit_base::input;
use clusterkit_base::net::{DnsCache, Network, TcpNetwork};
use clusterkit_core::config::ConfigError;
use clusterkit_tls::{ExternalCertificate, KeyError, TlsClient};

use crate::client::{Credentials, Endpoint, EtcdClient};

/// The largest number of endpoints.
const ENDPOINTS_MAX: usize = 64;

/// The longest prefix. Every key begins with it.
const PREFIX_MAX_BYTES: usize = 512;

/// Returns the current client certificate, if it can be read.
type Renewal = Arc<dyn Fn() -> Option<ExternalCertificate> + Send + Sync>;

/// The endpoints of an etcd cluster, the credentials for it, and the prefix of the keys.
///
/// The settings are checked when they are used, or by [`validate`](Self::validate).
///
/// # Examples
/// ```
/// use clusterkit_etcd::Etcd;
///
/// let etcd = Etcd::new("http://10.0.0.1:2379, http://10.0.0.2:2379").user("orders", "secret");
/// etcd.validate()?;
/// # Ok::<(), clusterkit_etcd::ConfigError>(())
/// ```
#[derive(Clone)]
#[must_use = "these are only settings"]
pub struct Etcd {
    endpoints: Result<Vec<Url>, ConfigError>,
    prefix: Option<String>,
    ca: Option<Vec<u8>>,
    certificate: Option<Result<ExternalCertificate, KeyError>>,
    renewal: Option<Renewal>,
    credentials: Option<Credentials>,
    network: Arc<dyn Network>,
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Etcd")
            .field("endpoints", &self.endpoints)
            .field("prefix", &self.prefix)
            .field("credentials", &self.credentials)
            .finish_non_exhaustive()
    }
}

impl Etcd {
    /// Returns the settings for the etcd at `endpoints`: 1 to 64 client URLs, separated by commas,
    /// which are tried in order. Each is `http://host:port`, `https://host:port` or `host:port`.
    /// The last form uses TLS if a [`ca`](Self::ca) is set.
    pub fn new(endpoints: impl AsRef<str>) -> Self {
        Self {
            endpoints: parse_endpoints(endpoints.as_ref()),
            prefix: None,
            ca: None,
            certificate: None,
            renewal: None,
            credentials: None,
            network: TcpNetwork::shared(),
        }
    }

    /// Sets the prefix of all keys of the cluster; a missing `/` is appended. Default
    /// `/clusterkit/<cluster name>/`. No other cluster or application may have keys below it.
    pub fn prefix(mut self, prefix: impl AsRef<str>) -> Self {
        self.prefix = Some(input::clean(prefix.as_ref()).to_owned());
        self
    }

    /// Turns TLS on, and sets the CA certificates, in PEM, against which etcd's certificate is
    /// verified. etcd must support TLS 1.3, which its releases 3.5.0 to 3.5.7 do not.
    pub fn ca(mut self, pem: impl AsRef<[u8]>) -> Self {
        self.ca = Some(pem.as_ref().to_vec());
        self
    }

    /// Sets the client certificate chain and its private key, both in PEM. One text that has both
    /// can be passed twice.
    pub fn client_certificate(mut self, chain: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        self.certificate = Some(ExternalCertificate::read(chain.as_ref(), key.as_ref()));
        self
    }

    /// Makes each new connection call `read` for the current certificate chain and key, in PEM. If
    /// it returns no valid pair, as during a renewal, the connection presents the
    /// [`client_certificate`](Self::client_certificate).
    pub fn reload_client_certificate(
        mut self,
        read: impl Fn() -> Option<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
    ) -> Self {
        self.renewal = Some(Arc::new(move || {
            let (chain, key) = read()?;
            ExternalCertificate::read(&chain, &key).ok()
        }));
        self
    }

    /// Sets the etcd user and its password. The password is used exactly as given.
    pub fn user(mut self, name: impl AsRef<str>, password: impl Into<String>) -> Self {
        self.credentials = Some(Credentials {
            user: input::clean(name.as_ref()).to_owned(),
            password: password.into(),
        });
        self
    }

    /// Sets the network that carries the connections, below TLS. Default: TCP.
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.network = network;
        self
    }

    /// Checks the settings, without connecting.
    ///
    /// # Errors
    /// [`ConfigError`] for the first setting that is invalid, or contradicts another.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.client().map(drop)
    }

    pub(crate) const fn has_prefix(&self) -> bool {
        self.prefix.is_some()
    }

    /// Returns the prefix of the keys of the cluster `name`. It ends with `/`.
    pub(crate) fn prefix_of(&self, name: &str) -> String {
        let mut prefix = self.prefix.clone().unwrap_or_else(|| {
            // The name is escaped, because the keys of a cluster `a/log` must not lie among the
            // keys of a cluster `a`.
            let name = name.replace('%', "%25").replace('/', "%2F");
            format!("/clusterkit/{name}/")
        });
        if !prefix.ends_with('/') {
            prefix.push('/');
        }
        prefix
    }

    /// Checks the settings, and returns a client that has not connected yet.
    pub(crate) fn client(&self) -> Result<EtcdClient, ConfigError> {
        let urls = self.endpoints.as_ref().map_err(Clone::clone)?;
        if let Some(prefix) = &self.prefix {
            input::value(prefix).map_err(|limit| ConfigError::new("etcd_prefix", prefix, limit))?;
        }
        if let Some(prefix) = &self.prefix
            && !(1..=PREFIX_MAX_BYTES).contains(&prefix.len())
        {
            let limit = format_args!("1 to {PREFIX_MAX_BYTES} bytes");
            return Err(ConfigError::new("etcd_prefix", prefix, limit));
        }
        if let Some(Credentials { user, password }) = &self.credentials {
            input::value(user).map_err(|limit| ConfigError::new("etcd_user", user, limit))?;
            if user.is_empty() {
                return Err(ConfigError::new("etcd_user", "", "the name of a user"));
            }
            if password.is_empty() {
                return Err(ConfigError::new("etcd_password", "", "the user's password"));
            }
        }
        let has_tls = self.ca.is_some();
        if let Some(url) = urls.iter().find(|url| url.has_tls == Some(!has_tls)) {
            return Err(if has_tls {
                ConfigError::new("etcd", url, "an `https://` URL, because etcd_ca is set")
            } else {
                let limit = format_args!("the certificate of the CA of {url}");
                ConfigError::new("etcd_ca", "", limit)
            });
        }
        let endpoints = urls.iter().map(|url| {
            let url = Url {
                has_tls: Some(has_tls),
                ..url.clone()
            };
            Endpoint::new(url.to_string(), url.host, url.port)
        });
        let network = self.secured_network()?;
        let credentials = self.credentials.clone();
        Ok(EtcdClient::new(endpoints.collect(), network, credentials))
    }

    fn secured_network(&self) -> Result<Arc<dyn Network>, ConfigError> {
        // The value is not shown: it may contain a private key.
        let refused = |field, error: KeyError| {
            ConfigError::new(field, "...", format_args!("valid PEM: {error}"))
        };
        let certificate = self.certificate.clone().transpose();
        let certificate = certificate.map_err(|error| refused("etcd_certificate", error))?;
        let network = Arc::new(DnsCache::over(Arc::clone(&self.network)));
        match (&self.ca, certificate) {
            (None, None) => Ok(network),
            (None, Some(_)) => {
                let limit = "set, because a client certificate needs TLS";
                Err(ConfigError::new("etcd_ca", "", limit))
            }
            (Some(ca), certificate) => {
                let mut tls = TlsClient::over(network, ca, certificate)
                    .map_err(|error| refused("etcd_ca", error))?;
                if let Some(renewal) = self.renewal.clone() {
                    tls = tls.renewing(move || renewal());
                }
                Ok(Arc::new(tls))
            }
        }
    }
}

/// One endpoint, as it was given.
#[derive(Clone)]
struct Url {
    /// `None` without a scheme.
    has_tls: Option<bool>,
    /// A name, or an address without brackets.
    host: String,
    port: u16,
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(has_tls) = self.has_tls {
            f.write_str(if has_tls { "https://" } else { "http://" })?;
        }
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn parse_endpoints(text: &str) -> Result<Vec<Url>, ConfigError> {
    if let Some((_, rest)) = text.rsplit_once('@') {
        let limit = "URLs without credentials; set the user and the password separately";
        return Err(ConfigError::new("etcd", format_args!("...@{rest}"), limit));
    }
    let words = input::words(text).map_err(|limit| ConfigError::new("etcd", text, limit))?;
    let urls = words.into_iter().map(|word| {
        let limit =
            "`http://host:port`, `https://host:port` or `host:port`; etcd's port is usually 2379";
        parse_url(word).ok_or_else(|| ConfigError::new("etcd", word, limit))
    });
    let urls = urls.collect::<Result<Vec<_>, _>>()?;
    if !(1..=ENDPOINTS_MAX).contains(&urls.len()) {
        let limit = format_args!("1 to {ENDPOINTS_MAX} endpoints");
        return Err(ConfigError::new("etcd", input::clean(text), limit));
    }
    Ok(urls)
}

fn parse_url(text: &str) -> Option<Url> {
    let text = text.to_ascii_lowercase();
    let (has_tls, rest) = match text.split_once("://") {
        None => (None, &*text),
        Some(("http", rest)) => (Some(false), rest),
        Some(("https", rest)) => (Some(true), rest),
        Some(_) => return None,
    };
    let (host, port) = rest.trim_end_matches('/').rsplit_once(':')?;
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let host = match host.strip_prefix('[') {
        Some(rest) => rest
            .strip_suffix(']')
            .filter(|address| address.parse::<Ipv6Addr>().is_ok())?,
        None => Some(host).filter(|name| !name.is_empty() && name.chars().all(is_name))?,
    };
    Some(Url {
        has_tls,
        host: host.to_owned(),
        port: port.parse().ok().filter(|&port| port != 0)?,
    })
}
