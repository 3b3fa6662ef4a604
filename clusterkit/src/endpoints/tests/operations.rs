//! Running operations and paused work over HTTP, and the errors for invalid requests.

use clusterkit_core::control::ControlPlane as _;
use clusterkit_core::pause::Work;
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    LocateDocument, MayStopDocument, NodeDetailDocument, NodeListDocument, OperationDocument,
    OperationsDocument, PausesDocument, RebalanceDocument, StatusDocument,
};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::client::HttpRequest;

use super::fixture::{Cluster, Served, send};

fn put(target: &str) -> HttpRequest {
    HttpRequest::new(Method::Put, target)
}

fn delete(target: &str) -> HttpRequest {
    HttpRequest::new(Method::Delete, target)
}

async fn refused(served: &Served, request: HttpRequest) -> Problem {
    let answer = send(served, request).await;
    assert_eq!(answer.status(), 400);
    let problem = answer.problem().unwrap();
    assert_eq!(problem.code, ProblemCode::InvalidArgument, "{problem}");
    problem
}

#[tokio::test]
async fn no_endpoint_reports_a_leader_that_has_no_quorum() {
    let served = Cluster::default().serve().await;
    let get = async |target: &str| {
        let answer = send(&served, HttpRequest::get(target)).await;
        String::from_utf8(answer.into_body().to_vec()).unwrap()
    };
    let leads = [
        ("/v1/status", r#""leader":"node-1""#),
        ("/v1/nodes", r#""is_leader":true,"log":"leader""#),
        ("/v1/nodes/node-1", r#""is_leader":true,"log":"leader""#),
        ("/health/detailed", r#""is_leader":true"#),
        ("/consensus/leader", r#""leader_id":"node-1""#),
        ("/consensus/stats", r#""leader":"node-1""#),
        ("/metrics", "clusterkit_is_leader 1\n"),
        ("/metrics", "clusterkit_has_leader 1\n"),
    ];
    for has_quorum in [true, false] {
        served.node.set_lease(has_quorum);
        for (target, text) in leads {
            let answer = get(target).await;
            assert_eq!(answer.contains(text), has_quorum, "{target}: {answer}");
        }
    }
}

#[tokio::test]
async fn work_is_paused_resumed_and_listed_with_its_reason() {
    let served = Cluster::default().serve().await;
    let pauses = || HttpRequest::get("/v1/pauses");
    let none: PausesDocument = send(&served, pauses()).await.json("").unwrap();
    assert_eq!(none, PausesDocument::default());

    let drain = put("/v1/pauses/drain").body(r#"{"reason":"disk is full"}"#);
    assert_eq!(send(&served, drain).await.status(), 200);
    let post = HttpRequest::post("/v1/pauses/balance");
    assert_eq!(send(&served, post).await.status(), 200);
    let both: PausesDocument = send(&served, pauses()).await.json("").unwrap();
    let shown: Vec<(Work, &str)> = both
        .paused
        .iter()
        .map(|pause| (pause.work, &*pause.reason))
        .collect();
    assert_eq!(shown, [(Work::Drain, "disk is full"), (Work::Balance, "")]);
    let health = send(&served, HttpRequest::get("/health/detailed")).await;
    let health: serde_json::Value = serde_json::from_slice(health.body()).unwrap();
    assert_eq!(health["paused"][0]["work"], "drain");
    assert_eq!(health["paused"][0]["reason"], "disk is full");

    let dry = delete("/v1/pauses/drain?dry_run=true");
    let would: RebalanceDocument = send(&served, dry).await.json("").unwrap();
    assert!(would.dry_run && would.moves.is_empty());
    let resume = delete("/v1/pauses/drain");
    assert_eq!(send(&served, resume).await.status(), 200);
    let one: PausesDocument = send(&served, pauses()).await.json("").unwrap();
    assert_eq!(one.paused.len(), 1);
}

#[tokio::test]
async fn a_pause_says_how_many_copies_it_holds_back() {
    let single = Cluster {
        copies: 1,
        ..Cluster::default()
    };
    let served = single.serve().await;
    assert_eq!(send(&served, put("/v1/pauses/balance")).await.status(), 200);
    let topology = served.node.control.topology();
    let partitions = topology.partitions();
    let of_first = partitions
        .filter(|&partition| topology.is_primary(partition))
        .count();
    for (weight, expected) in [(1, 0), (0, of_first)] {
        let body = format!(r#"{{"weight":{weight}}}"#);
        let change = HttpRequest::post("/v1/nodes/node-1").body(body);
        assert_eq!(send(&served, change).await.status(), 200);
        let pauses = send(&served, HttpRequest::get("/v1/pauses")).await;
        let pauses: PausesDocument = pauses.json("").unwrap();
        assert_eq!(pauses.paused[0].held.unwrap().copies, expected);
    }
    assert!(of_first > 0);
}

#[tokio::test]
async fn an_unknown_kind_of_work_cannot_be_paused() {
    let served = Cluster::default().serve().await;
    let problem = refused(&served, put("/v1/pauses/everything")).await;
    assert_eq!(
        problem.message,
        "work is `everything`, must be `balance`, `repair` or `drain`"
    );
    let long = format!(r#"{{"reason":"{}"}}"#, "x".repeat(300));
    let long = put("/v1/pauses/repair").body(long);
    let problem = refused(&served, long).await;
    assert!(
        problem.message.ends_with("must be at most 256 bytes"),
        "{problem}"
    );
    let unknown = put("/v1/pauses/repair").body(r#"{"why":"x"}"#);
    assert_eq!(send(&served, unknown).await.status(), 400);
    let get = send(&served, HttpRequest::get("/v1/pauses/repair")).await;
    assert_eq!(get.status(), 405);
    assert_eq!(get.header("allow"), Some("PUT, POST, DELETE"));
}

#[tokio::test]
async fn operations_are_listed_with_their_blockers_and_cancelled_by_their_id() {
    let served = Cluster::default().serve().await;
    let list = || HttpRequest::get("/v1/operations");
    let quiet: OperationsDocument = send(&served, list()).await.json("").unwrap();
    assert_eq!((quiet.operations.len(), quiet.protected), (0, Some(false)));

    let pause = put("/v1/pauses/drain").body(r#"{"reason":"not today"}"#);
    assert_eq!(send(&served, pause).await.status(), 200);
    let drain = HttpRequest::post("/v1/nodes/node-2/drain");
    assert_eq!(send(&served, drain).await.status(), 200);
    let answer = send(&served, list()).await;
    let value: serde_json::Value = serde_json::from_slice(answer.body()).unwrap();
    let shown = &value["operations"][0];
    assert_eq!(shown["id"], "drain-node-2");
    assert_eq!(
        (&shown["kind"], &shown["state"]),
        (&"drain".into(), &"paused".into())
    );
    assert_eq!(
        shown["progress"],
        serde_json::json!({"done": 0, "total": 4})
    );
    assert_eq!(shown["blockers"][0]["blocker"], "paused");
    assert_eq!(
        shown["blockers"][0]["text"],
        "An operator has paused drain: not today."
    );
    let document: OperationsDocument = answer.json("").unwrap();
    let one = HttpRequest::get("/v1/operations/drain-node-2");
    let one: OperationDocument = send(&served, one).await.json("").unwrap();
    assert_eq!(document.operations, [one]);

    let cancel = || delete("/v1/operations/drain-node-2");
    assert_eq!(send(&served, cancel()).await.status(), 200);
    let quiet: OperationsDocument = send(&served, list()).await.json("").unwrap();
    assert_eq!(quiet.operations, []);
    let again = send(&served, cancel()).await;
    assert_eq!(again.status(), 404);
    let problem = again.problem().unwrap();
    assert_eq!(problem.code, ProblemCode::UnknownOperation);
    let limit = refused(&served, HttpRequest::get("/v1/operations?limit=0")).await;
    assert!(limit.message.contains("limit is `0`"), "{limit}");
}

#[tokio::test]
async fn may_stop_lists_the_partitions_that_would_be_lost() {
    let served = Cluster::default().serve().await;
    let ask = |nodes: &str| HttpRequest::get(format!("/v1/may-stop?nodes={nodes}"));
    let answer = send(&served, ask("node-1,node-2,node-3")).await;
    let shown: serde_json::Value = serde_json::from_slice(answer.body()).unwrap();
    assert_eq!(shown["may_stop"], false, "{shown}");
    assert_eq!(shown["risks"][0]["risk"], "no_copy");
    assert_eq!(shown["risks"][0]["partitions"][0], 0);
    let text = shown["risks"][0]["text"].as_str().unwrap();
    assert!(
        text.starts_with("no live in-sync replica would be left of "),
        "{text}"
    );
    let read: MayStopDocument = answer.json("").unwrap();
    assert_eq!(serde_json::to_value(&read).unwrap(), shown);
    assert_eq!(read.nodes.len(), 3);

    let unknown = send(&served, ask("node-1,node-9")).await.problem().unwrap();
    assert_eq!(unknown.code, ProblemCode::UnknownNode);
    assert_eq!(unknown.message, "no member is called `node-9`");
    let none = refused(&served, ask("")).await;
    assert_eq!(
        none.message,
        "nodes is empty, must be one or more ids, separated by commas"
    );
    refused(&served, ask(",")).await;
    assert_eq!(send(&served, ask("node-1,+node-2,")).await.status(), 200);
}

#[tokio::test]
async fn a_restart_is_announced_shown_and_withdrawn() {
    let served = Cluster::default().serve().await;
    let node = || HttpRequest::get("/v1/nodes/node-2");
    let shown = async || -> NodeDetailDocument { send(&served, node()).await.json("").unwrap() };
    assert_eq!(shown().await.intent, None);
    let target = "/v1/nodes/node-2/restart-intent";
    for given in ["999", "86400001", "-1", "soon"] {
        let asked = HttpRequest::post(format!("{target}?ttl_ms={given}"));
        assert_eq!(
            refused(&served, asked).await.message,
            format!("ttl_ms is `{given}`, must be a whole number from 1000 to 86400000")
        );
    }
    refused(&served, HttpRequest::post(target)).await;
    let asked = HttpRequest::post(format!("{target}?ttl_ms=60000&force=true"));
    assert_eq!(send(&served, asked).await.status(), 200);
    let intent = shown().await.intent.unwrap();
    assert_eq!(intent.intent, "restart");
    assert!(intent.until.unwrap() > intent.since);
    let status = send(&served, HttpRequest::get("/v1/status")).await;
    let status: StatusDocument = status.json("").unwrap();
    assert_eq!(status.departures.len(), 1);
    assert_eq!(status.departures["node-2"], ["restart"]);
    let listed = send(&served, HttpRequest::get("/v1/operations")).await;
    let listed: OperationsDocument = listed.json("").unwrap();
    let found = listed.operations.iter();
    let found: Vec<&str> = found.map(|operation| operation.id.as_str()).collect();
    assert!(found.contains(&"restart-node-2"), "{found:?}");
    let over = delete("/v1/operations/restart-node-2");
    assert_eq!(send(&served, over).await.status(), 200);
    assert_eq!(shown().await.intent, None);

    let target = "/v1/nodes/node-2/handover?force=true";
    assert_eq!(send(&served, HttpRequest::post(target)).await.status(), 200);
    let intent = shown().await.intent.unwrap();
    assert_eq!((&*intent.intent, intent.until), ("handover", None));
    assert_eq!(send(&served, delete(target)).await.status(), 200);
    assert_eq!(shown().await.intent, None);
    let unknown = HttpRequest::post("/v1/nodes/node-9/handover");
    assert_eq!(send(&served, unknown).await.status(), 404);
}

#[tokio::test]
async fn the_status_reports_cluster_health_and_quorum_loss() {
    let served = Cluster::default().serve().await;
    let read = async || -> StatusDocument {
        let answer = send(&served, HttpRequest::get("/v1/status")).await;
        answer.json("").unwrap()
    };
    let well = read().await;
    assert_eq!((&*well.state, well.quorum.ok), ("healthy", true));
    assert_eq!(well.leader.as_deref(), Some("node-1"));
    assert!(well.partitions.total > 0 && well.partitions.short == 0);
    let nodes = well.nodes;
    assert_eq!((nodes.total, nodes.up, nodes.zones), (3, 3, 1));
    served.node.lead(None);
    let lost = read().await;
    assert_eq!((&*lost.state, lost.quorum.ok), ("unavailable", false));
    assert_eq!((lost.leader, lost.may_fail.nodes), (None, 0));
}

#[cfg(feature = "dashboard")]
#[tokio::test]
async fn the_dashboard_has_every_file_that_it_names_and_runs_nothing_of_other_sites() {
    let served = Cluster::mounted().serve().await;
    let home = send(&served, HttpRequest::get("/")).await;
    assert_eq!((home.status(), home.header("location")), (307, Some("ui/")));
    let mut open = vec![String::from("/ui/")];
    let mut seen = std::collections::BTreeSet::new();
    while let Some(path) = open.pop() {
        if !seen.insert(path.clone()) {
            continue;
        }
        let answer = send(&served, HttpRequest::get(&path)).await;
        assert_eq!(answer.status(), 200, "{path}");
        let policy = answer.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'self';"), "{path}");
        let text = String::from_utf8(answer.body().to_vec()).unwrap();
        let names = text.split('"').filter_map(|word| {
            let name = ["./", "/ui/"]
                .iter()
                .find_map(|prefix| word.strip_prefix(prefix))?;
            Some(format!("/ui/{name}"))
        });
        open.extend(names);
    }
    assert_eq!(seen.len(), 8, "{seen:?}");
}

#[tokio::test]
async fn members_and_the_holders_of_a_key_are_listed() {
    let served = Cluster::default().serve().await;
    let found: NodeListDocument = send(&served, HttpRequest::get("/v1/nodes"))
        .await
        .json("")
        .unwrap();
    let topology = served.node.control.topology();
    assert_eq!(found.nodes.len(), topology.nodes().len());
    let held: Vec<_> = (found.nodes.iter())
        .map(|node| u32::try_from(node.primaries + node.replicas).unwrap())
        .collect();
    let shares = found
        .nodes
        .iter()
        .map(|node| node.share_floor..=node.share_ceil);
    assert!(shares.zip(held).all(|(share, held)| share.contains(&held)));
    let told = found
        .nodes
        .iter()
        .map(|node| (node.version.is_some(), node.applied));
    let applied = served.node.control.view().applied;
    let expected = [(true, Some(applied)), (false, None), (false, None)];
    assert!(told.eq(expected), "{found:?}");
    let primaries: usize = found.nodes.iter().map(|node| node.primaries).sum();
    assert_eq!(primaries, topology.partition_count() as usize);
    assert_eq!(
        found
            .nodes
            .iter()
            .filter(|node| node.log == "leader")
            .count(),
        1
    );

    let path = "/v1/locate?key=user%3A1";
    let found: LocateDocument = send(&served, HttpRequest::get(path))
        .await
        .json("")
        .unwrap();
    let expected = topology.locate(b"user:1").unwrap();
    assert_eq!(found.partition, expected.partition);
    assert_eq!(
        (&found.holders[0].node, &*found.holders[0].role),
        (&expected.primary.id, "primary")
    );
    refused(&served, HttpRequest::get("/v1/locate")).await;
}

#[tokio::test]
async fn only_the_paths_of_the_go_releases_ignore_unknown_parameters() {
    let served = Cluster::default().serve().await;
    for (old, new) in [("/health", "/v1/live"), ("/ready", "/v1/ready")] {
        let old = HttpRequest::get(format!("{old}?verbose=1"));
        assert_eq!(send(&served, old).await.status(), 200);
        assert_eq!(send(&served, HttpRequest::get(new)).await.status(), 200);
        refused(&served, HttpRequest::get(format!("{new}?verbose=1"))).await;
    }
    refused(&served, HttpRequest::get("/v1/authority?verbose=1")).await;
}

#[tokio::test]
async fn a_misspelt_parameter_changes_nothing() {
    let served = Cluster::default().serve().await;
    let before = served.node.control.view_epoch();
    let node = served.node.control.topology().nodes()[0].id.clone();
    for change in [
        "drain?dryrun=true",
        "handover?dry-run=true",
        "remove?dry_run=true",
    ] {
        let problem = refused(
            &served,
            HttpRequest::post(format!("/v1/nodes/{node}/{change}")),
        )
        .await;
        assert!(problem.message.contains("does not exist"), "{problem}");
    }
    let undo = delete(&format!("/v1/nodes/{node}/drain?dryrun=true"));
    assert!(
        refused(&served, undo)
            .await
            .message
            .contains("takes dry_run")
    );
    assert_eq!(served.node.control.view_epoch(), before);
}
