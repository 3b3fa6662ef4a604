//! The hook `alarm`, and what the metrics and the status say about objects. `clusterkit-objects`
//! decides when the hook is called, and repeats it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use async_trait::async_trait;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::internal::ALARMS_PAUSED_KEY;
use clusterkit::metrics::{Gauges, Metric};
use clusterkit_objects::{AlarmClock, AlarmHook, DueAlarm, HookEnd, Objects};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::application::Run;
use crate::args::Args;
use crate::health;
use crate::health::set_warning;
use crate::hooks::{HookError, Outcome};
use crate::partitions::Partitions;

/// How long the hook may take without `--response-timeout`.
const HOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// How many hooks run at once without `--alarms-at-once`, unless the application has fewer workers.
const AT_ONCE: u32 = 32;

/// The delay between attempts to call the hook while the application cannot accept it yet.
const OFFER_INTERVAL: Duration = Duration::from_millis(50);

/// How often the metrics and the status are updated. At most one failure is logged per interval,
/// because all alarms may fail for the same reason.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

// The status names no key, because everyone with the role `read` sees it.
const FAILING: &str = "the hook `alarm` has failed, and is repeated: `clusterkit objects list \
                       --failing` names the objects";
const PARKED: &str = "alarms are parked for an hour or more, because the application has died or \
                      hung during their hook: `clusterkit objects list --failing` names the \
                      objects, and `clusterkit objects retry` or `cancel` ends the wait";
const LATE: &str =
    "alarms are late: they wait for the application, or for earlier hooks beyond --alarms-at-once";
const PAUSED: &str = "the alarms of objects are paused: `clusterkit resume alarms` lets them ring";
const HELD: &str = "a caller has kept an object for over a minute, so others cannot open it: the \
                    application's log names the object, and a restart of the application frees it";

/// How long the status shows the warning `HELD` after an overdue lock was renewed. This is as long
/// as the lock lasts.
const HELD_LASTS: Duration = Duration::from_secs(10);

struct Hook {
    partitions: Arc<Partitions>,
    timeout: Duration,
    at_once: Option<u32>,
    last_failure: watch::Sender<String>,
}

/// Returns the clock that delivers this node's alarms, and the task that runs it.
pub(crate) fn start(
    objects: Objects,
    partitions: Arc<Partitions>,
    args: &Args,
) -> (AlarmClock, impl Future<Output = ()> + use<>) {
    let (last_failure, failures) = watch::channel(String::new());
    let hook = Hook {
        partitions: Arc::clone(&partitions),
        timeout: args.response_timeout.unwrap_or(HOOK_TIMEOUT),
        at_once: args.alarms_at_once,
        last_failure,
    };
    let clock = AlarmClock::new(objects, hook);
    (clock.clone(), async move {
        tokio::join!(clock.run(), report(&partitions, &clock, failures));
    })
}

#[async_trait]
impl AlarmHook for Hook {
    async fn ready(&self, partition: PartitionId, token: Epoch) -> u32 {
        // Wait for the application: one that is already down must not earn the alarm a strike (a
        // suspected crash).
        while health::has_failed(&self.partitions.node)
            || self.partitions.application.current().is_err()
        {
            sleep(OFFER_INTERVAL).await;
        }
        let run = self.partitions.acquired(partition, token).await;
        let for_hooks = |workers: &u32| (workers - workers.div_ceil(4)).clamp(1, AT_ONCE);
        self.at_once
            .or_else(|| run.workers.get().map(for_hooks))
            .unwrap_or(AT_ONCE)
    }

    async fn call(&self, ring: &DueAlarm) -> HookEnd {
        let Err((end, error)) = self.attempt(ring).await else {
            return HookEnd::Succeeded;
        };
        let key = ring.object.key();
        let name = ring.object.name();
        let alarm = format!("the alarm of the key {key:?} and the name {name:?}");
        if end == HookEnd::Crashed {
            tracing::error!("the application has died or hung during {alarm}: {error:#}");
        } else {
            self.last_failure
                .send_replace(format!("{alarm} is repeated: {error:#}"));
        }
        end
    }
}

impl Hook {
    async fn attempt(&self, ring: &DueAlarm) -> Result<(), (HookEnd, anyhow::Error)> {
        let Partitions {
            node, application, ..
        } = &*self.partitions;
        let run = application
            .current()
            .map_err(|down| (HookEnd::Failed, anyhow!(down.message)))?;
        let (has_crashed, error) = match timeout(self.timeout, self.offer(&run, ring)).await {
            Ok(Ok(Outcome::Done)) => return Ok(()),
            Ok(Ok(Outcome::Missing)) => (
                false,
                anyhow!("the application has no hook `alarm` below --hooks"),
            ),
            Ok(Err(error)) if error.downcast_ref() == Some(&HookError::Broken) => {
                // If the process is dead, the probe ends its run before the next hook gets the
                // slot.
                let _ = timeout(application.check.timeout, application.probe(&run)).await;
                (true, error)
            }
            Ok(Err(error)) => (false, error),
            Err(_) => {
                // Waiting for the probe also keeps the alarm from moving to the next node until the
                // application on this node is restarted.
                let hangs = health::has_failed(node);
                let probed = timeout(application.check.hung_after, application.probe(&run)).await;
                (
                    hangs || !matches!(probed, Ok(Ok(_))),
                    anyhow!("no response within {:?}", self.timeout),
                )
            }
        };
        Err((
            if has_crashed {
                HookEnd::Crashed
            } else {
                HookEnd::Failed
            },
            error,
        ))
    }

    /// Calls the hook until a worker takes it.
    async fn offer(&self, run: &Run, ring: &DueAlarm) -> anyhow::Result<Outcome> {
        let body = json!({
            "key": ring.object.key(),
            "name": ring.object.name(),
            "alarm": ring.alarm.at,
            "failures": ring.alarm.failures,
            "partition": ring.partition,
            "token": ring.token,
            "hung_after_ms": self.partitions.application.check.hung_after.as_millis(),
        });
        loop {
            match self.partitions.hooks.call(run, "alarm", &body).await {
                Err(error) if error.downcast_ref() == Some(&HookError::Busy) => {
                    sleep(OFFER_INTERVAL).await
                }
                result => return result,
            }
        }
    }
}

/// Keeps the metrics and the status current, and logs the `failures`.
async fn report(
    partitions: &Partitions,
    clock: &AlarmClock,
    mut failures: watch::Receiver<String>,
) {
    let node = &partitions.node;
    let objects = Gauges::new(
        "objects",
        "Durable objects in the partitions that this node owns",
    );
    let alarms = Gauges::new(
        "object_alarms",
        "Alarms of these objects that are late, failing or parked",
    );
    node.register_metrics([objects.clone(), alarms.clone()].map(Metric::Gauges));
    loop {
        let census = clock.census();
        let is_paused = node.get_data(ALARMS_PAUSED_KEY).is_some();
        objects.set(&[], census.objects.cast_signed());
        for (state, count) in [
            ("late", census.late),
            ("failing", census.failing),
            ("parked", census.parked),
        ] {
            alarms.set(&[("state", state)], count.cast_signed());
        }
        set_warning(node, PAUSED, is_paused);
        set_warning(node, LATE, census.late > 0 && !is_paused);
        set_warning(node, FAILING, census.failing > 0);
        set_warning(node, PARKED, census.parked > 0);
        let overdue_at = *partitions.overdue_lock_at.borrow();
        set_warning(
            node,
            HELD,
            overdue_at.is_some_and(|at| node.now() < at + HELD_LASTS),
        );
        if failures.has_changed().unwrap_or(false) {
            tracing::warn!("{}", *failures.borrow_and_update());
        }
        sleep(REPORT_INTERVAL).await;
    }
}
