//! `Call::send_http`: only a 2xx response is a success.

use clusterkit_client::http::{HttpClient, HttpError, HttpRequest, Method};
use clusterkit_client::{CallError, Epoch};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::node::{Manner, read_head, soon, three};

/// Sends a `PUT` to a primary that responds with `statuses`, one for each request. Returns the status or the error.
async fn put(statuses: &[u16], idempotent: bool) -> Result<u16, CallError<HttpError>> {
    let (nodes, mut cluster, client) = three(Manner::Streams).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.addresses[0] = listener.local_addr().unwrap().to_string();
    cluster.epoch = 2;
    nodes.iter().for_each(|it| it.publish(&cluster.topology()));
    soon(client.wait_for_epoch(Epoch(2))).await;
    let mut statuses = statuses.iter();
    let serving = async {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // The client also asks this node for its topology.
            let head = read_head(&mut stream).await.unwrap_or_default();
            if head.starts_with("PUT /a ") {
                let status = statuses.next().expect("one request too many");
                let response = format!(
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    };
    let (http, call) = (
        HttpClient::default(),
        client.call(b"a").idempotent(idempotent),
    );
    let result = tokio::select! {
        () = serving => unreachable!(),
        result = call.send_http(&http, HttpRequest::new(Method::Put, "/a")) => result,
    };
    assert_eq!(statuses.len(), 0, "{result:?}");
    result.map(|response| response.status())
}

#[tokio::test]
async fn a_refusal_is_retried_and_never_a_success() {
    assert_eq!(put(&[503, 429, 421, 201], false).await.unwrap(), 201);
    assert_eq!(put(&[500, 200], true).await.unwrap(), 200);
    let error = put(&[500], false).await.unwrap_err();
    assert!(matches!(error, CallError::Unknown { .. }), "{error:?}");
    let error = put(&[404], true).await.unwrap_err();
    let source = error.attempt_error().unwrap();
    assert!(matches!(error, CallError::Refused { .. }), "{error:?}");
    assert!(matches!(source, HttpError::Status { status: 404, .. }));
}

#[tokio::test]
async fn a_service_that_the_node_does_not_announce_is_named() {
    let (_nodes, _, client) = three(Manner::Streams).await;
    let (http, call) = (HttpClient::default(), client.call(b"a").service("mail"));
    let error = call.send_http(&http, HttpRequest::get("/")).await;
    assert_eq!(
        error.unwrap_err().attempt_error().unwrap().to_string(),
        "service is `mail`, must be one that the node announces"
    );
}
