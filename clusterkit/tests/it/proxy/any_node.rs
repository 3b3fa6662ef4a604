//! A request has the same result, whichever node and port it reaches.

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;

use super::*;

impl Pair {
    /// Begins a long poll, and waits until its handler runs.
    async fn poll(&self, address: &str, method: &str) -> Wire {
        let polls = || self.probe.polls.load(Ordering::SeqCst);
        let before = polls();
        let wire = self.open(address, &format!("{method} poll"), "").await;
        wait_until("the handler runs", || polls() > before).await;
        wire
    }

    /// Returns the headers that the handler gets for a request with `headers`.
    async fn seen(&self, address: &str, headers: &str) -> String {
        let headers = format!("connection: close\r\n{headers}");
        self.open(address, "GET headers", &headers)
            .await
            .rest()
            .await
    }

    /// Uploads `length` bytes, and returns the status and the body. Reads while it writes, as a
    /// refusal may come early.
    async fn upload(&self, address: &str, length: usize, is_chunked: bool) -> (String, String) {
        let (headers, [before, after, end]) = if is_chunked {
            (
                String::from("transfer-encoding: chunked"),
                ["10000\r\n", "\r\n", "0\r\n\r\n"],
            )
        } else {
            (format!("content-length: {length}"), [""; 3])
        };
        let headers = format!("connection: close\r\n{headers}\r\n");
        let wire = self.open(address, "POST upload", &headers).await;
        let (mut reader, mut writer) = tokio::io::split(wire.0);
        let chunk = [before.as_bytes(), &CHUNK, after.as_bytes()].concat();
        let sending = async {
            for _ in 0..length / CHUNK.len() {
                writer.write_all(&chunk).await?;
            }
            writer.write_all(end.as_bytes()).await
        };
        let mut response = Vec::new();
        let _ = tokio::join!(sending, timeout(LIMIT, reader.read_to_end(&mut response)));
        let response = String::from_utf8(response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].to_owned(), body.to_owned())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_over_http2_works_on_every_node_and_ends_with_the_ownership() {
    let pair = Pair::start(false).await;
    let mut servers = JoinSet::new();
    let mut sockets = Vec::new();
    for node in &pair.cluster.nodes {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let service = TowerToHyperService::new(application(node, &pair.probe));
        servers.spawn(async move {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server
                .enable_connect_protocol()
                .serve_connection(stream, service)
                .await
        });
        let to = destination(&address);
        let mut connection = Http2Connection::open(&*pair.network, &to).await.unwrap();
        let request = Request::connect(format!("/api/{}/socket", pair.key))
            .extension(hyper::ext::Protocol::from_static("websocket"))
            .header("sec-websocket-version", "13");
        let response = connection
            .call(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        assert_eq!(response.status(), 200);
        let socket = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        let mut socket = Wire(BufReader::new(Box::new(socket)));
        socket.write(b"\x81\x86\0\0\0\0hello\n").await;
        socket.read_until("hello\n").await;
        sockets.push((socket, connection));
    }
    let owner = &pair.cluster.nodes[0];
    let handover = owner.admin().handover(owner.node_id(), false);
    timeout(LIMIT, handover).await.unwrap().unwrap();
    for (socket, _) in &mut sockets {
        socket.rest().await;
    }
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_serve_a_large_upload_has_the_same_result_on_every_node() {
    const LIMIT_BYTES: usize = 16 << 20;
    let pair = Pair::start(false).await;
    pair.probe.may_read.add_permits(100);
    for (is_router, status) in [(true, "200"), (false, "413")] {
        for node in &pair.cluster.nodes {
            let app = application(node, &pair.probe);
            if is_router {
                node.serve(app)
            } else {
                node.serve(app.into_service())
            }
        }
        for (address, is_chunked) in pair
            .own_ports
            .iter()
            .flat_map(|address| [(address, false), (address, true)])
        {
            let (got, body) = pair
                .upload(address, LIMIT_BYTES + CHUNK.len(), is_chunked)
                .await;
            assert_eq!(got, status, "{address}, chunked: {is_chunked}: {body}");
            let (_, body) = pair.upload(address, LIMIT_BYTES, is_chunked).await;
            assert_eq!(body, LIMIT_BYTES.to_string());
        }
    }
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_cannot_pose_as_a_forwarding_node() {
    let forged = "forwarded: for=192.0.2.1\r\nx-clusterkit-forwarded: node-2\r\n";
    let elements = r#""forwarded": "for=192.0.2.1", "forwarded": "for=127.0.0.1;"#;
    for is_secured in [false, true] {
        let pair = Pair::start(is_secured).await;
        let own_ports = [&*pair.own_ports[0], &*pair.own_ports[1]];
        let [owner, other] = if is_secured {
            pair.cluster_ports()
        } else {
            own_ports
        };
        for (address, is_forwarded) in [(owner, false), (other, true)] {
            let seen = pair.seen(address, forged).await;
            assert!(
                seen.contains(elements) && seen.matches("for=").count() == 2,
                "{seen}"
            );
            assert_eq!(
                seen.contains("x-clusterkit-forwarded"),
                is_forwarded,
                "{seen}"
            );
        }
        pair.cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_call_has_less_time_and_grpc_web_is_plain_http() {
    let pair = Pair::start(false).await;
    let other = pair.cluster_ports()[1];
    let headers = "content-type: application/grpc\r\ngrpc-timeout: 1H\r\n";
    let seen = pair.seen(other, headers).await;
    assert!(seen.contains(r#""grpc-timeout": "35"#), "{seen}");
    let headers = "content-type: application/grpc-web+proto\r\n";
    let head = pair
        .open(other, "GET redirected", headers)
        .await
        .head()
        .await;
    assert!(head.starts_with("HTTP/1.1 307"), "{head}");
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_applications_503_has_no_effect_and_that_of_a_proxy_between_nodes_may_have() {
    let pair = Pair::start(false).await;
    let is_retryable = async |address: &str| {
        let request = HttpRequest::get(format!("/api/{}/busy", pair.key)).timeout(LIMIT);
        let response = HttpClient::default().send(address, request).await.unwrap();
        assert_eq!(response.status(), 503);
        response
            .require_success(address)
            .unwrap_err()
            .is_retryable()
    };
    let own_ports = pair.own_ports.iter().map(String::as_str);
    for address in own_ports.chain(pair.cluster_ports()) {
        assert!(is_retryable(address).await, "{address}");
    }
    let busy = || Router::new().fallback(StatusCode::SERVICE_UNAVAILABLE);
    pair.cluster.nodes[0].serve(busy());
    assert!(
        is_retryable(pair.cluster_ports()[0]).await,
        "without a layer"
    );

    // A server without ClusterKit plays the proxy in front of the owner's service.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap().to_string();
    let mut servers = JoinSet::new();
    servers.spawn(axum::serve(listener, busy()).into_future());
    let mut cluster = Nodes::none();
    for id in ["node-1", "node-2"] {
        let options = |options: Options| {
            options
                .profile(Profile::Wan)
                .partitions(4)
                .allow_origin("http://shop.example")
                .service("app", &proxy)
        };
        cluster.add(id, options).await.unwrap();
    }
    cluster.settled().await;
    let partition = cluster.nodes[0].partition(pair.key.as_bytes());
    let other = cluster
        .nodes
        .iter()
        .find(|node| !node.topology().is_primary(partition))
        .unwrap();
    other.serve(busy().layer(OwnerLayer::by_segment(other, 1).service("app")));
    assert!(!is_retryable(other.address()).await);
    cluster.stop().await;
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_token_loses_its_streams_sockets_and_polls_on_every_node() {
    let pair = Pair::start(true).await;
    let mut streams = Vec::new();
    let mut polls = Vec::new();
    for address in pair.cluster_ports() {
        let mut socket = pair.open(address, "GET socket", UPGRADE).await;
        socket.greet().await;
        let mut events = pair.open(address, "GET events", "").await;
        events.read_until("hello\n").await;
        streams.extend([socket, events]);
        polls.push(pair.poll(address, "GET").await);
    }
    pair.cluster.nodes[0]
        .admin()
        .revoke_token("test")
        .await
        .unwrap();
    for stream in &mut streams {
        assert!(
            !stream.rest().await.ends_with("0\r\n\r\n"),
            "it looks complete"
        );
    }
    for poll in &mut polls {
        assert!(poll.head().await.starts_with("HTTP/1.1 504"));
    }
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_waits_for_a_write_and_repeats_slow_reads_on_the_next_owner() {
    let pair = Pair::start(false).await;
    let [owner, other] = pair.cluster_ports();
    let mut write = pair.poll(other, "POST").await;
    let polls = [pair.poll(owner, "GET").await, pair.poll(other, "GET").await];
    let clients = async {
        let Probe {
            polls: begun,
            ended_polls,
            may_read,
            ..
        } = &*pair.probe;
        wait_until("the reads are dropped", || {
            ended_polls.load(Ordering::SeqCst) == 2
        })
        .await;
        may_read.add_permits(1);
        assert!(write.head().await.starts_with("HTTP/1.1 200"));
        may_read.add_permits(2);
        for mut poll in polls {
            assert!(poll.head().await.starts_with("HTTP/1.1 200"));
        }
        assert_eq!(begun.load(Ordering::SeqCst), 5);
    };
    let node = &pair.cluster.nodes[0];
    tokio::join!(node.admin().handover(node.node_id(), false), clients)
        .0
        .unwrap();
    pair.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_does_not_outlive_its_ownership() {
    let pair = Pair::start(false).await;
    let [owner, other] = pair.cluster_ports();
    let mut write = pair.poll(owner, "POST").await;
    let browser = "accept: text/event-stream\r\ncache-control: no-cache\r\n";
    let mut event_source = pair.open(other, "GET poll", browser).await;
    wait_until("it waits too", || {
        pair.probe.polls.load(Ordering::SeqCst) == 2
    })
    .await;
    let node = &pair.cluster.nodes[0];
    node.report_lost(&[node.partition(pair.key.as_bytes())])
        .await
        .unwrap();
    assert!(write.head().await.starts_with("HTTP/1.1 504"));
    let head = event_source.head().await;
    assert!(
        head.starts_with("HTTP/1.1 200") && head.contains("text/event-stream"),
        "{head}"
    );
    pair.cluster.stop().await;
}
