//! Outcomes of failed attempts, and the retry policy.

use std::fmt;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use clusterkit_core::id::Epoch;
use clusterkit_http::api::ProblemCode;
use clusterkit_http::client::HttpError;

/// Outcome of an attempt that returned no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_enums,
    reason = "applications map their errors onto it; a new kind must be noticed"
)]
pub enum CallOutcome {
    /// The node does not serve the partition and did nothing: HTTP 421, or a stale epoch.
    Moved {
        /// The epoch of the topology that the node knows, if it reported one.
        epoch: Option<Epoch>,
    },
    /// The request was not sent, or was temporarily rejected without any effect.
    Unavailable,
    /// The request may have been executed: a timeout, or a broken connection.
    Unknown,
    /// The service responded with an error that a retry cannot fix.
    Fatal,
}

impl CallOutcome {
    /// Returns the outcome of an attempt that got the HTTP error `status`, from the server or a
    /// proxy.
    pub(crate) const fn of_status(status: u16) -> Self {
        match status {
            421 => Self::Moved { epoch: None },
            // A crashed handler, or a proxy that has lost its connection, responds after the
            // request was executed.
            429 | 500.. => Self::Unknown,
            _ => Self::Fatal,
        }
    }
}

/// An error that can classify the outcome of its attempt.
///
/// Implemented for [`HttpError`], and with the features `reqwest` and `tonic` for `reqwest::Error`
/// and `tonic::Status`. For any other error, write a type:
/// ```
/// use clusterkit_client::{CallFailure, CallOutcome};
///
/// #[derive(Debug, thiserror::Error)]
/// enum PutError {
///     #[error("another node serves the key")]
///     NotMine,
///     #[error("no connection")]
///     Refused,
///     #[error("timed out")]
///     TimedOut,
///     #[error("the value has {0} bytes, too many")]
///     TooLarge(usize),
/// }
///
/// impl CallFailure for PutError {
///     fn outcome(&self) -> CallOutcome {
///         match self {
///             Self::NotMine => CallOutcome::Moved { epoch: None },
///             Self::Refused => CallOutcome::Unavailable,
///             Self::TimedOut => CallOutcome::Unknown,
///             Self::TooLarge(_) => CallOutcome::Fatal,
///         }
///     }
/// }
/// ```
pub trait CallFailure: std::error::Error + Send + Sync + 'static {
    /// Returns the outcome of the attempt. When in doubt: [`CallOutcome::Unknown`].
    fn outcome(&self) -> CallOutcome;

    /// Returns whether the node did not respond at all. If such an attempt was also slow, other
    /// calls avoid the node for a while. Default false.
    fn is_unreachable(&self) -> bool {
        false
    }
}

impl CallFailure for HttpError {
    fn outcome(&self) -> CallOutcome {
        let is_stale_route = || {
            self.problem()
                .is_some_and(|problem| problem.code == ProblemCode::StaleRoute)
        };
        match self {
            Self::Unreachable { .. } => CallOutcome::Unavailable,
            Self::Timeout { .. }
            | Self::Interrupted { .. }
            | Self::Protocol { .. }
            | Self::BodyTooLarge { .. } => CallOutcome::Unknown,
            Self::Status { status, .. }
                if *status == 421 || (*status == 307 && is_stale_route()) =>
            {
                CallOutcome::Moved {
                    epoch: self
                        .problem()
                        .map(|problem| problem.epoch)
                        .filter(|epoch| *epoch != Epoch::default()),
                }
            }
            Self::Status { .. } if self.is_retryable() => CallOutcome::Unavailable,
            Self::Status { status, .. } => CallOutcome::of_status(*status),
            _ => CallOutcome::Fatal,
        }
    }

    fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Timeout { .. })
    }
}

/// A failed attempt, as passed to a [`RetryPolicy`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// The number of the attempt within the call, from 1.
    pub number: u32,
    /// The outcome. Never [`CallOutcome::Fatal`], and [`CallOutcome::Unknown`] only for idempotent
    /// calls: in the other cases the call ends without consulting the policy.
    pub outcome: CallOutcome,
    /// How many attempts in a row had the outcome [`CallOutcome::Moved`].
    pub moved_in_a_row: u32,
    /// How many candidates of the same snapshot were not tried yet.
    pub alternatives: usize,
    /// How long the call has taken so far.
    pub elapsed: Duration,
}

/// Next step after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// Try the next candidate of the same snapshot at once.
    Next,
    /// Fetch a newer topology and route again at once.
    Refresh,
    /// Back off, fetch a newer topology, route again. A newly published route ends the backoff
    /// early.
    #[doc(alias = "Backoff")]
    Pause,
    /// End the call.
    GiveUp,
}

/// Decides whether and how a call continues after a failed attempt.
///
/// No policy can exceed the deadline of the call.
pub trait RetryPolicy: fmt::Debug + Send + Sync + 'static {
    /// Decides the next step after the attempt `failed`.
    fn decide(&self, failed: &FailedAttempt) -> Decision;

    /// Returns the backoff delays of one call, one for each [`Decision::Pause`]. The call fails
    /// when they run out.
    #[doc(alias = "backoff")]
    fn pauses(&self) -> Box<dyn Iterator<Item = Duration> + Send>;
}

/// The default retry policy: tries the next replica at once, refreshes at once when the key has
/// moved, and otherwise uses exponential backoff with jitter until the deadline.
#[derive(Clone, Copy, Debug)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from the default by applications that tune it"
)]
pub struct ExponentialBackoff {
    /// Maximum attempts per call. Default 64; 1 means no retry.
    pub attempts_max: u32,
    /// The initial backoff. Default 10 ms; jitter adds up to the same amount.
    pub pause_min: Duration,
    /// The maximum backoff, before jitter. Default 500 ms.
    pub pause_max: Duration,
}

impl Default for ExponentialBackoff {
    fn default() -> Self {
        Self {
            attempts_max: 64,
            pause_min: Duration::from_millis(10),
            pause_max: Duration::from_millis(500),
        }
    }
}

impl RetryPolicy for ExponentialBackoff {
    fn decide(&self, failed: &FailedAttempt) -> Decision {
        if failed.number >= self.attempts_max {
            return Decision::GiveUp;
        }
        match failed.outcome {
            CallOutcome::Fatal => Decision::GiveUp,
            // A second "moved" right after a refresh: the nodes disagree at the moment.
            CallOutcome::Moved { .. } if failed.moved_in_a_row > 1 => Decision::Pause,
            CallOutcome::Moved { .. } => Decision::Refresh,
            CallOutcome::Unavailable | CallOutcome::Unknown if failed.alternatives > 0 => {
                Decision::Next
            }
            CallOutcome::Unavailable | CallOutcome::Unknown => Decision::Pause,
        }
    }

    fn pauses(&self) -> Box<dyn Iterator<Item = Duration> + Send> {
        let builder = ExponentialBuilder::new()
            .with_min_delay(self.pause_min)
            .with_max_delay(self.pause_max)
            .with_jitter()
            .without_max_times();
        Box::new(builder.build())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(outcome: CallOutcome, number: u32, moved: u32, alternatives: usize) -> Decision {
        ExponentialBackoff::default().decide(&FailedAttempt {
            number,
            outcome,
            moved_in_a_row: moved,
            alternatives,
            elapsed: Duration::ZERO,
        })
    }

    #[test]
    fn the_default_decides_by_outcome() {
        let moved = CallOutcome::Moved { epoch: None };
        assert_eq!(check(moved, 1, 1, 0), Decision::Refresh);
        assert_eq!(check(moved, 2, 2, 0), Decision::Pause);
        assert_eq!(check(CallOutcome::Unavailable, 1, 0, 1), Decision::Next);
        assert_eq!(check(CallOutcome::Unavailable, 1, 0, 0), Decision::Pause);
        assert_eq!(check(CallOutcome::Unknown, 1, 0, 2), Decision::Next);
        assert_eq!(check(CallOutcome::Unavailable, 64, 0, 2), Decision::GiveUp);
        assert_eq!(check(CallOutcome::Fatal, 1, 0, 2), Decision::GiveUp);
    }

    #[test]
    fn pauses_grow_to_their_limit_and_do_not_end() {
        let pauses: Vec<Duration> = ExponentialBackoff::default().pauses().take(100).collect();
        assert_eq!(pauses.len(), 100);
        assert!(pauses[0] >= Duration::from_millis(10) && pauses[0] <= Duration::from_millis(20));
        assert!(pauses[99] <= Duration::from_secs(1), "{:?}", pauses[99]);
        assert!(pauses[99] >= Duration::from_millis(500), "{:?}", pauses[99]);
    }
}
