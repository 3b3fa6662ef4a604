//! Sends the input to the port of a secured node, as an unauthenticated caller: TLS handshakes,
//! request heads and queries.
//!
//! The node runs in this process on a network in memory, and can open no connection. A panic in any
//! of its tasks is a finding.
#![no_main]

mod memory;

use std::sync::LazyLock;
use std::time::Duration;

use clusterkit::ClusterKit;

use self::memory::server::Server;

/// How long a response may take. A watch has no end.
const TIMEOUT: Duration = Duration::from_millis(10);

/// Terminates a request head that is not terminated yet, and lets the server close the connection
/// after its responses.
const END: &[u8] = b"\r\nconnection: close\r\n\r\n";

static SERVER: LazyLock<Server<ClusterKit>> = LazyLock::new(|| {
    Server::start(async |options| {
        let node = ClusterKit::start(options.secure().plain_reads()).await;
        node.expect("a node")
    })
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| SERVER.send(&[input, END], TIMEOUT));
