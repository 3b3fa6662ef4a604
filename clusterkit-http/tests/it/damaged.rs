//! A damaged event stream does not break a client.

use std::time::Duration;

use clusterkit_base::testing::damaged;
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

#[tokio::test]
async fn no_damaged_event_stream_breaks_a_client() {
    const NEWS: &str = "retry: 100\n\nid: 7\nevent: topology\ndata: {\"epoch\":7,\ndata: \
                        \"nodes\":[]}\n\n: keep-alive\n\nid: 8\nevent: topology\ndata: {}\n\n";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let http = HttpClient::default();
    let mut read = 0;
    for news in damaged(NEWS.as_bytes()) {
        let serving = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 512]).await;
            let head =
                b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n";
            let _ = stream.write_all(&[head, &news[..]].concat()).await;
        };
        let reading = async {
            let request = HttpRequest::get("/v1/watch");
            let mut events = http
                .events(&address, request, Duration::from_secs(5))
                .await?;
            while events.next().await?.is_some() {
                read += 1;
            }
            Ok::<_, HttpError>(())
        };
        let ((), _) = tokio::join!(serving, reading);
    }
    assert!(read > 100, "{read}");
}
