//! [`Queues`]: the waiters of each lock, in the order in which they began to wait.
//!
//! A queue only decides who may write next, so exclusion does not depend on it, and it is not
//! replicated. A new primary restores the order from the time that each client says it has waited.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit::cluster::Instant;
use tokio::sync::watch;

/// How long a free lock stays reserved for a waiter that is between two of its requests. A waiter
/// that has given up delays the others by this time.
const TURN_KEPT: Duration = Duration::from_millis(250);

/// The minimum time for which a waiter without a pending request keeps its place. Other waiters may
/// overtake it meanwhile.
const PLACE_KEPT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Queues {
    by_name: BTreeMap<String, Queue>,
    arrivals: u64,
    swept_at: Option<Instant>,
}

#[derive(Default)]
struct Queue {
    by_holder: BTreeMap<String, Place>,
    /// The holders that have a request, or may have had one within [`TURN_KEPT`].
    order: BTreeMap<Rank, String>,
    /// When a waiter last lost its turn.
    passed_at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// When the wait began, in nanoseconds of the monotonic clock. That may be before the start of
    /// this process.
    since: i128,
    arrival: u64,
}

struct Place {
    rank: Rank,
    /// The number of pending requests. There can be several, because a retry may overlap with the
    /// request that it repeats.
    requests: usize,
    left_at: Instant,
    wake: watch::Sender<()>,
}

/// One request in a queue. It must be passed to [`Queues::leave`].
pub(super) struct Ticket {
    name: String,
    rank: Rank,
    /// Changes when the request should look at the lock again. Closes when another request has
    /// given up the place.
    pub(super) woken: watch::Receiver<()>,
}

impl Queues {
    /// Adds a request of `holder`, which has waited for `waited_ms` before. A holder that has a
    /// place returns to it.
    pub(super) fn join(
        &mut self,
        name: &str,
        holder: &str,
        waited_ms: u64,
        now: Instant,
    ) -> Ticket {
        self.sweep(now);
        self.arrivals += 1;
        let queue = self.by_name.entry(name.to_owned()).or_default();
        let place = queue
            .by_holder
            .entry(holder.to_owned())
            .or_insert_with(|| Place {
                rank: Rank {
                    since: i128::from(now.as_nanos()) - i128::from(waited_ms) * 1_000_000,
                    arrival: self.arrivals,
                },
                requests: 0,
                left_at: now,
                wake: watch::Sender::new(()),
            });
        place.requests += 1;
        queue.order.insert(place.rank, holder.to_owned());
        Ticket {
            name: name.to_owned(),
            rank: place.rank,
            woken: place.wake.subscribe(),
        }
    }

    /// Returns `None` unless `ticket` is the first request of its queue. Otherwise returns for how
    /// long the lock is still reserved for earlier waiters, which are between two requests.
    ///
    /// The reservation may end after the `deadline` of the request, because a free lock is not
    /// refused for the sake of a waiter that may never return.
    pub(super) fn turn(
        &mut self,
        ticket: &Ticket,
        now: Instant,
        deadline: Instant,
    ) -> Option<Duration> {
        let queue = self.by_name.get_mut(&ticket.name)?;
        let (_, reserved) = queue
            .first(now)
            .filter(|(first, _)| first.rank == ticket.rank)?;
        // After a waiter has lost its turn, no request waits past its deadline. In an overload,
        // further waiters would otherwise give up during each delay, and so cause the next delay.
        if queue.passed_at.is_some_and(|at| now < at + PLACE_KEPT) {
            return Some(reserved.min(deadline.saturating_since(now)));
        }
        Some(reserved)
    }

    /// Ends the request of `ticket`. If it was the first in its queue, wakes the next request.
    pub(super) fn leave(&mut self, ticket: &Ticket, keeps_place: bool, now: Instant) {
        let Some(queue) = self.by_name.get_mut(&ticket.name) else {
            return;
        };
        let Some(holder) = queue.order.get(&ticket.rank) else {
            return;
        };
        if !keeps_place {
            queue.by_holder.remove(holder);
            queue.order.remove(&ticket.rank);
        } else if let Some(place) = queue.by_holder.get_mut(holder) {
            place.requests -= 1;
            place.left_at = now;
        }
        if queue.by_holder.is_empty() {
            self.by_name.remove(&ticket.name);
        } else if let Some((first, _)) = queue.first(now)
            && first.rank > ticket.rank
        {
            first.wake.send_replace(());
        }
    }

    /// Wakes the first request for the lock `name`.
    pub(super) fn wake(&mut self, name: &str, now: Instant) {
        if let Some((first, _)) = self
            .by_name
            .get_mut(name)
            .and_then(|queue| queue.first(now))
        {
            first.wake.send_replace(());
        }
    }

    /// Forgets the waiters that have not returned.
    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_some_and(|at| now < at + PLACE_KEPT) {
            return;
        }
        self.swept_at = Some(now);
        self.by_name.retain(
            |_,
             Queue {
                 by_holder, order, ..
             }| {
                by_holder.retain(|_, place| place.requests > 0 || now < place.left_at + PLACE_KEPT);
                order.retain(|_, holder| by_holder.contains_key(holder));
                !by_holder.is_empty()
            },
        );
    }
}

impl Queue {
    /// Returns the first place with a request, and for how long the places before it keep their
    /// turn.
    fn first(&mut self, now: Instant) -> Option<(&Place, Duration)> {
        let mut first = None;
        let mut reserved = Duration::ZERO;
        let mut passed = Vec::new();
        for place in self.order.values().map(|holder| &self.by_holder[holder]) {
            if place.requests > 0 {
                first = Some((place, reserved));
                break;
            }
            let left = (place.left_at + TURN_KEPT).saturating_since(now);
            reserved = reserved.max(left);
            passed.extend(left.is_zero().then_some(place.rank));
        }
        for rank in passed {
            self.order.remove(&rank);
            self.passed_at = Some(now);
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::ZERO;
    const AT_ONCE: Option<Duration> = Some(Duration::ZERO);

    fn join<const N: usize>(queues: &mut Queues, holders: [&str; N]) -> [Ticket; N] {
        holders.map(|holder| queues.join("lock", holder, 0, START))
    }

    #[test]
    fn only_the_next_waiter_wakes() {
        let queues = &mut Queues::default();
        let [zoe, bob, ann, eve] = join(queues, ["zoe", "bob", "ann", "eve"]);
        queues.leave(&eve, false, START);
        assert!(!zoe.woken.has_changed().unwrap());
        assert_eq!(queues.turn(&bob, START, START), None);
        queues.leave(&zoe, false, START);
        assert!(bob.woken.has_changed().unwrap() && !ann.woken.has_changed().unwrap());
        assert_eq!(queues.turn(&bob, START, START), AT_ONCE);
    }

    #[test]
    fn an_absent_waiter_loses_first_its_turn_and_then_its_place() {
        let queues = &mut Queues::default();
        let [ann, bob] = join(queues, ["ann", "bob"]);
        queues.leave(&ann, true, START);
        assert_eq!(queues.turn(&bob, START, START), Some(TURN_KEPT));
        let now = START + TURN_KEPT;
        assert_eq!(queues.turn(&bob, now, now), AT_ONCE);
        let ann = queues.join("lock", "ann", 0, now);
        assert_eq!(queues.turn(&ann, now, now), AT_ONCE);
        queues.leave(&ann, true, now);
        // Now that a waiter was passed, no request stays beyond its deadline.
        assert_eq!(queues.turn(&bob, now, now), AT_ONCE);
        queues.leave(&bob, true, now);
        queues.sweep(now + PLACE_KEPT);
        assert!(queues.by_name.is_empty());
    }

    #[test]
    fn the_requests_of_one_holder_share_a_place() {
        let queues = &mut Queues::default();
        let [first, bob, second, third] = join(queues, ["ann", "bob", "ann", "ann"]);
        queues.leave(&first, true, START);
        assert_eq!(queues.turn(&second, START, START), AT_ONCE);
        queues.leave(&second, false, START);
        third.woken.has_changed().unwrap_err();
        queues.leave(&third, true, START);
        assert_eq!(queues.turn(&bob, START, START), AT_ONCE);
    }

    #[test]
    fn a_new_primary_orders_waiters_by_the_time_that_they_have_waited() {
        let queues = &mut Queues::default();
        let tickets = [5, u64::MAX, 9].map(|ms| queues.join("lock", &ms.to_string(), ms, START));
        for next in [1, 2, 0] {
            assert_eq!(queues.turn(&tickets[next], START, START), AT_ONCE);
            queues.leave(&tickets[next], false, START);
        }
    }
}
