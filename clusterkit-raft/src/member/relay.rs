//! [`Relay`]: the long polls of observers on this member. `observer/serve.rs` responds to them.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Semaphore, watch};

/// The maximum number of concurrent long polls. Further requests fail, and their senders try
/// another node.
const FOLLOWERS_MAX: usize = 256;

/// The state that this node keeps in order to serve observers.
#[derive(Debug)]
pub(crate) struct Relay {
    pub(crate) followers: Semaphore,
    pub(crate) closing: watch::Sender<bool>,
    /// The highest term of a node that has polled this one.
    pub(crate) higher_term: AtomicU64,
}

impl Default for Relay {
    fn default() -> Self {
        Self {
            followers: Semaphore::new(FOLLOWERS_MAX),
            closing: watch::Sender::new(false),
            higher_term: AtomicU64::new(0),
        }
    }
}

impl Relay {
    /// Ends all waiting requests with an error.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
    }

    /// Returns the highest term of a polling node. That node does not follow leaders of lower
    /// terms.
    pub(crate) fn higher_term(&self) -> u64 {
        self.higher_term.load(Ordering::Relaxed)
    }
}
