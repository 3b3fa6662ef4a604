//! Reports to the cluster when the WAL or the application's store hangs (`rt::calls`), when the
//! store is damaged (`repair`), and when the disk is full (`persist::space`). Stops the node when
//! the store has failed.
//!
//! The watchdog has a thread of its own, and takes no lock that is held during a call of the WAL or
//! the store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::internal::LocalFinding;
use clusterkit::status::HealthReport;
use clusterkit_base::tasks::repeat;

use crate::monitor::Monitor;

const TICK: Duration = Duration::from_millis(250);

/// A call that lasts this long counts as hung. A write to the WAL has at most two fsyncs, so a disk
/// that takes one second for each counts only as slow.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

impl Monitor {
    /// Starts the watchdog. It runs until the tasks of the engine end.
    pub(crate) fn start_watchdog(self: &Arc<Self>) -> io::Result<()> {
        let monitor = Arc::clone(self);
        let mut reported = None;
        let mut was_full = false;
        let watchdog = repeat(
            self.host.execution,
            "clusterkit-watchdog",
            TICK,
            move || {
                for store in monitor.machine.stores() {
                    monitor
                        .machine
                        .calls
                        .note_progress(&store.internals().take_busy_threads());
                }
                let oldest = monitor.machine.calls.tick();
                let hung = oldest.filter(|(_, ticks)| TICK * *ticks >= STALL_TIMEOUT);
                let damaged = monitor.machine.damaged();
                let reason = match hung {
                    Some((what, _)) => {
                        Some(format!("{what} has hung for more than {STALL_TIMEOUT:?}"))
                    }
                    None => damaged.first().map(|first| match damaged.len() {
                        1 => format!("the replica of partition {first} is damaged"),
                        count => {
                            format!("{count} replicas are damaged, among them partition {first}")
                        }
                    }),
                };
                if reason != reported {
                    match &reason {
                        Some(reason) => {
                            tracing::error!("{reason}: this node gives up its primaries")
                        }
                        None => tracing::info!("the WAL and the store work again"),
                    }
                    monitor.host.node().set_storage_fault(reason.as_deref());
                    reported = reason;
                }
                monitor.host.metrics.set_damaged(damaged.len());
                monitor.damaged.add(damaged);
                monitor.host.metrics.sample(&monitor.machine);
                if let Some(error) = monitor.machine.stores().find_map(|store| store.failure()) {
                    monitor.machine.fail(error);
                }
                let Some(disk) = &monitor.disk else { return };
                let is_full = disk.tick();
                if is_full != was_full {
                    was_full = is_full;
                    if is_full {
                        tracing::error!("{}", HealthReport::disk_full().reason);
                    } else {
                        tracing::info!("the disk has space again: writes are accepted");
                    }
                    monitor.host.metrics.set_full(is_full);
                    let finding = is_full.then_some(LocalFinding::StorageFull);
                    monitor.host.handle().report("disk space", finding);
                }
            },
        );
        self.host.spawn("watchdog", watchdog?);
        Ok(())
    }
}
