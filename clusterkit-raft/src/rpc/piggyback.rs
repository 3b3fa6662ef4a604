//! Piggybacks the commit index on the next entries, while the leader appends them in quick
//! succession.
//!
//! After each commit, openraft sends every follower an AppendEntries without entries, and the next
//! entries wait for its response. That doubles the exchanges of a busy leader. `network.rs` sends
//! the requests that remain.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout};

use crate::types::TypeConfig;

/// How long an update of the commit index is held back, waiting for entries to carry it.
const LINGER: Duration = Duration::from_millis(1);

/// Entries that follow others within this time are a burst. The commit of a single entry never
/// waits.
const BURST_GAP: Duration = Duration::from_millis(10);

/// After a forwarded request, no update of the commit index is held back for this long.
const FORWARDED_PAUSE: Duration = Duration::from_secs(1);

type Append = AppendEntriesRequest<TypeConfig>;

/// Decides whether an update of the commit index may be held back. Clones share the decision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Piggyback {
    forwarded_at: Arc<Mutex<Option<Instant>>>,
}

impl Piggyback {
    /// Records that a member has forwarded a proposal or a read. Its caller waits for the commit
    /// index.
    pub(crate) fn note_forwarded(&self) {
        *self.forwarded_at() = Some(clock::now());
    }

    /// Filters `requests`: drops each request that has no entries and is soon followed by another
    /// request, which carries the same commit index or a later one.
    pub(super) fn coalesce(
        self,
        requests: impl Stream<Item = Append> + Unpin,
    ) -> impl Stream<Item = Append> {
        let start = (self, requests.fuse(), Burst::default());
        stream::unfold(start, |(this, mut requests, mut burst)| async move {
            let mut request = requests.next().await?;
            if request.entries.is_empty()
                && burst.is_running()
                && !this.is_paused()
                && let Ok(Some(next)) = timeout(LINGER, requests.next()).await
            {
                request = next;
            }
            if !request.entries.is_empty() {
                burst.note_entries();
            }
            Some((request, (this, requests, burst)))
        })
    }

    fn is_paused(&self) -> bool {
        is_within(*self.forwarded_at(), FORWARDED_PAUSE)
    }

    fn forwarded_at(&self) -> MutexGuard<'_, Option<Instant>> {
        let forwarded_at = self.forwarded_at.lock();
        forwarded_at.unwrap_or_else(PoisonError::into_inner)
    }
}

/// The times of the last two requests with entries.
#[derive(Default)]
struct Burst {
    last: Option<Instant>,
    previous: Option<Instant>,
}

impl Burst {
    fn note_entries(&mut self) {
        self.previous = self.last.replace(clock::now());
    }

    fn is_running(&self) -> bool {
        is_within(self.previous, BURST_GAP)
    }
}

fn is_within(time: Option<Instant>, limit: Duration) -> bool {
    time.is_some_and(|time| clock::now() < time + limit)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::stream::BoxStream;
    use openraft::entry::RaftEntry;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
    use tokio::time::advance;

    use super::*;
    use crate::types::{Entry, LogId, Vote};

    /// The requests for one follower. Each request is identified by its commit index.
    struct Replication {
        requests: UnboundedSender<Append>,
        sent: BoxStream<'static, Append>,
    }

    impl Replication {
        /// Returns the replication after two requests with entries.
        fn in_a_burst(piggyback: Piggyback) -> Self {
            let (requests, mut receiver) = unbounded_channel();
            let received = stream::poll_fn(move |context| receiver.poll_recv(context));
            let sent = piggyback.coalesce(received).boxed();
            let mut this = Self { requests, sent };
            assert_eq!(this.entries(1), [1]);
            assert_eq!(this.entries(2), [2]);
            this
        }

        fn entries(&mut self, index: u64) -> Vec<u64> {
            let entry = Entry::new_blank(LogId::new_term_index(1, index));
            self.request(index, vec![entry])
        }

        fn commit(&mut self, index: u64) -> Vec<u64> {
            self.request(index, Vec::new())
        }

        fn request(&mut self, index: u64, entries: Vec<Entry>) -> Vec<u64> {
            let request = Append {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries,
                leader_commit: Some(LogId::new_term_index(1, index)),
            };
            self.requests.send(request).unwrap();
            self.sent()
        }

        /// Returns the requests that are sent now.
        fn sent(&mut self) -> Vec<u64> {
            let sent = std::iter::from_fn(|| self.sent.next().now_or_never()?);
            sent.map(|request| request.leader_commit.unwrap().index())
                .collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn in_a_burst_the_commit_index_travels_with_the_next_entries() {
        let mut replication = Replication::in_a_burst(Piggyback::default());
        assert!(replication.commit(3).is_empty());
        assert_eq!(replication.entries(4), [4]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_commit_index_of_a_burst_is_sent_after_the_linger() {
        let mut replication = Replication::in_a_burst(Piggyback::default());
        assert!(replication.commit(3).is_empty());
        advance(LINGER).await;
        assert_eq!(replication.sent(), [3]);
        assert_eq!(replication.entries(4), [4]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_commit_index_is_sent_when_the_requests_end() {
        let mut replication = Replication::in_a_burst(Piggyback::default());
        assert!(replication.commit(3).is_empty());
        drop(replication.requests);
        assert_eq!(replication.sent.count().await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_of_a_single_entry_does_not_wait() {
        let mut replication = Replication::in_a_burst(Piggyback::default());
        advance(BURST_GAP).await;
        assert_eq!(replication.entries(3), [3]);
        assert_eq!(replication.commit(4), [4]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_commit_index_waits_while_members_forward_requests() {
        let piggyback = Piggyback::default();
        piggyback.note_forwarded();
        assert_eq!(Replication::in_a_burst(piggyback.clone()).commit(3), [3]);
        advance(FORWARDED_PAUSE).await;
        assert!(Replication::in_a_burst(piggyback).commit(3).is_empty());
    }
}
