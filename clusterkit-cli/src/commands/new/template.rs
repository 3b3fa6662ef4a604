//! A replicated service that keeps lists of items. Any node accepts any request:
//!
//! - `PUT /lists/{list}/{item}` adds an item, and `DELETE` removes it.
//! - `GET /lists/{list}` returns the items as JSON.
//!
//! A write with the header `Idempotency-Key` is applied once, however often the client repeats it.
//!
//! `clusterkit dev` runs it as a local cluster, and `cargo test` runs the tests at the end of this file.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{self, Path};
use axum::routing::{get, put};
use axum::{Json, Router};
use clusterkit_replica::idempotency::IdempotencyKey;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, Write,
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

/// The data of one partition. It is stored, so give a new field `#[serde(default)]`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Lists {
    items: BTreeMap<String, BTreeSet<String>>,
}

/// A change of the data. Operations are stored too: add variants, but do not change them.
#[derive(Serialize, Deserialize)]
enum Op {
    Add { list: String, item: String },
    Remove { list: String, item: String },
}

impl State for Lists {
    type Op = Op;
    type Answer = ();

    /// Runs on every replica, so it must be deterministic.
    fn apply(&mut self, write: Write<Op>) {
        match write.op {
            Op::Add { list, item } => {
                self.items.entry(list).or_default().insert(item);
            }
            Op::Remove { list, item } => {
                if let Some(items) = self.items.get_mut(&list) {
                    items.remove(&item);
                }
            }
        }
    }

    /// Lets the scrub and `clusterkit verify` compare the replicas. The data must not have a `HashMap` or a `HashSet`.
    fn canonical(&self) -> Option<impl Serialize> {
        Some(self)
    }
}

type Node = Replica<InMemory<Lists>>;

async fn add(
    node: extract::State<Node>,
    key: OwnedKey,
    id: Option<IdempotencyKey>,
    Path((list, item)): Path<(String, String)>,
) -> Result<(), Error> {
    let op = Op::Add { list, item };
    node.write_once(key.partition(), id, op).await?;
    Ok(())
}

async fn remove(
    node: extract::State<Node>,
    key: OwnedKey,
    id: Option<IdempotencyKey>,
    Path((list, item)): Path<(String, String)>,
) -> Result<(), Error> {
    let op = Op::Remove { list, item };
    node.write_once(key.partition(), id, op).await?;
    Ok(())
}

async fn show(
    node: extract::State<Node>,
    key: OwnedKey,
    Path(list): Path<String>,
) -> Result<Json<BTreeSet<String>>, Error> {
    let find = |lists: &Lists| lists.items.get(&list).cloned().unwrap_or_default();
    Ok(Json(node.read(key.partition(), Fresh::Latest, find).await?))
}

fn routes(node: &Node) -> Router {
    Router::new()
        .route("/lists/{list}", get(show))
        .route("/lists/{list}/{item}", put(add).delete(remove))
        // Forwards each request to the primary of its key: the segment after `/lists/`.
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone())
}

/// Starts a node that serves the routes on the cluster port, where other nodes forward requests to.
async fn start(options: Options) -> Result<Node, Error> {
    let node = Replica::builder(options, InMemory::default())
        .start()
        .await?;
    node.cluster().serve(routes(&node));
    Ok(node)
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    clusterkit::log::exit_code(run_node().await)
}

async fn run_node() -> Result<(), Box<dyn std::error::Error>> {
    let log = clusterkit::log::LogOutput::stdout();
    tracing_subscriber::fmt().with_writer(log.writer()).init();
    let options = Options::from_env()?;
    // Users get a port of their own, because the cluster port also has the operator's endpoints. Listen on 0.0.0.0 to
    // accept them from other machines.
    let port = std::env::var("PORT").unwrap_or_else(|_| String::from("3000"));
    let address = format!("127.0.0.1:{}", port.trim());
    let users = TcpListener::bind(&address).await;
    let users = users.map_err(|error| format!("cannot listen on {address} (PORT): {error}"))?;
    // Closes the connections of clients that have vanished.
    clusterkit::net::keep_alive(&users)?;
    let node = start(options).await?;
    let cluster = node.cluster().clone();
    let stopped = async move { cluster.left().await };
    let server = axum::serve(users, routes(&node)).with_graceful_shutdown(stopped);
    tokio::try_join!(node.run_until_signal(), server.into_future())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clusterkit::client::http::{HttpClient, HttpRequest, Method};
    use clusterkit::{Options, Profile};
    use clusterkit_replica::testing::TestCluster;
    use clusterkit_replica::{InMemory, StoreDefect, check_store};

    use super::{Lists, Op};

    /// Give it a sample of each new operation: serde can write values that it cannot read.
    #[test]
    fn the_operations_and_the_state_read_back() -> Result<(), StoreDefect> {
        let (list, item) = (String::from("shopping"), String::from("milk"));
        let add = |item: &str| Op::Add {
            list: list.clone(),
            item: item.into(),
        };
        let samples = [add(&item), add("tea"), Op::Remove { list, item }];
        check_store(
            |_| Ok(InMemory::<Lists>::default()),
            &samples,
            |lists| lists.items.clone(),
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_list_survives_the_loss_of_its_primary() -> Result<(), Box<dyn std::error::Error>> {
        // The default of a test cluster fails over sooner, but takes a stall of 0.2 s for a failure.
        let start =
            |_, options: Options| super::start(options.partitions(16).profile(Profile::Lan));
        let mut cluster = TestCluster::start_application(3, start).await?;
        let seeds = cluster.running().map(|node| node.address().to_owned());
        let client = clusterkit::client::Client::connect(seeds).await?;
        let http = HttpClient::default();
        let send = async |method, path: &str| {
            let call = client.call(b"shopping").deduplicated();
            let call = call.deadline(Duration::from_secs(60));
            call.send_http(&http, HttpRequest::new(method, path)).await
        };

        send(Method::Put, "/lists/shopping/milk").await?;
        send(Method::Put, "/lists/shopping/tea").await?;
        let primary = cluster.primary(b"shopping").await;
        cluster.kill(primary).await;
        send(Method::Delete, "/lists/shopping/tea").await?;

        let list = send(Method::Get, "/lists/shopping").await?;
        assert_eq!(list.body(), r#"["milk"]"#);
        cluster.shutdown().await;
        Ok(())
    }
}
