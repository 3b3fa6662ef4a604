//! [`TlsNetwork`]: mutual TLS over any network, and the [`Keyring`] that selects the chain to
//! present to each peer.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use async_trait::async_trait;
use clusterkit_base::net::{Arrival, BoxStream, Destination, Expect, Listener, Network, Peeked};
use clusterkit_core::id::TokenId;
use clusterkit_core::security::{Authority, Issuer, KeyProof, Proof};
use clusterkit_core::time::UnixMillis;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::NodeKey;
use crate::chain::{self, TrustAnchors};
use crate::config;
use crate::error::KeyError;
use crate::external_cert::ExternalCertificate;
use crate::rate_limit::HandshakeLimiter;
use crate::token::{JOIN_NAME_SUFFIX, join_name};

/// The first byte of every TLS connection (the handshake record type). No HTTP request begins with
/// it.
const TLS_HANDSHAKE_RECORD: &[u8] = &[0x16];

/// Timeout for resolving a member's addresses, to exempt them from the handshake rate limit.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(20);

/// The server name (SNI) that members send.
const MEMBER_NAME: &str = "member.clusterkit";

/// Supplies the trust anchors, and decides which peers are acceptable.
pub trait Authenticator: Debug + Send + Sync + 'static {
    /// Returns the current trust anchors.
    fn anchors(&self) -> TrustAnchors;

    /// Returns the current time, for checking validity periods.
    fn now(&self) -> UnixMillis;

    /// Called before each inbound handshake, so that the node can update its certificates. Does
    /// nothing by default.
    fn refresh(&self) {}

    /// Records a CA that this node has learned from a token's cross-signature.
    fn introduced(&self, authority: Authority);

    /// Decides whether a request may be sent to the holder of this key.
    ///
    /// # Errors
    /// The reason for the rejection.
    fn accept(&self, proof: &KeyProof, expect: Expect) -> Result<(), String>;
}

/// A node's private key, and the certificate chains that it currently presents.
pub struct Keyring {
    key: Arc<dyn SigningKey>,
    chains: ArcSwap<Chains>,
    /// The operator-supplied chain, for clients whose SNI is neither the member name nor a join
    /// name.
    external: ArcSwapOption<CertifiedKey>,
}

/// The certificates that a node presents to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it")]
pub struct CertificateChain {
    /// The leaf certificate.
    pub certificate: Vec<u8>,
    /// Intermediate certificates, for verifiers that do not have them.
    pub intermediates: Vec<Vec<u8>>,
    /// For each token, the CA certificate cross-signed by it. Presented to that token's holders.
    pub introductions: Vec<(TokenId, Vec<u8>)>,
    /// The token with which the node joins, until the CA has issued it a certificate.
    pub token: Option<TokenId>,
}

#[derive(Debug)]
struct Chains {
    /// The default chain.
    own: Arc<CertifiedKey>,
    /// The cross-signed chain for each token, by join name.
    introduced: BTreeMap<String, Arc<CertifiedKey>>,
    /// The SNI that this node sends when it connects.
    server_name: ServerName<'static>,
}

impl Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").finish_non_exhaustive()
    }
}

impl Keyring {
    /// Returns a keyring for `key` that presents `chain`.
    ///
    /// # Errors
    /// [`KeyError::Damaged`].
    pub fn new(key: &NodeKey, chain: &CertificateChain) -> Result<Self, KeyError> {
        let key = config::signing_key(key.private_key());
        let key = key.ok_or_else(|| KeyError::Damaged(String::from("rustls rejects it")))?;
        let chains = ArcSwap::from_pointee(Chains::new(&key, chain));
        Ok(Self {
            key,
            chains,
            external: ArcSwapOption::empty(),
        })
    }

    /// Presents `certificate` from now on to browsers and other clients that connect neither as a
    /// member nor with a token. Open connections are unaffected.
    pub fn show_to_clients(&self, certificate: ExternalCertificate) {
        self.external.store(Some(certificate.0));
    }

    /// Returns when the first certificate in the chain of [`Self::show_to_clients`] expires.
    #[must_use]
    pub fn external_expiry(&self) -> Option<UnixMillis> {
        self.external
            .load()
            .as_ref()?
            .cert
            .iter()
            .filter_map(chain::expiry)
            .min()
    }

    /// Replaces the certificates that the node presents. Open connections are unaffected.
    pub fn show(&self, chain: &CertificateChain) {
        self.chains.store(Arc::new(Chains::new(&self.key, chain)));
    }
}

impl Chains {
    fn new(key: &Arc<dyn SigningKey>, chain: &CertificateChain) -> Self {
        let certified = |intermediates: &[Vec<u8>]| {
            let chain = [&chain.certificate].into_iter().chain(intermediates);
            let chain = chain.map(|der| CertificateDer::from(der.clone()));
            Arc::new(CertifiedKey::new(chain.collect(), Arc::clone(key)))
        };
        let own = certified(&chain.intermediates);
        let introduced = chain.introductions.iter().map(|(token, introduction)| {
            let chain = [introduction].into_iter().chain(&chain.intermediates);
            let chain = certified(&chain.cloned().collect::<Vec<_>>());
            (join_name(token), chain)
        });
        let name = chain
            .token
            .as_ref()
            .map_or_else(|| MEMBER_NAME.to_owned(), join_name);
        Self {
            introduced: introduced.collect(),
            own,
            server_name: name
                .try_into()
                .expect("invariant: the names of this module are valid"),
        }
    }
}

impl ResolvesServerCert for Keyring {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let chains = self.chains.load();
        let sni = hello.server_name();
        if let Some(introduced) = sni.and_then(|name| chains.introduced.get(name)) {
            return Some(Arc::clone(introduced));
        }
        let of_cluster = |name: &str| name == MEMBER_NAME || name.ends_with(JOIN_NAME_SUFFIX);
        let external = self.external.load_full();
        let external = external.filter(|_| !sni.is_some_and(of_cluster));
        Some(external.unwrap_or_else(|| Arc::clone(&chains.own)))
    }
}

impl ResolvesClientCert for Keyring {
    fn resolve(&self, issuer_hints: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let chains = self.chains.load();
        // A joining node knows no CA yet, and sends its token's join name as the issuer hint.
        let knows = |name: &str| {
            issuer_hints
                .iter()
                .any(|hint| hint.ends_with(name.as_bytes()))
        };
        let mut introduced = chains.introduced.iter();
        let introduced = introduced.find(|(name, _)| knows(name));
        Some(Arc::clone(
            introduced.map_or(&chains.own, |(_, chain)| chain),
        ))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Mutual TLS over another network. Both sides present certificates; the [`Authenticator`] decides
/// which are trusted.
///
/// Plaintext connections are accepted with [`Proof::Plain`]: the server decides what they may do.
#[derive(Clone)]
pub struct TlsNetwork {
    network: Arc<dyn Network>,
    keyring: Arc<Keyring>,
    authenticator: Arc<dyn Authenticator>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    http2_connector: TlsConnector,
    limiter: Arc<HandshakeLimiter>,
}

impl Debug for TlsNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsNetwork").field(&self.network).finish()
    }
}

impl TlsNetwork {
    /// Returns TLS over `network`.
    #[must_use]
    pub fn over(
        network: Arc<dyn Network>,
        keyring: Arc<Keyring>,
        authenticator: Arc<dyn Authenticator>,
    ) -> Self {
        let server_name = keyring.chains.load().server_name.clone();
        let server_name = server_name.to_str();
        let token = if server_name != MEMBER_NAME {
            Some(&*server_name)
        } else {
            None
        };
        Self {
            network,
            acceptor: config::server(Arc::<Keyring>::clone(&keyring), token).into(),
            connector: config::client(Arc::<Keyring>::clone(&keyring), config::HTTP1).into(),
            http2_connector: config::client(Arc::<Keyring>::clone(&keyring), config::HTTP2).into(),
            keyring,
            authenticator,
            limiter: Arc::default(),
        }
    }

    /// Verifies the peer's chain. With `learn_ca`, a CA in it that a token has cross-signed is
    /// passed to the authenticator.
    fn verify(&self, chain: Option<&[CertificateDer<'_>]>, learn_ca: bool) -> io::Result<Proof> {
        let Some(chain) = chain.filter(|chain| !chain.is_empty()) else {
            return Ok(Proof::Anonymous);
        };
        let authenticator = &self.authenticator;
        let verify = || {
            let proof = chain::verify(chain, &authenticator.anchors(), authenticator.now());
            proof.ok_or_else(|| io::Error::other("the peer's certificate cannot be parsed"))
        };
        let proof = verify()?;
        if let (Some(Issuer::Token(_)), Some(introduction)) = (proof.issuer, chain.get(1))
            && let Some(authority) = chain::authority(introduction).filter(|_| learn_ca)
        {
            authenticator.introduced(authority);
            // Verify again against the CA: the token is no longer trusted once this node is a
            // member, and the connection may outlive that.
            return verify().map(Proof::Key);
        }
        Ok(Proof::Key(proof))
    }

    /// Connects, and runs the client side of the handshake.
    async fn open(
        &self,
        to: &Destination<'_>,
        connector: &TlsConnector,
    ) -> io::Result<(BoxStream, Proof)> {
        let (stream, _) = self.network.connect(to).await?;
        let name = self.keyring.chains.load().server_name.clone();
        let stream = connector.connect(name, stream).await;
        let stream = stream.map_err(|error| {
            let text = format!(
                "TLS handshake failed; the peer may not be a node of a secured cluster: {error}"
            );
            io::Error::new(error.kind(), text)
        })?;
        let proof = self.verify(stream.get_ref().1.peer_certificates(), true)?;
        if let Proof::Key(proof) = &proof {
            let accepted = self.authenticator.accept(proof, to.expect);
            accepted.map_err(|reason| io::Error::new(io::ErrorKind::PermissionDenied, reason))?;
        }
        if matches!(to.expect, Expect::Member(_)) {
            // After a restart, this exempts members from the rate limit before they connect to this
            // node.
            let found = timeout(RESOLVE_TIMEOUT, self.network.resolve(to.host)).await;
            for address in found.ok().and_then(Result::ok).unwrap_or_default() {
                self.limiter.exempt(address);
            }
        }
        Ok((Box::new(stream), proof))
    }

    /// Runs the server side of the handshake, unless the caller speaks plaintext.
    async fn handshake(self, arrival: Arrival) -> io::Result<(BoxStream, Proof)> {
        let address = arrival.address.ip();
        let (stream, _) = arrival.handshake.await?;
        let mut stream = Peeked::new(stream);
        if !stream.begins_with(TLS_HANDSHAKE_RECORD).await? {
            return Ok((Box::new(stream), Proof::Plain));
        }
        self.limiter.acquire(address).await?;
        self.authenticator.refresh();
        let stream = self.acceptor.accept(stream).await?;
        // Only the first caller may introduce a CA: later ones might hold an old token.
        let learn_ca = self.authenticator.anchors().authorities.is_empty();
        let proof = self.verify(stream.get_ref().1.peer_certificates(), learn_ca)?;
        if let Proof::Key(proof) = &proof
            && self.authenticator.accept(proof, Expect::Any).is_ok()
        {
            self.limiter.exempt(address);
        }
        Ok((Box::new(stream), proof))
    }
}

#[async_trait]
impl Network for TlsNetwork {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.open(to, &self.connector).await
    }

    async fn connect_http2(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.open(to, &self.http2_connector).await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        let listener = self.network.bind(host, port).await?;
        let network = self.clone();
        Ok(Box::new(SecuredListener { listener, network }))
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

#[derive(Debug)]
struct SecuredListener {
    listener: Box<dyn Listener>,
    network: TlsNetwork,
}

#[async_trait]
impl Listener for SecuredListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let arrival = self.listener.accept().await?;
        Ok(Arrival {
            address: arrival.address,
            handshake: Box::pin(self.network.clone().handshake(arrival)),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Mutex;

    use clusterkit_base::net::TcpNetwork;
    use clusterkit_core::id::{ClusterId, KeyId, LogIndex, RaftId};
    use clusterkit_core::security::{Claim, Grant};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::certificate::{CaKey, MemberCertificate, introduce};
    use crate::token::Token;

    const NOW: UnixMillis = UnixMillis(1_800_000_000_000);
    const WEEK: Duration = Duration::from_secs(7 * 86_400);
    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    /// Has fixed trust anchors, and accepts any chain that leads to one.
    #[derive(Debug)]
    struct FixedAnchors(TrustAnchors, Mutex<Vec<KeyProof>>, Mutex<Vec<KeyId>>);

    impl Authenticator for FixedAnchors {
        fn anchors(&self) -> TrustAnchors {
            self.0.clone()
        }

        fn now(&self) -> UnixMillis {
            NOW
        }

        fn introduced(&self, authority: Authority) {
            self.2.lock().unwrap().push(authority.key);
        }

        fn accept(&self, proof: &KeyProof, _: Expect) -> Result<(), String> {
            self.1.lock().unwrap().push(*proof);
            proof
                .issuer
                .map(|_| ())
                .ok_or_else(|| String::from("untrusted issuer"))
        }
    }

    fn network(key: &NodeKey, chain: &CertificateChain, anchors: TrustAnchors) -> TlsNetwork {
        let keyring = Arc::new(Keyring::new(key, chain).unwrap());
        TlsNetwork::over(
            TcpNetwork::shared(),
            keyring,
            Arc::new(FixedAnchors(anchors, Mutex::default(), Mutex::default())),
        )
    }

    /// Connects `client` to `server`. Returns the proofs of the client and of the server.
    async fn connect_once(client: &TlsNetwork, server: &TlsNetwork) -> io::Result<(Proof, Proof)> {
        let listener = server.bind("127.0.0.1", 0).await?;
        let to = Destination {
            host: "127.0.0.1",
            port: listener.local_addr()?.port(),
            expect: Expect::Any,
        };
        let serving = async {
            let (mut stream, proof) = listener.accept().await?.handshake.await?;
            let mut received = String::new();
            stream.read_to_string(&mut received).await?;
            io::Result::Ok((received, proof))
        };
        let connecting = async {
            let (mut stream, proof) = client.connect(&to).await?;
            stream.write_all(b"hello").await?;
            stream.shutdown().await?;
            io::Result::Ok(proof)
        };
        let (served, asked) = tokio::join!(serving, connecting);
        let server = asked?;
        let (received, client) = served?;
        assert_eq!(received, "hello");
        Ok((client, server))
    }

    #[tokio::test]
    async fn a_token_introduces_a_new_node_and_the_cluster_to_each_other() {
        let authority = CaKey::new(NodeKey::generate().unwrap(), CLUSTER);
        let [token, other] = [1, 2].map(|_| Token::generate(Grant::Join).unwrap());
        let record = Authority {
            key: authority.key().id(),
            certificate: authority.certificate(NOW).unwrap().into(),
        };
        let member = NodeKey::generate().unwrap();
        let claim = Claim {
            cluster: CLUSTER,
            member: RaftId(7),
            since: LogIndex(9),
        };
        let certificate = authority.issue(
            &MemberCertificate {
                public: &member.public(),
                claim,
                hosts: &["127.0.0.1", "kv-0.kv"],
            },
            NOW,
        );
        let certificate = certificate.unwrap();
        let introduction = introduce(&record, &token, NOW).unwrap();
        let chain = CertificateChain {
            certificate,
            introductions: vec![(token.id(), introduction)],
            ..CertificateChain::default()
        };
        let anchors = TrustAnchors {
            authorities: vec![record],
            tokens: vec![token.id()],
        };
        let inside = network(&member, &chain, anchors.clone());

        let joins_with = |token: &Token| {
            let key = NodeKey::generate().unwrap();
            let chain = CertificateChain {
                certificate: key.certificate_by(token, NOW).unwrap(),
                token: Some(token.id()),
                ..CertificateChain::default()
            };
            let anchors = TrustAnchors {
                authorities: Vec::new(),
                tokens: vec![token.id()],
            };
            (key.id(), network(&key, &chain, anchors))
        };
        let (key, joining) = joins_with(&token);
        let (client, server) = connect_once(&joining, &inside).await.unwrap();
        let issuer = Some(Issuer::Token(token.id()));
        assert_eq!(
            client,
            Proof::Key(KeyProof {
                key,
                claim: None,
                issuer
            })
        );
        let known = KeyProof {
            key: member.id(),
            claim: Some(claim),
            issuer,
        };
        assert_eq!(server, Proof::Key(known));
        // The joining node also authenticates a member that connects to it.
        let (client, _) = connect_once(&inside, &joining).await.unwrap();
        assert_eq!(client, Proof::Key(known));

        // Members authenticate each other through the CA.
        let issuer = Some(Issuer::Authority(authority.key().id()));
        let known = Proof::Key(KeyProof { issuer, ..known });
        assert_eq!(
            connect_once(&inside, &inside).await.unwrap(),
            (known.clone(), known.clone())
        );

        // After a CA rotation, token holders still authenticate the cluster through the old
        // introduction.
        let successor = CaKey::new(NodeKey::generate().unwrap(), CLUSTER);
        let claimed = MemberCertificate {
            public: &member.public(),
            claim,
            hosts: &[],
        };
        let mut renewed = CertificateChain {
            certificate: successor.issue(&claimed, NOW).unwrap(),
            intermediates: vec![successor.cross_sign(&authority, NOW, WEEK).unwrap()],
            ..chain.clone()
        };
        let linked = network(&member, &renewed, anchors.clone());
        let (_, server) = connect_once(&joining, &linked).await.unwrap();
        let introduced = Issuer::Token(token.id());
        assert_matches!(server, Proof::Key(proof) if proof.issuer == Some(introduced));
        // So do members that trust only the previous CA.
        let (_, server) = connect_once(&inside, &linked).await.unwrap();
        assert_eq!(server, known);
        renewed.intermediates.clear();
        let refused = connect_once(&inside, &network(&member, &renewed, anchors)).await;
        assert_eq!(refused.unwrap_err().to_string(), "untrusted issuer");

        // A node that does not know the token cannot impersonate the cluster.
        let (_, deceived) = joins_with(&other);
        let refused = connect_once(&deceived, &inside).await.unwrap_err();
        assert_eq!(refused.to_string(), "untrusted issuer");
        let plain = TcpNetwork::default().bind("127.0.0.1", 0).await.unwrap();
        drop(plain);
    }
}
