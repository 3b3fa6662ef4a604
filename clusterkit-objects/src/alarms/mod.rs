//! [`AlarmClock`]: delivers the alarms of the partitions that this node owns.
//!
//! A `job` for each partition finds the due alarms in the indexes of `records`, so pending alarms
//! cost neither memory nor CPU. Each `attempt` runs outside that job, and can outlast a handover.
//! `context` has the state that jobs and attempts share.

mod attempt;
mod census;
mod context;
mod job;
mod throttle;

use std::fmt;
use std::sync::Arc;

use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::mpsc;

use self::attempt::Attempt;
pub use self::census::Census;
use self::context::Context;
pub use self::context::{AlarmHook, DueAlarm, HookEnd};
use self::job::Job;
pub use self::throttle::HOOKS_MAX;
use crate::objects::Objects;

/// The delivery of alarms on one node. Clones share it.
#[derive(Clone)]
pub struct AlarmClock(Arc<Context>);

impl fmt::Debug for AlarmClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AlarmClock").finish_non_exhaustive()
    }
}

impl AlarmClock {
    /// Creates an alarm clock that delivers alarms to `hook`. Delivery begins with [`Self::run`].
    pub fn new(objects: Objects, hook: impl AlarmHook) -> Self {
        Self(Arc::new(Context::new(objects, hook)))
    }

    /// Calls the hook for each due alarm, again and again until it succeeds. Returns when the node
    /// has stopped.
    pub async fn run(&self) {
        // Each attempt in the channel has a slot of the throttle.
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let context = Arc::clone(&self.0);
        let job = move |owned| {
            let job = Job {
                context: Arc::clone(&context),
                owned,
                attempts: sender.clone(),
            };
            Box::pin(job.run()).map(Ok)
        };
        let attempts = stream::poll_fn(|context| receiver.poll_recv(context));
        let _ = tokio::join!(
            biased;
            self.0.objects.primary.replica.run_each(job),
            attempts.for_each_concurrent(None, Attempt::run).boxed(),
        );
    }

    /// Stops starting new hooks, and waits for the running hooks to finish.
    pub async fn finish(&self) {
        self.0
            .activity
            .send_modify(|activity| activity.is_finishing = true);
        self.0.until(|activity| activity.ringing.is_empty()).await;
    }

    /// Returns the sums over the partitions that this node owns.
    pub fn census(&self) -> Census {
        self.0
            .censuses()
            .values()
            .fold(Census::default(), Census::plus)
    }
}
