//! Faults that do not go away: the cluster serves if it can, and the status says what is wrong.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit::Options;
use clusterkit::admin::{Grant, Permission, Token};
use clusterkit::id::PartitionId;
use clusterkit::options::Environment;
use clusterkit::policy::AckMode;
use clusterkit_examples::kv::Medium;
use clusterkit_http::api::v1::StatusDocument;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};

use super::{Site, until};
use crate::few_files::{FewFiles, OPEN_FILES};
use crate::{LIMIT, eventually};

impl Site {
    fn status_of(&self, index: usize) -> StatusDocument {
        self.machines[index]
            .node
            .as_ref()
            .unwrap()
            .cluster()
            .status_document()
    }

    async fn until_notice(&self, index: usize, kind: &str) {
        until(kind, async || {
            self.status_of(index)
                .notices
                .iter()
                .any(|notice| notice.kind == kind)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_serve_without_the_one_that_stopped_last_and_its_return_raises_no_alarm() {
    let mut site = Site::form(3, Medium::Disk, |options| options).await;
    site.stop(&[0]).await;
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    site.stop(&[1, 2]).await;
    site.start(&[0, 1]).await;
    assert_eq!(site.post("/kv/set?key=b").await, 200);
    assert!(site.has("a").await);
    site.start(&[2]).await;
    site.healthy().await;
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_continues_alone_after_the_repair_delay_and_newer_data_is_set_aside() {
    let mut site = Site::form(3, Medium::Disk, |options| options.await_replicas(false)).await;
    site.stop(&[2]).await;
    let earlier = fs::read(site.file(0, "replica.log")).unwrap();
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    site.stop(&[1, 0]).await;
    site.lose_wal_end_unnoticed(0, &earlier);
    site.start(&[0, 2]).await;
    site.status(|status| status.text.contains("waits for node-1, for at most 300 s"))
        .await;
    let change = clusterkit::admin::ConfigChange {
        repair_delay_ms: Some(1_000),
        ..Default::default()
    };
    site.node()
        .cluster()
        .admin()
        .configure(change)
        .await
        .unwrap();
    assert_eq!(site.post("/kv/set?key=b").await, 200);
    assert!(
        site.status_of(0)
            .alarms
            .iter()
            .any(|alarm| alarm.kind == "data_loss")
    );
    site.start(&[1]).await;
    until("the write is set aside", async || {
        site.file(1, "aside-1.partition-00000").exists()
    })
    .await;
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_a_primary_waits_beyond_the_repair_delay() {
    let impatient = |options: Options| options.repair_delay(Duration::from_secs(1));
    let mut site = Site::form(3, Medium::Disk, impatient).await;
    site.stop(&[2]).await;
    let earlier = fs::read(site.file(0, "replica.log")).unwrap();
    assert_eq!(site.post("/kv/set?key=a").await, 200);
    site.stop(&[1, 0]).await;
    site.lose_wal_end_unnoticed(0, &earlier);
    site.start(&[0, 2]).await;
    let status = site
        .status(|status| status.text.contains("waits for node-1"))
        .await;
    assert!(!status.text.contains("for at most"), "{}", status.text);
    // A wait with a timeout would last at least 3 s.
    let read = tokio::time::timeout(Duration::from_secs(5), site.has("a"));
    assert_eq!(read.await.ok(), None);
    site.start(&[1]).await;
    assert!(site.has("a").await);
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_tokens_do_not_share_a_request_id() {
    let secured =
        |options: Options| options.token(Token::from_seed(Grant::Join, [7; 32]).to_string());
    let mut site = Site::form(3, Medium::Memory, secured).await;
    let first = site.machines[0].node.as_ref().unwrap().cluster();
    for (name, count) in [("ann", 1), ("bob", 2)] {
        let admin = first.admin();
        let token = admin.create_token(Grant::Use(Permission::Data), name).await;
        let client = clusterkit::client::secured_http(&token.unwrap().to_string()).unwrap();
        for machine in &site.machines {
            let request = HttpRequest::post("/kv/incr?key=a").header("idempotency-key", "1");
            let request = request.header("x-clusterkit-caller", "ann");
            let response = eventually(LIMIT, "the token is known", async || {
                let response = client.send(&machine.port.address(), request.clone()).await;
                response.ok().filter(HttpResponse::is_success)
            });
            let document: Value = response.await.json("").unwrap();
            assert_eq!(
                document["value"].to_string().trim_matches('"'),
                count.to_string()
            );
        }
    }
    site.stop(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_cluster_on_empty_volumes_serves_nothing_and_both_sides_say_why() {
    let secured: fn(Options) -> Options =
        |options| options.token(Token::from_seed(Grant::Join, [7; 32]).to_string());
    let run = async |adjust| {
        let mut site = Site::form(3, Medium::Disk, adjust).await;
        site.stop(&[0, 1, 2]).await;
        let intact = [0, 1].map(|index| {
            std::mem::replace(
                &mut site.machines[index].directory,
                tempfile::tempdir().unwrap(),
            )
        });
        site.start(&[0, 1]).await;
        site.start(&[2]).await;
        for index in 0..3 {
            site.until_notice(index, "second_cluster").await;
        }
        until("the second cluster is not ready", async || {
            let waited = site.node().cluster().wait_ready(Duration::ZERO).await;
            waited.is_err_and(|error| error.to_string().contains("this is a second cluster"))
        })
        .await;
        until("the second cluster owns nothing", async || {
            let mut nodes = site.machines[..2].iter().flat_map(|machine| &machine.node);
            nodes.all(|node| node.cluster().ownership(PartitionId(0)).is_err())
        })
        .await;
        let second = site.node().cluster();
        let client = second.client().connect().await.unwrap();
        for path in ["/kv/get?key=a", "/v1/data/a"] {
            let response = client.http().send(second.address(), HttpRequest::get(path));
            assert_eq!(response.await.unwrap().status(), 503, "{path}");
        }
        site.stop(&[0, 1]).await;
        for (machine, directory) in site.machines.iter_mut().zip(intact) {
            machine.directory = directory;
        }
        site.start(&[0, 1]).await;
        site.node().cluster().wait_ready(LIMIT).await.unwrap();
        site.stop(&[0, 1, 2]).await;
    };
    tokio::join!(Box::pin(run(secured)), Box::pin(run(|options| options)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seed_of_an_unrelated_cluster_with_the_same_node_ids_is_only_a_warning() {
    let mut older = Site::form(1, Medium::Disk, |options| options).await;
    let mut site = Site::form(1, Medium::Disk, |options| options).await;
    site.stop(&[0]).await;
    // The seed is stopped, because a node that reaches such a seed while it starts concludes that
    // it has the wrong data directory.
    older.stop(&[0]).await;
    let options = site.options(0).join(older.machines[0].port.address());
    site.machines[0].node = Some(site.launch(options).await.unwrap());
    older.start(&[0]).await;
    site.until_notice(0, "seed").await;
    for site in [&mut site, &mut older] {
        site.healthy().await;
        site.stop(&[0]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_leave_connections_for_the_holder_of_a_lock() {
    let mut site = Site::form(1, Medium::Disk, |options| {
        let mut environment = Environment::default();
        environment.network = Arc::new(FewFiles::default());
        options.environment(environment)
    })
    .await;
    assert!(site.acquire("job", "holder", 60_000).await);
    let address = site.node().cluster().address().to_owned();
    let post = async |target: String| {
        HttpClient::default()
            .send(&address, HttpRequest::post(target).timeout(LIMIT))
            .await
            .unwrap()
    };
    // There are as many waiting requests as one address has connection slots. A quarter of them
    // must be rejected.
    let slots = OPEN_FILES / 8;
    let wait = |number| {
        post(format!(
            "/locks/acquire?name=job&holder=w{number}&ttl_ms=100&wait_ms=20000"
        ))
    };
    let mut waiters = FuturesUnordered::from_iter((0..slots).map(wait));
    for _ in 0..slots / 4 {
        assert_eq!(waiters.next().await.unwrap().status(), 503);
    }
    let renewal = post("/locks/acquire?name=job&holder=holder&ttl_ms=60000".into());
    assert_eq!(renewal.await.status(), 200);
    until("the status shows the refusals", async || {
        wait(slots).await;
        let status = site.status_of(0);
        status.state == "degraded" && status.text.contains("too many requests wait")
    })
    .await;
    drop(waiters);
    site.healthy().await;
    site.stop(&[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_clocks_that_drift_together_are_outvoted() {
    let mut site = Site::form(5, Medium::Memory, |options| options).await;
    // Between two comparisons, the two clocks gain less than the tolerance.
    let begun = site.node().cluster().now();
    let status = site
        .status(|status| {
            let gained = site.node().cluster().now().saturating_since(begun) / 3;
            for machine in &site.machines[3..] {
                machine
                    .clock
                    .error_ms
                    .store(gained.as_millis().try_into().unwrap(), Ordering::SeqCst);
            }
            status.alarms.len() == 2
        })
        .await;
    for node in ["node-3", "node-4"] {
        assert!(
            status
                .alarms
                .iter()
                .any(|alarm| alarm.kind == "wrong_clock" && alarm.text.contains(node)),
            "{status:?}"
        );
    }
    site.stop(&[0, 1, 2, 3, 4]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_write_policy_comes_from_the_options_and_changes_as_a_whole_or_not_at_all() {
    let mut site = Site::form(1, Medium::Memory, |options| {
        options.ack(AckMode::Quorum).primary_zones(["east"])
    })
    .await;
    let change = async |body: &'static str| {
        site.send(HttpRequest::post("/v1/config").body(body))
            .await
            .status()
    };
    let settings = async || {
        let found: Value = site
            .send(HttpRequest::get("/v1/config"))
            .await
            .json("")
            .unwrap();
        json!([
            found["ack"],
            found["primary_zones"],
            found["moves_per_node"]
        ])
    };
    for refused in [
        r#"{"ack":"all","moves_per_node":0}"#,
        r#"{"primary_zones":[""],"moves_per_node":1}"#,
        r#"{"ack":"all","zones":[]}"#,
    ] {
        assert_eq!(change(refused).await, 400, "{refused}");
    }
    assert_eq!(settings().await, json!(["quorum", ["east"], 2_048]));
    assert_eq!(change(r#"{"ack":"all","moves_per_node":7}"#).await, 200);
    assert_eq!(settings().await, json!(["all", ["east"], 7]));
    let warnings = site.status_of(0).warnings.concat();
    assert!(
        warnings.contains("`clusterkit config ack=quorum`")
            && warnings.contains("no node is in that zone"),
        "{warnings}"
    );
    site.stop(&[0]).await;
}
