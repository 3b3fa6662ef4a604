//! [`Context`]: the application's hook, and the state that the jobs and attempts of a node share.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use clusterkit::id::{Epoch, PartitionId};
use tokio::sync::watch;

use super::census::Census;
use super::throttle::Throttle;
use crate::model::{ObjectAlarm, ObjectId};
use crate::objects::Objects;

/// The interface through which alarms are delivered to the application.
#[async_trait]
pub trait AlarmHook: Send + Sync + 'static {
    /// Waits until the application is ready for the alarms of `partition` under the ownership
    /// `token`. Returns how many hooks the application runs concurrently.
    async fn ready(&self, partition: PartitionId, token: Epoch) -> u32;

    /// Calls the hook.
    async fn call(&self, alarm: &DueAlarm) -> HookEnd;
}

/// An alarm that is due.
#[derive(Clone, Debug)]
pub struct DueAlarm {
    /// Its object.
    pub object: ObjectId,
    /// The alarm.
    pub alarm: ObjectAlarm,
    /// The partition of the object.
    pub partition: PartitionId,
    /// The fencing token of this node's ownership.
    pub token: Epoch,
}

/// How a call of the hook has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookEnd {
    /// The hook has succeeded, so the alarm is complete.
    Succeeded,
    /// The hook has failed or timed out, but the application is still running.
    Failed,
    /// The application has died or stopped responding during the hook.
    Crashed,
}

pub(super) struct Context {
    pub(super) objects: Objects,
    pub(super) hook: Box<dyn AlarmHook>,
    pub(super) throttle: Throttle,
    pub(super) activity: watch::Sender<Activity>,
    censuses: Mutex<BTreeMap<PartitionId, Census>>,
}

#[derive(Default)]
pub(super) struct Activity {
    /// The objects whose hook runs, or whose result is not written yet.
    pub(super) ringing: BTreeMap<ObjectId, PartitionId>,
    /// Whether the node is about to stop.
    pub(super) is_finishing: bool,
}

impl Context {
    pub(super) fn new(objects: Objects, hook: impl AlarmHook) -> Self {
        Self {
            objects,
            hook: Box::new(hook),
            throttle: Throttle::new(),
            activity: watch::Sender::default(),
            censuses: Mutex::default(),
        }
    }

    pub(super) async fn until(&self, condition: impl FnMut(&Activity) -> bool) {
        let _ = self.activity.subscribe().wait_for(condition).await;
    }

    pub(super) fn censuses(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Census>> {
        self.censuses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
