//! Tests the load that `kv` reports without any code for that purpose, and a restore of `kv` into
//! more partitions.

use std::path::Path;
use std::time::Duration;

use clusterkit::Options;
use clusterkit::options::HashAlgorithm;
use clusterkit_examples::kv::{KvNode, Medium};
use clusterkit_http::client::{HttpClient, HttpRequest};
use serde_json::Value;
use tokio::time::{interval, timeout};

use crate::{LIMIT, get, load, send, set, verify};

async fn start(dir: &Path, store: Medium, change: impl FnOnce(Options) -> Options) -> KvNode {
    let options = change(Options::new("node-1", "127.0.0.1:0").data_dir(dir));
    let node = KvNode::start(options, "127.0.0.1:0", None, store)
        .await
        .unwrap();
    node.cluster().wait_ready(LIMIT).await.unwrap();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_latency_bytes_and_the_hottest_key_are_measured() {
    for store in [Medium::Disk, Medium::Database] {
        let dir = tempfile::tempdir().unwrap();
        let quick = |options: Options| {
            options
                .partitions(4)
                .load_interval(Duration::from_millis(50))
                .hot_key_names(true)
        };
        let node = start(dir.path(), store, quick).await;
        let http = HttpClient::default();
        let address = node.cluster().address();
        let look = async |path| http.send(address, HttpRequest::get(path)).await.unwrap();
        assert!(set(&node, "hot", &"x".repeat(100_000)).await.is_success());
        let mut requests = 1;
        let mut found = Value::Null;
        let measuring = async {
            let mut ticks = interval(Duration::from_millis(10));
            while found["keys"][0]["name"] != "hot"
                || found["partitions"][0]["stored_bytes"].as_u64() < Some(100_000)
            {
                ticks.tick().await;
                assert!(
                    send(&node, HttpRequest::get("/kv/get?key=hot"))
                        .await
                        .is_success()
                );
                (requests, found) = (requests + 1, look("/v1/load/keys").await.json("").unwrap());
            }
        };
        assert!(
            timeout(LIMIT, measuring).await.is_ok(),
            "{store:?}: {found}"
        );
        let hottest = &found["partitions"][0];
        let own = &found["nodes"][0];
        assert_eq!(hottest["partition"], node.cluster().partition(b"hot").0);
        assert!(
            hottest["stored_bytes"].as_u64() < Some(110_000),
            "{hottest}"
        );
        assert!(
            own["capacity_bytes"].as_u64() > own["stored_bytes"].as_u64(),
            "{own}"
        );
        let metrics = String::from_utf8(look("/metrics").await.into_body().into()).unwrap();
        let total = |name: &str| {
            let line = metrics
                .lines()
                .find(|line| line.starts_with(&format!("clusterkit_load_{name}_total")));
            line.unwrap()
                .rsplit(' ')
                .next()
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        assert_eq!((total("requests"), total("errors")), (requests, 0));
        assert!(total("busy_microseconds") > 0);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_into_three_times_its_partitions_with_its_timers_and_request_ids() {
    for (store, hash) in [
        (Medium::Disk, HashAlgorithm::Md5),
        (Medium::Database, HashAlgorithm::Xxh3_64),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let start = async |name: &str, count| {
            start(&dir.path().join(name), store, |options| {
                options.hash(hash).partitions(count)
            })
            .await
        };
        let increment = || HttpRequest::post("/kv/incr?key=n").header("idempotency-key", "once");
        let old = start("old", 4).await;
        let backup = dir.path().join("backup");
        load(&[&old], "key", 120).await;
        assert!(send(&old, increment()).await.is_success());
        let expiring = HttpRequest::post("/kv/set?key=brief&ttl_ms=3000").body("x");
        assert!(send(&old, expiring).await.is_success());
        old.cluster()
            .admin()
            .set_balancing(clusterkit::load::BalanceMode::All)
            .await
            .unwrap();
        old.cluster()
            .admin()
            .backups()
            .backup(&backup)
            .await
            .unwrap();
        let balancing = old.cluster().log_view().state.balancing();
        old.shutdown().await;

        let odd = start("odd", 6).await;
        let refused = odd
            .cluster()
            .admin()
            .backups()
            .restore(&backup)
            .await
            .unwrap_err();
        assert!(refused.to_string().contains("a multiple of 4"), "{refused}");
        odd.shutdown().await;

        let new = start("new", 12).await;
        new.cluster()
            .admin()
            .backups()
            .restore(&backup)
            .await
            .unwrap();
        new.shutdown().await;
        let new = start("new", 12).await;
        verify(&[&new], "key", 120).await;
        assert!(send(&new, increment()).await.is_success());
        assert_eq!(get(&new, "n").await.as_deref(), Some("1"));
        assert_eq!(new.cluster().log_view().state.balancing(), balancing);
        // Each record is in one partition only, and the timer has removed `brief`.
        let mut ticks = interval(Duration::from_millis(50));
        let counting = async {
            while send(&new, HttpRequest::get("/kv/stats"))
                .await
                .json::<Value>("")
                .unwrap()["keys"]
                != 121
            {
                ticks.tick().await;
            }
        };
        timeout(LIMIT, counting).await.unwrap();
        new.shutdown().await;
    }
}
