//! Measures the memory that a 1 GiB upload takes while a node forwards it to its owner.
//!
//! `cargo bench -p clusterkit --bench upload`, on Linux. The client and both nodes run in this
//! process, so the growth of its anonymous memory is an upper bound for the forwarding node. The
//! owner stalls at first, to fill every buffer.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a benchmark"
)]

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::put;
use clusterkit::options::Profile;
use clusterkit::routing::OwnerLayer;
use clusterkit::testing::TestCluster;
use futures_util::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

const UPLOAD_BYTES: usize = 1 << 30;
static CHUNK: [u8; 1 << 16] = [7; 1 << 16];

/// Returns the anonymous memory of this process, in bytes.
fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kibibytes = line.unwrap().trim().trim_end_matches(" kB");
    kibibytes.parse::<u64>().unwrap() << 10
}

async fn count_bytes(body: Body) -> String {
    sleep(Duration::from_secs(2)).await;
    let chunks = body.into_data_stream();
    let length = chunks.fold(0, async |sum, chunk| sum + chunk.unwrap().len());
    length.await.to_string()
}

async fn upload(address: &str, is_chunked: bool) {
    let (header, before, after, end) = if is_chunked {
        (
            "transfer-encoding: chunked".into(),
            "10000\r\n",
            "\r\n",
            "0\r\n\r\n",
        )
    } else {
        (format!("content-length: {UPLOAD_BYTES}"), "", "", "")
    };
    let head =
        format!("PUT /file HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{header}\r\n\r\n");
    let chunk = [before.as_bytes(), &CHUNK, after.as_bytes()].concat();
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..UPLOAD_BYTES / CHUNK.len() {
        socket.write_all(&chunk).await.unwrap();
    }
    socket.write_all(end.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with(&UPLOAD_BYTES.to_string()), "{response}");
}

#[tokio::main]
async fn main() {
    let cluster = TestCluster::start_with(2, |_, options| options.profile(Profile::Wan));
    let cluster = cluster.await.unwrap();
    for node in cluster.running() {
        let app = Router::new().route("/file", put(count_bytes));
        node.serve_streaming(app.layer(OwnerLayer::by_segment(node, 0)));
    }
    let mut nodes = cluster.running();
    let forwarder = nodes.find(|node| !node.topology().is_primary(node.partition(b"file")));
    let address = forwarder.unwrap().address();
    let before = memory();
    for (name, is_chunked) in [("with a length", false), ("chunked", true)] {
        let mut peak = before;
        let sampling = async {
            loop {
                peak = peak.max(memory());
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = upload(address, is_chunked) => {}
            () = sampling => {}
        }
        println!("1 GiB, {name}: {} kB more memory", (peak - before) / 1000);
    }
    cluster.shutdown().await;
}
