//! Tests of a secured cluster: authentication and authorization of nodes and clients.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::admin::{Grant, Permission, Token, Work};
use clusterkit::client::http::{ClientLimits, HttpClient, HttpRequest};
use clusterkit::client::{Client, secured_http};
use clusterkit::cluster::UnixMillis;
use clusterkit::error::{JoinError, StartError};
use clusterkit::id::{LogIndex, RaftId};
use clusterkit::net::{Expect, TcpNetwork};
use clusterkit::{ClusterKit, Options};
use clusterkit_base::codec;
use clusterkit_core::member::joining::Greeting;
use clusterkit_core::member::message::{JoinReply, JoinRequest};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::security::{Authority, Claim, KeyProof};
use clusterkit_http::Method;
use clusterkit_http::api::v1::EventsDocument;
use clusterkit_tls::{
    Authenticator, CaKey, CertificateChain, Keyring, MemberCertificate, NodeKey, TlsNetwork,
    TrustAnchors, introduce, pem,
};
use futures_util::future::join_all;

use crate::rotation::metric;
use crate::support::{LIMIT, Nodes, copy_files, free_port, is_settled, options, wait_until};

async fn form(count: usize) -> (Nodes, Token) {
    let mut cluster = Nodes::none();
    let first = |options: Options| options.partitions(8).secure();
    cluster.add("node-1", first).await.unwrap();
    let token = cluster.nodes[0].join_token().unwrap();
    for number in 2..=count {
        let join = |options: Options| options.partitions(8).token(&token);
        let added = cluster.add(&format!("node-{number}"), join).await;
        added.unwrap();
    }
    cluster.settled().await;
    (cluster, token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_with_one_token_and_no_other_node_gets_in() {
    let (mut cluster, token) = form(3).await;
    cluster.nodes[1].set_data("from", &b"2"[..]).await.unwrap();
    cluster.nodes[2].read_barrier().await.unwrap();
    assert!(cluster.nodes[2].get_data("from").is_some());

    // Without encryption, only the liveness can be read.
    let address = cluster.nodes[0].address().to_owned();
    let plain = HttpClient::default();
    let answer = plain.send(&address, HttpRequest::get("/health")).await;
    assert_eq!(answer.unwrap().status(), 200);
    let refused = plain.send(&address, HttpRequest::get("/v1/topology")).await;
    let refused = refused.unwrap();
    assert_eq!(refused.status(), 403);
    let text = refused.problem().unwrap().message;
    assert_eq!(
        text,
        format!("this cluster is secured: use https://{address}/v1/topology")
    );

    // A node with another token does not get in, and one without a token does not reach the
    // cluster.
    let other = Token::generate(Grant::Join).unwrap();
    let short = |options: Options| options.join_timeout(Duration::from_secs(2));
    let refused = cluster
        .add("node-4", |options| short(options).token(&other))
        .await;
    let Err(StartError::Join(JoinError::Timeout { attempts, .. })) = refused else {
        panic!("{refused:?}");
    };
    assert!(
        attempts[0].contains("does not know the token"),
        "{attempts:?}"
    );
    let refused = cluster.add("node-5", short).await;
    assert!(refused.is_err());

    // A member comes back without a token.
    let stopped = cluster.nodes.remove(2);
    stopped.shutdown().await;
    let again = options("node-3", cluster.dir(2)).join(cluster.nodes[0].address());
    let again = ClusterKit::start(again).await.unwrap();
    cluster.nodes.push(again);
    cluster.settled().await;

    // A revoked token admits no further node.
    let name = format!("join-{}", &token.id().to_string()[..8]);
    cluster.nodes[0].admin().revoke_token(&name).await.unwrap();
    let refused = cluster
        .add("node-6", |options| short(options).token(&token))
        .await;
    assert!(refused.is_err(), "{refused:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_do_what_its_token_says() {
    let (cluster, join) = form(2).await;
    let admin = cluster.nodes[0].admin();
    let read = Grant::Use(Permission::Read);
    let read = admin.create_token(read, "grafana").await.unwrap();
    let operate = Grant::Use(Permission::Operate);
    let operate = admin.create_token(operate, "ada").await.unwrap();
    let address = cluster.nodes[1].address().to_owned();
    cluster.nodes[1].read_barrier().await.unwrap();

    let builder = Client::builder([&address]).token(&read.to_string());
    let client = builder.unwrap().connect().await.unwrap();
    assert_eq!(client.topology().nodes().len(), 2);
    let ask = async |token: &Token, request: HttpRequest| {
        let http = secured_http(&token.to_string()).unwrap();
        let answer = http.send(&address, request).await.unwrap();
        (
            answer.status(),
            answer.problem().map(|problem| problem.message),
        )
    };
    let rebalance = || HttpRequest::post("/v1/rebalance?dry_run=true");
    let refused = "the request needs `operate`; this token has `read`".to_owned();
    assert_eq!(ask(&read, rebalance()).await, (403, Some(refused)));
    assert_eq!(ask(&operate, rebalance()).await, (200, None));
    // The operator token in the data directory is valid for this node.
    let local = std::fs::read_to_string(cluster.dir(1).join("operator")).unwrap();
    let local: Token = local.parse().unwrap();
    assert_eq!(ask(&local, rebalance()).await, (200, None));
    let refused = "the request needs `read`; this token is only for joining".to_owned();
    let topology = || HttpRequest::get("/v1/topology");
    assert_eq!(ask(&join, topology()).await, (403, Some(refused)));
    // A client cannot speak for a node.
    assert_eq!(
        ask(&operate, HttpRequest::post("/peer/v1/append")).await.0,
        403
    );

    admin.revoke_token("grafana").await.unwrap();
    cluster.nodes[1].read_barrier().await.unwrap();
    let refused = "the token `grafana` was revoked: make another one on any member".to_owned();
    assert_eq!(ask(&read, topology()).await, (401, Some(refused)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_name_the_token_of_the_operator_and_not_what_a_caller_says() {
    let (cluster, _) = form(1).await;
    let node = &cluster.nodes[0];
    let operate = Grant::Use(Permission::Operate);
    let ada = node.admin().create_token(operate, "ada").await.unwrap();
    let local = std::fs::read_to_string(cluster.dir(0).join("operator")).unwrap();
    for (token, method) in [(ada.to_string(), Method::Put), (local, Method::Delete)] {
        let request = HttpRequest::new(method, "/v1/pauses/balance");
        let request = request.header("x-clusterkit-operator", "eve");
        let http = secured_http(&token).unwrap();
        let answer = http.send(node.address(), request).await.unwrap();
        assert_eq!(answer.status(), 200, "{:?}", answer.problem());
    }
    node.admin()
        .by("bob")
        .pause(Work::Balance, "")
        .await
        .unwrap();
    let http = secured_http(&ada.to_string()).unwrap();
    let events = http.send(node.address(), HttpRequest::get("/v1/events?last=3"));
    let events: EventsDocument = events.await.unwrap().json(node.address()).unwrap();
    let told = events.events.iter();
    let told: Vec<_> = told
        .map(|event| (&*event.text, event.by.as_deref()))
        .collect();
    assert_eq!(
        told,
        [
            ("balance was paused", Some("ada")),
            ("balance was resumed", Some("operator on node-1")),
            ("balance was paused", Some("bob")),
        ]
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_is_refused_at_once() {
    let (cluster, _) = form(3).await;
    let [first, second, third] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    let id = third.node_id().clone();
    first.admin().remove(&id, true).await.unwrap();
    tokio::time::timeout(LIMIT, third.left()).await.unwrap();
    let gone = || [first, second].iter().all(|node| node.nodes().len() == 2);
    wait_until("the others know it", gone).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_without_keys_does_not_listen_for_other_machines() {
    let dir = tempfile::tempdir().unwrap();
    let exposed = Options::new("node-1", "0.0.0.0:0").data_dir(dir.path());
    let refused = ClusterKit::start(exposed.clone()).await.unwrap_err();
    assert_matches!(refused, StartError::Unsecured { .. }, "{refused}");
    assert!(refused.to_string().contains("join_with(address, token)"));
    let guarded = ClusterKit::start(exposed.insecure_network()).await.unwrap();
    guarded.shutdown().await;
    let late = Options::new("node-1", "127.0.0.1:0")
        .data_dir(dir.path())
        .join("127.0.0.1:1")
        .secure();
    let refused = ClusterKit::start(late).await.unwrap_err();
    assert!(refused.to_string().contains("`clusterkit restore`"));
    assert_matches!(
        refused,
        StartError::OtherSecurity {
            is_secured: false,
            ..
        },
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_start_together_with_one_token_form_one_cluster_and_return_after_a_stop_of_all()
{
    let _logs = Nodes::none();
    let token = Token::generate(Grant::Join).unwrap();
    let dirs = [0, 1, 2].map(|_| tempfile::tempdir().unwrap());
    let addresses = dirs
        .each_ref()
        .map(|_| format!("127.0.0.1:{}", free_port()));
    let start = async |token: Option<&Token>| {
        let nodes = (0..3).map(|at| {
            let mut node = Options::new(format!("node-{at}"), &addresses[at]);
            node = node.data_dir(dirs[at].path()).partitions(8).expect(3);
            for seed in &addresses {
                node = node.join(seed);
            }
            ClusterKit::start(match token {
                Some(token) => node.token(token),
                None => node,
            })
        });
        let nodes = join_all(nodes).await.into_iter();
        nodes.collect::<Result<Vec<_>, _>>().unwrap()
    };
    // A restarted node needs no token.
    for token in [Some(&token), None] {
        let nodes = start(token).await;
        let settled = || nodes.iter().all(|node| is_settled(node, 3));
        wait_until("all know one cluster", settled).await;
        join_all(nodes.iter().map(ClusterKit::shutdown)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_cannot_pose_as_a_member_with_a_certificate_of_its_own() {
    let (cluster, token) = form(2).await;
    let node = &cluster.nodes[0];
    let now = node.wall();
    let id = node.cluster().id.parse().unwrap();
    let authority = CaKey::new(NodeKey::generate().unwrap(), id);
    let key = NodeKey::generate().unwrap();
    for member in [2, 7, u64::MAX] {
        let claim = Claim {
            cluster: id,
            member: RaftId(member),
            since: LogIndex(member),
        };
        let certificate = MemberCertificate {
            public: &key.public(),
            claim,
            hosts: &[],
        };
        let certificate = authority.issue(&certificate, now).unwrap();
        // The holder of a token can sign anything with it, but not for a member.
        let record = Authority {
            key: authority.key().id(),
            certificate: authority.certificate(now).unwrap().into(),
        };
        let introduced = introduce(&record, &token, now).unwrap();
        for intermediates in [Vec::new(), vec![introduced]] {
            let chain = CertificateChain {
                certificate: certificate.clone(),
                intermediates,
                ..CertificateChain::default()
            };
            let keyring = Arc::new(Keyring::new(&key, &chain).unwrap());
            let network = TlsNetwork::over(TcpNetwork::shared(), keyring, Arc::new(Gullible));
            let http = HttpClient::over(Arc::new(network), ClientLimits::default());
            for kind in ["heartbeat", "append", "join", "program"] {
                let path = format!("/peer/v1/{kind}");
                let request = HttpRequest::post(path).header("x-clusterkit-wire", "1");
                let answer = http.send(node.address(), request).await.unwrap();
                let text = answer.problem().map(|problem| problem.message);
                assert_eq!(answer.status(), 401, "{kind} of {member}: {text:?}");
            }
        }
    }
    cluster.stop().await;
}

/// By giving a false address for another member, the holder of a token could otherwise cut that
/// member off.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_believes_nothing_that_the_holder_of_a_token_says_about_a_member() {
    let (cluster, token) = form(2).await;
    let node = &cluster.nodes[0];
    let network = TlsNetwork::with_token(TcpNetwork::shared(), &token).unwrap();
    let http = HttpClient::over(Arc::new(network), ClientLimits::default());
    let ask = async |question: Vec<u8>| {
        let request = HttpRequest::post("/peer/v1/identify").header("x-clusterkit-wire", "1");
        let answer = http.send(node.address(), request.body(question));
        let answer = answer.await.unwrap();
        assert_eq!(answer.status(), 200, "{:?}", answer.problem());
        codec::decode::<Greeting>("identify", answer.body()).unwrap()
    };
    let mut forged = ask(Vec::new()).await;
    let known = forged.knows.iter();
    let known = known.clone().find(|peer| peer.node.as_str() == "node-2");
    let known = known.unwrap().clone();
    forged.from = known.clone();
    forged.from.incarnation = known.incarnation.next(7);
    forged.from.address = Arc::from("127.0.0.1:9");
    let answer = ask(codec::encode("identify", &forged).unwrap()).await;
    assert!(answer.knows.contains(&known), "{:?}", answer.knows);
    cluster.stop().await;
}

/// Otherwise the holder of the token could keep that node out, or take its place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_holder_of_a_token_cannot_join_as_another_node_with_its_own_key() {
    let (cluster, token) = form(2).await;
    let network = TlsNetwork::with_token(TcpNetwork::shared(), &token).unwrap();
    let http = HttpClient::over(Arc::new(network), ClientLimits::default());
    let ask = async |node: &ClusterKit, kind: &str, body: Vec<u8>| {
        let request = HttpRequest::post(format!("/peer/v1/{kind}"));
        let request = request.header("x-clusterkit-wire", "1").body(body);
        let answer = http.send(node.address(), request).await.unwrap();
        assert_eq!(answer.status(), 200, "{:?}", answer.problem());
        answer.body().clone()
    };
    let leads = |node: &&ClusterKit| node.metrics().log.state == "Leader";
    let leader = cluster.nodes.iter().find(leads).unwrap();
    let victim = cluster.nodes.iter().find(|node| !leads(node)).unwrap();
    let who = ask(victim, "identify", Vec::new()).await;
    let who: Greeting = codec::decode("identify", &who).unwrap();
    let mut spec = NodeSpec::new(who.from.node, who.from.disk, victim.address());
    spec.incarnation = who.from.incarnation;
    let request = JoinRequest::new(spec);
    let reply = ask(leader, "join", codec::encode("join", &request).unwrap()).await;
    let reply: JoinReply = codec::decode("join", &reply).unwrap();
    let JoinReply::Refused { reason, .. } = reply else {
        panic!("{reply:?}")
    };
    assert!(reason.contains("has a different key"), "{reason}");
    cluster.stop().await;
}

/// An authenticator that accepts every node.
#[derive(Debug)]
struct Gullible;

impl Authenticator for Gullible {
    fn anchors(&self) -> TrustAnchors {
        TrustAnchors::default()
    }

    fn now(&self) -> UnixMillis {
        UnixMillis(0)
    }

    fn introduced(&self, _: Authority) {}

    fn accept(&self, _: &KeyProof, _: Expect) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_right_token_forms_no_second_cluster() {
    let (cluster, _) = form(1).await;
    let seed = cluster.nodes[0].address().to_owned();
    let other = Token::generate(Grant::Join).unwrap();
    for token in [None, Some(&other)] {
        let dir = tempfile::tempdir().unwrap();
        let own = format!("127.0.0.1:{}", free_port());
        let mut late = Options::new("node-9", &own).data_dir(dir.path());
        late = late
            .join(&own)
            .join(&seed)
            .join_timeout(Duration::from_secs(5));
        late = token
            .iter()
            .fold(late, |options, token| options.token(token.to_string()));
        let refused = ClusterKit::start(late).await.unwrap_err().to_string();
        assert!(refused.contains(&seed), "{refused}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_returns_with_a_token_of_another_cluster_does_not_bring_it_in() {
    let (mut cluster, _) = form(1).await;
    cluster.nodes.remove(0).shutdown().await;
    let other = Token::generate(Grant::Join).unwrap();
    let again = options("node-1", cluster.dir(0)).token(other.to_string());
    let again = ClusterKit::start(again).await.unwrap();
    again.wait_ready(LIMIT).await.unwrap();
    assert_ne!(again.join_token().map(|token| token.id()), Some(other.id()));
    cluster.nodes.push(again);
    let seed = cluster.nodes[0].address().to_owned();
    let dir = tempfile::tempdir().unwrap();
    let late = Options::new("node-9", "127.0.0.1:0").data_dir(dir.path());
    let late = late
        .join_with(seed, other.to_string())
        .join_timeout(Duration::from_secs(3));
    assert!(ClusterKit::start(late).await.is_err());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_can_be_restored_twice_and_a_missing_token_is_named() {
    let (mut cluster, _) = form(3).await;
    let backup = tempfile::tempdir().unwrap();
    cluster.nodes.pop().unwrap().shutdown().await;
    copy_files(cluster.dir(2), backup.path());
    let start = || {
        let again = options("node-3", cluster.dir(2)).partitions(8);
        ClusterKit::start(again.join(cluster.nodes[0].address()))
    };
    start().await.unwrap().shutdown().await;
    for time in ["first", "second"] {
        copy_files(backup.path(), cluster.dir(2));
        let restored = start().await;
        let restored = restored.unwrap_or_else(|error| panic!("the {time} time: {error}"));
        restored.wait_ready(LIMIT).await.unwrap();
        restored.shutdown().await;
    }

    let admin = cluster.nodes[0].admin();
    let token = cluster.nodes[0].join_token().unwrap();
    let name = format!("join-{}", &token.id().to_string()[..8]);
    admin.revoke_token(&name).await.unwrap();
    cluster.nodes[1].read_barrier().await.unwrap();
    copy_files(backup.path(), cluster.dir(2));
    let again = options("node-3", cluster.dir(2)).partitions(8);
    let again = again.join(cluster.nodes[0].address());
    let refused = ClusterKit::start(again.join_timeout(Duration::from_secs(3))).await;
    let refused = refused.unwrap_err().to_string();
    let reason = format!("the token `{name}` was revoked");
    assert!(refused.contains(&reason), "{refused}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_operator_has_the_token_of_this_process_when_the_node_has_started() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = String::new();
    for _ in 0..4 {
        let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
        let node = ClusterKit::start(options.secure()).await.unwrap();
        let token = std::fs::read_to_string(dir.path().join("operator")).unwrap();
        assert_ne!(token, before, "each process has its own");
        let client = secured_http(&token).unwrap();
        let status = client.send(node.address(), HttpRequest::get("/v1/status"));
        assert_eq!(status.await.unwrap().status(), 200);
        node.shutdown().await;
        before = token;
    }
}

/// Sends a request with curl, and returns the status of the response.
fn curl(options: &[&str]) -> String {
    let mut curl = std::process::Command::new("curl");
    curl.args(["--silent", "--output", "/dev/null"]);
    let asked = curl.args(["--write-out", "%{http_code}"]).args(options);
    String::from_utf8(asked.output().unwrap().stdout).unwrap()
}

/// Each of these requests would change or destroy a cluster that is not secured.
const HARMFUL: [(&str, &str); 9] = [
    ("POST", "/v1/nodes/node-2/drain"),
    ("POST", "/v1/nodes/node-2/remove?force=true"),
    ("POST", "/v1/config"),
    ("PUT", "/v1/data/key"),
    ("POST", "/v1/tokens"),
    ("POST", "/join"),
    ("POST", "/peer/v1/join"),
    ("POST", "/peer/v1/vote"),
    ("POST", "/peer/v1/heartbeat"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_curl_without_a_token_does_no_harm() {
    let (cluster, _) = form(2).await;
    let node = &cluster.nodes[0];
    let epoch = node.topology().epoch();
    let address = node.address();
    for (scheme, expected) in [("http", "403"), ("https", "401")] {
        for (method, path) in HARMFUL {
            let url = format!("{scheme}://{address}{path}");
            let request = ["--insecure", "--request", method, "--data", "junk"];
            let wire = ["--header", "x-clusterkit-wire: 1", &url];
            let status = curl(&[&request[..], &wire].concat());
            assert_eq!(status, expected, "{method} {url}");
        }
    }
    // A man in the middle could replace the CA certificate if it were served without encryption.
    let authority = |scheme| curl(&["--insecure", &format!("{scheme}://{address}/v1/authority")]);
    assert_eq!(
        (authority("http"), authority("https")),
        ("403".into(), "200".into())
    );
    assert_eq!(node.topology().epoch(), epoch);
    assert!(node.list_data("").is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_encryption_a_node_tells_only_its_health() {
    const HEALTH: [&str; 4] = ["/health", "/ready", "/v1/live", "/v1/ready"];
    let (cluster, _) = form(1).await;
    let document = std::fs::read_to_string("../docs/openapi.json").unwrap();
    let document: serde_json::Value = serde_json::from_str(&document).unwrap();
    let http = HttpClient::default();
    let mut refused = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let target = path
            .replace("{work}", "drain")
            .replace("{partition}", "0")
            .replace(['{', '}'], "");
        for method in [Method::Get, Method::Post, Method::Put, Method::Delete] {
            if item.get(method.as_str().to_lowercase()).is_none() {
                continue;
            }
            let request = HttpRequest::new(method, target.as_str());
            let answer = http.send(cluster.nodes[0].address(), request).await;
            let status = answer.unwrap().status();
            let expected = if HEALTH.contains(&path.as_str()) {
                200
            } else {
                403
            };
            assert_eq!(status, expected, "{method} {target}");
            refused += usize::from(status == 403);
        }
    }
    assert!(refused > 40, "{refused}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_knows_nothing_of_clusterkit_reads_what_the_operator_has_opened() {
    let (mut cluster, token) = form(1).await;
    let now = cluster.nodes[0].wall();
    let id = cluster.nodes[0].cluster().id.parse().unwrap();
    let company = CaKey::new(NodeKey::generate().unwrap(), id);
    let key = NodeKey::generate().unwrap();
    let certificate = MemberCertificate {
        public: &key.public(),
        claim: Claim {
            cluster: id,
            member: RaftId(1),
            since: LogIndex(1),
        },
        hosts: &["127.0.0.1"],
    };
    let files = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| {
        let file = files.path().join(name);
        std::fs::write(&file, text).unwrap();
        file.to_str().unwrap().to_owned()
    };
    let ca = write("ca.crt", pem(&company.certificate(now).unwrap()));
    let yesterday = UnixMillis(now.0 - 86_400_000);
    let shown = write(
        "tls.crt",
        pem(&company.issue(&certificate, yesterday).unwrap()),
    );
    let secret = pem(&key.private_key()).replace("CERTIFICATE", "PRIVATE KEY");
    let secret = write("tls.key", secret);
    let join = |options: Options| {
        let options = options.partitions(8).token(&token);
        options
            .certificate(shown, secret)
            .open_reads()
            .plain_reads()
    };
    cluster.add("node-2", join).await.unwrap();
    cluster.settled().await;

    let [closed, open] = [0, 1].map(|at| cluster.nodes[at].address().to_owned());
    let ask = |options: &[&str], scheme: &str, address: &str, path: &str| {
        let url = format!("{scheme}://{address}{path}");
        curl(&[&["--cacert", &ca], options, &[&url]].concat())
    };
    assert_eq!(ask(&[], "https", &open, "/v1/topology"), "200");
    assert_eq!(ask(&[], "https", &open, "/v1/data"), "401");
    let change = "/v1/rebalance?dry_run=true";
    assert_eq!(ask(&["--request", "POST"], "https", &open, change), "401");
    assert_eq!(ask(&[], "http", &open, "/metrics"), "200");
    assert_eq!(ask(&[], "http", &open, "/v1/topology"), "403");
    // The other node presents the certificate of the cluster.
    assert_eq!(ask(&[], "https", &closed, "/v1/topology"), "000");
    assert_eq!(
        ask(&["--insecure"], "https", &closed, "/v1/topology"),
        "401"
    );
    assert_eq!(ask(&[], "http", &closed, "/metrics"), "403");

    let expiry = async |node: &ClusterKit| {
        let reader = node
            .admin()
            .create_token(Grant::Use(Permission::Read), node.node_id().as_str())
            .await;
        metric(
            node,
            &reader.unwrap(),
            "clusterkit_certificate_ends_timestamp_seconds",
        )
        .await
    };
    assert!(expiry(&cluster.nodes[1]).await + 3_600 < expiry(&cluster.nodes[0]).await);
    cluster.stop().await;
}

#[tokio::test]
async fn a_certificate_that_cannot_be_used_is_refused_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
    let missing = dir.path().join("tls.crt");
    for (options, reason) in [
        (options().secure(), "an existing file"),
        (options(), "left out on a node that is not secured"),
    ] {
        let refused = ClusterKit::start(options.certificate(&missing, "tls.key")).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(reason), "{refused}");
    }
}
