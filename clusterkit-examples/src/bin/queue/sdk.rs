//! The calls of the queue. In a real project, this file is the SDK: a crate that needs only
//! `clusterkit-client` and serde.

use clusterkit_client::typed::{TypedCommand, TypedQuery};
use serde::{Deserialize, Serialize};

/// A job lives in the partition of its name, so the queue is spread over all nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) body: String,
}

/// Adds the job to the end of the queue.
impl TypedCommand for Job {
    const NAME: &str = "enqueue";
    type Answer = ();

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.name)
    }
}

/// Takes jobs from one partition, each with its receipt. Jobs that are not acknowledged in time
/// return to the queue.
#[derive(Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) max: usize,
    pub(crate) timeout_ms: u64,
}

impl TypedCommand for Lease {
    const NAME: &str = "lease";
    type Answer = Vec<(Job, Receipt)>;
}

/// The name of a leased job, and the number of its lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Receipt(pub(crate) String, pub(crate) u64);

/// Acknowledges the job. The answer is false if its lease has expired.
impl TypedCommand for Receipt {
    const NAME: &str = "ack";
    type Answer = bool;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0)
    }
}

/// Counts the jobs of a partition that wait for a worker.
#[derive(Serialize, Deserialize)]
pub(crate) struct Depth;

impl TypedQuery for Depth {
    const NAME: &str = "depth";
    type Answer = usize;
}
