//! Applications whose replicas diverge, and correct applications whose answers differ.

use std::assert_matches;
use std::collections::{BTreeSet, HashSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use clusterkit::client::Client;
use clusterkit::options::Profile;
use clusterkit_replica::testing::{ApplicationCluster, TestCluster};
use clusterkit_replica::typed::{TypedAnswer, TypedCallError, TypedCommand, answer};
use clusterkit_replica::{Fresh, InMemory, Options, PartitionId, Replica, State, Write};
use futures_util::FutureExt as _;
use serde::{Deserialize, Serialize};

use crate::faulty::{get, until};

/// Declares commands with the same key.
macro_rules! commands {
    ($($call:ident $fields:tt = $name:literal -> $answer:ty;)*) => {$(
        #[derive(Serialize, Deserialize)]
        struct $call $fields;

        impl TypedCommand for $call {
            const NAME: &str = $name;
            type Answer = $answer;

            fn key(&self) -> Option<impl AsRef<[u8]>> {
                Some("key")
            }
        }
    )*};
}
pub(crate) use commands;

commands! {
    Add(Vec<u32>) = "add" -> ();
    Take(()) = "take-voucher" -> Option<u32>;
    Burn(()) = "burn" -> ();
    List(()) = "list" -> (Vec<u32>, String);
}

#[derive(Serialize, Deserialize)]
enum Op {
    Add(Add),
    Take(Take),
    Burn(Burn),
    List(List),
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Vouchers(HashSet<u32>);

impl Vouchers {
    fn take_any(&mut self) -> Option<u32> {
        let any = *self.0.iter().next()?;
        self.0.take(&any)
    }
}

impl State for Vouchers {
    type Op = Op;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Op>) -> TypedAnswer {
        match write.op {
            Op::Add(add) => answer(add, |Add(vouchers)| self.0.extend(vouchers)),
            Op::Take(take) => answer(take, |_| self.take_any()),
            Op::Burn(burn) => answer(burn, |_| _ = self.take_any()),
            Op::List(list) => answer(list, |_| {
                (self.0.iter().copied().collect(), format!("{:?}", self.0))
            }),
        }
    }
}

type Cluster = ApplicationCluster<Replica<InMemory<Vouchers>>>;

/// Starts three nodes with 1,000 vouchers. That state is too large to be hashed after every write
/// in production.
async fn start(checks_every_write: bool) -> (Cluster, Client) {
    let start = move |_, options: Options| {
        let options = options.partitions(1).profile(Profile::Lan);
        Replica::builder(
            options.check_every_write(checks_every_write),
            InMemory::default(),
        )
        .calls(|calls| {
            calls
                .command(Op::Add)
                .command(Op::Take)
                .command(Op::Burn)
                .command(Op::List)
        })
        .start()
    };
    let cluster = TestCluster::start_application(3, start).await.unwrap();
    let client = Client::builder(cluster.running().map(|node| node.address().to_owned()));
    let client = client
        .call_deadline(Duration::from_secs(30))
        .connect()
        .await
        .unwrap();
    client.write(&Add((0..1_000).collect())).await.unwrap();
    (cluster, client)
}

/// Waits until every replica serves reads, and returns how many different states they have.
async fn states(cluster: &Cluster) -> usize {
    let mut states = BTreeSet::new();
    for node in crate::tally::nodes(cluster) {
        until("the replica serves reads", async || {
            let sorted = |vouchers: &Vouchers| BTreeSet::from_iter(vouchers.0.iter().copied());
            let read = node.read(PartitionId(0), Fresh::Within(Duration::ZERO), sorted);
            read.await.map(|state| states.insert(state)).is_ok()
        })
        .await;
    }
    states.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_takes_any_voucher_is_repaired_and_refused_until_an_operator_allows_it() {
    let (mut cluster, client) = start(false).await;
    let mut taken = BTreeSet::new();
    let reason = loop {
        match client.write(&Take(())).await {
            Ok(voucher) => assert!(taken.insert(voucher.unwrap())),
            Err(TypedCallError::Refused {
                status: 409,
                reason,
                ..
            }) => break reason,
            Err(error) => panic!("{error}"),
        }
        let alarm = cluster.divergence().await;
        assert!(taken.len() < 20, "{alarm:?}");
        until("the replicas are equal", async || {
            states(&cluster).await == 1
        })
        .await;
    };
    let alarm = cluster.divergence().await.unwrap();
    for part in ["the call `take-voucher`", "partition 0", "`HashSet`"] {
        assert!(
            reason.contains(part) && alarm.contains(part),
            "{reason}\n{alarm}"
        );
    }
    until("the replicas are equal", async || {
        states(&cluster).await == 1
    })
    .await;
    let status = get(cluster.application(1), "/v1/status").await;
    assert!(status.contains("`take-voucher` is refused"), "{status}");

    let killed = cluster.kill_primary(b"key").await;
    cluster.restart(killed).await.unwrap();
    cluster.settled().await;
    assert_matches!(
        client.write(&Take(())).await,
        Err(TypedCallError::Refused { status: 409, .. })
    );
    let (left, _) = client.write(&List(())).await.unwrap();
    assert_eq!(left.len() + taken.len(), 1_000);
    assert!(left.iter().all(|voucher| !taken.contains(voucher)));

    cluster.node(1).admin().acknowledge().await.unwrap();
    until("the call is allowed", async || {
        client.write(&Take(())).await.is_ok()
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_fails_at_the_first_call_that_diverges_even_if_that_answers_nothing() {
    let (cluster, client) = start(true).await;
    client.write(&Burn(())).await.unwrap();
    let panic = AssertUnwindSafe(cluster.shutdown())
        .catch_unwind()
        .await
        .unwrap_err();
    let text = panic.downcast::<String>().unwrap();
    assert!(text.contains("after the call `burn`"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_that_differ_cost_equal_replicas_nothing() {
    let (cluster, client) = start(false).await;
    for _ in 0..20 {
        client.write(&List(())).await.unwrap();
        assert_eq!(cluster.divergence().await, None);
    }
    assert_eq!(states(&cluster).await, 1);
    let compared = cluster.node(1).admin().verify().await.unwrap();
    assert_eq!(
        (compared[0].replicas.len(), compared[0].differing().len()),
        (3, 0)
    );
    assert_eq!(cluster.node(1).log_view().state.alarms(), []);
    cluster.shutdown().await;
}
