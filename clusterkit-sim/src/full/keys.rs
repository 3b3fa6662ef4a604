//! A secured cluster: its nodes share a token, and its operator creates tokens for the clients and
//! rotates the CA.
//!
//! Connections are encrypted as in production, except that the keys come from the seed. Signatures
//! with these keys always have the same length, so the same seed gives the same run.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::ClusterKit;
use clusterkit::admin::{Grant, Overlap, Permission, Token};
use clusterkit_base::net::{BoxStream, Destination, Listener, Network, Proof};
use clusterkit_tls::{NodeKey, TlsNetwork};

use super::net::SimNetwork;
use crate::Rng;
use crate::full::sim_clock::BEGINNING;

/// Number of runs in a thousand with a secured cluster.
const SECURED_PERMILLE: u32 = 250;

/// What the nodes and clients of a secured cluster share.
#[derive(Debug)]
pub(super) struct Keys {
    /// The token with which nodes join.
    pub(super) joining: Token,
    /// The token of the clients, once the operator has made it.
    clients: Mutex<Option<Token>>,
    /// The number of steps that the operator has completed.
    done: AtomicU32,
    /// When the operator rotates the CA, and for how long the previous one is still trusted.
    replaces: (Duration, Duration),
}

/// The work of the operator, in this order.
const STEPS: [Step; 3] = [Step::Token, Step::Authority, Step::Token];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Token,
    Authority,
}

impl Keys {
    /// Decides at random whether the cluster of a run is secured, and returns its keys if it is.
    pub(super) fn draw(mut rng: Rng) -> Option<Self> {
        if !rng.chance(SECURED_PERMILLE) {
            return None;
        }
        let seconds = |from, to| Duration::from_secs(from)..=Duration::from_secs(to);
        Some(Self {
            joining: Token::from_seed(Grant::Join, seed(&mut rng)),
            clients: Mutex::default(),
            done: AtomicU32::new(0),
            replaces: (rng.duration(seconds(1, 9)), rng.duration(seconds(1, 6))),
        })
    }

    fn of_clients(&self) -> Option<Token> {
        let known = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        known.clone()
    }

    fn next(&self) -> Option<Step> {
        STEPS
            .get(self.done.load(Ordering::Relaxed) as usize)
            .copied()
    }

    /// Returns whether the operator still has to create a token before the clients can rely on
    /// their token.
    pub(super) fn lacks_token(&self) -> bool {
        self.next() == Some(Step::Token)
    }

    /// Returns whether the operator has something to do at `now`. Returns `None` if everything is
    /// done.
    pub(super) fn is_due(&self, now: Duration) -> Option<bool> {
        let due = |step| step == Step::Token || now >= self.replaces.0;
        self.next().map(due)
    }

    /// Takes the next step through `cluster`.
    pub(super) async fn take_step(&self, cluster: ClusterKit, name: String) {
        let admin = cluster.admin();
        let done = self.done.load(Ordering::Relaxed);
        let has_worked = match self.next() {
            Some(Step::Authority) => {
                let overlap = Overlap::For(self.replaces.1);
                admin.rotate_authority(overlap).await.is_ok()
            }
            Some(Step::Token) => {
                let grant = Grant::Use(Permission::Operate);
                let made = admin.create_token(grant, &name).await.ok();
                let has_made = made.is_some();
                if has_made {
                    *self.clients.lock().unwrap_or_else(PoisonError::into_inner) = made;
                }
                has_made
            }
            None => return,
        };
        if has_worked {
            self.done.fetch_max(done + 1, Ordering::Relaxed);
        }
    }
}

/// Returns the seed of a key.
pub(super) fn seed(rng: &mut Rng) -> [u8; 32] {
    let mut seed = [0; 32];
    rng.fill(&mut seed);
    seed
}

/// The network of a client. The port of a secured cluster requires the clients' token.
#[derive(Debug)]
pub(super) struct ClientNetwork {
    pub(super) plain: Arc<SimNetwork>,
    pub(super) keys: Option<Arc<Keys>>,
    /// The port of the cluster. Applications use other ports, without encryption.
    pub(super) port: u16,
    pub(super) seed: [u8; 32],
}

#[async_trait]
impl Network for ClientNetwork {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let Some(keys) = self.keys.as_ref().filter(|_| to.port == self.port) else {
            return self.plain.connect(to).await;
        };
        let token = keys.of_clients();
        let token = token.ok_or_else(|| io::Error::other("there is no token for clients yet"))?;
        let network = Arc::clone(&self.plain);
        let key = NodeKey::from_seed(&self.seed);
        let secured = TlsNetwork::with_token_at(network, &token, &key, BEGINNING);
        secured.map_err(io::Error::other)?.connect(to).await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        self.plain.bind(host, port).await
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.plain.resolve(host).await
    }

    fn is_own(&self, host: &str) -> bool {
        self.plain.is_own(host)
    }

    fn open_file_limit(&self) -> Option<usize> {
        self.plain.open_file_limit()
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        self.plain.address_toward(host, port)
    }
}
