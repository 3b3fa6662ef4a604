//! Typed calls of several callers, and through a proxy.

use std::time::Duration;

use clusterkit::admin::{Grant, Permission, Token};
use clusterkit::client::Client;
use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::testing::ReservedPort;
use clusterkit_replica::typed::TypedCommand;
use clusterkit_replica::{Error, InMemory, Options, Replica};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::faulty::until;
use crate::tally::{Op, P, Tally, cluster};

const LIMIT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl TypedCommand for Add {
    const NAME: &str = "add";
    type Answer = u64;
}

async fn start(options: Options) -> Result<Replica<InMemory<Tally>>, Error> {
    Replica::builder(options, InMemory::default())
        .calls(|calls| calls.command_with(|Add(amount)| Ok(Op::Add(amount)), |sum| sum))
        .start()
        .await
}

/// Adds 1 with the request id `id`, and returns the sum.
async fn add_json(client: &HttpClient, address: &str, partition: u32, id: &str) -> u64 {
    let request = HttpRequest::post(format!("/v1/calls/add?partition={partition}"));
    let request = request.header("idempotency-key", id).body("1");
    let mut sum = None;
    until("the call succeeds", async || {
        let response = client.send(address, request.clone()).await;
        sum = response.unwrap().json(address).ok();
        sum.is_some()
    })
    .await;
    sum.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_belongs_to_the_name_of_its_token() {
    let token = Token::generate(Grant::Join).unwrap().to_string();
    let cluster = cluster(2, move |_, options| start(options.token(&token))).await;
    let admin = cluster.node(1).admin();
    for (name, sum) in [("ann", 1), ("bob", 3), ("ann+2", 1)] {
        let token = admin.create_token(Grant::Use(Permission::Data), name).await;
        let client = Client::builder([cluster.node(1).address()]).wait_for_seeds(LIMIT);
        let client = client.token(&token.unwrap().to_string()).unwrap();
        let client = client.call_deadline(LIMIT).connect().await.unwrap();
        for node in cluster.running() {
            assert_eq!(add_json(client.http(), node.address(), P.0, "a").await, sum);
            let call = client.typed().partition(P).request_id("b");
            assert_eq!(call.write(&Add(1)).await, Ok(sum + 1));
        }
    }
    cluster.shutdown().await;
}

/// Forwards requests to `upstream` without their `upgrade` header, as nginx does by default.
async fn proxy(listener: TcpListener, upstream: String) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let Ok(node) = TcpStream::connect(&upstream).await else {
            continue;
        };
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_node, mut to_node) = node.into_split();
        connections.spawn(async move { copy(&mut from_node, &mut to_client).await.map(drop) });
        connections.spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while let length @ 1.. = from_client.read(&mut buffer).await? {
                let mut windows = buffer[..length].windows(10);
                if let Some(start) = windows.position(|text| text == b"\r\nupgrade:") {
                    buffer[start + 2] = b'x';
                }
                to_node.write_all(&buffer[..length]).await?;
            }
            Ok(())
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_calls_pass_a_proxy_that_refuses_upgrades_and_a_client_names_it() {
    let ports = [ReservedPort::any(), ReservedPort::any()];
    let mut proxies = JoinSet::new();
    let mut addresses = Vec::new();
    for port in &ports {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        proxies.spawn(proxy(listener, port.address()));
    }
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut nodes = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let options = Options::new(format!("node-{index}"), port.address())
            .advertise(&addresses[index])
            .data_dir(directories[index].path())
            .partitions(4);
        let options = addresses[..index].iter().fold(options, Options::join);
        nodes.push(start(options).await.unwrap());
    }
    let http = HttpClient::default();
    for partition in 0..4 {
        for (sum, address) in (1..).zip(&addresses) {
            assert_eq!(add_json(&http, address, partition, address).await, sum);
        }
    }
    let client = Client::builder(addresses).call_deadline(Duration::from_secs(2));
    let client = client.connect().await.unwrap();
    let error = client
        .typed()
        .partition(P)
        .write(&Add(1))
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("a proxy refuses the upgrade"),
        "{error}"
    );
    for node in nodes {
        node.shutdown().await;
    }
}
