//! [`Window`]: the flow control for the append requests to one peer. `replication::sender` sends
//! them.
//!
//! A fast peer has one request in flight. Entries that accumulate meanwhile go with the next
//! request, so batching needs no timer. A slow or distant peer has several requests in flight,
//! spread over its response time, so that a write waits for that time only once.
//!
//! A peer that merely has a queue does not count as slow: smaller batches would take more CPU, and
//! lengthen that queue. Some of its responses are still quick, which distinguishes it from a slow
//! peer.

use std::time::Duration;

use clusterkit_core::time::Instant;

/// The most requests in flight. Without a stream, each one takes a connection.
pub(crate) const REQUESTS_MAX: u32 = 8;

/// The limit on the total size of all requests in flight, in bytes.
const BYTES_MAX: usize = 1 << 20;

/// The maximum number of partitions in one request; twice as many may be in flight. The limit lets
/// a peer respond in time even when it gets thousands of replicas at once.
const BATCH_PARTITIONS: usize = 256;

/// The shortest time between two requests in flight. Smaller batches would cost more than they
/// gain.
const SPACING_MIN: Duration = Duration::from_millis(5);

/// A response within this time counts as quick: it leaves no time to send a second request.
const QUICK: Duration = SPACING_MIN.saturating_mul(2);

/// For this long after a quick response, slower responses are attributed to queueing.
const QUICK_MEMORY: Duration = Duration::from_secs(1);

/// The timeout of one request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The backoff before a request that has failed or was rejected is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct Window {
    /// The requests in flight, each with the time at which it was sent, the oldest first.
    requests: Vec<(Instant, BatchSize)>,
    /// A moving average.
    response_time: Duration,
    /// Until this time, the peer counts as fast, and has only one request in flight.
    fast_until: Instant,
    /// The send time of the oldest request that has failed since the last response.
    failing_since: Option<Instant>,
    backoff_until: Instant,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchSize {
    pub(crate) partitions: usize,
    pub(crate) bytes: usize,
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Accepted,
    /// The peer has responded, but a replica cannot take entries now.
    Rejected,
    Failed,
}

impl Window {
    /// Returns the limits for the next request.
    pub(crate) fn room(&self) -> BatchSize {
        let sizes = || self.requests.iter().map(|(_, size)| size);
        let partitions =
            (2 * BATCH_PARTITIONS).saturating_sub(sizes().map(|size| size.partitions).sum());
        BatchSize {
            partitions: partitions.min(BATCH_PARTITIONS),
            bytes: BYTES_MAX.saturating_sub(sizes().map(|size| size.bytes).sum()),
        }
    }

    /// Returns when the next request may be sent, or `None` if another one must end first.
    pub(crate) fn opens_at(&self) -> Option<Instant> {
        let Some(&(last_sent_at, _)) = self.requests.last() else {
            return Some(self.backoff_until);
        };
        let room = self.room();
        let has_room =
            self.requests.len() < REQUESTS_MAX as usize && room.partitions > 0 && room.bytes > 0;
        let pays = self.response_time >= QUICK && self.failing_since.is_none();
        let spacing = SPACING_MIN.max(self.response_time / REQUESTS_MAX);
        let earliest = self.backoff_until.max(self.fast_until);
        if has_room && pays {
            Some(earliest.max(last_sent_at + spacing))
        } else {
            None
        }
    }

    pub(crate) fn begin(&mut self, size: BatchSize, now: Instant) {
        self.requests.push((now, size));
    }

    /// Ends the request that is at `index` among those in flight.
    pub(crate) fn end(&mut self, index: usize, outcome: Outcome, now: Instant) {
        let (sent_at, size) = self.requests.remove(index);
        if outcome == Outcome::Failed {
            self.failing_since = Some(
                self.failing_since
                    .map_or(sent_at, |since| since.min(sent_at)),
            );
        } else {
            self.failing_since = None;
            let took = now.saturating_since(sent_at);
            self.response_time = (self.response_time * 3 + took) / 4;
            // Only entries that were accepted have waited for the peer's disk.
            if took < QUICK && size.bytes > 0 && outcome == Outcome::Accepted {
                self.fast_until = now + QUICK_MEMORY;
            }
        }
        if outcome != Outcome::Accepted {
            self.backoff_until = now + RETRY_BACKOFF;
        }
    }

    /// Returns when the oldest request without a response was sent.
    pub(crate) fn unresponsive_since(&self) -> Option<Instant> {
        let oldest = self.requests.first().map(|(sent_at, _)| *sent_at);
        oldest.into_iter().chain(self.failing_since).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: BatchSize = BatchSize {
        partitions: 1,
        bytes: 100,
    };

    /// Returns when requests of `size` are sent, in milliseconds, until the window of a peer with
    /// this delay is full.
    fn burst(response_ms: u64, size: BatchSize) -> Vec<u64> {
        let mut window = Window {
            response_time: Duration::from_millis(response_ms),
            ..Window::default()
        };
        let sent = std::iter::from_fn(|| {
            let now = window.opens_at()?;
            window.begin(size, now);
            Some(now.as_nanos() / 1_000_000)
        });
        sent.collect()
    }

    #[test]
    fn only_a_slow_peer_has_several_requests_in_flight() {
        assert_eq!(burst(2, SMALL), [0]);
        assert_eq!(burst(80, SMALL), [0, 10, 20, 30, 40, 50, 60, 70]);
        assert_eq!(
            burst(
                80,
                BatchSize {
                    bytes: BYTES_MAX,
                    ..SMALL
                }
            ),
            [0]
        );
        assert_eq!(
            burst(
                80,
                BatchSize {
                    partitions: BATCH_PARTITIONS,
                    ..SMALL
                }
            ),
            [0, 10]
        );
    }

    #[test]
    fn a_peer_with_a_queue_keeps_one_request_in_flight() {
        let at = Instant::from_millis;
        let second_request_after = |quick: BatchSize| {
            let mut window = Window::default();
            for (size, sent_at, ended_at) in [(quick, 0, 2), (SMALL, 2, 82)] {
                window.begin(size, at(sent_at));
                window.end(0, Outcome::Accepted, at(ended_at));
            }
            window.begin(SMALL, at(82));
            window.opens_at()
        };
        assert_eq!(second_request_after(SMALL), Some(at(1_002)));
        // A slow disk does not delay a request that has only the commit index.
        let no_entries = BatchSize { bytes: 0, ..SMALL };
        assert_eq!(second_request_after(no_entries), Some(at(87)));
    }

    #[test]
    fn a_later_response_does_not_hide_a_request_that_hangs_or_has_failed() {
        let mut window = Window::default();
        let at = Instant::from_millis;
        window.begin(SMALL, at(10));
        window.begin(SMALL, at(20));
        window.end(1, Outcome::Accepted, at(100));
        assert_eq!(window.unresponsive_since(), Some(at(10)));
        window.end(0, Outcome::Failed, at(200));
        assert_eq!(window.opens_at(), Some(at(220)));
        window.begin(SMALL, at(220));
        assert_eq!(
            (window.unresponsive_since(), window.opens_at()),
            (Some(at(10)), None)
        );
        window.end(0, Outcome::Accepted, at(230));
        assert_eq!(window.unresponsive_since(), None);
    }
}
