//! The log: each command is applied at most once, and every node applies all of them.

use std::assert_matches;
use std::collections::BTreeSet;

use clusterkit_base::command::COMMAND_MAX_BYTES;
use clusterkit_core::control::ProposeError;
use tokio::sync::oneshot;

use super::process::{Process, Setup, keys, set, start_etcd, until, within};
use super::proxy::{Fault, Proxy};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_response_or_watch_event_neither_repeats_nor_skips_a_command() {
    let (server, etcd) = start_etcd();
    let leader = Process::found(&etcd).await;
    let proxy = Proxy::start(&server).await;
    let node = Setup::new(2).open(&proxy.etcd).await;

    let lost = proxy.on_request(b"response", Fault::LoseResponse);
    assert_eq!(node.write("response").await.index.0, 2);
    lost.await;
    leader.log.read_barrier().await.unwrap();
    assert_eq!(leader.index(), 2);

    // The next event reveals the first gap. Only a poll reveals the second gap.
    for later in [Some("later"), None] {
        node.write("watching").await;
        proxy.hide(b"event", 1);
        leader.write("event").await;
        if let Some(key) = later {
            leader.write(key).await;
        }
        node.reaches(&leader).await;
        assert_eq!(proxy.left_to_hide(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_not_repeated_after_its_entry_was_trimmed() {
    let (server, etcd) = start_etcd();
    let leader = Process::found(&etcd).await;
    let slow = Proxy::start(&server).await;
    let lossy = Proxy::start(&server).await;
    let first = Setup::new(2).open(&slow.etcd).await;
    let second = Setup::new(3).open(&lossy.etcd).await;
    leader.fill(&server, 1).await;
    for node in [&first, &second] {
        node.log.read_barrier().await.unwrap();
    }

    // The retry commits, while the first request is still under way.
    let (release, released) = oneshot::channel();
    let delayed = slow.on_request(b"duplicate", Fault::Delay(released));
    let duplicate = first.write("duplicate").await.index;
    delayed.await;

    // The first request commits, and its proposer is cut off until the entry is gone.
    let lost = lossy.on_request(b"unanswered", Fault::LoseResponseAndCut);
    let trimming = async {
        lost.await;
        until("the commit", || leader.has("unanswered")).await;
        leader.fill(&server, 3).await;
        lossy.set_cut(false);
        leader.index()
    };
    let (unanswered, index) = tokio::join!(second.try_write("unanswered"), trimming);
    assert_matches!(unanswered, Err(ProposeError::Unknown { .. }));

    let (done, response) = oneshot::channel();
    release.send(done).unwrap();
    within("etcd's response", response).await.unwrap();
    leader.log.read_barrier().await.unwrap();
    assert_eq!(leader.index(), index);
    assert_eq!(leader.state().data("duplicate").unwrap().version, duplicate);
    second.reaches(&leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_catch_up_after_compaction_and_trimming_which_bounds_the_keys() {
    let (server, etcd) = start_etcd();
    let leader = Process::found(&etcd).await;
    let proxy = Proxy::start(&server).await;
    let node = Setup::new(2).open(&proxy.etcd).await;

    // A proposer that ends between two chunks leaves a part of a blob, and no entry.
    let crashing = Setup::new(3).open(&proxy.etcd).await;
    tokio::select! {
        () = proxy.on_request(b"/0001\x12", Fault::Cut) => crashing.log.shutdown().await,
        result = crashing.log.propose(set("unfinished", 1 << 20)) => panic!("{result:?}"),
    }
    let unfinished = keys(&server, "blob/");
    assert_eq!(unfinished.len(), 1);

    // More than one page of entries.
    for _ in 0..11 {
        let writes = (0..100).map(|_| leader.write("small"));
        futures_util::future::join_all(writes).await;
    }
    leader.log.propose(set("large", 600_000)).await.unwrap();
    server.compact().unwrap();
    proxy.set_cut(false);
    node.reaches(&leader).await;
    assert_eq!(node.index(), 1_102);
    assert_eq!(node.state().data("large").unwrap().value.len(), 600_000);

    proxy.set_cut(true);
    let bytes = COMMAND_MAX_BYTES - 100;
    let largest = leader.log.propose(set("largest", bytes)).await;
    let refusal = largest.unwrap_err().to_string();
    assert!(refusal.contains(&format!("{bytes} bytes")), "{refusal}");
    until("a snapshot", || {
        super::process::current_segment(&server) == 1
    })
    .await;
    leader.fill(&server, 2).await;
    leader.write("last").await;
    server.compact().unwrap();
    proxy.set_cut(false);
    node.reaches(&leader).await;
    assert_eq!(Setup::new(4).open(&etcd).await.state(), leader.state());

    let left = [keys(&server, "log/entry/"), keys(&server, "blob/")].concat();
    let segments = BTreeSet::from_iter(left.iter().map(|key| &key[..16]));
    assert_eq!(segments, ["0000000000000001", "0000000000000002"].into());
    assert!(!left.contains(&unfinished[0]) && !node.has("unfinished"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_entry_is_a_failure_and_not_a_gap() {
    let (server, etcd) = start_etcd();
    let leader = Process::found(&etcd).await;
    let proxy = Proxy::start(&server).await;
    let node = Setup::new(2).open(&proxy.etcd).await;
    proxy.set_cut(true);
    leader.write("deleted").await;
    leader.write("kept").await;
    let entry = &keys(&server, "log/entry/")[1];
    let entry = format!("{}log/entry/{entry}", super::process::PREFIX);
    server.etcdctl(&["del", &entry]).unwrap();

    proxy.set_cut(false);
    let reason = within("a failure", node.log.failed()).await;
    assert!(reason.contains("should end at index 3"), "{reason}");
    assert_eq!(node.index(), 1);
}
