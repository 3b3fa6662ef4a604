//! Election backoff for slow disks.
//!
//! An election needs three fsyncs in a row: the candidate saves its vote, then a voter does, and
//! then the new leader does. If they outlast the election timeout, each election interrupts the one
//! before. openraft's timeouts are fixed, but its elections begin with a pre-vote. So a member
//! neither requests nor grants a pre-vote while it saves a vote, and for a multiple of the save's
//! duration afterwards. `log/store.rs` reports the saves.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use tokio::time::Instant;

/// The cap on the save duration from which the backoff is computed. A longer save was a stall, and
/// says nothing about the next save.
const SAVE_MAX: Duration = Duration::from_secs(2);

/// Decides when this member takes part in pre-votes.
#[derive(Debug, Default)]
pub(crate) struct ElectionBackoff(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Idle,
    Saving,
    Saved {
        grants_at: Instant,
        campaigns_at: Instant,
    },
}

impl ElectionBackoff {
    /// Waits for `save`, which saves a vote, and backs off in proportion to its duration.
    /// `is_elected` says whether the vote is for an elected leader.
    pub(crate) async fn saving<T>(&self, is_elected: bool, save: impl Future<Output = T>) -> T {
        *self.lock() = State::Saving;
        let begun = clock::now();
        let saved = save.await;
        let now = clock::now();
        let took = now.saturating_duration_since(begun).min(SAVE_MAX);
        // Other members save up to two more votes before the first heartbeat. The duration of one
        // further save is added as a margin.
        let grants_at = now + took * if is_elected { 1 } else { 3 };
        // The jitter separates the candidates of a split vote.
        let campaigns_at = grants_at + took * fastrand::u32(..100) / 100;
        *self.lock() = State::Saved {
            grants_at,
            campaigns_at,
        };
        saved
    }

    /// Returns whether this member may grant a pre-vote.
    pub(crate) fn may_grant(&self) -> bool {
        match *self.lock() {
            State::Idle => true,
            State::Saving => false,
            State::Saved { grants_at, .. } => grants_at <= clock::now(),
        }
    }

    /// Returns whether this member may request pre-votes.
    pub(crate) fn may_campaign(&self) -> bool {
        match *self.lock() {
            State::Idle => true,
            State::Saving => false,
            State::Saved { campaigns_at, .. } => campaigns_at <= clock::now(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
