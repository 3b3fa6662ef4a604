//! Sends the input as the frames of typed calls to a node that serves some, and decodes it as a reply.
//!
//! The node runs in this process on a network in memory. A panic in any of its tasks is a finding.
#![no_main]

mod memory;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use clusterkit::{Environment, Execution, Options};
use clusterkit_http::calls::CallReply;
use clusterkit_replica::typed::{TypedAnswer, TypedCommand, TypedQuery, answer};
use clusterkit_replica::{InMemory, Replica, State, Write};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Mutex, mpsc};

use self::memory::{ADDRESS, Memory};

const UPGRADE: &[u8] = b"GET /v1/calls HTTP/1.1\r\nconnection: upgrade\r\nupgrade: clusterkit-calls-1\r\n\r\n";

/// How long the replies may take.
const TIMEOUT: Duration = Duration::from_millis(2);

static SERVER: LazyLock<Server> = LazyLock::new(Server::start);

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Ok(reply) = CallReply::decode(input.to_vec().into()) {
        assert_eq!(reply.results().take(8).count(), 8);
    }
    SERVER.runtime.block_on(SERVER.send(input));
});

#[derive(Clone, Default, Serialize, Deserialize)]
struct Number(u8);

impl TypedCommand for Number {
    const NAME: &str = "c";
    type Answer = u8;
}

impl TypedQuery for Number {
    const NAME: &str = "q";
    type Answer = bool;
}

impl State for Number {
    type Op = Self;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Self>) -> TypedAnswer {
        answer(write.op, |next| std::mem::replace(self, next).0)
    }
}

struct Server {
    runtime: Runtime,
    connections: mpsc::Sender<DuplexStream>,
    _node: Replica<InMemory<Number>>,
    _directory: TempDir,
}

impl Server {
    fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let directory = tempfile::tempdir().expect("a directory");
        let (connections, incoming) = mpsc::channel(1);
        let mut environment = Environment::default();
        environment.execution = Execution::Inline;
        environment.network = Arc::new(Memory(Arc::new(Mutex::new(incoming))));
        let options = Options::new("node-1", ADDRESS.to_string())
            .data_dir(directory.path())
            .partitions(4)
            .environment(environment);
        let builder = Replica::builder(options, InMemory::<Number>::default()).calls(|calls| {
            let calls = calls.command(|next: Number| next);
            calls.query(|number, other: Number| number.0 == other.0)
        });
        let node = runtime.block_on(builder.start_in_memory());
        Self {
            runtime,
            connections,
            _node: node.expect("a node"),
            _directory: directory,
        }
    }

    async fn send(&self, input: &[u8]) {
        let (mut client, server) = tokio::io::duplex(64 << 10);
        let accepted = self.connections.send(server).await;
        accepted.expect("the node listens");
        let exchange = async {
            client.write_all(&[UPGRADE, input].concat()).await?;
            tokio::io::copy(&mut client, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(TIMEOUT, exchange).await;
    }
}
