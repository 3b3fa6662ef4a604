//! [`PeriodTable`]: the periods that each node configures for itself. For each period, the safe
//! value is the longest one in the cluster. `peers/clocks.rs` exchanges them between the nodes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_core::state::ClusterState;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Periods {
    pub(crate) lock_grace: Duration,
    pub(crate) request_ids: Duration,
}

pub(crate) struct PeriodTable {
    pub(crate) own: Periods,
    others: Mutex<BTreeMap<RaftId, Periods>>,
}

impl PeriodTable {
    pub(crate) fn new(own: Periods) -> Self {
        let others = Mutex::default();
        Self { own, others }
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<RaftId, Periods>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record(&self, node: RaftId, periods: Periods, state: &ClusterState) {
        let mut others = self.others();
        others.insert(node, periods);
        others.retain(|node, _| state.node(*node).is_some());
    }

    pub(crate) fn longest(&self, period: fn(&Periods) -> Duration) -> Duration {
        self.others()
            .values()
            .map(period)
            .fold(period(&self.own), Duration::max)
    }
}
