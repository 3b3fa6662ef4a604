//! Sends the input to the port of a secured node, as an unauthenticated caller: TLS handshakes, request heads and queries.
//!
//! The node runs in this process on a network in memory, and can open no connection. A panic in any of its tasks is a finding.
#![no_main]

mod memory;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use clusterkit::{ClusterKit, Environment, Execution, Options};
use tempfile::TempDir;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Mutex, mpsc};

use self::memory::{ADDRESS, Memory};

/// How long a response may take. A watch has no end.
const TIMEOUT: Duration = Duration::from_millis(10);

static SERVER: LazyLock<Server> = LazyLock::new(Server::start);

libfuzzer_sys::fuzz_target!(|input: &[u8]| SERVER.runtime.block_on(SERVER.send(input)));

struct Server {
    runtime: Runtime,
    connections: mpsc::Sender<DuplexStream>,
    _node: ClusterKit,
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
            .secure()
            .plain_reads()
            .environment(environment);
        let node = runtime.block_on(ClusterKit::start(options));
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
            client.write_all(input).await?;
            // Ends a head that has no end yet, and lets the server close the connection after its responses.
            client.write_all(b"\r\nconnection: close\r\n\r\n").await?;
            tokio::io::copy(&mut client, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(TIMEOUT, exchange).await;
    }
}
