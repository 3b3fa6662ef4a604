//! [`Http2Connection`] against scripted servers: each error says whether a request may have been
//! sent.

use std::assert_matches;

use clusterkit_base::net::{Destination, Expect, TcpNetwork};
use clusterkit_http::http2::{Http2Connection, Http2Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http::Request;

/// An empty `SETTINGS` frame.
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

/// The type of a `HEADERS` frame.
const HEADERS: u8 = 1;

async fn open(port: u16) -> Result<Http2Connection, Http2Error> {
    let to = Destination {
        host: "127.0.0.1",
        port,
        expect: Expect::Any,
    };
    Http2Connection::open(&TcpNetwork::default(), &to).await
}

/// Connects to a server that reads the preface and sends `greeting`. Returns the server's end too.
async fn greeted(greeting: &[u8]) -> (Result<Http2Connection, Http2Error>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    tokio::join!(open(listener.local_addr().unwrap().port()), async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_exact(&mut [0; 24]).await.unwrap();
        stream.write_all(greeting).await.unwrap();
        if greeting != SETTINGS {
            stream.shutdown().await.unwrap();
        }
        stream
    })
}

#[tokio::test]
async fn a_server_without_http2_is_not_unreachable() {
    for greeting in [&b""[..], b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        let (opened, _) = greeted(greeting).await;
        assert_matches!(opened, Err(Http2Error::Unsupported(_)));
    }
    let bound = TcpSocket::new_v4().unwrap();
    bound.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let opened = open(bound.local_addr().unwrap().port()).await;
    assert_matches!(opened, Err(Http2Error::Unreachable(_)));
}

#[tokio::test]
async fn only_a_request_that_was_sent_is_interrupted() {
    let (connection, mut server) = greeted(SETTINGS).await;
    let mut connection = connection.unwrap();
    let sent = connection.call(Request::new(Body::empty()));
    let mut head = [0; 9];
    while head[3] != HEADERS {
        server.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        server.read_exact(&mut payload).await.unwrap();
    }
    drop(server);
    assert_matches!(sent.await, Err(Http2Error::Interrupted(_)));
    while !connection.is_closed() {
        tokio::task::yield_now().await;
    }
    let unsent = connection.call(Request::new(Body::empty())).await;
    assert_matches!(unsent, Err(Http2Error::Unreachable(_)));
}

#[tokio::test]
async fn dropping_the_last_clone_closes_the_connection() {
    let (connection, mut server) = greeted(SETTINGS).await;
    let clone = connection.unwrap().clone();
    assert!(!clone.is_closed());
    drop(clone);
    server.read_to_end(&mut Vec::new()).await.unwrap();
    let runtime = tokio::runtime::Handle::current();
    assert_eq!(runtime.metrics().num_alive_tasks(), 0);
}
