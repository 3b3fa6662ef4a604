//! [`Secured`]: TLS over any network.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use async_trait::async_trait;
use clusterkit_core::id::TokenId;
use clusterkit_core::security::{Authority, KeyProof, Proof, Signer};
use clusterkit_core::time::UnixMillis;
use clusterkit_http::net::{Arrival, BoxStream, Destination, Expect, Listener, Network, Peeked};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::NodeKey;
use crate::chain::{self, Anchors};
use crate::config;
use crate::error::KeyError;
use crate::handshakes::Handshakes;
use crate::own::OwnCertificate;
use crate::token::{JOIN_NAMES, join_name};

/// The first byte of every TLS connection. No request of HTTP begins with it.
const TLS: &[u8] = &[0x16];

/// How long a connection waits to learn the addresses of a member.
const LOOKUP_LIMIT: Duration = Duration::from_millis(20);

/// The name that members ask for.
const MEMBER_NAME: &str = "member.clusterkit";

/// Decides whose keys count.
pub trait Authenticator: Debug + Send + Sync + 'static {
    /// Returns the keys whose signatures count now.
    fn anchors(&self) -> Anchors;

    /// Returns the present time.
    fn now(&self) -> UnixMillis;

    /// Updates what the node shows, before it greets a caller. Does nothing by default.
    fn refresh(&self) {}

    /// Takes note of an authority that a token has introduced to this node.
    fn introduced(&self, authority: Authority);

    /// Decides whether a request may be sent to the holder of this key.
    ///
    /// # Errors
    /// The reason why not.
    fn accept(&self, proof: &KeyProof, expect: Expect) -> Result<(), String>;
}

/// The key of a node, with the certificates that it shows at the moment.
pub struct Keyring {
    key: Arc<dyn SigningKey>,
    shown: ArcSwap<Chains>,
    /// What callers see that ask for neither a member nor a token.
    to_clients: ArcSwapOption<CertifiedKey>,
}

/// What a node shows to the other end of its connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "nodes build it")]
pub struct Shown {
    /// Its certificate.
    pub certificate: Vec<u8>,
    /// Certificates of its signers, for readers that do not have them.
    pub more: Vec<Vec<u8>>,
    /// For the holders of tokens: the certificate of the authority, signed with the token.
    pub introductions: Vec<(TokenId, Vec<u8>)>,
    /// The token with which the node looks for its cluster, until it has a certificate of the authority.
    pub token: Option<TokenId>,
}

#[derive(Debug)]
struct Chains {
    own: Arc<CertifiedKey>,
    introduced: BTreeMap<String, Arc<CertifiedKey>>,
    /// The name that the node asks for when it connects.
    asks_for: ServerName<'static>,
}

impl Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").finish_non_exhaustive()
    }
}

impl Keyring {
    /// Returns the keyring of `key`.
    ///
    /// # Errors
    /// [`KeyError::Damaged`].
    pub fn new(key: &NodeKey, shown: &Shown) -> Result<Self, KeyError> {
        let key = config::signing_key(key.secret());
        let key = key.ok_or_else(|| KeyError::Damaged(String::from("rustls refuses it")))?;
        let shown = ArcSwap::from_pointee(Chains::new(&key, shown));
        Ok(Self {
            key,
            shown,
            to_clients: ArcSwapOption::empty(),
        })
    }

    /// Shows `certificate` from now on to browsers and other programs that ask for neither a member nor a token. Open
    /// connections stay.
    pub fn show_to_clients(&self, certificate: OwnCertificate) {
        self.to_clients.store(Some(certificate.0));
    }

    /// Sets what the node shows from now on. Open connections stay.
    pub fn show(&self, shown: &Shown) {
        self.shown.store(Arc::new(Chains::new(&self.key, shown)));
    }
}

impl Chains {
    fn new(key: &Arc<dyn SigningKey>, shown: &Shown) -> Self {
        let certified = |more: &[Vec<u8>]| {
            let chain = [&shown.certificate].into_iter().chain(more);
            let chain = chain.map(|it| CertificateDer::from(it.clone()));
            Arc::new(CertifiedKey::new(chain.collect(), Arc::clone(key)))
        };
        let own = certified(&shown.more);
        let introduced = shown.introductions.iter().map(|(token, introduction)| {
            let chain = [introduction].into_iter().chain(&shown.more);
            let chain = certified(&chain.cloned().collect::<Vec<_>>());
            (join_name(token), chain)
        });
        let name = shown
            .token
            .as_ref()
            .map_or_else(|| MEMBER_NAME.to_owned(), join_name);
        Self {
            introduced: introduced.collect(),
            own,
            asks_for: name
                .try_into()
                .expect("invariant: the names of this module are valid"),
        }
    }
}

impl ResolvesServerCert for Keyring {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let shown = self.shown.load();
        let asked = hello.server_name();
        if let Some(introduced) = asked.and_then(|name| shown.introduced.get(name)) {
            return Some(Arc::clone(introduced));
        }
        let of_cluster = |name: &str| name == MEMBER_NAME || name.ends_with(JOIN_NAMES);
        let to_clients = self.to_clients.load_full();
        let to_clients = to_clients.filter(|_| !asked.is_some_and(of_cluster));
        Some(to_clients.unwrap_or_else(|| Arc::clone(&shown.own)))
    }
}

impl ResolvesClientCert for Keyring {
    fn resolve(&self, signers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let shown = self.shown.load();
        // A node that has just started knows no authority. It names its token.
        let knows = |name: &str| signers.iter().any(|it| it.ends_with(name.as_bytes()));
        let mut introduced = shown.introduced.iter();
        let introduced = introduced.find(|(name, _)| knows(name));
        Some(Arc::clone(
            introduced.map_or(&shown.own, |(_, chain)| chain),
        ))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// TLS over another network. Both ends show certificates; [`Authenticator`] decides whose count.
///
/// Callers without TLS are let in, with [`Proof::Plain`]: the server decides what they may do.
#[derive(Clone)]
pub struct Secured {
    network: Arc<dyn Network>,
    keyring: Arc<Keyring>,
    authenticator: Arc<dyn Authenticator>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    handshakes: Arc<Handshakes>,
}

impl Debug for Secured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Secured").field(&self.network).finish()
    }
}

impl Secured {
    /// Returns TLS over `network`.
    #[must_use]
    pub fn over(
        network: Arc<dyn Network>,
        keyring: Arc<Keyring>,
        authenticator: Arc<dyn Authenticator>,
    ) -> Self {
        let asks_for = keyring.shown.load().asks_for.clone();
        let asks_for = asks_for.to_str();
        let token = (asks_for != MEMBER_NAME).then_some(&*asks_for);
        Self {
            network,
            acceptor: config::server(Arc::<Keyring>::clone(&keyring), token).into(),
            connector: config::client(Arc::<Keyring>::clone(&keyring)).into(),
            keyring,
            authenticator,
            handshakes: Arc::default(),
        }
    }

    /// Reads what the other end has shown. If it `learns`, this end knows the authority from then on that a token introduces
    /// there.
    fn read(&self, chain: Option<&[CertificateDer<'_>]>, learns: bool) -> io::Result<Proof> {
        let Some(chain) = chain.filter(|chain| !chain.is_empty()) else {
            return Ok(Proof::Anonymous);
        };
        let authenticator = &self.authenticator;
        let read = || {
            let proof = chain::read(chain, &authenticator.anchors(), authenticator.now());
            proof.ok_or_else(|| io::Error::other("the other end shows no certificate"))
        };
        let proof = read()?;
        if let (Some(Signer::Token(_)), Some(introduction)) = (proof.signer, chain.get(1))
            && let Some(authority) = chain::authority(introduction).filter(|_| learns)
        {
            authenticator.introduced(authority);
            // The token does not count any more once this node is a member, but the connection may live on.
            return read().map(Proof::Key);
        }
        Ok(Proof::Key(proof))
    }

    async fn greet(self, arrival: Arrival) -> io::Result<(BoxStream, Proof)> {
        let address = arrival.address.ip();
        let (stream, _) = arrival.greet.await?;
        let mut stream = Peeked::new(stream);
        if !stream.begins_with(TLS).await? {
            return Ok((Box::new(stream), Proof::Plain));
        }
        self.handshakes.begin(address).await?;
        self.authenticator.refresh();
        let stream = self.acceptor.accept(stream).await?;
        // Only the first caller can introduce an authority: others might have an old token.
        let learns = self.authenticator.anchors().authorities.is_empty();
        let proof = self.read(stream.get_ref().1.peer_certificates(), learns)?;
        if let Proof::Key(proof) = &proof
            && self.authenticator.accept(proof, Expect::Any).is_ok()
        {
            self.handshakes.remember(address);
        }
        Ok((Box::new(stream), proof))
    }
}

#[async_trait]
impl Network for Secured {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let (stream, _) = self.network.connect(to).await?;
        let name = self.keyring.shown.load().asks_for.clone();
        let stream = self.connector.connect(name, stream).await;
        let stream = stream.map_err(|error| {
            let text = format!(
                "the other end does not speak TLS as nodes of a secured cluster do: {error}"
            );
            io::Error::new(error.kind(), text)
        })?;
        let proof = self.read(stream.get_ref().1.peer_certificates(), true)?;
        if let Proof::Key(proof) = &proof {
            let accepted = self.authenticator.accept(proof, to.expect);
            accepted.map_err(|reason| io::Error::new(io::ErrorKind::PermissionDenied, reason))?;
        }
        if matches!(to.expect, Expect::Member(_)) {
            // After a restart, members are known before they connect to this node.
            let found = timeout(LOOKUP_LIMIT, self.network.resolve(to.host)).await;
            for address in found.ok().and_then(Result::ok).unwrap_or_default() {
                self.handshakes.remember(address);
            }
        }
        Ok((Box::new(stream), proof))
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
    network: Secured,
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
            greet: Box::pin(self.network.clone().greet(arrival)),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use clusterkit_core::id::{ClusterId, KeyId, LogIndex, RaftId};
    use clusterkit_core::security::{Claim, Grant};
    use clusterkit_http::net::TcpNetwork;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::certificate::{AuthorityKey, MemberCertificate, introduce};
    use crate::token::Token;

    const NOW: UnixMillis = UnixMillis(1_800_000_000_000);
    const WEEK: Duration = Duration::from_secs(7 * 86_400);
    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    /// Trusts a list of keys, and expects a signature.
    #[derive(Debug)]
    struct Trusts(Anchors, Mutex<Vec<KeyProof>>, Mutex<Vec<KeyId>>);

    impl Authenticator for Trusts {
        fn anchors(&self) -> Anchors {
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
                .signer
                .map(|_| ())
                .ok_or_else(|| String::from("a stranger"))
        }
    }

    fn network(key: &NodeKey, shown: &Shown, anchors: Anchors) -> Secured {
        let keyring = Arc::new(Keyring::new(key, shown).unwrap());
        Secured::over(
            TcpNetwork::shared(),
            keyring,
            Arc::new(Trusts(anchors, Mutex::default(), Mutex::default())),
        )
    }

    /// Connects `client` to `server`. Returns what both know of each other.
    async fn meet(client: &Secured, server: &Secured) -> io::Result<(Proof, Proof)> {
        let listener = server.bind("127.0.0.1", 0).await?;
        let to = Destination {
            host: "127.0.0.1",
            port: listener.local_addr()?.port(),
            expect: Expect::Any,
        };
        let serving = async {
            let (mut stream, proof) = listener.accept().await?.greet.await?;
            let mut received = String::new();
            stream.read_to_string(&mut received).await?;
            io::Result::Ok((received, proof))
        };
        let asking = async {
            let (mut stream, proof) = client.connect(&to).await?;
            stream.write_all(b"hello").await?;
            stream.shutdown().await?;
            io::Result::Ok(proof)
        };
        let (served, asked) = tokio::join!(serving, asking);
        let server = asked?;
        let (received, client) = served?;
        assert_eq!(received, "hello");
        Ok((client, server))
    }

    #[tokio::test]
    async fn a_token_introduces_a_new_node_and_the_cluster_to_each_other() {
        let authority = AuthorityKey::new(NodeKey::generate().unwrap(), CLUSTER);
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
        let shown = Shown {
            certificate,
            introductions: vec![(token.id(), introduction)],
            ..Shown::default()
        };
        let anchors = Anchors {
            authorities: vec![record],
            tokens: vec![token.id()],
        };
        let inside = network(&member, &shown, anchors.clone());

        let joins_with = |token: &Token| {
            let key = NodeKey::generate().unwrap();
            let shown = Shown {
                certificate: key.certificate_by(token, NOW).unwrap(),
                token: Some(token.id()),
                ..Shown::default()
            };
            let anchors = Anchors {
                authorities: Vec::new(),
                tokens: vec![token.id()],
            };
            (key.id(), network(&key, &shown, anchors))
        };
        let (key, joining) = joins_with(&token);
        let (client, server) = meet(&joining, &inside).await.unwrap();
        let signer = Some(Signer::Token(token.id()));
        assert_eq!(
            client,
            Proof::Key(KeyProof {
                key,
                claim: None,
                signer
            })
        );
        let known = KeyProof {
            key: member.id(),
            claim: Some(claim),
            signer,
        };
        assert_eq!(server, Proof::Key(known));
        // The new node recognises a member that calls it, too.
        let (client, _) = meet(&inside, &joining).await.unwrap();
        assert_eq!(client, Proof::Key(known));

        // Members know each other by the authority.
        let signer = Some(Signer::Authority(authority.key().id()));
        let known = Proof::Key(KeyProof { signer, ..known });
        assert_eq!(
            meet(&inside, &inside).await.unwrap(),
            (known.clone(), known.clone())
        );

        // After the authority was replaced, its holders still recognise the cluster by the old introduction.
        let successor = AuthorityKey::new(NodeKey::generate().unwrap(), CLUSTER);
        let claimed = MemberCertificate {
            public: &member.public(),
            claim,
            hosts: &[],
        };
        let mut renewed = Shown {
            certificate: successor.issue(&claimed, NOW).unwrap(),
            more: vec![successor.signed_by(&authority, NOW, WEEK).unwrap()],
            ..shown.clone()
        };
        let linked = network(&member, &renewed, anchors.clone());
        let (_, server) = meet(&joining, &linked).await.unwrap();
        let introduced = Signer::Token(token.id());
        assert!(matches!(server, Proof::Key(proof) if proof.signer == Some(introduced)));
        // So do members that know only the former authority.
        let (_, server) = meet(&inside, &linked).await.unwrap();
        assert_eq!(server, known);
        renewed.more.clear();
        let refused = meet(&inside, &network(&member, &renewed, anchors)).await;
        assert_eq!(refused.unwrap_err().to_string(), "a stranger");

        // A node that does not know the token cannot pose as the cluster.
        let (_, deceived) = joins_with(&other);
        let refused = meet(&deceived, &inside).await.unwrap_err();
        assert_eq!(refused.to_string(), "a stranger");
        let plain = TcpNetwork::default().bind("127.0.0.1", 0).await.unwrap();
        drop(plain);
    }
}
