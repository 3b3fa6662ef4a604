//! Sends the input as frames of typed calls to a node that serves such calls, and also decodes the
//! input as a reply.
//!
//! The node runs in this process on a network in memory. A panic in any of its tasks is a finding.
#![no_main]

mod memory;

use std::sync::LazyLock;
use std::time::Duration;

use clusterkit_http::calls::CallReply;
use clusterkit_replica::typed::{TypedAnswer, TypedCommand, TypedQuery, answer};
use clusterkit_replica::{InMemory, Replica, State, Write};
use serde::{Deserialize, Serialize};

use self::memory::server::Server;

const UPGRADE: &[u8] =
    b"GET /v1/calls HTTP/1.1\r\nconnection: upgrade\r\nupgrade: clusterkit-calls-1\r\n\r\n";

/// How long the replies may take.
const TIMEOUT: Duration = Duration::from_millis(2);

static SERVER: LazyLock<Server<Replica<InMemory<Number>>>> = LazyLock::new(|| {
    Server::start(async |options| {
        let builder = Replica::builder(options, InMemory::<Number>::default()).calls(|calls| {
            let calls = calls.command(|next: Number| next);
            calls.query(|number, other: Number| number.0 == other.0)
        });
        builder.start_in_memory().await.expect("a node")
    })
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Ok(reply) = CallReply::decode(input.to_vec().into()) {
        assert_eq!(reply.results().take(8).count(), 8);
    }
    SERVER.send(&[UPGRADE, input], TIMEOUT);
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
