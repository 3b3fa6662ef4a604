//! [`EtcdSource`] follows the topology while etcd's members fail, and through the nodes when it is
//! too large.

use std::io;
use std::sync::Arc;

use clusterkit_base::net::{Arrival, Network, Proof, TcpNetwork};
use clusterkit_client::{Grant, Permission, Token, TopologySource};
use clusterkit_core::topology::Topology;
use clusterkit_etcd::{Etcd, EtcdSource};
use clusterkit_tls::TlsNetwork;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::etcd_server::EtcdServer;
use crate::published::{connect_to, document, publish, publish_addresses, reaches, soon, topology};

#[tokio::test]
async fn a_client_follows_through_a_frozen_member_a_compaction_and_a_crash() {
    let mut server = EtcdServer::start(3, &[]).unwrap();
    publish(&server, &topology(1, &[]));
    // The followers come first, so that no step waits for an election.
    let leader = server.leader().unwrap();
    let [first, second] = [1, 2].map(|offset| (leader + offset) % 3);
    let endpoints = [first, second, leader].map(|member| server.endpoint(member));
    let etcd = Etcd::new(endpoints.join(","));
    let client = connect_to(EtcdSource::new(&etcd, "test").unwrap()).await;
    publish(&server, &topology(2, &[]));
    reaches(&client, 2).await;

    server.pause(first).unwrap();
    publish(&server, &topology(3, &[]));
    publish(&server, &topology(4, &[]));
    server.put("/unrelated", b"1").unwrap();
    server.compact().unwrap();
    reaches(&client, 4).await;

    server.kill(first);
    server.restart(first).unwrap();
    server.kill(second);
    server.leader().unwrap();
    publish(&server, &topology(5, &[]));
    reaches(&client, 5).await;

    // A new client connects although its first endpoint is down.
    let etcd = Etcd::new(endpoints[1..].join(","));
    let client = connect_to(EtcdSource::new(&etcd, "test").unwrap()).await;
    assert_eq!(client.topology().epoch().value(), 5);
}

#[tokio::test]
async fn a_topology_that_is_too_large_comes_from_the_nodes_of_a_secured_cluster() {
    let server = EtcdServer::start(1, &[]).unwrap();
    let token = Token::generate(Grant::Use(Permission::Read)).unwrap();
    let network = TlsNetwork::with_token(TcpNetwork::shared(), &token).unwrap();
    let listener = network.bind("127.0.0.1", 0).await.unwrap();
    let node = listener.local_addr().unwrap().to_string();
    // etcd's port stands for a node that fails.
    let failing = format!("127.0.0.1:{}", server.port(0));
    let at = |epoch| topology(epoch, &[&failing, &node]);
    let (served, current) = watch::channel(at(1));
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok(arrival) = listener.accept().await {
            connections.spawn(serve(arrival, current.clone()));
        }
    });

    publish(&server, &at(1));
    let plain = EtcdSource::new(&Etcd::new(server.endpoints()), "test").unwrap();
    let source = plain.clone().token(&token.to_string()).unwrap();
    // Without the token, the node does not respond, so the topology comes from etcd.
    let fetched = soon(plain.fetch(&node, None)).await.unwrap().unwrap();
    assert_eq!(fetched.epoch().value(), 1);
    let unchanged = soon(plain.fetch(&node, Some(&fetched))).await.unwrap();
    assert!(unchanged.is_none());
    let mut feed = soon(source.watch(&node, Arc::clone(&fetched)))
        .await
        .unwrap();
    let client = connect_to(source.clone()).await;

    served.send_replace(at(2));
    publish_addresses(&server, &at(2));
    assert_eq!(soon(feed.next()).await.unwrap().epoch().value(), 1);
    let error = soon(feed.next()).await.unwrap_err().to_string();
    assert!(error.contains("has become too large"), "{error}");
    reaches(&client, 2).await;
    served.send_replace(at(3));
    reaches(&client, 3).await;
    assert_eq!(connect_to(source).await.topology().epoch().value(), 3);
    let error = soon(plain.into_builder().connect()).await.unwrap_err();
    assert!(error.to_string().contains("no node returned it"), "{error}");
}

/// Responds to one request as a node would, if it came over TLS.
async fn serve(arrival: Arrival, mut current: watch::Receiver<Topology>) -> io::Result<()> {
    let (stream, proof) = arrival.handshake.await?;
    if proof == Proof::Plain {
        return Ok(());
    }
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
    if head.starts_with("GET /v1/topology ") {
        let body = document(&current.borrow());
        let length = body.len();
        let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}");
        stream
            .write_all(format!("{head}\r\n\r\n{body}").as_bytes())
            .await?;
        return stream.shutdown().await;
    }
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
    stream.write_all(head.as_bytes()).await?;
    loop {
        let data = document(&current.borrow_and_update());
        let event = format!("event: topology\ndata: {data}\n\n");
        stream.write_all(event.as_bytes()).await?;
        stream.flush().await?;
        current.changed().await.map_err(io::Error::other)?;
    }
}
