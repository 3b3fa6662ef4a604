//! [`Attempt`]: one call of the hook for an alarm that `job` has found.
//!
//! The attempt first claims the alarm, as a consumer of a queue does with a visibility timeout: it
//! stores a strike and a later due time, which it extends while the hook runs. So no other owner
//! calls the hook meanwhile, and the strike is recorded even if the hook crashes its whole node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::cluster::UnixMillis;
use clusterkit_core::planted;
use tokio::time::sleep;

use super::context::{Context, DueAlarm, HookEnd};
use super::throttle::Slot;
use crate::model::{ObjectAlarm, ObjectError};
use crate::state::Op;

/// How long a claim lasts, and how often it is extended. The difference between the two is longer
/// than a failover.
const CLAIM_LASTS: Duration = Duration::from_secs(6);
const CLAIM_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum and maximum backoff after a failed hook. The backoff doubles with each failure.
pub(super) const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The minimum and maximum backoff for a parked alarm. Such an alarm is never abandoned, because
/// the application may have crashed for another reason.
const PARKED_MIN: Duration = Duration::from_hours(1);
const PARKED_MAX: Duration = Duration::from_hours(24);

/// A hook gives up its slot after this time, which is the agent's default timeout. Otherwise, with
/// a longer timeout, a few hanging hooks would stop all alarms.
const SLOT_MAX: Duration = Duration::from_secs(30);

pub(super) struct Attempt {
    context: Arc<Context>,
    ring: DueAlarm,
    slot: Option<Slot>,
}

impl Attempt {
    /// Marks the alarm as ringing. Returns `None` if the node is about to stop.
    pub(super) fn begin(context: &Arc<Context>, ring: DueAlarm, slot: Slot) -> Option<Self> {
        let has_begun = context.activity.send_if_modified(|activity| {
            !activity.is_finishing
                && activity
                    .ringing
                    .insert(ring.object.clone(), ring.partition)
                    .is_none()
        });
        if has_begun {
            Some(Self {
                context: Arc::clone(context),
                ring,
                slot: Some(slot),
            })
        } else {
            None
        }
    }

    pub(super) async fn run(mut self) {
        let slot = self.slot.take();
        let alarm = self.ring.alarm;
        let claim = || self.with_strikes(1, alarm.failures);
        // The claim is not forwarded, because another owner may have claimed the alarm itself.
        let claiming = self
            .context
            .objects
            .apply_here(self.ring.partition, claim());
        // A full disk refuses the claim. The hook is called anyway, because it may be what deletes
        // the object.
        if !matches!(claiming.await, Ok(()) | Err(ObjectError::DiskFull(_))) {
            // Keep the slot while sleeping, so that a partition that accepts no writes is not
            // retried in a tight loop.
            return sleep(BACKOFF_MIN).await;
        }
        let extending = async {
            loop {
                sleep(CLAIM_INTERVAL).await;
                let _ = self.write(claim()).await;
            }
        };
        let occupying = async {
            sleep(SLOT_MAX).await;
            drop(slot);
            pending().await
        };
        let end = tokio::select! {
            biased;
            end = self.context.hook.call(&self.ring) => end,
            never = extending => never,
            never = occupying => never,
        };
        let backoff = doubled(BACKOFF_MIN, alarm.failures).min(BACKOFF_MAX);
        let result = match end {
            HookEnd::Crashed => self.with_strikes(2, alarm.failures.saturating_add(1)),
            _ => Op::Rang {
                object: self.ring.object.clone(),
                set_by: alarm.set_by,
                retry_at: (end != HookEnd::Succeeded).then(|| self.after(backoff)),
            },
        };
        // Retry until the result is stored, because the alarm would otherwise fire again.
        let node = self.context.objects.cluster();
        while self.write(result.clone()).await.is_err()
            && node.topology().is_primary(self.ring.partition)
        {
            sleep(BACKOFF_MIN).await;
        }
    }

    fn with_strikes(&self, added: u32, failures: u32) -> Op {
        planted!(AlarmWithoutStrikes => let added = 0);
        let strikes = self.ring.alarm.strikes.saturating_add(added);
        let delay = strikes
            .checked_sub(ObjectAlarm::PARKED)
            .map_or(CLAIM_LASTS, |beyond| {
                doubled(PARKED_MIN, beyond).min(PARKED_MAX)
            });
        let alarm = ObjectAlarm {
            strikes,
            failures,
            due: self.after(delay),
            ..self.ring.alarm
        };
        Op::Reschedule {
            object: self.ring.object.clone(),
            alarm,
        }
    }

    fn after(&self, delay: Duration) -> UnixMillis {
        self.context
            .objects
            .cluster()
            .wall()
            .max(self.ring.alarm.at)
            + delay
    }

    async fn write(&self, op: Op) -> Result<(), ObjectError> {
        let partition = self.ring.partition;
        let result = Box::pin(self.context.objects.apply(partition, op)).await;
        result.inspect_err(
            |error| tracing::debug!(%partition, %error, "could not record the attempt of an alarm"),
        )
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Context {
            objects, activity, ..
        } = &*self.context;
        activity.send_modify(|activity| _ = activity.ringing.remove(&self.ring.object));
        objects
            .primary
            .alarms_changed(self.ring.partition)
            .notify_one();
    }
}

const fn doubled(delay: Duration, times: u32) -> Duration {
    delay.saturating_mul(2_u32.saturating_pow(times))
}
