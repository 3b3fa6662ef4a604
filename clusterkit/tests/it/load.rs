//! Measuring load, balancing by it, nearly full disks, and an operator's move of one partition.

use std::time::Duration;

use clusterkit::admin::Work;
use clusterkit::hooks::Subscriber;
use clusterkit::id::PartitionId;
use clusterkit::load::{BalanceMode, Balancing, LoadMeasure};
use clusterkit::metrics::{Counters, Metric};
use clusterkit::testing::TestCluster;
use clusterkit::{ClusterKit, Options};
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use serde_json::{Value, json};
use tokio::time::{interval, timeout};

use crate::support::{LIMIT, primaries, steady_cluster, wait_until};

const PARTITIONS: u32 = 48;

/// A subscriber without data, so that copies take no time.
struct Empty;

impl Subscriber for Empty {}

fn quick(options: Options) -> Options {
    let options = options.partitions(PARTITIONS).stateless().hooks(Empty);
    options.load_interval(Duration::from_millis(100))
}

fn all() -> impl Iterator<Item = PartitionId> {
    (0..PARTITIONS).map(PartitionId)
}

async fn send(node: &ClusterKit, method: Method, path: &str, body: &'static str) -> (u16, Value) {
    let request = HttpRequest::new(method, path).body(body);
    let response = HttpClient::default()
        .send(node.address(), request)
        .await
        .unwrap();
    (response.status(), response.json("").unwrap())
}

/// Returns the first document at `path` for which `holds` is true.
async fn until(node: &ClusterKit, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let mut ticks = interval(Duration::from_millis(30));
    let mut last = Value::Null;
    let waiting = async {
        while last.is_null() || !holds(&last) {
            ticks.tick().await;
            last = send(node, Method::Get, path, "").await.1;
        }
    };
    assert!(timeout(2 * LIMIT, waiting).await.is_ok(), "{path}: {last}");
    last
}

/// Runs `test` while the primary of each partition repeatedly reports the load that `units` returns
/// for it.
async fn under_load<T>(
    cluster: &TestCluster,
    units: impl Fn(PartitionId) -> u64,
    test: impl Future<Output = T>,
) -> T {
    let mut ticks = interval(Duration::from_millis(5));
    let loading = async {
        loop {
            ticks.tick().await;
            for node in cluster.running() {
                let own = all().filter(|partition| node.topology().is_primary(*partition));
                own.for_each(|partition| node.load().add(partition, units(partition)));
            }
        }
    };
    tokio::select! {
        done = test => done,
        () = loading => unreachable!(),
    }
}

fn primary_of(node: &ClusterKit, partition: PartitionId) -> String {
    node.primary(partition).unwrap().id.to_string()
}

fn held_by(node: &ClusterKit, id: &str) -> usize {
    let topology = node.topology();
    all()
        .filter(|partition| topology.members(*partition).any(|member| member.id == *id))
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guarded_work_is_counted_once_with_its_errors_and_beside_the_applications_metrics() {
    let cluster = steady_cluster(1, quick).await;
    let node = cluster.node(1);
    let partition = PartitionId(3);
    let orders = Counters::new("app_orders", "Orders");
    node.register_metrics([Metric::Counters(orders.clone())]);
    orders.add(&[("shop", "a\"b")], 2);
    for _ in 0..5 {
        let nested = async |_| node.guard(partition, async |_| ()).await.unwrap();
        node.guard(partition, nested).await.unwrap();
    }
    let abandoned = node.guard(partition, async |_| std::future::pending::<()>().await);
    timeout(Duration::from_millis(20), abandoned)
        .await
        .unwrap_err();
    node.load().add(partition, 7);
    node.load().add(PartitionId(u32::MAX), 1);
    node.load().set_size(partition, 900);
    let response = HttpClient::default()
        .send(node.address(), HttpRequest::get("/metrics"))
        .await;
    let text = String::from_utf8(response.unwrap().into_body().into()).unwrap();
    let series = |name: &str| {
        let line = text
            .lines()
            .find(|line| line.starts_with(&format!("clusterkit_{name}")));
        line.and_then(|line| line.rsplit(' ').next())
            .unwrap_or_else(|| panic!("{name}: {text}"))
    };
    let totals = [
        "load_requests_total",
        "load_errors_total",
        "load_units_total",
        "load_stored_bytes",
    ];
    assert_eq!(totals.map(series), ["6", "1", "7", "900"]);
    assert_eq!(series(r#"app_orders_total{shop="a\"b"}"#), "2");
    let is_slow = |sample: &Value| sample["traffic"]["p99_ms"].as_f64() > Some(18.0);
    until(node, "/v1/load", |load| {
        load["history"].as_array().unwrap().iter().any(is_slow)
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_key_is_the_named_cause_and_has_a_name_only_where_that_is_allowed() {
    for has_names in [false, true] {
        let by_units = Balancing::from(BalanceMode::Off).by(LoadMeasure::Units);
        let cluster = steady_cluster(3, move |options| {
            quick(options).balance(by_units).hot_key_names(has_names)
        })
        .await;
        let key = b"<b>\x1b\xff";
        let owner = cluster.primary(key).await;
        let hot = cluster.node(owner);
        let other = cluster.node(owner % 3 + 1);
        let units = |_| {
            hot.load().add_key(key, 50);
            1
        };
        let is_named = |document: &Value| {
            document["text"]
                .as_str()
                .is_some_and(|text| text.contains("one key"))
        };
        let (load, named) = under_load(&cluster, units, async {
            let load = until(other, "/v1/load", is_named).await;
            (load, until(other, "/v1/load/keys", is_named).await)
        })
        .await;
        assert_eq!(load["partitions"][0]["partition"], hot.partition(key).0);
        assert_eq!(load["keys"][0]["node"], hot.node_id().as_str());
        assert_eq!(load["keys"][0]["name"], Value::Null);
        assert_eq!(
            named["keys"][0]["name"],
            json!(has_names.then_some("<b>\u{1b}\u{fffd}"))
        );
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hot_node_sheds_primaries_when_balancing_is_on_and_gets_the_same_back_after_a_restart() {
    let by_units = Balancing::from(BalanceMode::Off).by(LoadMeasure::Units);
    let mut cluster = steady_cluster(3, move |options| quick(options).balance(by_units)).await;
    let node = cluster.node(2).clone();
    let hot: Vec<_> = all()
        .filter(|partition| primary_of(&node, *partition) == "node-1")
        .take(12)
        .collect();
    let on = |id: &str| {
        hot.iter()
            .filter(|partition| primary_of(&node, **partition) == id)
            .count()
    };
    under_load(
        &cluster,
        |partition| hot.contains(&partition).into(),
        async {
            let plan = until(&node, "/v1/load/plan", |plan| plan["steps"][0].is_object()).await;
            assert_eq!(
                (&plan["waits"]["code"], &plan["bytes"]),
                (&json!("off"), &json!(0))
            );
            node.admin().pause(Work::Balance, "").await.unwrap();
            let set = send(
                &node,
                Method::Post,
                "/v1/load/balancing",
                r#"{"mode":" Primaries"}"#,
            )
            .await;
            assert_eq!(set.0, 200, "{set:?}");
            until(&node, "/v1/load", |load| {
                load["text"]
                    .as_str()
                    .is_some_and(|text| text.contains("paused"))
            })
            .await;
            assert_eq!(on("node-1"), 12);
            node.admin().resume(Work::Balance).await.unwrap();
            until(&node, "/v1/load", |_| {
                ["node-1", "node-2", "node-3"].map(on) == [4; 3]
            })
            .await;
        },
    )
    .await;
    until(&node, "/v1/load", |load| load["imbalance"] == 0.0).await;
    cluster.settled().await;
    let moved = hot
        .iter()
        .find(|partition| primary_of(&node, **partition) != "node-1")
        .unwrap();
    let explained = send(
        &node,
        Method::Get,
        &format!("/v1/explain?partition={moved}"),
        "",
    )
    .await
    .1;
    assert_eq!(explained["last_step"]["cause"], "load", "{explained}");
    assert_eq!(
        node.admin()
            .preview_rebalance()
            .await
            .unwrap()
            .primary_changes,
        0
    );

    let before: Vec<_> = all()
        .map(|partition| primary_of(&node, partition))
        .collect();
    cluster.stop(3).await;
    cluster.restart(3).await.unwrap();
    wait_until("the same primaries", || {
        all()
            .map(|partition| primary_of(&node, partition))
            .eq(before.clone())
    })
    .await;
    // The operator's choice outlasts the options of the nodes.
    assert_eq!(
        node.log_view().state.balancing().mode,
        BalanceMode::Primaries
    );

    node.admin().set_balancing(BalanceMode::Off).await.unwrap();
    wait_until("equal counts", || {
        ["node-1", "node-2"].map(|id| primaries(&node, id)) == [16; 2]
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_replicas_a_node_stays_hot_until_swaps_are_allowed() {
    let by_units = Balancing::from(BalanceMode::Primaries).by(LoadMeasure::Units);
    let cluster = steady_cluster(2, move |options| {
        quick(options).replication_factor(1).balance(by_units)
    })
    .await;
    let node = cluster.node(1);
    let hot: Vec<_> = all()
        .filter(|partition| primary_of(node, *partition) == "node-1")
        .take(4)
        .collect();
    under_load(
        &cluster,
        |partition| hot.contains(&partition).into(),
        async {
            until(node, "/v1/load", |load| {
                load["nodes"][0]["cause"]["code"] == "no_in_sync_replica"
            })
            .await;
            let mut swapping = by_units;
            swapping.mode = BalanceMode::All;
            node.admin().set_balancing(swapping).await.unwrap();
            let moved = || {
                hot.iter()
                    .filter(|partition| primary_of(node, **partition) == "node-2")
                    .count()
            };
            until(node, "/v1/load", |_| moved() == 2).await;
        },
    )
    .await;
    cluster.settled().await;
    assert_eq!(held_by(node, "node-1"), 24);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_fills_no_nearly_full_node_and_it_gets_its_share_when_it_has_room() {
    let cluster = steady_cluster(4, |options| quick(options).replication_factor(2)).await;
    let node = cluster.node(1);
    let full = cluster.node(2);
    let own = all()
        .find(|partition| full.topology().is_primary(*partition))
        .unwrap();
    full.load().set_size(own, 95);
    full.load().set_capacity(100);
    let is_warned = |status: &Value| {
        status["warnings"][0]
            .as_str()
            .is_some_and(|warning| warning.starts_with("nearly full: node-2"))
    };
    until(node, "/v1/status", is_warned).await;
    node.admin().drain(cluster.node(4).node_id()).await.unwrap();
    wait_until("the drain", || held_by(node, "node-4") == 0).await;
    cluster.settled().await;
    assert_eq!(held_by(node, "node-2"), 24);
    assert_eq!(node.admin().preview_rebalance().await.unwrap().moves, 0);
    full.load().set_capacity(1_000);
    wait_until("its share", || held_by(node, "node-2") == 32).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_moves_a_primary_and_a_replica_and_a_rebalance_leaves_them() {
    let cluster = steady_cluster(3, |options| quick(options).replication_factor(2)).await;
    let node = cluster.node(3);
    let row = |partition| {
        Vec::from_iter(
            node.topology()
                .members(PartitionId(partition))
                .map(|member| member.id.to_string()),
        )
    };
    let outside = |partition| {
        ["node-1", "node-2", "node-3"]
            .into_iter()
            .find(|id| !row(partition).contains(&(*id).to_owned()))
            .unwrap()
    };
    let post =
        async |query: String| send(node, Method::Post, &format!("/v1/move?{query}"), "").await;

    let before = row(0);
    let new = outside(0);
    let (_, preview) = post(format!("partition=0&to={new}&dry_run=true")).await;
    assert_eq!(
        (&preview["steps"][0]["copies"], &preview["plan"]),
        (&json!(true), &Value::Null)
    );
    for (query, status, text) in [
        (format!("partition=48&to={new}"), 400, "0 to 47"),
        (String::from("partition=0&to=nobody"), 400, "nobody"),
        (String::from("partition=0"), 400, "to is"),
        (
            format!("partition=0&from={new}&to={}", before[0]),
            409,
            "has no replica",
        ),
        (
            format!("partition=0&from={}&to={}", before[1], before[0]),
            409,
            "has a replica already",
        ),
    ] {
        let (found, problem) = post(query).await;
        assert!(
            found == status && problem["message"].as_str().unwrap().contains(text),
            "{found} {problem}"
        );
    }
    assert_eq!(row(0), before);
    assert!(post(format!("partition=0&to={new}")).await.1["plan"].is_u64());
    wait_until("the move", || row(0) == [new, &before[1]]).await;
    cluster.settled().await;

    let follower = row(1).remove(1);
    node.admin()
        .move_partition(PartitionId(1), &follower.parse().unwrap())
        .await
        .unwrap();
    wait_until("the handover", || row(1)[0] == follower).await;
    cluster.settled().await;
    node.admin().rebalance().await.unwrap();
    wait_until("equal counts", || held_by(node, new) == 32).await;
    cluster.settled().await;
    assert_eq!((&*row(0)[0], &row(1)[0]), (new, &follower));

    node.admin().drain(&new.parse().unwrap()).await.unwrap();
    wait_until("the drain", || held_by(node, new) == 0).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_mode_is_refused_and_few_partitions_get_a_warning() {
    let cluster = steady_cluster(2, |options| {
        quick(options).partitions(16).balance(BalanceMode::All)
    })
    .await;
    let node = cluster.node(1);
    let (status, problem) =
        send(node, Method::Post, "/v1/load/balancing", r#"{"mode":"on"}"#).await;
    assert_eq!(
        (status, &problem["message"]),
        (400, &json!("mode is `on`, must be off, primaries or all"))
    );
    let status = send(node, Method::Get, "/v1/status", "").await.1;
    assert_eq!(status["state"], "healthy");
    assert!(
        status["warnings"][0]
            .as_str()
            .unwrap()
            .starts_with("16 partitions on 2 nodes"),
        "{status}"
    );
    cluster.shutdown().await;
}
