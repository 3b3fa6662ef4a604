//! Checks that writes stop waiting for a slow node, and that no other node is reported as slow.
//! `slow_nodes` draws the fault.

use std::time::Duration;

use clusterkit_core::slowness::Resource;
use clusterkit_core::state::RESTORE_KEY;

use super::durability::number;
use super::slow_nodes::SlowFault;
use super::status::wording;
use super::world::World;
use crate::coverage::{Cause, Checker};
use crate::{Fault, ScheduledFault, Violation};

/// Writes must be fast again this long after a node has become slow.
const BYPASSED_WITHIN: Duration = Duration::from_secs(10);

/// A write on new connections is faster than this, and a write that an injected fault delays is
/// slower.
const WRITE_MAX: Duration = Duration::from_millis(70);

/// Fewer than one in this many writes may be delayed.
const DELAYED_ONE_IN: usize = 20;

impl World {
    /// Runs the world until the slow node must have been bypassed, and then writes through the
    /// other nodes.
    pub(super) fn check_slow_node_bypassed(&mut self) -> Result<(), Violation> {
        let checker = Checker::SlowNodeIsBypassed;
        let Some(slow) = SlowFault::of(&self.faults).filter(|_| self.shared.has_slow_node) else {
            return Ok(());
        };
        let mut was_restored = false;
        while self.now < slow.at + BYPASSED_WITHIN {
            self.turn()?;
            was_restored |= self
                .oracle
                .newest()
                .is_some_and(|state| state.data(RESTORE_KEY).is_some());
        }
        // A restore stops the writes that reveal a slow node.
        if was_restored {
            checker.skip(Cause::Restore);
            return Ok(());
        }
        // With only two replicas, neither can be bypassed.
        if self
            .oracle
            .newest()
            .is_none_or(|state| state.config().replication_factor < 3)
        {
            checker.skip(Cause::TooManyFaults);
            return Ok(());
        }
        let others = self
            .views()
            .into_iter()
            .filter(|(number, _)| *number != slow.node);
        let results = self.write_everywhere(&Vec::from_iter(others.map(|(_, view)| view)))?;
        let delayed = Vec::from_iter(
            results
                .iter()
                .filter(|result| !result.as_ref().is_ok_and(|took| *took <= WRITE_MAX)),
        );
        let found = self
            .oracle
            .newest()
            .and_then(|state| state.slow_node())
            .map(|found| found.resource);
        // With an in-memory store, no write waits for the disk.
        let is_noticeable = slow.resource != Resource::Disk
            || self
                .oracle
                .newest()
                .is_some_and(|state| state.nodes().any(|node| node.has_durable_store()));
        checker.ran();
        if delayed.len() * DELAYED_ONE_IN < results.len()
            && found == is_noticeable.then_some(slow.resource)
        {
            return Ok(());
        }
        let told = self
            .statuses()
            .first()
            .map(|(_, status)| wording(status))
            .unwrap_or_default();
        let detail = format!(
            "node-{} is slow ({}), and {} of {} writes are delayed, the first with {:?}; the \
             status is {told}",
            slow.node,
            slow.resource.as_str(),
            delayed.len(),
            results.len(),
            delayed.first()
        );
        Err(Violation::new(checker.name(), detail, self.now))
    }

    /// Checks that a fault has slowed the node that the cluster reports as slow. A single pause, or
    /// a fault of all nodes, does not qualify.
    pub(super) fn check_fast_nodes_stay(&self) -> Result<(), Violation> {
        let named = self
            .oracle
            .newest()
            .and_then(|state| Some(state.name_of(state.slow_node()?.node)));
        let Some(name) = named else { return Ok(()) };
        Checker::FastNodesStay.ran();
        let is_cause = |scheduled: &ScheduledFault| match scheduled.fault {
            Fault::SlowDisk { node, .. }
            | Fault::SlowLink { node, .. }
            | Fault::Late { node, .. }
            | Fault::Starve { node, .. } => number(&name) == Some(node),
            // If this fault is a lasting one, every fsync takes seconds.
            Fault::HungDisk { node, .. } => {
                number(&name) == Some(node) && self.lasting.prolonged.contains(&node)
            }
            _ => false,
        };
        if self.faults.faults().iter().any(is_cause) {
            return Ok(());
        }
        Err(Violation::new(
            Checker::FastNodesStay.name(),
            format!("{name} is called slow"),
            self.now,
        ))
    }
}
