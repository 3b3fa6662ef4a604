//! [`Local`]: the state that the tasks of one member share.
//!
//! Other files add its methods: `propose.rs` for the embedding crate, `observer/serve.rs` for other
//! nodes.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};

use clusterkit_base::clock;
use clusterkit_base::views::ViewCell;
use non_structural_derive::non_structural_derive;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::log::state_machine::StateMachine;
use crate::log::store::LogStore;
use crate::member::relay::Relay;
use crate::options::RaftOptions;
use crate::rpc::grace::Grace;
use crate::rpc::peers::Peers;
use crate::rpc::piggyback::Piggyback;
use crate::types::{TypeConfig, Vote};

/// openraft with the state machine of this crate.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The parts that all tasks of this member share.
#[non_structural_derive(Send, Sync)]
pub(crate) struct Local {
    /// This is behind `dyn`, because the compiler would otherwise search all of openraft's types
    /// whenever it proves that a future that holds a node is `Send`.
    pub(crate) raft: Box<dyn Deref<Target = Raft> + Send + Sync>,
    pub(crate) view: Arc<ViewCell>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) piggyback: Piggyback,
    pub(crate) grace: Arc<Grace>,
    pub(crate) options: RaftOptions,
    pub(crate) log: LogStore,
    /// Serves the nodes that follow the log through this member.
    pub(crate) relay: Relay,
    /// When this member opened.
    pub(crate) opened: Instant,
    /// Time of the last message from a leader.
    pub(crate) heard: Mutex<Option<Instant>>,
    /// The reason, if Raft has failed.
    pub(crate) failure: watch::Sender<Option<String>>,
    /// The reason, if the log is found to have reverted or diverged.
    pub(crate) reverted: watch::Sender<Option<String>>,
    pub(crate) unaudited: watch::Sender<Option<Audit>>,
    pub(crate) headroom: tokio::sync::Mutex<Headroom>,
}

/// How many bytes the leader of `term` can still accept, even if every write so far has added a new
/// key.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    pub(crate) term: u64,
    pub(crate) bytes: usize,
}

impl Local {
    /// Records that a leader has just sent a message to this member.
    pub(crate) fn hear(&self) {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = Some(clock::now());
        self.grace.note_contact();
    }

    /// Returns the time of the last message from a leader, or the time at which this member opened.
    pub(crate) fn last_heard(&self) -> Instant {
        self.heard().unwrap_or(self.opened)
    }

    /// Returns whether a leader has sent a message to this member since it opened.
    pub(crate) fn has_heard(&self) -> bool {
        self.heard().is_some()
    }

    /// Returns the time of the last message from a leader.
    fn heard(&self) -> Option<Instant> {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reason if Raft has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }
}

/// A comparison with the leader's log that is due: see `recovery/divergence.rs`.
#[derive(Clone, Copy)]
pub(crate) struct Audit {
    /// The commit index up to which the logs are compared.
    pub(crate) end: u64,
    /// The vote of the leader. Raft reports this vote only once it is durable.
    pub(crate) vote: Vote,
    /// Until this time, entries from that leader wait for the audit. They do not wait forever,
    /// because this member may need those entries to reach the leader.
    pub(crate) holds_until: Instant,
}
