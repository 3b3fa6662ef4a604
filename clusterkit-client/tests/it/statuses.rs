//! `Call::send_http`: only a 2xx response is a success.

use std::assert_matches;
use std::fmt::Debug;
use std::future::ready;
use std::time::Duration;

use clusterkit_client::http::{HttpClient, HttpError, HttpRequest, Method};
use clusterkit_client::{Call, CallError, Epoch};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::node::{Manner, read_head, soon, three};

const OURS: &str = "x-clusterkit-no-effect: 1\r\n";

/// Returns the status or the error of `send_http` for [`respond`].
async fn put(
    statuses: &[u16],
    headers: &str,
    idempotent: bool,
) -> Result<u16, CallError<HttpError>> {
    let http = HttpClient::default();
    let request = HttpRequest::new(Method::Put, "/a");
    let send = async |call: Call<'_>| call.idempotent(idempotent).send_http(&http, request).await;
    respond(statuses, headers, send)
        .await
        .map(|response| response.status())
}

/// Lets `send` make a `PUT` to a primary that responds with `statuses`, one for each request, and
/// with `headers`, in which `SELF` stands for its address.
async fn respond<T: Debug>(
    statuses: &[u16],
    headers: &str,
    send: impl AsyncFnOnce(Call<'_>) -> T,
) -> T {
    let (nodes, mut cluster, client) = three(Manner::Streams).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.addresses[0] = listener.local_addr().unwrap().to_string();
    cluster.epoch = 2;
    let headers = headers.replace("SELF", &cluster.addresses[0]);
    nodes
        .iter()
        .for_each(|node| node.publish(&cluster.topology()));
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
                    "HTTP/1.1 {status} X\r\n{headers}connection: close\r\ncontent-length: \
                     0\r\n\r\n"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    };
    let result = tokio::select! {
        () = serving => unreachable!(),
        result = send(client.call(b"a")) => result,
    };
    assert_eq!(statuses.len(), 0, "{result:?}");
    result
}

#[tokio::test]
async fn a_deduplicated_call_is_retried_with_one_id() {
    let (_nodes, _, client) = three(Manner::Streams).await;
    let attempts = async || {
        let mut ids = Vec::new();
        let call = client.call(b"a").deduplicated();
        let sending = call.send(|target| {
            ids.push(target.request_id());
            let address = String::new();
            let after = Duration::ZERO;
            ready(
                ids.get(2)
                    .map(drop)
                    .ok_or(HttpError::Timeout { address, after }),
            )
        });
        (sending.await.is_ok(), ids)
    };
    let (is_done, first) = attempts().await;
    let (_, second) = attempts().await;
    assert!(is_done && first[0].is_some() && first[0] != second[0]);
    assert_eq!(first, [(); 3].map(|()| first[0].clone()));
}

#[tokio::test]
async fn a_refusal_is_retried_and_never_a_success() {
    assert_eq!(put(&[503, 429, 421, 201], OURS, false).await.unwrap(), 201);
    assert_eq!(put(&[500, 200], OURS, true).await.unwrap(), 200);
    let error = put(&[500], OURS, false).await.unwrap_err();
    assert_matches!(error, CallError::Unknown { .. });
    let error = put(&[404], "", true).await.unwrap_err();
    let source = error.attempt_error().unwrap();
    assert_matches!(error, CallError::Refused { .. });
    assert_matches!(source, HttpError::Status { status: 404, .. });
}

#[tokio::test]
async fn only_an_idempotent_call_is_retried_after_a_status_that_may_be_a_proxys() {
    for status in [429, 503] {
        let error = put(&[status], "", false).await.unwrap_err();
        assert_matches!(error, CallError::Unknown { .. });
        assert_eq!(put(&[status, 200], "", true).await.unwrap(), 200);
    }
}

#[tokio::test]
async fn reqwest_tells_a_nodes_refusal_from_a_proxys() {
    let http = reqwest::Client::new();
    let send = async |call: Call<'_>| {
        call.send_reqwest(|to| http.put(format!("http://{}/a", to.address())))
            .await
    };
    assert_eq!(
        respond(&[503, 201], OURS, send).await.unwrap().status(),
        201
    );
    let error = respond(&[503], "", send).await.unwrap_err();
    assert_matches!(error, CallError::Unknown { .. });
}

#[tokio::test]
async fn only_a_redirect_to_the_owner_is_followed() {
    let followed = put(&[307, 200], "x-clusterkit-owner: SELF\r\n", false).await;
    assert_eq!(followed.unwrap(), 200);
    let error = put(&[307], "location: //SELF/a\r\n", false).await;
    assert_matches!(error, Err(CallError::Refused { .. }));
}

#[tokio::test]
async fn a_service_that_the_node_does_not_announce_is_named() {
    let (_nodes, _, client) = three(Manner::Streams).await;
    let http = HttpClient::default();
    let call = client.call(b"a").service("mail");
    let error = call.send_http(&http, HttpRequest::get("/")).await;
    assert_eq!(
        error.unwrap_err().attempt_error().unwrap().to_string(),
        "service is `mail`, must be one that the node announces"
    );
}
