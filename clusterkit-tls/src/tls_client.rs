//! [`TlsClient`]: TLS to servers outside the cluster, verified by host name. Nodes use `network.rs`
//! among themselves.

use std::fmt::{self, Debug};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_base::net::{BoxStream, Destination, Expect, Listener, Network, Proof};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsConnector;

use crate::config;
use crate::error::KeyError;
use crate::external_cert::{ExternalCertificate, pem_text};

/// A [`Network`] that connects with TLS, and verifies the server's certificate chain and host name
/// against given CAs.
///
/// It cannot listen. A `DnsCache` belongs below this network, because TLS needs the host name that
/// the caller asked for.
#[derive(Clone)]
pub struct TlsClient {
    network: Arc<dyn Network>,
    connector: TlsConnector,
    http2_connector: TlsConnector,
}

impl Debug for TlsClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsClient").field(&self.network).finish()
    }
}

impl TlsClient {
    /// Returns TLS over `network` that trusts the certificates in the PEM text `ca`, and presents
    /// `certificate` to servers that request one.
    ///
    /// # Errors
    /// [`KeyError::Unusable`] if `ca` has no usable certificate.
    pub fn over(
        network: Arc<dyn Network>,
        ca: &[u8],
        certificate: Option<ExternalCertificate>,
    ) -> Result<Self, KeyError> {
        let unusable = |cause: &dyn fmt::Display| {
            KeyError::Unusable(format!("the CA cannot be used: {cause}"))
        };
        let ca = pem_text(ca).map_err(|error| unusable(&error))?;
        let anchors: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(ca.as_bytes()).collect();
        let mut roots = RootCertStore::empty();
        // A system's bundle may contain old certificates that cannot be parsed.
        roots.add_parsable_certificates(anchors.map_err(|error| unusable(&error))?);
        if roots.is_empty() {
            return Err(unusable(&"the file has no certificate in PEM"));
        }
        let builder = ClientConfig::builder_with_provider(config::full_provider())
            .with_safe_default_protocol_versions()
            .expect("invariant: the provider has suites for the default versions")
            .with_root_certificates(roots);
        let base = match certificate {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.0))),
            None => builder.with_no_client_auth(),
        };
        let offering = |protocols| {
            let mut config = base.clone();
            config.alpn_protocols = config::alpn(protocols);
            TlsConnector::from(Arc::new(config))
        };
        Ok(Self {
            network,
            connector: offering(config::HTTP1),
            http2_connector: offering(config::HTTP2),
        })
    }

    /// At each handshake, presents the certificate that `renewed` returns. If that is `None`,
    /// presents the original certificate.
    #[must_use]
    pub fn renewing(
        mut self,
        renewed: impl Fn() -> Option<ExternalCertificate> + Send + Sync + 'static,
    ) -> Self {
        let first = Arc::clone(&self.connector.config().client_auth_cert_resolver);
        let resolver: Arc<dyn ResolvesClientCert> = Arc::new(Renewing { first, renewed });
        for connector in [&mut self.connector, &mut self.http2_connector] {
            let mut config = ClientConfig::clone(connector.config());
            config.client_auth_cert_resolver = Arc::clone(&resolver);
            // A resumed session would continue with the expired certificate.
            config.resumption = Resumption::disabled();
            *connector = Arc::new(config).into();
        }
        self
    }

    async fn open(
        &self,
        to: &Destination<'_>,
        connector: &TlsConnector,
    ) -> io::Result<(BoxStream, Proof)> {
        if to.expect != Expect::Any {
            let reason = "a host name does not prove the identity of a member";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        let name = ServerName::try_from(to.host.to_owned());
        let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let (stream, _) = self.network.connect(to).await?;
        let stream = connector.connect(name, stream).await.map_err(|error| {
            io::Error::new(error.kind(), format!("TLS handshake failed: {error}"))
        })?;
        Ok((Box::new(stream), Proof::Anonymous))
    }
}

#[async_trait]
impl Network for TlsClient {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.open(to, &self.connector).await
    }

    async fn connect_http2(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.open(to, &self.http2_connector).await
    }

    async fn bind(&self, _host: &str, _port: u16) -> io::Result<Box<dyn Listener>> {
        let reason = "a TLS client cannot listen";
        Err(io::Error::new(io::ErrorKind::Unsupported, reason))
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.network.resolve(host).await
    }

    fn is_own(&self, host: &str) -> bool {
        self.network.is_own(host)
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        self.network.address_toward(host, port)
    }

    fn open_file_limit(&self) -> Option<usize> {
        self.network.open_file_limit()
    }
}

struct Renewing<F> {
    first: Arc<dyn ResolvesClientCert>,
    renewed: F,
}

impl<F> Debug for Renewing<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewing").finish_non_exhaustive()
    }
}

impl<F: Fn() -> Option<ExternalCertificate> + Send + Sync> ResolvesClientCert for Renewing<F> {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        (self.renewed)()
            .map(|own| own.0)
            .or_else(|| self.first.resolve(issuers, schemes))
    }

    fn has_certs(&self) -> bool {
        true
    }
}
