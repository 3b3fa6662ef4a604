//! Checks that the faults of one node affect only that node: every move that does not need the node
//! finishes, and every other node stays within its memory limit. `liveness` runs this check while
//! those faults persist.

use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_core::state::ClusterState;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};

use super::program::HTTP_PORT;
use super::world::World;
use crate::Violation;
use crate::coverage::Checker;

/// How long the moves may take. Protected mode holds them for 10 s.
const ENDS_WITHIN: Duration = Duration::from_secs(40);

/// The pause between two checks. It is longer than the leader needs to make a plan, and than a node
/// needs to update its metrics.
const LOOK_EVERY: Duration = Duration::from_millis(600);

const LOG_BYTES_METRIC: &str = "clusterkit_replica_log_bytes ";

impl World {
    /// Runs until the faults of the machine `sick` no longer affect the other nodes.
    pub(super) fn check_isolation(&mut self, sick: usize) -> Result<(), Violation> {
        self.await_end_of("move-waits", |world| {
            let state = world.oracle.newest();
            Ok(state.and_then(|state| waiting_move(state, world.nodes[sick].member)))
        })?;
        self.await_end_of("memory-exceeded", |world| world.excess_memory(sick))?;
        Checker::FaultsStayLocal.ran();
        Ok(())
    }

    /// Runs until `trouble` returns `None`. A problem that it still describes after [`ENDS_WITHIN`]
    /// is a violation of `rule`.
    fn await_end_of(
        &mut self,
        rule: &'static str,
        trouble: impl Fn(&mut Self) -> Result<Option<String>, Violation>,
    ) -> Result<(), Violation> {
        let deadline = self.now + ENDS_WITHIN;
        loop {
            self.run_for(LOOK_EVERY)?;
            match trouble(self)? {
                None => return Ok(()),
                Some(detail) if self.now > deadline => {
                    return Err(Violation::new(rule, detail, self.now));
                }
                Some(_) => {}
            }
        }
    }

    /// Describes a node other than `sick` whose logs exceed its memory limit, or that does not
    /// report their size.
    fn excess_memory(&mut self, sick: usize) -> Result<Option<String>, Violation> {
        let Some(limit) = self.shared.memory else {
            return Ok(None);
        };
        let others = self.nodes.iter().enumerate();
        let others =
            others.filter(|(index, node)| *index != sick && node.probe.cluster().is_some());
        let addresses =
            Vec::from_iter(others.map(|(_, node)| format!("{}:{HTTP_PORT}", node.host)));
        self.run_client(|client| async move {
            let http = HttpClient::over(client.network(), ClientLimits::default());
            for address in addresses {
                let response = http.send(&address, HttpRequest::get("/metrics")).await;
                let bytes = response.ok().and_then(|response| {
                    let text = String::from_utf8_lossy(response.body());
                    let value = text
                        .lines()
                        .find_map(|line| line.strip_prefix(LOG_BYTES_METRIC));
                    value?.parse::<usize>().ok()
                });
                if bytes.is_none_or(|bytes| bytes > limit) {
                    return Some(format!(
                        "the logs at {address} take {bytes:?} of {limit} bytes"
                    ));
                }
            }
            None
        })
    }
}

/// Describes a planned move that has neither its source nor its target on `sick`. Returns `None` if
/// the operator has paused work.
fn waiting_move(state: &ClusterState, sick: Option<RaftId>) -> Option<String> {
    let mut partitions = state
        .partitions_by_id()
        .filter(|_| state.pauses().is_empty());
    partitions.find_map(|(id, partition)| {
        let target = state.plan()?.targets.get(&id)?.iter().copied();
        let newcomers = Vec::from_iter(target.filter(|node| !partition.is_member(*node)));
        // A move begins only after the cleanup of the previous one.
        let mut needed = newcomers
            .iter()
            .chain(partition.leaving())
            .chain(&partition.primary);
        if !newcomers.is_empty() && needed.all(|node| Some(*node) != sick) {
            Some(format!("partition {id} is still not on {newcomers:?}"))
        } else {
            None
        }
    })
}
