//! [`Handler`]: one command or query without its types. `registry` creates it, and `commands`,
//! `queries` and `json` call it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use clusterkit::ClusterKit;
use clusterkit::client::typed::TypedCall;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_http::api::Problem;
use clusterkit_http::calls::CallRefusal;
use futures_util::future::BoxFuture;

use super::pace::Pace;
use crate::error::Error;
use crate::machine::AnyAnswer;
use crate::machine::operation::InputHash;

pub(crate) struct Handler {
    pub(crate) name: &'static str,
    /// The index of its state.
    pub(super) state: usize,
    pub(super) kind: Kind,
    pub(super) call_json: CallJson,
}

pub(super) enum Kind {
    Command(Command),
    Query(Query),
}

pub(super) struct Query {
    pub(super) run: RunQuery,
    pub(super) pace: Pace,
}

pub(super) struct Command {
    pub(super) prepare: PrepareCommand,
    /// Converts the answer of the command's operation into the encoded answer of the command.
    pub(super) answer: Box<dyn Fn(AnyAnswer) -> Result<Bytes, CallRefusal> + Send + Sync>,
    /// Whether the other members are known to read its operations.
    pub(super) is_adopted: AtomicBool,
}

/// Turns an input into an operation. If the call has a request id, the last argument is the hash of
/// the bytes that the caller has sent.
pub(super) type PrepareCommand =
    Box<dyn Fn(Place<'_>, &[u8], Option<u32>) -> Result<Prepared, CallRefusal> + Send + Sync>;

/// Returns the encoded answer for an input. The store is at a position that may be read.
pub(super) type RunQuery =
    Box<dyn Fn(Place<'_>, &[u8]) -> Result<Bytes, CallRefusal> + Send + Sync>;

/// Sends the call with this JSON input. The flag tells whether it has a partition.
pub(super) type CallJson = for<'a> fn(
    TypedCall<'a>,
    &[u8],
    bool,
) -> Result<BoxFuture<'a, Result<Vec<u8>, Problem>>, Problem>;

/// The operation of a command.
pub(super) struct Prepared {
    pub(super) record: Vec<u8>,
    pub(super) version: u32,
    pub(super) is_delete: bool,
    /// The hash of the command's input. It is only set for a command with a request id.
    pub(super) input: Option<InputHash>,
}

/// Where a call runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place<'a> {
    pub(super) node: &'a ClusterKit,
    pub(super) partition: PartitionId,
}

impl Place<'_> {
    /// Checks that `key` belongs to this partition, and counts its use.
    pub(super) fn take_key(self, key: Option<&[u8]>) -> Result<(), CallRefusal> {
        let Some(key) = key else { return Ok(()) };
        let own = self.node.partition(key);
        let given = self.partition;
        if own != given {
            let reason =
                format_args!("partition is `{given}`, must be {own}, the partition of the key");
            return Err(CallRefusal::new(400, reason));
        }
        self.node.load().count_key(own, key);
        Ok(())
    }
}

/// Runs code of the application for one call. A panic becomes a refusal with `status`.
pub(super) fn catching<T>(
    status: u16,
    run: impl FnOnce() -> Result<T, CallRefusal>,
) -> Result<T, CallRefusal> {
    let panicked = |_| {
        Err(CallRefusal::new(
            status,
            "the application panicked: see the log of the node",
        ))
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(panicked)
}

/// Returns the refusal that the caller gets when a call has failed with `error`.
pub(super) fn refusal(error: &Error) -> CallRefusal {
    // These errors must not keep their status 500, because on the wire 500 says that a command was
    // applied.
    let status = match error {
        Error::Encode(_) => 400,
        Error::Store(_) => 503,
        error => error.status(),
    };
    CallRefusal::new(status, describe(error))
}
