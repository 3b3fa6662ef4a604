//! The rustls configuration: TLS 1.3 only, and the handshake accepts every well-formed certificate.
//!
//! The handshake only proves that the peer holds the key of its certificate. The chain is verified
//! afterwards, so that a rejected node gets a readable error instead of a TLS alert.

use std::sync::{Arc, LazyLock};

use clusterkit_base::net::PROTOCOLS;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::chain::CHAIN_MAX;

#[expect(
    deprecated,
    reason = "the supported provider takes minutes to compile; this one has no post-quantum key \
              exchange"
)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = ring::default_provider();
    // The default prefers a curve that is slow in `ring`.
    provider.kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    provider.cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(provider)
});

/// Returns the provider for servers outside the cluster, with every suite and curve of this build.
#[expect(deprecated, reason = "as for `PROVIDER`")]
pub(crate) fn full_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

pub(crate) fn provider() -> &'static CryptoProvider {
    &PROVIDER
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    PROVIDER.signature_verification_algorithms
}

/// A verifier that checks the handshake signature and the chain length, but not the issuer.
#[derive(Debug, Default)]
struct AnyIssuer {
    /// The acceptable issuers, sent to the client as a hint for choosing its certificate.
    issuer_hints: Vec<DistinguishedName>,
}

impl AnyIssuer {
    fn check(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        if intermediates.len() < CHAIN_MAX {
            Ok(())
        } else {
            Err(Error::General(String::from("too many certificates")))
        }
    }
}

fn only_tls13() -> Error {
    Error::General(String::from("only TLS 1.3 is supported"))
}

impl ClientCertVerifier for AnyIssuer {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.issuer_hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::check(intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for AnyIssuer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::check(intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

const TLS13: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// The ALPN offer of an HTTP/1.1 connection.
pub(crate) const HTTP1: &[&str] = &["http/1.1"];

/// The ALPN offer of an HTTP/2 connection. With `h2` alone, a server without HTTP/2 would fail the
/// TLS handshake, and seem unreachable.
pub(crate) const HTTP2: &[&str] = &["h2", "http/1.1"];

pub(crate) fn alpn(protocols: &[&str]) -> Vec<Vec<u8>> {
    protocols
        .iter()
        .map(|protocol| protocol.as_bytes().to_vec())
        .collect()
}

/// Encodes `name` as a distinguished name with only a common name.
fn distinguished_name(name: &str) -> DistinguishedName {
    let value = |tag: u8, value: &[u8]| {
        let length = u8::try_from(value.len()).expect("invariant: the names of tokens are short");
        [&[tag, length], value].concat()
    };
    let pair = [value(0x06, b"\x55\x04\x03"), value(0x0c, name.as_bytes())];
    DistinguishedName::in_sequence(&value(0x31, &value(0x30, &pair.concat())))
}

/// Returns a server configuration that presents the chain which `resolver` selects. A node that
/// knows no CA yet passes its token's join name as `issuer_hint`.
pub(crate) fn server(
    resolver: Arc<dyn ResolvesServerCert>,
    issuer_hint: Option<&str>,
) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER));
    let builder = builder.with_protocol_versions(TLS13);
    let builder = builder.expect("invariant: the provider has suites for TLS 1.3");
    let mut config = builder
        .with_client_cert_verifier(Arc::new(AnyIssuer {
            issuer_hints: issuer_hint.map(distinguished_name).into_iter().collect(),
        }))
        .with_cert_resolver(resolver);
    config.alpn_protocols = alpn(PROTOCOLS);
    // Session resumption would skip the certificate, and saves little on connections that live for
    // hours.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Arc::new(config)
}

/// Returns a client configuration that presents the chain which `resolver` selects, and offers
/// `protocols`.
pub(crate) fn client(
    resolver: Arc<dyn ResolvesClientCert>,
    protocols: &[&str],
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
    let builder = builder.with_protocol_versions(TLS13);
    let builder = builder.expect("invariant: the provider has suites for TLS 1.3");
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyIssuer::default()))
        .with_client_cert_resolver(resolver);
    config.alpn_protocols = alpn(protocols);
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Converts a PKCS #8 private key into a rustls signing key.
pub(crate) fn signing_key(secret: Vec<u8>) -> Option<Arc<dyn rustls::sign::SigningKey>> {
    let secret = rustls_pki_types::PrivatePkcs8KeyDer::from(secret).into();
    ring::sign::any_supported_type(&secret).ok()
}
