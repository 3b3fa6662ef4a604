//! Tests of nodes that know each other by name, while DNS is late, down or changes.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::error::{JoinError, StartError};
use clusterkit::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};
use clusterkit::options::Environment;
use clusterkit::{ClusterKit, Options};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};

use crate::support::{LIMIT, free_port, wait_until};

#[derive(Clone, Copy, Debug)]
enum Record {
    /// The address 127.0.78.x.
    Host(u8),
    Fails,
    Hangs,
}

/// TCP, with a name server that the test controls.
#[derive(Debug, Default)]
struct Dns {
    records: Mutex<BTreeMap<String, Record>>,
    failures: AtomicUsize,
}

impl Dns {
    fn set(&self, name: &str, record: Record) {
        self.records.lock().unwrap().insert(name.to_owned(), record);
    }

    /// Lets `name` resolve after some more lookups have failed.
    async fn publish_late(&self, name: &str, record: Record) {
        let enough = self.failures.load(Ordering::SeqCst) + 4;
        wait_until("lookups fail", || {
            self.failures.load(Ordering::SeqCst) >= enough
        })
        .await;
        self.set(name, record);
    }

    async fn lookup(&self, host: &str) -> io::Result<IpAddr> {
        let record = self.records.lock().unwrap().get(host).copied();
        match record {
            Some(Record::Host(last)) => Ok([127, 0, 78, last].into()),
            Some(Record::Hangs) => pending().await,
            Some(Record::Fails) | None => host.parse().map_err(|_| {
                self.failures.fetch_add(1, Ordering::SeqCst);
                io::Error::other("temporary failure in name resolution")
            }),
        }
    }

    /// Returns the options of the node that others know as `name:port`.
    fn options(self: &Arc<Self>, name: &str, listen: &str, port: u16, dir: &Path) -> Options {
        let mut environment = Environment::default();
        environment.network = Arc::<Self>::clone(self);
        Options::new(name, format!("{listen}:{port}"))
            .advertise(format!("{name}:{port}"))
            .data_dir(dir.join(name))
            .partitions(4)
            .environment(environment)
    }
}

#[async_trait]
impl Network for Dns {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let host = &self.lookup(to.host).await?.to_string();
        TcpNetwork::default()
            .connect(&Destination { host, ..*to })
            .await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        let host = self.lookup(host).await?.to_string();
        TcpNetwork::default().bind(&host, port).await
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        Ok(vec![self.lookup(host).await?])
    }

    fn is_own(&self, _: &str) -> bool {
        true
    }

    fn address_toward(&self, _: &str, _: u16) -> Option<IpAddr> {
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connections_use_the_last_good_address_while_dns_fails_or_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let dns = Arc::new(Dns::default());
    dns.set("one", Record::Host(1));
    let options = dns.options("one", "127.0.78.1", port, dir.path());
    let network = options.validate().unwrap().network();
    let node = ClusterKit::start(options).await.unwrap();
    let address = format!("one:{port}");
    for record in [Record::Host(1), Record::Fails, Record::Hangs] {
        dns.set("one", record);
        // Keep going for longer than the result of a lookup is cached.
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        for _ in 0..8 {
            ticks.tick().await;
            let client = HttpClient::over(Arc::clone(&network), ClientLimits::default());
            let response = client.send(&address, HttpRequest::get("/health")).await;
            assert_eq!(response.unwrap().status(), 200, "{record:?}");
        }
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_name_resolves_late_joins_and_returns_at_another_address() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let dns = Arc::new(Dns::default());
    let options = |name, listen| dns.options(name, listen, port, dir.path());
    let second = |listen| options("two", listen).join(format!("one:{port}"));

    // The name on which the node listens resolves late.
    let starting = ClusterKit::start(options("one", "one"));
    let (one, ()) = tokio::join!(starting, dns.publish_late("one", Record::Host(1)));
    let one = one.unwrap();

    let impatient = second("127.0.78.2").join_timeout(Duration::from_secs(1));
    let error = ClusterKit::start(impatient).await.unwrap_err();
    let is_join = matches!(
        error,
        StartError::Join(JoinError::Unverified { .. } | JoinError::Timeout { .. })
    );
    assert!(is_join, "{error:?}");

    // The name at which the leader calls the node back resolves late.
    let starting = ClusterKit::start(second("127.0.78.2"));
    let (two, ()) = tokio::join!(starting, dns.publish_late("two", Record::Host(2)));
    let two = two.unwrap();
    two.wait_ready(LIMIT).await.unwrap();
    two.shutdown().await;
    drop(two);

    dns.set("two", Record::Fails);
    let two = ClusterKit::start(second("127.0.78.3")).await.unwrap();
    assert!(!two.is_ready());
    dns.set("two", Record::Host(3));
    two.wait_ready(LIMIT).await.unwrap();

    tokio::join!(one.shutdown(), two.shutdown());
}
