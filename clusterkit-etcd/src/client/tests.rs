//! The client against a real etcd: the classes of its errors, and the renewal of tokens.

#[path = "../../../tests/etcd_server.rs"]
mod etcd_server;

use std::time::Duration;

use etcd_server::EtcdServer;

use super::messages::{RequestOp, TxnRequest, TxnResponse, WatchCreateRequest};
use super::{ErrorKind, EtcdClient, EtcdError};
use crate::Etcd;

const LIMIT: Duration = Duration::from_secs(60);

async fn put(client: &EtcdClient, key: &str, bytes: usize) -> Result<TxnResponse, EtcdError> {
    let txn = TxnRequest {
        success: vec![RequestOp::put(key, vec![0; bytes])],
        ..TxnRequest::default()
    };
    client.txn(0, None, &txn, LIMIT).await
}

#[tokio::test]
async fn errors_are_classified_and_name_the_endpoint() {
    let flags = ["--quota-backend-bytes=300000", "--max-request-bytes=200000"];
    let mut server = EtcdServer::start(1, &flags).unwrap();
    let client = Etcd::new(server.endpoints()).client().unwrap();
    let first = put(&client, "/a/1", 1).await.unwrap().revision();
    let backup = server.snapshot().unwrap();
    put(&client, "/a/2", 1).await.unwrap();
    server.compact().unwrap();
    let from_first = WatchCreateRequest::puts("/a/", first);
    let mut watch = client.watch(0, None, &from_first, LIMIT).await.unwrap();
    assert_eq!(watch.next().await.unwrap_err().kind, ErrorKind::Compacted);

    // etcd refuses the first size, and its gRPC server the second.
    for bytes in [210_000, 1_000_000] {
        let error = put(&client, "/a/3", bytes).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::TooLarge, "{error}");
    }
    let full = loop {
        if let Err(error) = put(&client, "/a/3", 190_000).await {
            break error;
        }
    };
    let expected = format!("etcd at {} is full (NOSPACE): ", server.endpoint(0));
    assert!(full.to_string().starts_with(&expected), "{full}");

    let from_now = WatchCreateRequest::key("/a/1");
    let mut watch = client.watch(0, None, &from_now, LIMIT).await.unwrap();
    server.pause(0).unwrap();
    let empty = TxnRequest::default();
    let brief = Duration::from_millis(50);
    // The connection is discarded after a timeout, and a frozen member accepts no new connection.
    for kind in [ErrorKind::Unavailable, ErrorKind::Unreachable] {
        assert_eq!(
            client.txn(0, None, &empty, brief).await.unwrap_err().kind,
            kind
        );
    }
    server.kill(0);
    assert_eq!(watch.next().await.unwrap_err().kind, ErrorKind::Unavailable);
    let error = put(&client, "/a/1", 1).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unreachable, "{error}");

    server.restore(&backup).unwrap();
    assert_eq!(put(&client, "/a/1", 1).await.unwrap().revision(), first + 1);
}

#[tokio::test]
async fn a_watch_ends_when_its_member_loses_the_quorum() {
    let flags = ["--election-timeout=500", "--heartbeat-interval=50"];
    let mut server = EtcdServer::start(2, &flags).unwrap();
    let client = Etcd::new(server.endpoints()).client().unwrap();
    server.leader().unwrap();
    let request = WatchCreateRequest::key("/a");
    let mut watch = client.watch(0, None, &request, LIMIT).await.unwrap();
    server.kill(1);
    let ended = tokio::time::timeout(LIMIT, watch.next()).await;
    let error = ended.unwrap().unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("no leader"), "{error}");
}

#[tokio::test]
async fn an_invalid_token_is_renewed_for_transactions_and_watches() {
    let mut server = EtcdServer::start(1, &[]).unwrap();
    server
        .add_user("node", "secret", "readwrite", "/a/")
        .unwrap();
    server.enable_auth().unwrap();
    let etcd = Etcd::new(server.endpoints()).user("node", "secret");
    let client = etcd.client().unwrap();
    let token = async || {
        let endpoint = &client.endpoints[0];
        let connection = client.connection(endpoint).await.unwrap();
        client.login(endpoint, &connection).await.unwrap()
    };
    // Setting a password deletes the user's tokens, as their expiry does.
    let set_password = |password: &str| {
        let passwd = ["user", "passwd", "--interactive=false", "node"];
        let input = format!("{password}\n");
        server
            .etcdctl_with_input(&passwd, input.as_bytes())
            .unwrap();
    };
    put(&client, "/a/1", 1).await.unwrap();
    let first = token().await;
    let error = put(&client, "/b", 1).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Permission, "{error}");
    assert_eq!(token().await, first);

    set_password("secret");
    let request = WatchCreateRequest::key("/a/1");
    let mut watch = client.watch(0, None, &request, LIMIT).await.unwrap();
    let second = token().await;
    assert_ne!(second, first);

    set_password("secret");
    let revision = put(&client, "/a/1", 1).await.unwrap().revision();
    assert_ne!(token().await, second);
    assert_eq!(watch.next().await.unwrap()[0].mod_revision, revision);

    set_password("changed");
    let error = put(&client, "/a/1", 1).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Authentication, "{error}");
}
