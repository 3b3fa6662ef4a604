//! Request bodies that a handler takes as a stream, over HTTP/1.1. Reflection in `grpc.rs` covers
//! HTTP/2.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_http::server::{Handler, Request, Response, Server, ServerLimits};
use futures_util::StreamExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Sends each chunk back as a line.
struct Echo;

#[async_trait]
impl Handler for Echo {
    fn accept(&self, _: &Request) -> Result<usize, Box<Response>> {
        Ok(2)
    }

    fn streams_body(&self, _: &Request) -> bool {
        true
    }

    async fn handle(&self, request: Request) -> Response {
        let lines = request.body_stream().map(|chunk| match chunk {
            Ok(chunk) => format!("got {chunk:?}\n").into(),
            Err(error) => format!("got {error}\n").into(),
        });
        Response::stream(200, "text/plain", lines)
    }
}

#[tokio::test]
async fn a_streamed_body_arrives_chunk_by_chunk_up_to_its_limit() {
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let server = server.serve(Arc::new(Echo), ServerLimits::default());
    let chunked = "POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";
    let announced = "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\n\r\nabc";
    for transcript in [
        &[
            (chunked, "got b\"a\""),
            ("1\r\nb\r\n", "got b\"b\""),
            ("1\r\nc\r\n", "got the body is larger than 2 bytes"),
        ][..],
        &[(announced, "HTTP/1.1 413 Payload Too Large")],
    ] {
        let stream = TcpStream::connect(server.local_addr()).await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        for (sent, expected) in transcript {
            lines.get_mut().write_all(sent.as_bytes()).await.unwrap();
            let received =
                async { while lines.next_line().await.unwrap().unwrap() != *expected {} };
            timeout(Duration::from_secs(30), received).await.unwrap();
        }
    }
}
