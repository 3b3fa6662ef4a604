//! A chat with rooms over WebSocket, which survives handovers and crashes.
//!
//! Run `clusterkit dev -- target/debug/chat`, and open the printed application port of any node.
//!
//! All sockets of a room end up on the node that owns the room: `OwnerLayer` relays them from the
//! other nodes, and closes them when the ownership ends. The web page then reconnects, and gets the
//! messages that it has missed from the replicated history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::extract::{self, Path, Query};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{Html, Response};
use axum::routing::get;
use clusterkit::ClusterKit;
use clusterkit::id::PartitionId;
use clusterkit_replica::{Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, Write};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// How many messages a room keeps.
const HISTORY: usize = 200;

const MESSAGE_MAX_BYTES: usize = 4_096;

#[derive(Clone, Serialize, Deserialize)]
struct Line {
    /// The number of the message within its room, starting at 1.
    number: u64,
    text: String,
}

/// The rooms of one partition, by name.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Rooms(BTreeMap<String, VecDeque<Line>>);

impl State for Rooms {
    type Op = (String, String);
    type Answer = ();

    fn apply(&mut self, write: Write<Self::Op>) {
        let (room, text) = write.op;
        let lines = self.0.entry(room).or_default();
        let number = lines.back().map_or(1, |line| line.number + 1);
        lines.push_back(Line { number, text });
        if lines.len() > HISTORY {
            lines.pop_front();
        }
    }
}

#[derive(Clone)]
struct Chat {
    node: Replica<InMemory<Rooms>>,
    /// Wakes the sockets of a partition after a write.
    written: Arc<Mutex<BTreeMap<PartitionId, watch::Sender<()>>>>,
}

#[derive(Deserialize)]
struct Resume {
    /// The number of the last message that the client has.
    #[serde(default)]
    after: u64,
}

async fn join(
    extract::State(chat): extract::State<Chat>,
    key: OwnedKey,
    Path(room): Path<String>,
    Query(Resume { after }): Query<Resume>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let upgrade = upgrade.max_message_size(MESSAGE_MAX_BYTES);
    upgrade.on_upgrade(async move |mut socket| {
        tokio::select! {
            ended = chat.talk(&mut socket, key.partition(), &room, after) => match ended {
                Ok(()) => return,
                Err(error) => tracing::debug!(%error, "a socket failed"),
            },
            () = key.releasing() => {}
        }
        let goodbye = CloseFrame {
            code: close_code::RESTART,
            reason: "connect again".into(),
        };
        // The client may be gone already.
        let _ = socket.send(Message::Close(Some(goodbye))).await;
    })
}

impl Chat {
    /// Sends the client the messages of `room` after the number `sent`, and appends the client's
    /// messages to the room, until the client leaves.
    async fn talk(
        &self,
        socket: &mut WebSocket,
        partition: PartitionId,
        room: &str,
        mut sent: u64,
    ) -> anyhow::Result<()> {
        let written = self.written(partition);
        let mut news = written.subscribe();
        news.mark_changed();
        loop {
            tokio::select! {
                _ = news.changed() => {
                    for line in self.lines(partition, room, sent).await? {
                        socket.send(Message::text(serde_json::to_string(&line)?)).await?;
                        sent = line.number;
                    }
                }
                message = socket.recv() => match message.transpose()? {
                    Some(Message::Text(text)) => {
                        self.node.write(partition, (room.to_owned(), text.to_string())).await?;
                        written.send_replace(());
                    }
                    Some(_) => {}
                    None => return Ok(()),
                },
            }
        }
    }

    async fn lines(
        &self,
        partition: PartitionId,
        room: &str,
        after: u64,
    ) -> anyhow::Result<Vec<Line>> {
        let newer = |rooms: &Rooms| {
            let lines = rooms.0.get(room).into_iter().flatten();
            lines.filter(|line| line.number > after).cloned().collect()
        };
        Ok(self.node.read(partition, Fresh::Latest, newer).await?)
    }

    fn written(&self, partition: PartitionId) -> watch::Sender<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        written.entry(partition).or_default().clone()
    }
}

/// Rejects cross-origin requests. A page of another site could otherwise read and write the rooms.
async fn refuse_other_sites(
    extract::State(cluster): extract::State<ClusterKit>,
    request: extract::Request,
    next: Next,
) -> Result<Response, (StatusCode, String)> {
    match cluster.foreign_origin(request.headers()) {
        Some(reason) => Err((StatusCode::FORBIDDEN, reason)),
        None => Ok(next.run(request).await),
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    clusterkit::net::raise_open_file_limit();
    let log = clusterkit::log::LogOutput::stdout();
    tracing_subscriber::fmt().with_writer(log.writer()).init();
    let node = Replica::start(Options::from_env()?, InMemory::<Rooms>::default()).await?;
    let cluster = node.cluster().clone();
    let app = Router::new()
        .route("/rooms/{room}", get(join))
        .layer(OwnerLayer::by_segment(&cluster, 1))
        .route("/", get(Html(include_str!("chat.html"))))
        .with_state(Chat {
            node: node.clone(),
            written: Arc::default(),
        });
    // Other nodes forward to the cluster port. With PORT, users get a port of their own.
    cluster.serve(app.clone());
    let Ok(port) = std::env::var("PORT") else {
        return Ok(node.run_until_signal().await?);
    };
    let users = TcpListener::bind(("127.0.0.1", port.trim().parse()?)).await?;
    // Without TCP keepalive, the WebSocket of a client that has vanished would stay open.
    clusterkit::net::keep_alive(&users)?;
    let app = app.layer(from_fn_with_state(cluster.clone(), refuse_other_sites));
    let server =
        axum::serve(users, app).with_graceful_shutdown(async move { cluster.left().await });
    tokio::try_join!(node.run_until_signal(), server.into_future())?;
    Ok(())
}
