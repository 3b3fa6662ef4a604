//! [`Seen`]: what the clients of `services` have seen, and the checkers that verify it. All times
//! are simulated times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clusterkit_core::collections::{CollectTree as _, SharedSort as _};
use clusterkit_core::id::PartitionId;
use clusterkit_sim::internal::{BEGINNING, Cause, Verdict};
use clusterkit_sim::{Checker, SimClient};
use serde_json::Value;

const HOUR_MS: u64 = 3_600_000;

/// A partition, an epoch and a sequence number.
pub(super) type Position = (PartitionId, u64, u64);

#[derive(Debug, Default)]
pub(super) struct Seen {
    /// The increments. The index of an increment is its request id.
    pub(super) increments: Vec<Increment>,
    /// When the keys with a time to live were set, and at which positions.
    pub(super) acknowledged: Vec<(Duration, Position)>,
    /// The subscriptions of each subscriber. A subscriber starts a new subscription when its cursor
    /// has expired.
    subscribers: [Vec<Subscription>; 2],
    pub(super) holds: Vec<Hold>,
    pub(super) rounds: Vec<Round>,
}

/// What one round of commands has shown.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) ended_at: Duration,
    pub(super) key: String,
    pub(super) verdict: Verdict,
}

#[derive(Debug)]
pub(super) struct Increment {
    pub(super) key: &'static str,
    pub(super) answers: Vec<(Duration, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub(super) events: Vec<Event>,
    pub(super) last_id: Option<String>,
    pub(super) expired_at: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Event {
    arrived_at: Duration,
    position: Position,
    document: Value,
}

/// A period during which a lock guard told its holder that it had the lock.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) since: Duration,
    pub(super) until: Duration,
    pub(super) token: u64,
}

/// Returns the position in an event, or in the response to a write.
pub(super) fn position(document: &Value) -> Option<Position> {
    let (epoch, seq) = document["version"].as_str()?.split_once('.')?;
    let partition = PartitionId(document["partition"].as_u64()?.try_into().ok()?);
    Some((partition, epoch.parse().ok()?, seq.parse().ok()?))
}

impl Event {
    pub(super) fn read(arrived_at: Duration, data: &str) -> Self {
        let document: Value = serde_json::from_str(data).unwrap_or_default();
        Self {
            arrived_at,
            position: position(&document).expect("invariant: every event of kv has a position"),
            document,
        }
    }

    fn text(&self, field: &str) -> &str {
        self.document[field].as_str().unwrap_or_default()
    }

    /// Returns the value of a counter, or the time to live of a timer.
    fn number(&self) -> u64 {
        self.text("value").parse().unwrap_or_default()
    }

    fn time(&self) -> u64 {
        self.document["time"].as_u64().unwrap_or_default()
    }
}

impl Subscription {
    /// Returns the rule and the description of an event that is still missing, given that the
    /// counters have ended at `totals`.
    pub(super) fn unfinished(
        &self,
        me: &SimClient,
        totals: &BTreeMap<&str, u64>,
    ) -> Option<(&'static str, String)> {
        let last: BTreeMap<_, _> = self
            .events
            .iter()
            .map(|event| (event.text("key"), event))
            .collect_tree();
        last.into_iter().find_map(|(key, event)| {
            let checker = match event.text("op") {
                "incr" => Checker::FeedCatchesUp,
                _ => Checker::TimersFire,
            };
            if !me.is_intact(checker, event.position.0) {
                return None;
            }
            let rule = match event.text("op") {
                "incr" if totals.get(key) != Some(&event.number()) => "feed-stalls",
                "set" => "timer-never-fires",
                _ => return None,
            };
            Some((
                rule,
                format!("the last event of `{key}` is {}", event.document),
            ))
        })
    }

    fn events_in(&self, partition: PartitionId) -> impl Iterator<Item = &Event> {
        self.events
            .iter()
            .filter(move |event| event.position.0 == partition)
    }

    /// Checks that the events of each key follow each other, as the state machine of `kv` allows
    /// it.
    fn check_keys(&self, partition: PartitionId) -> Verdict {
        let mut last = BTreeMap::new();
        for event in self.events_in(partition) {
            let Some(before) = last.insert(event.text("key"), event) else {
                continue;
            };
            let rule = match (before.text("op"), event.text("op")) {
                ("incr", _) if event.number() != before.number() + 1 => "feed-has-gap",
                ("expire", "expire") => "timer-fires-twice",
                ("set", "expire") if event.time() < before.time() + before.number() => {
                    "timer-fires-early"
                }
                _ => continue,
            };
            return Err((
                rule,
                format!("{} follows {}", event.document, before.document),
            ));
        }
        Ok(())
    }

    /// Checks that the events of `partition` are a contiguous part of `committed`.
    fn check_order(&self, partition: PartitionId, committed: &BTreeSet<Position>) -> Verdict {
        let mut last = None;
        for Event { position, .. } in self.events_in(partition) {
            let Some(before) = last.replace(position) else {
                continue;
            };
            let next = committed.range(before..).nth(1);
            if next != Some(position) {
                let detail = format!("{position:?} follows {before:?}, but the log has {next:?}");
                return Err(("feed-has-gap", detail));
            }
        }
        Ok(())
    }
}

impl Seen {
    /// Returns the current subscription of `subscriber`.
    pub(super) fn subscription(&mut self, subscriber: usize) -> &mut Subscription {
        let all = &mut self.subscribers[subscriber];
        if all
            .last()
            .is_none_or(|subscription| subscription.expired_at.is_some())
        {
            all.push(Subscription::default());
        }
        all.last_mut().expect("invariant: one was just added")
    }

    /// Forgets the responses and events that have arrived at `time` or later.
    pub(super) fn forget_from(&mut self, time: Duration) {
        for increment in &mut self.increments {
            increment.answers.retain(|answer| answer.0 < time);
        }
        for subscription in self.subscribers.iter_mut().flatten() {
            subscription.events.retain(|event| event.arrived_at < time);
            subscription
                .expired_at
                .take_if(|expired_at| *expired_at >= time);
        }
        self.acknowledged.retain(|write| write.0 < time);
        self.rounds.retain(|round| round.ended_at < time);
    }

    /// Checks that each request id of the counter `key` has one answer, which no other request id
    /// has.
    pub(super) fn check_increments(&self, me: &SimClient, key: &str) -> Verdict {
        if !self
            .increments
            .iter()
            .any(|increment| increment.key == key && !increment.answers.is_empty())
        {
            return Ok(());
        }
        me.judge(
            Checker::RequestIds,
            me.partition(key),
            self.compare_answers(key),
        )
    }

    fn compare_answers(&self, key: &str) -> Verdict {
        let mut owners = BTreeMap::new();
        let all = self.increments.iter().enumerate();
        for (id, Increment { answers, .. }) in all.filter(|(_, increment)| increment.key == key) {
            for (_, value) in answers {
                if *value != answers[0].1 {
                    let detail = format!("increment {id} of `{key}` was answered with {answers:?}");
                    return Err(("applied-twice", detail));
                }
                if let Some(other) = owners.insert(value, id).filter(|other| *other != id) {
                    let detail = format!("increments {other} and {id} both made `{key}` {value}");
                    return Err(("increment-lost", detail));
                }
            }
        }
        Ok(())
    }

    /// Checks that each counter has ended at the number of its request ids, all of which have an
    /// answer.
    pub(super) fn check_totals(&self, me: &SimClient, totals: &BTreeMap<&str, u64>) -> Verdict {
        for (key, ids) in totals {
            let own = self
                .increments
                .iter()
                .filter(|increment| increment.key == *key);
            let value = own
                .flat_map(|increment| &increment.answers)
                .map(|answer| answer.1)
                .max();
            let verdict = if value == Some(*ids) {
                Ok(())
            } else {
                let detail = format!("`{key}` is {value:?} after increments with {ids} ids");
                Err(("counter-differs", detail))
            };
            me.judge(Checker::FinalCounters, me.partition(key), verdict)?;
        }
        Ok(())
    }

    fn subscriptions(&self) -> impl Iterator<Item = &Subscription> {
        self.subscribers.iter().flatten()
    }

    /// Checks all feeds against the history that they and the writers have seen together.
    pub(super) fn check_feeds(&self, me: &SimClient) -> Verdict {
        let mut has_timers = BTreeMap::new();
        for event in self.subscriptions().flat_map(|feed| &feed.events) {
            Checker::Timestamps.ran();
            // No run is that long, and no clock drifts that far.
            if event.time().abs_diff(BEGINNING.0) > HOUR_MS {
                return Err(("wrong-clock-stamps", event.document.to_string()));
            }
            *has_timers.entry(event.position.0).or_insert(false) |= event.text("op") == "expire";
        }
        for (partition, has_timers) in has_timers {
            me.judge(Checker::FeedOrder, partition, self.compare_feeds(partition))?;
            let checker = if has_timers {
                Checker::TimersAreExact
            } else {
                Checker::FeedOrder
            };
            for feed in self.subscriptions() {
                me.judge(checker, partition, feed.check_keys(partition))?;
            }
        }
        Ok(())
    }

    fn compare_feeds(&self, partition: PartitionId) -> Verdict {
        let mut documents = BTreeMap::new();
        for event in self
            .subscriptions()
            .flat_map(|feed| feed.events_in(partition))
        {
            let first = *documents.entry(event.position).or_insert(&event.document);
            if *first != event.document {
                return Err(("feeds-differ", format!("{first} and {}", event.document)));
            }
        }
        let acknowledged = self.acknowledged.iter().map(|(_, position)| *position);
        let committed = documents.into_keys().chain(acknowledged).collect_tree();
        self.subscriptions()
            .try_for_each(|feed| feed.check_order(partition, &committed))
    }

    /// Checks that no cursor has expired. A cursor covers all partitions, so data loss in any of
    /// them may invalidate it.
    pub(super) fn check_cursors(&self, me: &SimClient) -> Verdict {
        if let Some(cause) = me.verdicts().excuses.cause() {
            Checker::CursorsLast.skip(cause);
            return Ok(());
        }
        Checker::CursorsLast.ran_if(self.subscriptions().any(|feed| feed.last_id.is_some()));
        match self.subscriptions().find_map(|feed| feed.expired_at) {
            Some(at) => Err(("cursor-expires-early", format!("at {at:?}"))),
            None => Ok(()),
        }
    }

    /// Checks that no two holders of the lock `name` overlap, and that their tokens rise. Data loss
    /// excuses neither violation.
    pub(super) fn check_locks(&mut self, me: &SimClient, name: &str) -> Verdict {
        if !me.clocks_are_kept() {
            Checker::OneLockHolder.skip(Cause::Drift);
            return Ok(());
        }
        let partition = me.partition(name);
        let may_be_lost = me.verdicts().excuses.cause_in(partition).is_some();
        self.holds.order_by_key(|hold| (hold.since, hold.until));
        for [first, second] in self.holds.array_windows() {
            Checker::OneLockHolder.ran();
            Checker::LocksSurviveLoss.ran_if(may_be_lost);
            let rule = if second.since < first.until {
                "holders-overlap"
            } else if second.token <= first.token {
                "token-does-not-rise"
            } else {
                continue;
            };
            let rule = if may_be_lost {
                Checker::LocksSurviveLoss.name()
            } else {
                rule
            };
            return Err((rule, format!("{first:?} and {second:?}")));
        }
        Ok(())
    }
}
