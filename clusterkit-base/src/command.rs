//! Commands as log entries: checks a command before it is proposed, and applies it once it is
//! committed.
//!
//! `clusterkit-raft` and external [engines](crate::engine) share these rules.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::config::ConfigError;
use clusterkit_core::control::ProposeError;
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::id::LogIndex;
use clusterkit_core::level::FLOOR;
use clusterkit_core::state::ClusterState;

use crate::codec;
use crate::tasks::panic_message;

/// The largest encoded command that can be proposed, in bytes (4 MiB).
pub const COMMAND_MAX_BYTES: usize = 4 << 20;

/// The largest total size of the keys and values of custom data, in bytes (64 MiB). The leader
/// rejects a write that would grow the data beyond it.
pub const DATA_TOTAL_MAX_BYTES: usize = 64 << 20;

/// A sleeping task holds its view, which keeps values alive that have since been replaced. These
/// two limits keep that memory below 1 MiB: all tasks are woken every `QUIET_ENTRIES` entries, and
/// whenever a value larger than `QUIET_VALUE_BYTES` is replaced.
const QUIET_ENTRIES: u64 = 256;
const QUIET_VALUE_BYTES: usize = 4 << 10;

/// Encodes `command`, if every member knows it and it fits in an entry.
pub fn encode(command: &Command, state: &ClusterState) -> Result<Bytes, ProposeError> {
    // The feature level never falls, so a command that an outdated `state` allows is still allowed.
    // Every running build knows the commands of the floor.
    let needed = command.needs_level();
    let current = state.feature_level().max(FLOOR);
    if needed > current {
        return Err(ProposeError::NeedsLevel { needed, current });
    }
    let bytes = codec::encode("command", command).map_err(|error| ProposeError::Stopped {
        reason: error.to_string(),
    })?;
    if bytes.len() > COMMAND_MAX_BYTES {
        return Err(ProposeError::TooLarge {
            size_bytes: u64::try_from(bytes.len()).unwrap_or(u64::MAX),
            limit_bytes: u64::try_from(COMMAND_MAX_BYTES).unwrap_or(u64::MAX),
        });
    }
    Ok(bytes.into())
}

/// Checks that the custom data has room for a value of `value_bytes` under `key`. Returns the
/// number of bytes that are free before that write.
pub fn check_quota(state: &ClusterState, key: &str, value_bytes: usize) -> Result<usize, Rejected> {
    let before = state.data_bytes();
    let replaced = state
        .data(key)
        .map_or(0, |stored| key.len() + stored.value.len());
    let after = before - replaced + key.len() + value_bytes;
    // Data written by a release without the quota may exceed it. Such data can still shrink.
    if after > DATA_TOTAL_MAX_BYTES.max(before) {
        return Err(Rejected::Invalid(ConfigError::new(
            "custom data total",
            format_args!("{after} bytes"),
            format_args!("at most {DATA_TOTAL_MAX_BYTES} bytes"),
        )));
    }
    Ok(DATA_TOTAL_MAX_BYTES.saturating_sub(before))
}

/// Applies the entry at `index`. After an error, `state` must not be used any more. Calls
/// `concerns_all` unless the entry changes only custom data. The result includes the events only if
/// `has_proposer` is set.
pub fn apply(
    state: &mut Arc<ClusterState>,
    plans: &mut PlanHistory,
    index: LogIndex,
    entry: &[u8],
    has_proposer: bool,
    concerns_all: &dyn Fn(),
) -> io::Result<Result<Applied, Rejected>> {
    let stop = |detail: String| {
        let index = index.0;
        tracing::error!(
            index,
            detail,
            "cannot apply a log entry; stopping this node"
        );
        io::Error::other(format!("cannot apply log entry {index}: {detail}"))
    };
    let command: Command =
        codec::decode_own("command", entry).map_err(|error| stop(error.to_string()))?;
    let is_quiet = match &command {
        Command::SetData { key, .. } | Command::DeleteData { key, .. } => state
            .data(key)
            .is_none_or(|stored| stored.value.len() <= QUIET_VALUE_BYTES),
        _ => false,
    };
    if !is_quiet || index.0.is_multiple_of(QUIET_ENTRIES) {
        concerns_all();
    }
    let state = Arc::make_mut(state);
    let apply = || plans.apply_with(state, index, &command, has_proposer);
    catch_unwind(AssertUnwindSafe(apply)).map_err(|panic| stop(panic_message(&*panic)))
}
