//! The example `chat` on three processes, through a handover and a kill.

use clusterkit::testing::ReservedPort;
use clusterkit_http::client::{HttpClient, HttpRequest};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::LIMIT;
use crate::eventually;
use crate::fleet::{Fleet, NODES};

const TEXT: u8 = 0x81;
const CLOSE: u8 = 0x88;

/// The client's end of a WebSocket, for frames of up to 125 bytes.
struct Socket(BufReader<TcpStream>);

impl Socket {
    /// Joins the room, and tries again as the page does.
    async fn join(port: &ReservedPort, after: u64) -> Self {
        let request = format!(
            "GET /rooms/lobby?after={after} HTTP/1.1\r\nhost: localhost\r\nconnection: \
             Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: \
             AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        );
        eventually(2 * LIMIT, "an upgrade", async || {
            let mut stream = BufReader::new(TcpStream::connect(port.address()).await.ok()?);
            stream.write_all(request.as_bytes()).await.ok()?;
            let mut head = String::new();
            while stream.read_line(&mut head).await.ok()? > 2 {}
            if head.starts_with("HTTP/1.1 101") {
                Some(Self(stream))
            } else {
                None
            }
        })
        .await
    }

    async fn say(&mut self, text: &str) {
        // The mask is zero.
        let head = [TEXT, 0x80 | u8::try_from(text.len()).unwrap(), 0, 0, 0, 0];
        let frame = [&head, text.as_bytes()].concat();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Returns the type and the payload of the next frame, or `None` if the connection has closed.
    async fn frame(&mut self) -> Option<(u8, Vec<u8>)> {
        let reading = async {
            let kind = self.0.read_u8().await.ok()?;
            let mut payload = vec![0; self.0.read_u8().await.ok()?.into()];
            self.0.read_exact(&mut payload).await.ok()?;
            Some((kind, payload))
        };
        timeout(LIMIT, reading).await.unwrap()
    }

    async fn hears(&mut self, number: u64, text: &str) {
        let (kind, payload) = self.frame().await.unwrap();
        let expected = format!(r#"{{"number":{number},"text":"{text}"}}"#);
        assert_eq!(
            (kind, &*String::from_utf8_lossy(&payload)),
            (TEXT, &*expected)
        );
    }
}

async fn ask(port: &ReservedPort, request: HttpRequest) -> Option<Value> {
    let client = HttpClient::default();
    let address = port.address();
    client.json(&address, request.timeout(LIMIT)).await.ok()
}

#[tokio::test]
async fn a_room_stays_one_room_through_a_handover_and_a_kill() {
    let users = [(); NODES].map(|()| ReservedPort::any());
    let mut fleet = Fleet::start(env!("CARGO_BIN_EXE_chat"), |chat, node, _| {
        chat.env("NODE_ID", node.to_string())
            .env("PORT", users[node].port().to_string())
            .env("EXPECT", "3")
            .env("CLUSTERKIT_PARTITIONS", "4")
            // An expired lease closes sockets too, so a pause of the machine must not make a lease
            // expire.
            .env("CLUSTERKIT_PROFILE", "wan");
    });
    for port in &fleet.ports {
        let is_settled = async || {
            ask(port, HttpRequest::get("/v1/settled")).await?;
            let status = ask(port, HttpRequest::get("/v1/status")).await?;
            (status["may_fail"]["nodes"] == 1).then_some(())
        };
        eventually(2 * LIMIT, "a cluster that survives a kill", is_settled).await;
    }
    let owner = async || {
        let found = ask(&fleet.ports[0], HttpRequest::get("/v1/locate?key=lobby")).await?;
        let holder = Some(&found["holders"][0]).filter(|holder| holder["role"] == "primary")?;
        holder["node"].as_str()?.parse::<usize>().ok()
    };

    let first = eventually(2 * LIMIT, "an owner", &owner).await;
    let mut ann = Socket::join(&users[first], 0).await;
    let mut bob = Socket::join(&users[(first + 1) % 3], 0).await;
    bob.say("one").await;
    ann.hears(1, "one").await;
    bob.hears(1, "one").await;

    let handover = HttpRequest::post(format!("/v1/nodes/{first}/handover"));
    ask(&fleet.ports[first], handover).await.unwrap();
    for socket in [&mut ann, &mut bob] {
        let goodbye = [&1012_u16.to_be_bytes()[..], b"connect again"].concat();
        assert_eq!(socket.frame().await, Some((CLOSE, goodbye)));
        assert_eq!(socket.frame().await, None);
    }
    let second = eventually(2 * LIMIT, "a new owner", async || {
        owner().await.filter(|node| *node != first)
    })
    .await;
    let third = 3 - first - second;
    let mut ann = Socket::join(&users[first], 1).await;
    ann.say("two").await;
    ann.hears(2, "two").await;

    fleet.kill(second);
    assert_eq!(ann.frame().await, None);
    // Bob was away for the second message, and reaches the cluster's own port.
    let mut bob = Socket::join(&fleet.ports[third], 1).await;
    bob.hears(2, "two").await;
    let mut ann = Socket::join(&users[first], 2).await;
    ann.say("three").await;
    ann.hears(3, "three").await;
    bob.hears(3, "three").await;
}
