//! Measures connection setup between two members, with and without TLS. Both sides run on one
//! thread, without sockets: recently closed sockets would slow down later iterations.
//!
//! `cargo bench -p benches --bench handshakes`
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a benchmark, and criterion's macro emits undocumented items"
)]

use std::future::ready;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use clusterkit_base::net::{Arrival, BoxStream, Destination, Expect, Listener, Network, Proof};
use clusterkit_core::id::{ClusterId, LogIndex, RaftId};
use clusterkit_core::security::{Authority, Claim, KeyProof};
use clusterkit_core::time::UnixMillis;
use clusterkit_tls::{
    Authenticator, CaKey, CertificateChain, Keyring, MemberCertificate, NodeKey, TlsNetwork,
    TrustAnchors,
};
use criterion::{Criterion, criterion_group, criterion_main};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::runtime::Builder;

const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

/// An in-memory network, for one connection at a time.
#[derive(Debug, Default)]
struct Memory(Arc<Mutex<Option<DuplexStream>>>);

#[async_trait]
impl Network for Memory {
    async fn connect(&self, _: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let (near, far) = duplex(1 << 16);
        *self.0.lock().unwrap() = Some(far);
        Ok((Box::new(near), Proof::Plain))
    }

    async fn bind(&self, _: &str, _: u16) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Self(Arc::clone(&self.0))))
    }

    fn is_own(&self, _: &str) -> bool {
        false
    }

    fn address_toward(&self, _: &str, _: u16) -> Option<IpAddr> {
        None
    }
}

#[async_trait]
impl Listener for Memory {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::from(([127, 0, 0, 1], 7)))
    }

    async fn accept(&self) -> io::Result<Arrival> {
        // The client has already connected.
        let stream = self.0.lock().unwrap().take().unwrap();
        let stream: BoxStream = Box::new(stream);
        Ok(Arrival {
            address: self.local_addr()?,
            handshake: Box::pin(ready(Ok((stream, Proof::Plain)))),
        })
    }
}

/// Trusts one CA.
#[derive(Debug)]
struct FixedAnchors(Authority);

impl Authenticator for FixedAnchors {
    fn anchors(&self) -> TrustAnchors {
        TrustAnchors {
            authorities: vec![self.0.clone()],
            tokens: Vec::new(),
        }
    }

    fn now(&self) -> UnixMillis {
        NOW
    }

    fn introduced(&self, _: Authority) {}

    fn accept(&self, proof: &KeyProof, _: Expect) -> Result<(), String> {
        let issuer = proof.issuer.map(drop);
        issuer.ok_or_else(|| String::from("untrusted issuer"))
    }
}

/// Returns the network of a member.
fn secured() -> TlsNetwork {
    let cluster = ClusterId::from_bytes([3; 16]);
    let authority = CaKey::new(NodeKey::generate().unwrap(), cluster);
    let key = NodeKey::generate().unwrap();
    let claim = Claim {
        cluster,
        member: RaftId(7),
        since: LogIndex(9),
    };
    let certificate = MemberCertificate {
        public: &key.public(),
        claim,
        hosts: &["127.0.0.1"],
    };
    let chain = CertificateChain {
        certificate: authority.issue(&certificate, NOW).unwrap(),
        ..CertificateChain::default()
    };
    let record = Authority {
        key: authority.key().id(),
        certificate: authority.certificate(NOW).unwrap().into(),
    };
    let keyring = Arc::new(Keyring::new(&key, &chain).unwrap());
    TlsNetwork::over(
        Arc::new(Memory::default()),
        keyring,
        Arc::new(FixedAnchors(record)),
    )
}

/// Opens a connection over `network`, and sends one byte.
async fn connect_once(network: &dyn Network) -> io::Result<()> {
    let listener = network.bind("127.0.0.1", 0).await?;
    let to = Destination {
        host: "127.0.0.1",
        port: listener.local_addr()?.port(),
        expect: Expect::Any,
    };
    let serving = async {
        let (mut stream, _) = listener.accept().await?.handshake.await?;
        stream.read_u8().await
    };
    let connecting = async {
        let (mut stream, _) = network.connect(&to).await?;
        stream.write_u8(7).await?;
        stream.flush().await?;
        io::Result::Ok(stream)
    };
    let (asked, served) = tokio::join!(biased; connecting, serving);
    asked?;
    served.map(drop)
}

fn connections(criterion: &mut Criterion) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let networks: [(&str, Arc<dyn Network>); 2] = [
        ("plain", Arc::new(Memory::default())),
        ("secured", Arc::new(secured())),
    ];
    let mut group = criterion.benchmark_group("new connection");
    for (name, network) in &networks {
        group.bench_function(*name, |bencher| {
            bencher.iter(|| runtime.block_on(connect_once(&**network)).unwrap());
        });
    }
    group.finish();
}

criterion_group!(benches, connections);
criterion_main!(benches);
