//! Tells the node how large its replicas are, and how much its disk can hold. The leader uses these
//! figures for balancing.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit::id::PartitionId;

use crate::host::view::PartitionView;
use crate::monitor::Monitor;
use crate::position::Position;

/// The size that the stores have reported for each replica, and the applied position at that time.
type Known = BTreeMap<PartitionId, (Position, Option<u64>)>;

impl Monitor {
    /// Reports the sizes once in each load interval. Never returns.
    pub(crate) async fn report_sizes(self: Arc<Self>) {
        let load = self.host.node().load();
        let mut known = Known::new();
        loop {
            let view = self.host.view();
            let me = view.me();
            let held: Vec<PartitionId> = view
                .partitions()
                .filter(|record| me.is_some_and(|me| record.involves(me)))
                .map(PartitionView::id)
                .collect();
            let mut current = Known::new();
            for partition in held {
                let applied = self
                    .partitions
                    .peek(partition, |local| local.replica.applied())
                    .unwrap_or_default();
                let size = match known.get(&partition) {
                    Some(&(at, size)) if at == applied => size,
                    _ => self.machine.partition_size(partition).await,
                };
                current.insert(partition, (applied, size));
            }
            drop(view);
            known = current;
            let mut total = 0;
            for (&partition, &(_, stored)) in &known {
                // The WAL holds the data of the stores that do not persist it themselves.
                let logged = self
                    .disk
                    .as_ref()
                    .map(|disk| disk.space().size_of(partition));
                if let Some(size) = stored.max(logged) {
                    load.set_size(partition, size);
                    total += size;
                    let size = usize::try_from(size).unwrap_or(usize::MAX);
                    self.partitions.peek(partition, |local| local.size = size);
                }
            }
            if let Some(room) = self.disk.as_ref().and_then(|disk| disk.space().room()) {
                load.set_capacity(total + room);
            }
            tokio::time::sleep(load.interval()).await;
        }
    }
}
