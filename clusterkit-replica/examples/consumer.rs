//! Ordered queues with at-least-once delivery, each consumed by one node at a time.
//!
//! `curl 127.0.0.1:28001/queues/mail -d 'a message'` adds a message. The node that owns the queue
//! handles it: this example appends it to the file `handled`. After a failover, the new owner
//! continues with the message that was not marked as done, so that message may be handled twice.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

use axum::Router;
use axum::extract::{self, Path};
use axum::routing::post;
use clusterkit_replica::{
    Error, InMemory, Options, OwnedKey, OwnedPartition, OwnerLayer, Replica, State, Write,
};
use serde::{Deserialize, Serialize};

/// The queues of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queues(BTreeMap<String, VecDeque<String>>);

#[derive(Serialize, Deserialize)]
pub(crate) enum Op {
    Add {
        queue: String,
        message: String,
    },
    /// Removes the first message of the queue, which has been handled.
    Done {
        queue: String,
    },
}

impl Queues {
    /// Returns the name and the first message of each queue.
    fn heads(&self) -> Vec<(String, String)> {
        self.0
            .iter()
            .filter_map(|(queue, messages)| Some((queue.clone(), messages.front()?.clone())))
            .collect()
    }
}

impl State for Queues {
    type Op = Op;
    type Answer = ();

    fn apply(&mut self, write: Write<Op>) {
        match write.op {
            Op::Add { queue, message } => self.0.entry(queue).or_default().push_back(message),
            Op::Done { queue } => {
                if let Some(messages) = self.0.get_mut(&queue) {
                    messages.pop_front();
                }
                self.0.retain(|_, messages| !messages.is_empty());
            }
        }
    }
}

pub(crate) type Node = Replica<InMemory<Queues>>;

async fn add(
    node: extract::State<Node>,
    key: OwnedKey,
    Path(queue): Path<String>,
    message: String,
) -> Result<(), Error> {
    let add = Op::Add { queue, message };
    node.write(key.partition(), add).await?;
    Ok(())
}

pub(crate) fn app(node: &Node) -> Router {
    Router::new()
        .route("/queues/{queue}", post(add))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone())
}

/// Handles the messages of one partition with `work` while this node owns it.
pub(crate) async fn handle(
    queues: OwnedPartition<InMemory<Queues>>,
    work: impl Fn(&str, &str) -> io::Result<()>,
) -> Result<(), Error> {
    // A planned handover waits for this function, so return soon once another node is to take over.
    while !queues.is_releasing() {
        let heads = queues.read(Queues::heads).await?;
        if heads.is_empty() {
            queues.changed().await;
        }
        for (queue, message) in heads {
            if let Err(error) = work(&queue, &message) {
                tracing::error!(%error, queue, "cannot handle a message; retrying");
                // `run_each` calls this function again.
                return Ok(());
            }
            // This write is fenced: it fails if the node has lost the partition meanwhile.
            queues.write(Op::Done { queue }).await?;
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let directory = std::env::var("OUTPUT").map_or_else(|_| std::env::temp_dir(), PathBuf::from);
    let handled = directory.join("handled");
    let work = move |queue: &str, message: &str| {
        let mut file = File::options().create(true).append(true).open(&handled)?;
        // One write for the whole line, because other jobs use the same file.
        file.write_all(format!("{queue} {message}\n").as_bytes())
    };
    let node = Replica::start(Options::from_env()?, InMemory::default()).await?;
    node.cluster().serve(app(&node));
    tokio::select! {
        result = node.run_until_signal() => result?,
        result = node.run_each(move |queues| handle(queues, work.clone())) => {
            result?;
            node.shutdown().await;
        }
    }
    Ok(())
}
