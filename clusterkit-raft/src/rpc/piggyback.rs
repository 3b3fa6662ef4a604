//! Piggybacks the commit index on the next entries, while the leader appends them in quick succession.
//!
//! After each commit, openraft sends every follower an AppendEntries without entries, and the next entries wait for its
//! response. That doubles the exchanges of a busy leader. `network.rs` sends the requests that remain.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout};

use crate::rt::clock;
use crate::types::TypeConfig;

/// How long a commit index waits for entries.
const LINGER: Duration = Duration::from_millis(1);

/// Entries that follow others within this time are a burst. The commit of a single entry never waits.
const BURST_GAP: Duration = Duration::from_millis(10);

/// How long no commit index waits after a forwarded request.
const FORWARDED_PAUSE: Duration = Duration::from_secs(1);

type Append = AppendEntriesRequest<TypeConfig>;

/// Decides whether a commit index may wait. Clones share the decision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Piggyback {
    forwarded_at: Arc<Mutex<Option<Instant>>>,
}

impl Piggyback {
    /// Records that a member has forwarded a proposal or a read. Its caller waits for the commit index.
    pub(crate) fn note_forwarded(&self) {
        *self.forwarded_at() = Some(clock::now());
    }

    /// Returns `requests` without those that have no entries and are soon followed by another one, which has the same
    /// commit index or a later one.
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
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::types::{Entry, LogId, Vote};

    /// A request of a schedule: the milliseconds since the one before, and whether it has entries.
    type Step = (u64, bool);

    const BURST: [Step; 2] = [(0, true), (0, true)];

    /// Returns the position in `schedule` of each request that is sent, and the millisecond at which it is.
    async fn sent(piggyback: &Piggyback, schedule: &[Step]) -> Vec<(u64, u128)> {
        let begun = clock::now();
        let requests = stream::iter((0..).zip(schedule)).then(async |(index, step)| {
            let (pause, has_entries) = *step;
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let id = LogId::new_term_index(1, index);
            Append {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: Vec::from_iter(has_entries.then(|| Entry::new_blank(id))),
                leader_commit: Some(id),
            }
        });
        let sent = piggyback.clone().coalesce(Box::pin(requests));
        let position = |it: Append| it.leader_commit.unwrap().index();
        let sent = sent.map(|it| (position(it), begun.elapsed().as_millis()));
        sent.collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn in_a_burst_the_commit_index_travels_with_the_next_entries() {
        let schedule = [BURST, [(0, false), (0, true)]].concat();
        let sent = sent(&Piggyback::default(), &schedule).await;
        assert_eq!(sent, [(0, 0), (1, 0), (3, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_commit_index_of_a_burst_is_sent_after_the_linger() {
        let schedule = [BURST, [(0, false), (50, true)]].concat();
        let sent = sent(&Piggyback::default(), &schedule).await;
        assert_eq!(sent, [(0, 0), (1, 0), (2, 1), (3, 50)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_is_sent_when_the_stream_ends() {
        let schedule = [&BURST[..], &[(0, false)]].concat();
        let sent = sent(&Piggyback::default(), &schedule).await;
        assert_eq!(sent, [(0, 0), (1, 0), (2, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_of_a_single_entry_does_not_wait() {
        let schedule = [(0, true), (50, true), (0, false), (50, true)];
        let sent = sent(&Piggyback::default(), &schedule).await;
        assert_eq!(sent, [(0, 0), (1, 50), (2, 50), (3, 100)]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_commit_index_waits_while_members_forward_requests() {
        let piggyback = Piggyback::default();
        let schedule = [BURST, [(0, false), (0, true)]].concat();
        piggyback.note_forwarded();
        assert_eq!(sent(&piggyback, &schedule).await.len(), 4);
        tokio::time::advance(FORWARDED_PAUSE).await;
        assert_eq!(sent(&piggyback, &schedule).await.len(), 3);
    }
}
