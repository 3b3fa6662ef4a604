//! [`Plan`]: the active plan as the state keeps it, so that completing a move does not copy the
//! other target rows.
//!
//! Its public and stored form is [`ActivePlan`], which is built on demand.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::fmt;

use once_cell::race::OnceBox;
use serde::{Deserialize, Serialize};

use super::shared::SharedMap;
use crate::collections::CollectTree as _;
use crate::id::{PartitionId, RaftId};
use crate::state::ActivePlan;

/// The active plan.
#[derive(Serialize, Deserialize)]
#[serde(from = "ActivePlan", into = "ActivePlan")]
pub(crate) struct Plan {
    /// The fields that never change. This value has no targets, and its count of moved partitions
    /// is zero.
    accepted: Arc<ActivePlan>,
    targets: SharedMap<PartitionId, Arc<[RaftId]>>,
    moved: u32,
    /// The cache of [`Self::public`].
    public: OnceBox<ActivePlan>,
}

impl Plan {
    /// Returns the plan without its targets and its progress.
    pub(crate) fn accepted(&self) -> &ActivePlan {
        &self.accepted
    }

    /// Returns the target rows that are not reached yet, the preferred primary first.
    pub(crate) const fn targets(&self) -> &SharedMap<PartitionId, Arc<[RaftId]>> {
        &self.targets
    }

    pub(in crate::state) const fn moved(&self) -> u32 {
        self.moved
    }

    /// Returns the public form. The first call after a change copies all target rows.
    pub(in crate::state) fn public(&self) -> &ActivePlan {
        self.public.get_or_init(|| Box::new(self.clone().into()))
    }

    /// Removes the target row of `id`, if there is one. If `is_reached` is set, the partition is
    /// counted as moved.
    pub(in crate::state) fn remove(&mut self, id: PartitionId, is_reached: bool) {
        if self.targets.remove(&id).is_some() {
            self.moved += u32::from(is_reached);
            self.public = OnceBox::new();
        }
    }

    /// Removes the target rows for which `is_kept` returns false.
    pub(in crate::state) fn retain(&mut self, is_kept: impl Fn(PartitionId, &[RaftId]) -> bool) {
        let targets = self.targets.clone();
        for (&id, _) in targets.iter().filter(|&(&id, row)| !is_kept(id, row)) {
            self.remove(id, false);
        }
    }
}

impl From<ActivePlan> for Plan {
    fn from(mut plan: ActivePlan) -> Self {
        let targets = core::mem::take(&mut plan.targets).into_iter();
        Self {
            targets: targets.map(|(id, row)| (id, row.into())).collect(),
            moved: core::mem::take(&mut plan.partitions_moved),
            accepted: Arc::new(plan),
            public: OnceBox::new(),
        }
    }
}

impl From<Plan> for ActivePlan {
    fn from(plan: Plan) -> Self {
        let targets = plan.targets.iter();
        Self {
            targets: targets.map(|(&id, row)| (id, row.to_vec())).collect_tree(),
            partitions_moved: plan.moved,
            ..Self::clone(&plan.accepted)
        }
    }
}

impl Clone for Plan {
    fn clone(&self) -> Self {
        Self {
            accepted: Arc::clone(&self.accepted),
            targets: self.targets.clone(),
            moved: self.moved,
            public: OnceBox::new(),
        }
    }
}

impl PartialEq for Plan {
    fn eq(&self, other: &Self) -> bool {
        (&self.accepted, self.moved, &self.targets)
            == (&other.accepted, other.moved, &other.targets)
    }
}

impl Eq for Plan {}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.public().fmt(f)
    }
}
