//! [`Server`]: a node in this process, which gets each input on a new connection.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::Options;
use clusterkit::options::{Environment, Execution};
use tempfile::TempDir;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Mutex, mpsc};

use super::{ADDRESS, Memory};

pub struct Server<N> {
    runtime: Runtime,
    connections: mpsc::Sender<DuplexStream>,
    _node: N,
    _directory: TempDir,
}

impl<N> Server<N> {
    pub fn start(start: impl AsyncFnOnce(Options) -> N) -> Self {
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
        Self {
            _node: runtime.block_on(start(options)),
            runtime,
            connections,
            _directory: directory,
        }
    }

    /// Writes each of `parts`, and reads the responses until `timeout`.
    pub fn send(&self, parts: &[&[u8]], timeout: Duration) {
        self.runtime.block_on(async {
            let (mut client, server) = tokio::io::duplex(64 << 10);
            let accepted = self.connections.send(server).await;
            accepted.expect("the node listens");
            let exchange = async {
                for part in parts {
                    client.write_all(part).await?;
                }
                tokio::io::copy(&mut client, &mut tokio::io::sink()).await
            };
            let _ = tokio::time::timeout(timeout, exchange).await;
        });
    }
}
