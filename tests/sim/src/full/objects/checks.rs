//! [`Books`]: what the `callers` of all nodes have seen, and the checkers of request ids and
//! alarms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use clusterkit::cluster::UnixMillis;
use clusterkit_objects::DueAlarm;
use clusterkit_objects::model::{ObjectId, Position};
use clusterkit_sim::check::History;
use clusterkit_sim::internal::Verdict;
use clusterkit_sim::{Checker, SimClient};

use super::turns::Turns;

/// Request number `n` increments counter `n % COUNTERS`.
pub(super) const COUNTERS: usize = 2;

/// The key of an alarm that no run lasts long enough to reach. Only a wrong clock could ring it.
pub(super) const DISTANT: &str = "distant";

/// Returns the key of the counter that request `number` increments.
pub(super) fn counter_key(number: usize) -> String {
    format!("counter{}", number % COUNTERS)
}

#[derive(Default)]
pub(super) struct Books(Mutex<Seen>);

impl Books {
    pub(super) fn open(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(super) struct Seen {
    /// The calls on the registers.
    pub(super) history: History,
    /// The responses that the attempts of each request have computed.
    pub(super) requests: Vec<BTreeSet<u64>>,
    /// The acknowledged alarms that no later write replaces. `has_rung` has the alarms whose hook
    /// has succeeded.
    pub(super) must_ring: BTreeSet<(ObjectId, Position)>,
    pub(super) has_rung: BTreeSet<(ObjectId, Position)>,
    /// Every call of the hook, with the time of the cluster.
    pub(super) rings: Vec<(DueAlarm, UnixMillis)>,
    /// The calls of the hook that have crashed an application.
    pub(super) crashes: Vec<DueAlarm>,
    pub(super) turns: Turns,
    /// Whether the callers must complete all requests, and read the registers once more.
    pub(super) is_finishing: bool,
    pub(super) has_read_last: bool,
    /// Whether a partition has had too few replicas for writes since `is_finishing` was set.
    pub(super) lacks_replicas: bool,
}

impl Seen {
    pub(super) fn begin_finish(&mut self) {
        // The responses to these requests show the final values.
        self.requests.extend([const { BTreeSet::new() }; COUNTERS]);
        self.is_finishing = true;
    }

    pub(super) fn unanswered(&self) -> Option<usize> {
        self.requests.iter().position(BTreeSet::is_empty)
    }

    /// Checks that each request has one response, which no other request for its counter has.
    pub(super) fn check_requests(&self, me: &SimClient) -> Verdict {
        (0..COUNTERS.min(self.requests.len())).try_for_each(|counter| {
            let partition = me.partition(&counter_key(counter));
            me.judge(
                Checker::RequestIds,
                partition,
                self.compare_responses(counter),
            )
        })
    }

    fn compare_responses(&self, counter: usize) -> Verdict {
        let mut owners = BTreeMap::new();
        let all = self.requests.iter().enumerate();
        for (number, responses) in all.skip(counter).step_by(COUNTERS) {
            if responses.len() > 1 {
                return Err((
                    "applied-twice",
                    format!("request {number} has the responses {responses:?}"),
                ));
            }
            if let Some(value) = responses.first()
                && let Some(other) = owners.insert(value, number)
            {
                return Err((
                    "increment-lost",
                    format!("requests {other} and {number} both made their counter {value}"),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_finished(&self, me: &SimClient) -> Verdict {
        if self.unanswered().is_some() || !self.has_read_last {
            return Err((
                "object-unserved",
                format!("request {:?}, or a last read", self.unanswered()),
            ));
        }
        Checker::WritesResume.ran();
        let silent = self.must_ring.iter().find(|alarm| {
            me.is_intact(Checker::TimersFire, me.partition(alarm.0.key()))
                && !self.has_rung.contains(alarm)
        });
        silent.map_or(Ok(()), |alarm| {
            Err(("alarm-never-rings", format!("{alarm:?}")))
        })
    }

    /// Checks that each counter has ended at the number of its requests, all of which have a
    /// response.
    pub(super) fn check_totals(&self, me: &SimClient) -> Verdict {
        for counter in 0..COUNTERS {
            let requests = self.requests.iter().skip(counter).step_by(COUNTERS);
            let count = requests.len() as u64;
            let value = requests.flatten().max();
            let verdict = if value == Some(&count) {
                Ok(())
            } else {
                let detail = format!("counter {counter} is {value:?} after {count} requests");
                Err(("counter-differs", detail))
            };
            me.judge(
                Checker::FinalCounters,
                me.partition(&counter_key(counter)),
                verdict,
            )?;
        }
        Ok(())
    }

    /// Checks that each crash brings its alarm closer to being parked, and that a parked alarm is
    /// not called again.
    pub(super) fn check_crashes(&self, me: &SimClient) -> Verdict {
        // A full disk cannot store the strike that counts a crash.
        if me.faults_fill_disks() {
            return Ok(());
        }
        let mut strikes = BTreeMap::new();
        for ring in &self.crashes {
            if let Some(before) = strikes.insert(ring.alarm.set_by, ring.alarm.strikes)
                && me.is_intact(Checker::CrashesAreCounted, ring.partition)
                && (ring.alarm.strikes <= before || ring.alarm.is_parked())
            {
                return Err((
                    "alarm-never-parks",
                    format!("{ring:?} after {before} strikes"),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_rings(&self) -> Verdict {
        Checker::TimersAreExact.ran_if(!self.rings.is_empty());
        let early = self
            .rings
            .iter()
            .find(|(ring, time)| *time < ring.alarm.at || ring.object.key() == DISTANT);
        early.map_or(Ok(()), |(ring, time)| {
            Err(("alarm-rings-early", format!("{ring:?} at {time:?}")))
        })
    }
}
