//! The dashboard and the event streams under a path prefix of a real nginx, from `PATH`.

use std::net::TcpStream;
use std::process::Command;

use clusterkit::testing::ReservedPort;
use clusterkit::{ClusterKit, Options};
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::killed::child_process::ChildProcess;
use crate::support::{LIMIT, options, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_and_event_streams_work_under_a_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let port = ReservedPort::any();
    let options = options("node-1", &dir.path().join("data"));
    let options = options.allow_origin(" HTTPS://Ops.example.com:443/cluster/ui/");
    let node = ClusterKit::start(options).await.unwrap();
    node.wait_ready(LIMIT).await.unwrap();
    let address = port.address();
    let upstream = node.address();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary
        .map(|kind| format!("{kind}_temp_path {kind};"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; \
         {temporary}
             server {{ listen {address}; location /cluster/ {{ proxy_pass http://{upstream}/; \
         }} }} }}"
    );
    std::fs::write(dir.path().join("nginx.conf"), config).unwrap();
    let mut nginx = Command::new("nginx");
    nginx.arg("-p").arg(dir.path());
    let _nginx = ChildProcess::spawn(nginx.args(["-e", "stderr", "-c", "nginx.conf"]));
    wait_until("nginx listens", || TcpStream::connect(&address).is_ok()).await;
    let client = HttpClient::default();
    let send = async |request: HttpRequest| {
        let response = client.send(&address, request.timeout(LIMIT));
        response.await.unwrap()
    };

    let redirect = send(HttpRequest::get("/cluster/ui?look")).await;
    assert_eq!(redirect.header("location"), Some("ui/?look"));
    let page = send(HttpRequest::get("/cluster/ui/")).await.into_body();
    let page = String::from_utf8(page.to_vec()).unwrap();
    let links = [" href=\"", " src=\""].map(|attribute| page.split(attribute).skip(1));
    let links = links.into_iter().flatten();
    let links = links.filter_map(|rest| rest.split('"').next());
    let links: Vec<_> = links.filter(|link| !link.starts_with("data:")).collect();
    assert_eq!(links.len(), 2, "{links:?}");
    for link in links {
        let file = link.strip_prefix("./").unwrap();
        let response = send(HttpRequest::get(format!("/cluster/ui/{file}"))).await;
        assert_eq!(response.status(), 200, "{link}");
    }

    for (origin, status) in [
        ("https://ops.example.com", 200),
        ("http://ops.example.com", 403),
    ] {
        let preview = HttpRequest::post("/cluster/v1/rebalance?dry_run=true");
        let response = send(preview.header("origin", origin)).await;
        assert_eq!(response.status(), status, "{origin}");
    }

    // nginx would keep these few bytes in its buffer.
    for path in ["/cluster/v1/watch", "/cluster/v1/events?after=0"] {
        let request = HttpRequest::get(path).timeout(LIMIT);
        let mut events = client.events(&address, request, LIMIT).await.unwrap();
        assert!(events.next().await.unwrap().is_some(), "{path}");
    }
    node.shutdown().await;
}

#[test]
fn an_origin_without_a_scheme_is_refused() {
    let options = Options::new("node-1", "127.0.0.1:0").allow_origin("ops.example.com");
    let error = options.validate().unwrap_err().to_string();
    assert!(
        error.starts_with("allow_origin is `ops.example.com`"),
        "{error}"
    );
}
