//! Values that MessagePack or JSON could change on their way, and retries whose bytes differ.

use std::collections::HashMap;
use std::path::Path;

use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit_replica::typed::{TypedAnswer, TypedCommand, answer};
use clusterkit_replica::{InMemory, Replica, State, Write};
use serde::{Deserialize, Serialize};

use crate::divergence::commands;
use crate::faulty::until;
use crate::versions::{alone, latest};

type Note = Option<Option<String>>;

commands! {
    Swap(Note) = "swap" -> Note;
    Invert(f64) = "invert" -> f64;
    Label(HashMap<String, u32>) = "label" -> u32;
}

#[derive(Serialize, Deserialize)]
enum Op {
    Swap(Swap),
    Invert(Invert),
    Label(Label),
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shelf<const VERSION: u32> {
    note: Note,
    orders: u32,
}

impl<const VERSION: u32> State for Shelf<VERSION> {
    type Op = Op;
    type Answer = TypedAnswer;

    const VERSION: u32 = VERSION;

    fn apply(&mut self, write: Write<Op>) -> TypedAnswer {
        match write.op {
            Op::Swap(swap) => answer(swap, |Swap(note)| std::mem::replace(&mut self.note, note)),
            Op::Invert(invert) => answer(invert, |Invert(number)| 1.0 / number),
            Op::Label(label) => answer(label, |_| {
                self.orders += 1;
                self.orders
            }),
        }
    }
}

async fn start<const VERSION: u32>(directory: &Path) -> Replica<InMemory<Shelf<VERSION>>> {
    let builder = Replica::builder(alone(directory), InMemory::default());
    let builder = builder.calls(|calls| {
        calls
            .command(Op::Swap)
            .command(Op::Invert)
            .command(Op::Label)
    });
    let node = builder.start().await.unwrap();
    latest(&node).await;
    node
}

/// Returns the status and the body of the response.
async fn post(address: &str, call: &str, id: &str, body: &str) -> (u16, String) {
    let request = HttpRequest::post(format!("/v1/calls/{call}")).body(body.to_owned());
    let request = request.header("idempotency-key", id);
    let response = HttpClient::default().send(address, request).await.unwrap();
    (
        response.status(),
        String::from_utf8_lossy(response.body()).into(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nested_option_survives_a_call_a_snapshot_and_an_answer() {
    let directory = tempfile::tempdir().unwrap();
    for (sent, previous) in [(Some(None), None), (None, Some(None))] {
        let node = start::<0>(directory.path()).await;
        let client = node.cluster().client().connect().await.unwrap();
        assert_eq!(client.write(&Swap(sent)).await.unwrap(), previous);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_infinite_answer_is_no_null() {
    let directory = tempfile::tempdir().unwrap();
    let node = start::<0>(directory.path()).await;
    let (status, body) = post(node.cluster().address(), "invert", "1", "0").await;
    assert!(
        status == 504 && body.contains("the number inf"),
        "{status} {body}"
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_recognised_by_its_input_also_in_a_later_version() {
    let directory = tempfile::tempdir().unwrap();
    let labels = || HashMap::<_, _>::from_iter((0..9).map(|number| (number.to_string(), number)));
    let body = serde_json::to_string(&labels()).unwrap();
    let check = async |node: &clusterkit::ClusterKit| {
        let client = node.client().connect().await.unwrap();
        for _ in 0..3 {
            assert_eq!(
                post(node.address(), "label", "a", &body).await,
                (200, "1".into())
            );
            assert_eq!(
                client
                    .typed()
                    .request_id("a")
                    .write(&Label(labels()))
                    .await
                    .unwrap(),
                1
            );
        }
        assert_eq!(
            post(node.address(), "label", "a", r#"{"0": 0}"#).await.0,
            422
        );
    };
    let old = start::<0>(directory.path()).await;
    check(old.cluster()).await;
    old.shutdown().await;
    let new = start::<1>(directory.path()).await;
    until("the version rises", async || {
        new.cluster().application_version() == 1
    })
    .await;
    check(new.cluster()).await;
    assert_eq!(latest(&new).await.orders, 1);
    new.shutdown().await;
}

/// A build of [`Shelf`] that lacks its fields.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bare {}

impl State for Bare {
    type Op = Invert;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Invert>) -> TypedAnswer {
        answer(write.op, |Invert(number)| number)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_is_refused_without_retries_if_no_replica_can_read_its_partition() {
    let directory = tempfile::tempdir().unwrap();
    let old = start::<0>(directory.path()).await;
    assert_eq!(
        post(old.cluster().address(), "label", "a", "{}").await.0,
        200
    );
    old.shutdown().await;
    let builder = Replica::builder(alone(directory.path()), InMemory::<Bare>::default());
    let builder = builder.calls(|calls| calls.command(|invert: Invert| invert));
    let new = builder.start().await.unwrap();
    until("the call is refused", async || {
        let (status, body) = post(new.cluster().address(), "invert", "b", "1").await;
        assert_eq!(status, 503);
        body.contains("was refused: no replica can read partition 0")
            && body.contains("unknown field")
    })
    .await;
    new.shutdown().await;
}
