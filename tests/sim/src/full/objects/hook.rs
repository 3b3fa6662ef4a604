//! [`Hook`]: the hook `alarm` of the application on one node. It sometimes fails, hangs, or crashes
//! the application.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_objects::{AlarmHook, DueAlarm, HookEnd, Objects};
use tokio::sync::watch;
use tokio::time::sleep;

use super::checks::Books;

/// The key of an alarm whose hook always times out. The other alarms of its partition must still
/// ring.
pub(super) const HANGING: &str = "hanging";

/// The key of an alarm whose hook kills the application, and with it all hooks that run at the same
/// time. The alarms of those hooks must still ring.
pub(super) const CRASHING: &str = "crashing";

const HOOK_LASTS: Duration = Duration::from_millis(20);
const HOOK_TIMEOUT: Duration = Duration::from_secs(7);
const RESTART_LASTS: Duration = Duration::from_millis(200);

/// The number of hooks that may run at once. It is small, so that alarms have to wait for slots.
const AT_ONCE: u32 = 4;

pub(super) struct Hook {
    pub(super) objects: Objects,
    pub(super) books: Arc<Books>,
    pub(super) is_down: watch::Sender<bool>,
}

#[async_trait]
impl AlarmHook for Hook {
    async fn ready(&self, _: PartitionId, _: Epoch) -> u32 {
        let _ = self.is_down.subscribe().wait_for(|is_down| !is_down).await;
        AT_ONCE
    }

    async fn call(&self, ring: &DueAlarm) -> HookEnd {
        self.books
            .open()
            .rings
            .push((ring.clone(), self.objects.cluster().wall()));
        if *self.is_down.borrow() {
            return HookEnd::Failed;
        }
        if ring.object.key() == CRASHING {
            self.books.open().crashes.push(ring.clone());
            self.is_down.send_replace(true);
            sleep(RESTART_LASTS).await;
            self.is_down.send_replace(false);
            return HookEnd::Crashed;
        }
        let mut is_down = self.is_down.subscribe();
        tokio::select! {
            biased;
            _ = is_down.changed() => HookEnd::Crashed,
            end = self.handle(ring) => end,
        }
    }
}

impl Hook {
    /// Every fifth alarm fails once.
    async fn handle(&self, DueAlarm { object, alarm, .. }: &DueAlarm) -> HookEnd {
        if object.key() == HANGING {
            sleep(HOOK_TIMEOUT).await;
            return HookEnd::Failed;
        }
        sleep(HOOK_LASTS).await;
        if alarm.failures == 0 && alarm.set_by.seq.is_multiple_of(5) {
            return HookEnd::Failed;
        }
        self.books
            .open()
            .has_rung
            .insert((object.clone(), alarm.set_by));
        HookEnd::Succeeded
    }
}
