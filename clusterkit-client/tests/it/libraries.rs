//! `CallFailure` for the errors of reqwest and tonic, and `RoundRobinClient`.

use std::sync::Mutex;
use std::time::Duration;

use clusterkit_client::{CallFailure, CallOutcome, RoundRobinClient};
use clusterkit_core::id::Epoch;
use tonic::{Code, Status};

use crate::node::{FakeNode, Manner, dead_address, soon};

const MOVED: CallOutcome = CallOutcome::Moved { epoch: None };

#[tokio::test]
async fn errors_of_reqwest_have_an_outcome() {
    let by_status = [
        (421, MOVED),
        (503, CallOutcome::Unknown),
        (500, CallOutcome::Unknown),
        (404, CallOutcome::Fatal),
    ];
    for (status, expected) in by_status {
        let answer = http::Response::builder().status(status).body("").unwrap();
        let error = reqwest::Response::from(answer).error_for_status();
        assert_eq!(error.unwrap_err().outcome(), expected, "{status}");
    }
    let client = reqwest::Client::new();
    let ask = |address: &str| client.get(format!("http://{address}/v1/topology"));
    let refused = soon(ask(&dead_address()).send()).await.unwrap_err();
    assert_eq!(refused.outcome(), CallOutcome::Unavailable);
    assert!(refused.is_unreachable());
    let hanging = FakeNode::start(Manner::Hangs).await;
    let brief = Duration::from_millis(50);
    let late = soon(ask(&hanging.address).timeout(brief).send())
        .await
        .unwrap_err();
    assert_eq!(late.outcome(), CallOutcome::Unknown);
    assert!(late.is_unreachable());
}

#[test]
fn errors_of_tonic_have_an_outcome() {
    let by_code = [
        (Code::Unavailable, CallOutcome::Unknown),
        (Code::ResourceExhausted, CallOutcome::Unknown),
        (Code::DeadlineExceeded, CallOutcome::Unknown),
        (Code::Internal, CallOutcome::Unknown),
        (Code::NotFound, CallOutcome::Fatal),
        (Code::InvalidArgument, CallOutcome::Fatal),
    ];
    for (code, expected) in by_code {
        assert_eq!(Status::new(code, "").outcome(), expected, "{code:?}");
    }
    // The answer of `OwnerLayer` on a node that does not own the key.
    let mut moved = Status::new(Code::Unavailable, "partition 5 is owned by node-2");
    let metadata = moved.metadata_mut();
    metadata.insert("x-clusterkit-unseen", "1".parse().unwrap());
    assert_eq!(moved.outcome(), MOVED);
    let metadata = moved.metadata_mut();
    metadata.insert("x-clusterkit-epoch", "12".parse().unwrap());
    let epoch = Some(Epoch(12));
    assert_eq!(moved.outcome(), CallOutcome::Moved { epoch });
}

#[tokio::test]
async fn a_simple_client_asks_the_nodes_in_turn() {
    let client = RoundRobinClient::new(["a:1", "b:2", "c:3"]).unwrap();
    let asked = Mutex::new(String::new());
    let from_node = |code| {
        let mut status = Status::new(code, "");
        status
            .metadata_mut()
            .insert("x-clusterkit-epoch", 12.into());
        status
    };
    let ask = async |outcome: Option<Code>| {
        let answer = client.send(|address| {
            asked.lock().unwrap().push_str(&address[..1]);
            std::future::ready(outcome.map_or(Ok(()), |code| Err(from_node(code))))
        });
        let _ = answer.await;
        std::mem::take(&mut *asked.lock().unwrap())
    };
    assert_eq!(ask(None).await, "a");
    assert_eq!(ask(None).await, "b");
    assert_eq!(ask(Some(Code::Unavailable)).await, "cab", "each node once");
    assert_eq!(
        ask(Some(Code::Internal)).await,
        "a",
        "it may have had an effect"
    );
    assert_eq!(ask(None).await, "b");
    for (bad, value) in [(vec![], "0"), (vec!["a"], "a")] {
        let error = RoundRobinClient::new(bad).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("addresses is `{value}`")),
            "{error}"
        );
    }
}
