//! Watches, long polls and event streams.

use std::assert_matches;
use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::control::ControlPlane as _;
use clusterkit_http::api::v1::{EventDocument, EventsDocument};
use clusterkit_http::api::{TopologyDelta, TopologyDocument};
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest, HttpResponse, ServerEvents};
use clusterkit_http::server::ServerLimits;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fixture::{Cluster, NOW, Served};
use crate::endpoints::ApiLimits;

const LIMIT: Duration = Duration::from_secs(10);

impl Served {
    async fn open(&self, target: &str) -> ServerEvents {
        let opened = HttpClient::default()
            .events(&self.address, HttpRequest::get(target), LIMIT)
            .await;
        opened.unwrap()
    }

    /// Changes the topology once.
    fn change(&self) -> u64 {
        let node = self.node.control.some_follower();
        let weight = Some(2 + u32::try_from(self.node.control.view_epoch()).unwrap());
        let update = Command::UpdateNode {
            node,
            weight,
            zone: None,
            at: NOW,
            by: None,
        };
        self.node.control.apply(&update).unwrap();
        self.node.control.view_epoch()
    }

    async fn poll(&self, query: &str) -> HttpResponse {
        let request =
            HttpRequest::get(format!("/v1/watch?{query}")).header("accept", "application/json");
        let client = HttpClient::default();
        client.send(&self.address, request).await.unwrap()
    }
}

async fn document(stream: &mut ServerEvents) -> TopologyDocument {
    let event = timeout(LIMIT, stream.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(event.kind, "topology");
    let document: TopologyDocument = serde_json::from_str(&event.data).unwrap();
    assert_eq!(event.id, Some(document.epoch.to_string()));
    document
}

#[tokio::test]
async fn a_watch_sends_the_topology_and_then_its_changes() {
    let served = Cluster::default().serve().await;
    let mut watch = served.open("/v1/watch").await;
    let first = document(&mut watch).await;
    assert_eq!(first.epoch.value(), served.node.control.view_epoch());
    let rebuilt = first.to_topology().unwrap();
    let own = served.node.control.topology();
    assert_eq!(rebuilt.parts(), own.parts());

    let changed = served.change();
    assert_eq!(document(&mut watch).await.epoch.value(), changed);
    // After many changes without a read, the watch sends only the newest topology.
    for _ in 0..20 {
        served.change();
    }
    let last = served.change();
    while document(&mut watch).await.epoch.value() < last {}

    // A watcher that has the newest topology gets only the next one.
    let mut up_to_date = served.open(&format!("/v1/watch?after={last}")).await;
    let next = served.change();
    assert_eq!(document(&mut up_to_date).await.epoch.value(), next);
}

#[tokio::test]
async fn a_watch_that_prefers_deltas_gets_them_once_its_base_is_known() {
    let served = Cluster::default().serve().await;
    let open = async |after: u64| {
        let request = HttpRequest::get(format!("/v1/watch?after={after}"));
        let request = request.header("prefer", "wait=10, Deltas");
        let opened = HttpClient::default()
            .events(&served.address, request, LIMIT)
            .await;
        opened.unwrap()
    };
    let epoch = served.change();
    let mut current = open(epoch).await;
    let mut stale = open(epoch - 1).await;
    let mut topology = document(&mut stale).await.to_topology().unwrap();
    for _ in 0..2 {
        served.change();
        let base = topology.clone();
        let expected = served.node.control.topology();
        for watch in [&mut current, &mut stale] {
            let event = watch.next().await.unwrap().unwrap();
            assert_eq!(event.kind, "delta");
            assert_eq!(event.id, Some(expected.epoch().to_string()));
            let delta: TopologyDelta = serde_json::from_str(&event.data).unwrap();
            assert_eq!(delta.nodes.len(), 1);
            topology = delta.apply(&base).unwrap();
            assert_eq!(topology.parts(), expected.parts());
        }
    }
}

#[tokio::test]
async fn a_watch_with_an_interval_leaves_out_what_follows_sooner() {
    let served = Cluster::default().serve().await;
    let mut watch = served.open("/v1/watch?interval_ms=1000").await;
    document(&mut watch).await;
    served.change();
    let early = timeout(Duration::from_millis(100), watch.next()).await;
    assert!(early.is_err(), "{early:?}");
    let last = served.change();
    assert_eq!(document(&mut watch).await.epoch.value(), last);
}

#[tokio::test]
async fn a_client_filters_events_by_kind() {
    let served = Cluster::default().serve().await;
    served.change();
    let client = HttpClient::default();
    let ask = async |query: &str| {
        let request = HttpRequest::get(format!("/v1/events?{query}"));
        let page: EventsDocument = client.json(&served.address, request).await.unwrap();
        let kinds = page
            .events
            .iter()
            .map(|event| event.kind.as_ref().unwrap().name());
        (kinds.collect::<Vec<_>>(), page)
    };
    let (all, whole) = ask("").await;
    let joined = all.iter().filter(|&&kind| kind == "node_joined").count();
    assert!(joined > 1 && joined < all.len(), "{all:?}");
    let (kinds, page) = ask("type=node_joined").await;
    assert_eq!(kinds, vec!["node_joined"; joined]);
    // Nothing is left, so the next request begins after all events.
    assert_eq!(page.next_after, whole.next_after);
    assert_eq!(ask("type=node_joined&last=1").await.0.len(), 1);
    let (kinds, page) = ask("type=node_joined,node_changed&limit=1").await;
    assert!(kinds.len() == 1 && page.has_more, "{page:?}");

    let changes = ask("type=partitions_changed").await;
    assert!(!changes.0.is_empty(), "{all:?}");

    let wrong = HttpRequest::get("/v1/events?type=node_exploded");
    let answer = client.send(&served.address, wrong).await.unwrap();
    let problem = answer.problem().unwrap().message;
    assert!(
        problem.contains("`node_exploded`") && problem.contains("node_left"),
        "{problem}"
    );
    assert!(answer.header("x-clusterkit-node").is_some());

    let mut stream = served.open("/v1/events?type=node_changed&after=0").await;
    let event = timeout(LIMIT, stream.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(event.kind, "node_changed");
}

#[tokio::test]
async fn a_long_poll_returns_a_change_or_304() {
    let served = Cluster::default().serve().await;
    let epoch = served.node.control.view_epoch();
    let at_once = served.poll("after=0&wait_ms=0").await;
    assert_eq!(at_once.status(), 200);
    let nothing = served.poll(&format!("after={epoch}&wait_ms=20")).await;
    assert_eq!(nothing.status(), 304);
    let query = format!("after={epoch}&wait_ms=9000");
    let waiting = served.poll(&query);
    let changing = async {
        while served.api.watcher_count() == 0 {
            tokio::task::yield_now().await;
        }
        served.change()
    };
    let (answer, changed) = tokio::join!(waiting, changing);
    assert_eq!(
        answer.header("etag"),
        Some(format!("\"{changed}\"").as_str())
    );
    assert_eq!(served.api.watcher_count(), 0);
    for (query, message) in [
        (
            "after=x",
            "after is `x`, must be a whole number of 0 or more",
        ),
        (
            "wait_ms=-1",
            "wait_ms is `-1`, must be a whole number from 0 to 300000",
        ),
    ] {
        let answer = served.poll(query).await;
        assert_eq!(answer.problem().unwrap().message, message);
    }
}

#[tokio::test]
async fn idle_watches_stay_open_and_closed_watches_are_removed() {
    let limits = ApiLimits {
        watchers: 2,
        keep_alive_interval: Duration::from_millis(20),
    };
    let cluster = Cluster {
        limits,
        ..Cluster::default()
    };
    let served = cluster.serve().await;
    let epoch = served.node.control.view_epoch();
    let target = format!("/v1/watch?after={epoch}");
    // Without keep-alives, these streams would time out after `silence`.
    let silence = Duration::from_millis(500);
    let client = HttpClient::default();
    let open = || client.events(&served.address, HttpRequest::get(&target), silence);
    let mut first = open().await.unwrap();
    let second = open().await.unwrap();
    assert!(timeout(silence * 2, first.next()).await.is_err());

    let error = open().await.unwrap_err();
    assert_eq!(
        error.problem().unwrap().message,
        "the limit of 2 open watches is reached"
    );
    assert!(error.is_retryable());
    drop(second);
    // The server notices the closed connection when it sends the next comment.
    timeout(LIMIT, async {
        while matches!(open().await, Err(HttpError::Status { .. })) {}
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_watcher_that_never_reads_does_not_delay_others() {
    let cluster = Cluster {
        partitions: 4_096,
        ..Cluster::default()
    };
    let served = cluster.serve().await;
    let mut stuck = TcpStream::connect(&served.address).await.unwrap();
    stuck
        .write_all(b"GET /v1/watch HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let mut watch = served.open("/v1/watch").await;
    document(&mut watch).await;
    // The documents are much larger than the socket buffers.
    for _ in 0..60 {
        let epoch = served.change();
        while document(&mut watch).await.epoch.value() < epoch {}
    }
    let answer = HttpClient::default()
        .send(&served.address, HttpRequest::get("/health"))
        .await;
    assert_eq!(answer.unwrap().status(), 200);
    drop(stuck);
}

#[tokio::test]
async fn the_watch_of_an_unreachable_watcher_is_closed() {
    let limits = ApiLimits {
        watchers: 1,
        ..ApiLimits::default()
    };
    let mut server_limits = ServerLimits::default();
    server_limits.write_stall_timeout = Duration::from_millis(100);
    let cluster = Cluster {
        partitions: 4_096,
        limits,
        server_limits,
        ..Cluster::default()
    };
    let served = cluster.serve().await;
    let mut gone = TcpStream::connect(&served.address).await.unwrap();
    gone.write_all(b"GET /v1/watch HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    while served.api.watcher_count() == 0 {
        tokio::task::yield_now().await;
    }
    let let_go = async {
        while served.api.watcher_count() > 0 {
            served.change();
            tokio::task::yield_now().await;
        }
    };
    timeout(LIMIT, let_go).await.unwrap();
    drop(gone);
}

#[tokio::test]
async fn shutdown_ends_watches_and_polls() {
    let served = Cluster::default().serve().await;
    let epoch = served.node.control.view_epoch();
    let mut watch = served.open(&format!("/v1/watch?after={epoch}")).await;
    let newest = served.node.control.view().state.last_event();
    let mut events = served.open(&format!("/v1/events?after={newest}")).await;
    let request = HttpRequest::get(format!("/v1/watch?after={epoch}&wait_ms=60000"))
        .header("accept", "application/json")
        .timeout(LIMIT);
    let client = HttpClient::default();
    let poll = client.send(&served.address, request);
    let stopping = async {
        while served.api.watcher_count() < 3 {
            tokio::task::yield_now().await;
        }
        timeout(LIMIT, served.server.shutdown(Duration::from_secs(30))).await
    };
    let (polled, stopped) = tokio::join!(poll, stopping);
    assert_eq!(stopped, Ok(true));
    assert_matches!(watch.next().await, Ok(None));
    assert_matches!(events.next().await, Ok(None));
    assert_eq!(polled.unwrap().status(), 304);
}

#[tokio::test]
async fn events_are_paged_and_streamed_without_a_gap() {
    let served = Cluster::default().serve().await;
    let client = HttpClient::default();
    let mut seen = Vec::new();
    let mut after = 0;
    loop {
        let request = HttpRequest::get(format!("/v1/events?after={after}&limit=1"));
        let page: EventsDocument = client.json(&served.address, request).await.unwrap();
        seen.extend(page.events.iter().map(|event| event.seq.value()));
        after = page.next_after.value();
        if !page.has_more {
            break;
        }
    }
    assert!(seen.len() > 2, "several pages");
    assert!(seen.iter().copied().eq(1..=after));
    let newest = HttpRequest::get("/v1/events?last=2&limit=1");
    let page: EventsDocument = client.json(&served.address, newest).await.unwrap();
    let newest = page.events.iter().map(|event| event.seq.value());
    assert!(newest.eq(after - 1..=after));
    let both = HttpRequest::get("/v1/events?last=2&after=1");
    let answer = client.send(&served.address, both).await.unwrap();
    assert_eq!(answer.status(), 400);

    let mut stream = served
        .open(&format!("/v1/events?after={}", after - 1))
        .await;
    let mut next = async || {
        let event = timeout(LIMIT, stream.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let document: EventDocument = serde_json::from_str(&event.data).unwrap();
        let kind = document.kind.unwrap().name();
        assert_eq!(event.kind, kind);
        assert_eq!(event.id, Some(document.seq.to_string()));
        (document.seq.value(), kind)
    };
    assert_eq!(next().await.0, after);
    let nodes = vec![served.node.control.some_follower()];
    let down = Command::MarkDown {
        nodes,
        promotions: Vec::new(),
        at: NOW,
    };
    served.node.control.apply(&down).unwrap();
    let mut kinds = Vec::new();
    while kinds.last() != Some(&"cluster_health_changed") {
        let (seq, kind) = next().await;
        after += 1;
        assert_eq!(seq, after);
        kinds.push(kind);
    }
    assert!(kinds.contains(&"node_left"), "{kinds:?}");
}
