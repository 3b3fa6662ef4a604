//! [`Job`]: finds the due alarms of one partition, and begins an `attempt` for each. It also takes
//! the partition's census.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::cluster::{Instant, UnixMillis};
use clusterkit::id::PartitionId;
use clusterkit::internal::ALARMS_PAUSED_KEY;
use clusterkit_core::planted;
use clusterkit_replica::{DiskView, Error, OnDisk, OwnedPartition};
use futures_util::FutureExt;
use futures_util::future::select_all;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout};

use super::attempt::{Attempt, BACKOFF_MIN};
use super::census::Census;
use super::context::{Context, DueAlarm};
use super::throttle::Slot;
use crate::model::{ObjectError, ObjectId};
use crate::primary::ALARM_SCAN_INTERVAL;
use crate::records::{ALARM, FAILED_ALARM, PARKED_ALARM, RecordKey, SUSPECT_ALARM};
use crate::state::{self, ObjectState, Op};

/// How long a handover waits for running hooks, if they can finish without the ownership.
const HANDOVER_GRACE: Duration = Duration::from_millis(500);

/// The maximum number of attempts in progress. It bounds the memory of a node whose hooks hang, or
/// whose results cannot be written.
const RINGING_MAX: usize = 4_096;

/// How often a partition is counted while it changes or has due alarms.
const CENSUS_INTERVAL: Duration = Duration::from_secs(3);

/// The maximum duration of one sleep, so that the job notices when the wall clock is set forward.
const SLEEP_MAX: Duration = Duration::from_secs(10);

pub(super) struct Job {
    pub(super) context: Arc<Context>,
    pub(super) owned: OwnedPartition<OnDisk<ObjectState>>,
    pub(super) attempts: UnboundedSender<Attempt>,
}

/// The earliest alarm in an index that has no attempt in progress.
struct Head {
    index: u8,
    due: UnixMillis,
    object: ObjectId,
}

impl Job {
    pub(super) async fn run(self) {
        let partition = self.owned.partition();
        let delivering = async {
            let mut census_at = Instant::ZERO;
            loop {
                if let Err(error) = self.step(&mut census_at).await {
                    tracing::debug!(%partition, %error, "could not read the alarms; retrying");
                    sleep(BACKOFF_MIN).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.owned.releasing() => {}
            () = delivering.boxed() => {}
        }
        let ended = self.context.until(|activity| {
            activity
                .ringing
                .values()
                .all(|ringing| *ringing != partition)
        });
        if self.can_finish_later() {
            let _ = timeout(HANDOVER_GRACE, ended).await;
        } else {
            // The deadline of the handover ends this wait.
            ended.await;
        }
    }

    /// Returns whether a hook can still store its result after the handover, which is the case if
    /// this node stays a member.
    fn can_finish_later(&self) -> bool {
        let view = self.node().log_view();
        view.topology
            .this_node()
            .is_some_and(|me| !view.state.departure(me).is_leaving())
    }

    fn node(&self) -> &ClusterKit {
        self.context.objects.cluster()
    }

    /// Reads the indexes, and waits until it has begun an attempt or must read them again.
    async fn step(&self, census_at: &mut Instant) -> Result<(), ObjectError> {
        // Copy this set before reading the indexes, so that the read sees the result of every
        // attempt that is no longer in the set.
        let ringing = self.context.activity.borrow().ringing.clone();
        let partition = self.owned.partition();
        let now = self.node().wall();
        planted!(AlarmRingsEarly => let now = now + ALARM_SCAN_INTERVAL);
        let takes_census = self.node().now() >= *census_at;
        let read = move |data: &DiskView| {
            (
                heads(data, &ringing),
                takes_census.then(|| Census::of(data, now)),
            )
        };
        let (heads, census) = self.owned.read_blocking(read).await?;
        let (due, later): (Vec<_>, Vec<_>) = heads?.into_iter().partition(|head| head.due < now);
        let mut is_census_final = false;
        if let Some((census, is_complete)) = census.transpose()? {
            self.context.censuses().insert(partition, census);
            *census_at = self.node().now() + CENSUS_INTERVAL;
            is_census_final = is_complete && due.is_empty();
            if !is_complete && self.owned.write(Op::Count).await.is_ok() {
                *census_at = Instant::ZERO;
            }
        }
        // If a first attempt is due, ignore changes. No change can bring a more urgent alarm, and
        // starting over would lose this alarm's place in the queue for a slot.
        let has_first_attempt = due.iter().any(|head| head.index == ALARM);
        let alarms_changed = self.context.objects.primary.alarms_changed(partition);
        tokio::select! {
            biased;
            (head, slot) = self.admit(&due), if !due.is_empty() => self.begin(head, slot).await?,
            () = alarms_changed.notified(), if !has_first_attempt => {}
            () = sleep(ALARM_SCAN_INTERVAL).then(|()| self.owned.changed()),
                if !has_first_attempt => {}
            () = self.sleep_past(later.iter().map(|head| head.due).min()) => {}
            () = sleep(CENSUS_INTERVAL), if !is_census_final => {}
        }
        Ok(())
    }

    /// Waits until the hook may be called for one of the `due` alarms.
    async fn admit<'a>(&self, due: &'a [Head]) -> (&'a Head, Slot) {
        let Context { hook, throttle, .. } = &*self.context;
        let mut pause = self.node().watch_data(ALARMS_PAUSED_KEY);
        while matches!(pause.next().await, Ok(Some(_))) {}
        self.context
            .until(|activity| !activity.is_finishing && activity.ringing.len() < RINGING_MAX)
            .await;
        let limit = hook.ready(self.owned.partition(), self.owned.epoch()).await;
        let (slot, winner, _) = select_all(
            due.iter()
                .map(|head| throttle.acquire(head.index, limit).boxed())
                .collect::<Vec<_>>(),
        )
        .await;
        // Wait for the application again, because the hook that freed the slot may have crashed it.
        hook.ready(self.owned.partition(), self.owned.epoch()).await;
        (&due[winner], slot)
    }

    /// Begins an attempt, unless the alarm was moved or paused during the wait for its slot.
    async fn begin(&self, head: &Head, slot: Slot) -> Result<(), ObjectError> {
        let object = head.object.clone();
        let found = self
            .owned
            .read_blocking(move |data| state::read(data, &object, None))
            .await??;
        if let Some(alarm) = found.object.and_then(|object| object.alarm)
            && alarm.due == head.due
            && self.node().get_data(ALARMS_PAUSED_KEY).is_none()
        {
            let ring = DueAlarm {
                object: head.object.clone(),
                alarm,
                partition: self.owned.partition(),
                token: self.owned.epoch(),
            };
            if let Some(attempt) = Attempt::begin(&self.context, ring, slot) {
                let _ = self.attempts.send(attempt);
            }
        }
        Ok(())
    }

    async fn sleep_past(&self, time: Option<UnixMillis>) {
        let Some(time) = time else {
            return pending().await;
        };
        while self.node().wall() <= time {
            let left = time.saturating_since(self.node().wall());
            sleep(left.clamp(Duration::from_millis(1), SLEEP_MAX)).await;
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.context.censuses().remove(&self.owned.partition());
    }
}

/// Returns the heads of the indexes, with first attempts before retries.
fn heads(data: &DiskView, ringing: &BTreeMap<ObjectId, PartitionId>) -> Result<Vec<Head>, Error> {
    let mut heads = Vec::new();
    for index in [ALARM, FAILED_ALARM, SUSPECT_ALARM, PARKED_ALARM] {
        for record in data.scan([index]) {
            let RecordKey {
                time: due, object, ..
            } = RecordKey::of_stored(&record?.0);
            if !ringing.contains_key(&object) {
                heads.push(Head { index, due, object });
                break;
            }
        }
    }
    Ok(heads)
}
