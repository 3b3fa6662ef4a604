//! Typed calls, from a client and from a node, and their JSON routes.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::admin::{Grant, Permission, Token};
use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::client::{Client, ExponentialBackoff};
use clusterkit_replica::typed::{CallRegistry, TypedCallError, TypedCommand, TypedQuery};
use clusterkit_replica::{Fresh, InMemory, OnDisk, Options, PartitionId, Replica, State, Write};
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::faulty::{Gate, get, until};
use crate::file_store::Files;
use crate::tally::{
    Cluster, Op, P, Seen, Tally, TallyStore, ask, cluster, drain, metric, nodes, primary,
    restart_all,
};

macro_rules! declare {
    ($($kind:ident $call:ident $fields:tt = $name:literal -> $answer:ty;)*) => {$(
        #[derive(Serialize, Deserialize)]
        struct $call $fields;

        impl $kind for $call {
            const NAME: &str = $name;
            type Answer = $answer;
        }
    )*};
}

declare! {
    TypedCommand Add(u64) = "add" -> u64;
    TypedCommand Pad(Bytes) = "pad" -> ();
    TypedCommand SetAlarm(u64) = "set-alarm" -> ();
    TypedCommand AddToOther(u64) = "add-to-other" -> u64;
    TypedCommand Missing(u64) = "missing" -> ();
    TypedQuery Sum(()) = "sum" -> u64;
    TypedQuery Rung(()) = "rung" -> usize;
    TypedQuery Zeros(usize) = "zeros" -> Bytes;
    TypedQuery Slow(()) = "slow" -> ();
}

#[derive(Serialize, Deserialize)]
struct Deposit {
    account: String,
    cents: u64,
}

/// [`Deposit`] in a later build.
#[derive(Serialize, Deserialize)]
struct DepositIn {
    account: String,
    cents: u64,
    currency: String,
}

impl TypedCommand for Deposit {
    const NAME: &str = "deposit";
    type Answer = u64;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.account)
    }
}

impl TypedCommand for DepositIn {
    const NAME: &str = "deposit";
    type Answer = u64;
}

fn register<S: TallyStore>(calls: CallRegistry<S>) -> CallRegistry<S> {
    let add = |Add(amount)| match amount {
        0 => Err(String::from("the amount is 0, must be at least 1")),
        13 => panic!("a bug of the application"),
        _ => Ok(Op::Add(amount)),
    };
    calls
        .command_with(add, |sum| sum)
        .command_with(|deposit: Deposit| Ok(Op::Add(deposit.cents)), |sum| sum)
        .command_with(|Pad(bytes)| Ok(Op::Pad(bytes)), drop)
        .command_with(|SetAlarm(after)| Ok(Op::Set(after)), drop)
        .query(|view, Sum(())| view.tally().sum)
        .query(|view, Rung(())| view.tally().rung.len())
        .query(|_, Zeros(count)| vec![0; count].into())
}

async fn in_memory(count: usize) -> Cluster<InMemory<Tally>> {
    let start = |_, options| {
        Replica::builder(options, InMemory::default())
            .calls(register)
            .start()
    };
    cluster(count, start).await
}

async fn connect<S: clusterkit_replica::Store>(cluster: &Cluster<S>) -> Client {
    let client = Client::builder(cluster.running().map(|node| node.address().to_owned()));
    client
        .call_deadline(Duration::from_secs(30))
        .connect()
        .await
        .unwrap()
}

fn refusal<T>(result: Result<T, TypedCallError>) -> (u16, String) {
    match result.map(drop) {
        Err(TypedCallError::Refused { status, reason, .. }) => (status, reason),
        other => panic!("{other:?}"),
    }
}

async fn check_applied_once<S: TallyStore, F>(
    open: impl Fn(Options) -> F + Copy + Send + Sync + 'static,
) where
    F: Future<Output = S> + Send + 'static,
{
    let start = move |_, options: Options| async move {
        let store = open(options.clone()).await;
        Replica::builder(options, store)
            .calls(register)
            .start()
            .await
    };
    let mut cluster = cluster(3, start).await;
    let client = connect(&cluster).await;
    let (sums, mut answered) = tokio::sync::watch::channel(Vec::new());
    let call = client.typed().partition(P);
    let adding = join_all((0..8).map(async |_| {
        while !sums.is_closed() {
            let sum = call.write(&Add(1)).await.unwrap();
            sums.send_modify(|sums| sums.push(sum));
        }
    }));
    let accidents = async move {
        let mut progress = async || {
            let goal = answered.borrow().len() + 40;
            drop(answered.wait_for(|sums| sums.len() >= goal).await);
        };
        progress().await;
        let killed = primary(&cluster).await;
        cluster.kill(killed).await;
        progress().await;
        cluster.restart(killed).await.unwrap();
        cluster.settled().await;
        restart_all(&mut cluster).await;
        progress().await;
        cluster.add().await.unwrap();
        drain(&cluster, primary(&cluster).await).await;
        progress().await;
        cluster
    };
    let (_, cluster) = tokio::join!(adding, accidents);
    let mut sums = sums.borrow().clone();
    sums.sort_unstable();
    assert!(sums.iter().copied().eq(1..=sums.len() as u64), "{sums:?}");
    assert_eq!(call.read(&Sum(())).await, Ok(sums.len() as u64));
    // Any number of commands may have overtaken a command that waited for a retry. Only the
    // client's next command tells the primary that the retried command has ended.
    assert_eq!(call.write(&Add(1)).await, Ok(sums.len() as u64 + 1));
    for node in nodes(&cluster) {
        until("the node remembers at most one command", async || {
            metric(node, "request_ids_bytes").await < 700.0
        })
        .await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_applied_once_to_a_store_in_memory() {
    check_applied_once(async |_| InMemory::<Tally>::default()).await;
}

/// Each node then replicates on four threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_command_is_applied_once_on_a_machine_with_many_cores() {
    check_applied_once(async |_| InMemory::<Tally>::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_applied_once_to_a_store_on_disk() {
    check_applied_once(async |options| OnDisk::<Tally>::open(&options).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_applied_once_to_a_durable_store_of_the_application() {
    let open = async |options: Options| {
        Files::<Tally>::open(options.validate().unwrap().directory(), 4, 1).unwrap()
    };
    check_applied_once(open).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_keeps_its_order_and_ends_at_a_refusal_in_its_partition() {
    let cluster = in_memory(3).await;
    let client = connect(&cluster).await;
    let account = |number: u64| format!("account-{}", number % 5);
    let list = Vec::from_iter((0..6_000).map(|number| Deposit {
        account: account(number),
        cents: 1,
    }));
    let mut sums = [0; 4];
    for (deposit, result) in list.iter().zip(client.write_all(&list).await) {
        let sum = &mut sums[client
            .topology()
            .partition(deposit.account.as_bytes())
            .index()];
        *sum += 1;
        assert_eq!(result, Ok(*sum));
    }
    let mut results = client
        .typed()
        .partition(P)
        .write_all(&[Add(1), Add(0), Add(1)])
        .await;
    assert_matches!(results.pop(), Some(Err(TypedCallError::Unavailable { .. })));
    assert_eq!(refusal(results.remove(1)).0, 400);
    sums[0] += 1;
    assert_eq!(results, [Ok(sums[0])]);
    let pads = [1, 9 << 20, 1].map(|bytes| Pad(vec![0; bytes].into()));
    let results = client.typed().partition(P).write_all(&pads).await;
    assert_eq!(
        Vec::from_iter(results.iter().map(Result::is_ok)),
        [true, false, false]
    );

    let mut found = Vec::from_iter(client.read_all(&Sum(())).collect::<Vec<_>>().await);
    found.sort_by_key(|(partition, _)| *partition);
    assert_eq!(
        found,
        Vec::from_iter((0..).map(PartitionId).zip(sums.map(Ok)))
    );
    let from_replicas = client.typed().partition(P).max_age(Duration::ZERO);
    for _ in 0..3 {
        assert_eq!(from_replicas.read(&Sum(())).await, Ok(sums[0]));
    }
    cluster.shutdown().await;
    let brief = client.typed().deadline(Duration::from_millis(200));
    let failed = brief
        .read_all(&Sum(()))
        .filter_map(async |(partition, result)| result.err().map(|_| partition));
    assert_eq!(failed.collect::<BTreeSet<_>>().await.len(), 4);
    assert!(
        brief
            .partition(P)
            .write(&Add(1))
            .await
            .unwrap_err()
            .is_without_effect()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_call_gets_its_reason_and_changes_nothing() {
    let cluster = in_memory(1).await;
    let client = connect(&cluster).await;
    let call = client.typed().partition(P);
    let later = DepositIn {
        account: "a".into(),
        cents: 1,
        currency: "EUR".into(),
    };
    let cases = [
        (
            refusal(call.write(&Missing(1)).await),
            404,
            "has no command `missing`",
        ),
        (
            refusal(call.write(&Add(0)).await),
            400,
            "must be at least 1",
        ),
        (refusal(call.write(&Add(13)).await), 400, "panicked"),
        (
            refusal(call.write(&later).await),
            400,
            "does not know the field `currency`",
        ),
        (
            refusal(call.write(&Pad(vec![0; 9 << 20].into())).await),
            413,
            "must be at most 8454144",
        ),
        (
            refusal(call.request_id("ü").write(&Add(1)).await),
            400,
            "printable ASCII",
        ),
        (
            refusal(call.request_id(" ").write(&Add(1)).await),
            400,
            "1 to 255",
        ),
        (
            refusal(call.read(&Zeros(65 << 20)).await),
            500,
            "must be at most 67108864",
        ),
        (
            refusal(client.write(&Add(1)).await),
            400,
            "needs a partition",
        ),
        (
            refusal(call.partition(PartitionId(4)).write(&Add(1)).await),
            400,
            "below 4",
        ),
    ];
    for ((status, reason), expected, text) in cases {
        assert!(
            status == expected && reason.contains(text),
            "{status} {reason}"
        );
    }
    assert!(
        client
            .read_all(&Sum(()))
            .all(async |(_, sum)| sum == Ok(0))
            .await
    );
    call.write(&Pad(vec![0; 8 << 20].into())).await.unwrap();
    let metrics = get(cluster.application(1), "/metrics").await;
    let errors = r#"clusterkit_call_errors_total{call="add",status="400"} 3"#;
    assert!(metrics.contains(errors), "{metrics}");

    let twice = |calls| register(register(calls));
    let builder = Replica::builder(
        Options::new("node", "127.0.0.1:0"),
        InMemory::<Tally>::default(),
    );
    let error = builder.calls(twice).start_in_memory().await.unwrap_err();
    assert!(
        clusterkit::error::describe(&error).contains("`add`"),
        "{error}"
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_is_shared_by_clients_the_json_route_and_write_once() {
    let cluster = in_memory(3).await;
    for _ in 0..2 {
        let client = connect(&cluster).await;
        let call = client.typed().partition(P).request_id("first");
        assert_eq!(call.write(&Add(1)).await, Ok(1));
        assert_eq!(refusal(call.write(&Add(2)).await).0, 422);
        assert_eq!(call.write_all(&[Add(1), Add(1)]).await, [Ok(2), Ok(3)]);
    }
    let repeat =
        async |node: &Replica<_>| node.write_once(P, "first".parse().ok(), Op::Add(1)).await;
    assert_eq!(ask(&cluster, repeat).await.unwrap().answer, 1);

    let http = HttpClient::default();
    for node in cluster.running() {
        let post = |target: &str, body: &'static str| {
            HttpRequest::post(format!("/v1/calls/{target}")).body(body)
        };
        let cases = [
            (
                post("add?partition=0", " 1\n").header("idempotency-key", "first"),
                200,
                "1",
            ),
            (post("add?partition=0", "\u{feff}1"), 400, "byte order mark"),
            (
                post("add?partition=0", "2").header("idempotency-key", "first"),
                422,
                "request_id_reused",
            ),
            (post("sum", ""), 200, "[3,0,0,0]"),
            (post("sum?partition=0&max_age_ms=0", "null"), 200, "3"),
            (
                post("deposit", r#"{"account": "a"}"#),
                400,
                "missing field `cents`",
            ),
            (
                post("deposit", r#"{"account": "a", "cents": 1, "tip": 2}"#),
                400,
                "does not know the field `tip`",
            ),
            (post("deposit", ""), 400, "the body is empty"),
            (post("add?partition=0", "1 2"), 400, "trailing characters"),
            (
                post("add?partition=0&max_age_ms=1", "1"),
                400,
                "only a query",
            ),
            (post("add", "1"), 400, "needs a partition"),
            (post("add?partition=4", "1"), 400, "from 0 to 3"),
            (post("nothing", ""), 404, "no call `nothing`"),
            (
                HttpRequest::get("/v1/calls"),
                200,
                r#""queries":["sum","rung","zeros"]"#,
            ),
            (
                HttpRequest::get("/metrics"),
                200,
                r#"clusterkit_call_duration_seconds_count{call="sum"}"#,
            ),
        ];
        for (request, status, text) in cases {
            let response = http
                .send(node.address(), request.timeout(Duration::from_secs(30)))
                .await
                .unwrap();
            let body = String::from_utf8_lossy(response.body());
            assert!(
                response.status() == status && body.contains(text),
                "{text}: {body}"
            );
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_partition_and_large_answers_delay_no_other_call() {
    let gate = Arc::<Gate>::default();
    let passing = Arc::clone(&gate);
    let cluster = cluster(1, move |_, options: Options| {
        let gate = Arc::clone(&passing);
        async move {
            let store = OnDisk::<Tally>::open(&options).await?;
            let slow = move |_: &_, Slow(())| gate.pass();
            Replica::builder(options, store)
                .calls(|calls| register(calls).query(slow))
                .start()
                .await
        }
    })
    .await;
    let client = connect(&cluster).await;
    let slow = client.typed().partition(P);
    let other = client.typed().partition(PartitionId(1));
    assert_eq!(other.write(&Add(1)).await, Ok(1));
    gate.set_closed(true);
    let mut waiting = Box::pin(slow.read(&Slow(())));
    assert!((&mut waiting).now_or_never().is_none());
    // Together, these answers exceed what a connection buffers.
    let large = join_all((0..12).map(|_| other.read(&Zeros(8 << 20))));
    let (large, sum) = tokio::join!(large, other.write(&Add(1)));
    assert_eq!(sum, Ok(2));
    assert!(
        large
            .into_iter()
            .all(|zeros| zeros.unwrap().len() == 8 << 20)
    );
    gate.set_closed(false);
    waiting.await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_query_of_a_state_in_memory_delays_only_its_partition() {
    let gate = Arc::<Gate>::default();
    let entered = Arc::<Notify>::default();
    let query = (Arc::clone(&gate), Arc::clone(&entered));
    let cluster = cluster(3, move |_, options: Options| {
        let (gate, entered) = query.clone();
        let slow = move |_: &_, Slow(())| {
            entered.notify_one();
            gate.pass();
        };
        Replica::builder(options, InMemory::<Tally>::default())
            .calls(|calls| register(calls).query(slow))
            .start()
    })
    .await;
    let client = connect(&cluster).await;
    let call = |number| client.typed().partition(PartitionId(number));
    // This query has then left the pool, and must return to it for the busy partition.
    for _ in 0..100 {
        assert_eq!(call(0).read(&Sum(())).await, Ok(0));
    }
    gate.set_closed(true);
    let (read, ()) = tokio::join!(call(0).read(&Slow(())), async {
        entered.notified().await;
        let others = async {
            for sum in 1..=20 {
                for number in 1..4 {
                    assert_eq!(call(number).write(&Add(1)).await, Ok(sum));
                    assert_eq!(call(number).read(&Sum(())).await, Ok(sum));
                }
            }
        };
        let mut written = Box::pin(call(0).write(&Add(7)));
        // These are more than the pool has threads.
        let mut sums = Box::pin(join_all((0..100).map(|_| call(0).read(&Sum(())))));
        tokio::select! {
            biased;
            early = &mut written => panic!("{early:?}"),
            early = &mut sums => panic!("{early:?}"),
            () = others => gate.set_closed(false),
        }
        assert_eq!(written.await, Ok(7));
        for sum in sums.await {
            assert_matches!(sum, Ok(0 | 7));
        }
    });
    assert_eq!(read, Ok(()));
    cluster.shutdown().await;
}

/// The runtime has one thread, so that both commands arrive in one turn.
#[tokio::test]
async fn a_command_that_waits_delays_no_other_command_of_its_turn() {
    let gate = Arc::<Gate>::default();
    let entered = Arc::<Notify>::default();
    let query = (Arc::clone(&gate), Arc::clone(&entered));
    let cluster = cluster(1, move |_, options: Options| {
        let (gate, entered) = query.clone();
        async move {
            let store = OnDisk::<Tally>::open(&options).await?;
            let slow = move |_: &_, Slow(())| {
                entered.notify_one();
                gate.pass();
            };
            Replica::builder(options, store)
                .calls(|calls| register(calls).query(slow))
                .start()
                .await
        }
    })
    .await;
    let client = connect(&cluster).await;
    let slow = client.typed().partition(P);
    let other = client.typed().partition(PartitionId(1));
    assert_eq!(other.write(&Add(1)).await, Ok(1));
    gate.set_closed(true);
    let (read, written) = tokio::join!(slow.read(&Slow(())), async {
        // From now on, the query keeps the store from applying a command of its partition.
        entered.notified().await;
        let mut waiting = Box::pin(slow.write(&Add(7)));
        tokio::select! {
            biased;
            early = &mut waiting => panic!("{early:?}"),
            sum = other.write(&Add(1)) => assert_eq!(sum, Ok(2)),
        }
        gate.set_closed(false);
        waiting.await
    });
    assert_eq!((read, written), (Ok(()), Ok(7)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_answers_that_nobody_reads_stay_within_their_memory() {
    let cluster = cluster(1, |_, options: Options| {
        let builder = Replica::builder(options.memory(256 << 20), InMemory::<Tally>::default());
        builder.calls(register).start()
    })
    .await;
    let address = cluster.running().next().unwrap().address().to_owned();
    // As JSON, 10 million zeros take 20 of the 32 MiB.
    let status_of = async |zeros: usize| {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        let request = format!(
            "POST /v1/calls/zeros?partition=0 HTTP/1.1\r\nhost: {address}\r\ncontent-length: \
             8\r\n\r\n{zeros:8}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut line = [0; 12];
        stream.read_exact(&mut line).await.unwrap();
        (String::from_utf8_lossy(&line[9..]).into_owned(), stream)
    };
    let (status, unread) = status_of(10_000_000).await;
    assert_eq!(status, "200");
    assert_eq!(status_of(10_000_000).await.0, "503");
    assert_eq!(status_of(10).await.0, "200");
    drop(unread);
    until("the memory is free", async || {
        status_of(10_000_000).await.0 == "200"
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_command_is_never_applied_after_a_later_one() {
    let cluster = in_memory(3).await;
    let client = connect(&cluster).await;
    let call = client.typed().partition(P);
    let mut last = 0;
    for _ in 0..100 {
        assert!(call.write(&Add(1)).now_or_never().is_none());
        let sum = call.write(&Add(1)).await.unwrap();
        assert_matches!(sum - last, 1 | 2, "{sum} after {last}");
        last = sum;
    }
    assert_eq!(call.read(&Sum(())).await, Ok(last));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_calls_with_its_identity_and_a_client_needs_a_token_for_data() {
    let token = Token::generate(Grant::Join).unwrap().to_string();
    let start = move |_, options: Options| {
        let other = |calls: CallRegistry<InMemory<Tally>>| {
            calls.command_with(|AddToOther(amount)| Ok(Op::Add(amount)), |sum| sum)
        };
        let builder = Replica::builder(options.token(&token), InMemory::<Tally>::default());
        builder
            .calls(register)
            .state_with_calls("other", InMemory::default(), other)
            .start()
    };
    let cluster = cluster(3, start).await;
    for (sum, node) in (1..).zip(cluster.running()) {
        let client = node.client().call_deadline(Duration::from_secs(30));
        let client = client.connect().await.unwrap();
        assert_eq!(client.typed().partition(P).write(&Add(1)).await, Ok(sum));
        assert_eq!(
            client.typed().partition(P).write(&AddToOther(2)).await,
            Ok(2 * sum)
        );
        let response = client.http().send(
            cluster.node(1).address(),
            HttpRequest::post("/v1/calls/sum"),
        );
        assert_eq!(response.await.unwrap().status(), 200);
    }
    let admin = cluster.node(1).admin();
    let with_token = async |permission, name| {
        let token = admin
            .create_token(Grant::Use(permission), name)
            .await
            .unwrap();
        let client = Client::builder([cluster.node(1).address()]).token(&token.to_string());
        client
            .unwrap()
            .wait_for_seeds(Duration::from_secs(30))
            .connect()
            .await
            .unwrap()
    };
    let reader = with_token(Permission::Read, "reader").await;
    let user = with_token(Permission::Data, "user").await;
    let status = async |client: &Client| match client.typed().partition(P).read(&Sum(())).await {
        Err(TypedCallError::Refused { status, .. }) => status,
        other => other.map_or(503, |_| 200),
    };
    until("the role is refused", async || status(&reader).await == 403).await;
    until("the role is accepted", async || status(&user).await == 200).await;
    admin.revoke_token("user").await.unwrap();
    until("the open connection is refused", async || {
        status(&user).await == 401
    })
    .await;
    cluster.shutdown().await;
}

/// A build of [`Tally`] that cannot read its operations.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Older;

impl State for Older {
    type Op = ();
    type Answer = ();

    fn apply(&mut self, _: Write<()>) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_another_build_cannot_read_stays_out_of_the_log() {
    let start = |number, options| {
        let builder = Replica::builder(options, InMemory::<Older>::default());
        match number {
            1 => builder
                .state_with_calls("tally", InMemory::<Tally>::default(), register)
                .start(),
            _ => builder.state("tally", InMemory::<Older>::default()).start(),
        }
    };
    let cluster = cluster(2, start).await;
    // The retries are limited by their number, because the outcome of an attempt that a deadline
    // interrupts is unknown.
    let retry = ExponentialBackoff {
        attempts_max: 8,
        ..ExponentialBackoff::default()
    };
    let client = Client::builder([cluster.node(1).address()]).retry(retry);
    let client = client
        .call_deadline(Duration::from_secs(30))
        .connect()
        .await
        .unwrap();
    let mut reasons = BTreeSet::new();
    for partition in client.topology().partitions() {
        let call = client.typed().partition(partition);
        let error = call.write(&Add(1)).await.unwrap_err();
        assert!(error.is_without_effect(), "{error}");
        let known = ["`node-2` cannot read the operation", "has no typed calls"];
        reasons.insert(
            known
                .iter()
                .position(|text| error.to_string().contains(text)),
        );
    }
    assert_eq!(reasons, [Some(0), Some(1)].into());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_advances_the_time_and_a_handler_waits_for_the_change() {
    let mut cluster = in_memory(3).await;
    let client = connect(&cluster).await;
    let call = client.typed().partition(P);
    let day = Duration::from_secs(86_400);
    call.write(&SetAlarm(86_400_000)).await.unwrap();
    cluster.advance(day / 2);
    let killed = cluster.kill_primary(b"any key").await;
    cluster.restart(killed).await.unwrap();
    cluster.settled().await;
    assert_eq!(call.read(&Rung(())).await, Ok(0));
    let node = cluster.application(primary(&cluster).await);
    let changed = node.changed();
    cluster.advance(day / 2);
    changed.await;
    let rung = async |node: &Replica<InMemory<Tally>>| {
        node.read(P, Fresh::Latest, |tally| tally.rung.len()).await
    };
    assert_eq!(ask(&cluster, rung).await.unwrap(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_operations_keeps_its_order_and_outlasts_one_that_is_refused() {
    let cluster = in_memory(2).await;
    let pad = |mebibytes: usize| Op::Pad(vec![0; mebibytes << 20].into());
    let write = async |node: &Replica<_>| {
        let ops = vec![Op::Add(1), pad(9), Op::Add(2), pad(2), Op::Add(4)];
        node.write_all(P, ops).await
    };
    let results = ask(&cluster, write).await.unwrap();
    let answer = |index: usize| results[index].as_ref().unwrap().answer;
    assert_eq!([0, 2, 4].map(answer), [1, 3, 7]);
    assert_eq!(results[1].as_ref().unwrap_err().status(), 413);
    assert!(results[3].is_ok());
    cluster.shutdown().await;
}
