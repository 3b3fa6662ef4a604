//! The background task that keeps a client's topology current, also when nodes fail.
//!
//! It watches one node, and fails over to another when that node fails. It polls a node that cannot
//! be watched. It periodically cross-checks with a second node, because a removed node may not
//! notice its removal and keep serving a stale topology.

use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use clusterkit_base::clock;
use tokio::time::sleep;

use crate::shared::{Shared, Wanted};
use crate::{SourceError, TopologyFeed};

/// The intervals of the background task that follows the topology.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Intervals {
    /// The time between two polls of a node that cannot be watched.
    pub(crate) poll: Duration,
    /// The time between two requests to a second node while one is watched. Also how long a node is
    /// polled before the follower tries again to watch.
    pub(crate) verify: Duration,
}

/// How long a watch must last to count as successful.
const WATCH_MIN: Duration = Duration::from_secs(1);

/// Follows the topology until the future is dropped.
pub(crate) async fn follow(shared: Arc<Shared>, intervals: Intervals) {
    let pauses = ExponentialBuilder::new()
        .with_min_delay(Duration::from_millis(50))
        .with_max_delay(Duration::from_secs(5))
        .with_jitter()
        .without_max_times();
    let mut left: Option<String> = None;
    let mut pause = pauses.build();
    loop {
        let wanted = Wanted {
            avoid: left.as_deref(),
            ..Wanted::default()
        };
        let mut followed = false;
        for address in shared.addresses(wanted) {
            if follow_one(&shared, &address, intervals).await {
                left = Some(address);
                followed = true;
                break;
            }
        }
        if followed {
            pause = pauses.build();
        } else {
            sleep(pause.next().unwrap_or(intervals.verify)).await;
        }
    }
}

/// Follows the node at `address` until it fails. Returns whether following it worked for a while.
async fn follow_one(shared: &Shared, address: &str, intervals: Intervals) -> bool {
    match shared.source().watch(address, shared.topology()).await {
        Ok(feed) => {
            tracing::debug!(address, "watching this node");
            let began = clock::now();
            let error = watch(shared, address, feed, intervals).await;
            tracing::debug!(address, %error, "the watch ended, moving to another node");
            // A watch that breaks at once is a failure, so that the follower backs off if every
            // node does that.
            began.elapsed() >= WATCH_MIN
        }
        Err(SourceError::Unsupported { message, .. }) => {
            tracing::debug!(address, message, "polling this node, it cannot be watched");
            poll(shared, address, intervals).await
        }
        Err(error) => {
            tracing::debug!(address, %error, "this node cannot be watched");
            false
        }
    }
}

async fn watch(
    shared: &Shared,
    address: &str,
    mut feed: Box<dyn TopologyFeed>,
    intervals: Intervals,
) -> SourceError {
    let mut verify_at = clock::deadline(intervals.verify);
    loop {
        tokio::select! {
            next = feed.next() => match next {
                Ok(topology) => {
                    if let Err(error) = shared.publish(&topology, address) {
                        return error;
                    }
                }
                Err(error) => return error,
            },
            () = tokio::time::sleep_until(verify_at) => {
                verify_at = clock::deadline(intervals.verify);
                if fell_behind(shared, address).await {
                    return SourceError::Unavailable {
                        address: address.to_owned(),
                        message: "its watch missed a change that another node has".to_owned(),
                    };
                }
            }
        }
    }
}

/// Returns whether a second node has a change that the watched one did not send.
async fn fell_behind(shared: &Shared, address: &str) -> bool {
    let before = shared.topology().epoch();
    let wanted = Wanted {
        avoid: Some(address),
        ..Wanted::default()
    };
    match shared.refresh(wanted).await {
        Ok(topology) => topology.epoch() > before,
        Err(_) => false,
    }
}

/// Polls the node for one `verify` interval. Returns whether it responded at least once.
async fn poll(shared: &Shared, address: &str, intervals: Intervals) -> bool {
    let until = clock::deadline(intervals.verify);
    let mut answered = false;
    loop {
        let known = shared.topology();
        match shared.source().fetch(address, Some(&known)).await {
            Ok(None) => {}
            Ok(Some(topology)) => {
                if shared.publish(&topology, address).is_err() {
                    return answered;
                }
            }
            Err(error) => {
                tracing::debug!(address, %error, "the poll failed, moving to another node");
                return answered;
            }
        }
        answered = true;
        if clock::now() >= until {
            return true;
        }
        sleep(intervals.poll).await;
    }
}
