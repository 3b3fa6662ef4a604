//! Injects the faults of etcd, which is node 0 in a schedule.
//!
//! | fault of node 0 | effect |
//! | --- | --- |
//! | `crash`, `pause`, `cut` | as for a node. etcd loses nothing that it has committed |
//! | `unhealthy` | etcd has no leader |
//! | `late` | requests time out, and are committed at once, later or never |
//! | `full-disk` | the alarm `NOSPACE` |
//! | `restore-directory` | etcd is restored from a backup, and keeps its cluster id |
//! | `copy-directory` | a fork with another cluster id gets some of the nodes, or all if `down`. In the end the original stops |

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::net::Network;

use super::site::{HOST, PORT, Site, Step, listen};
use crate::Fault;
use crate::full::faults::Change;
use crate::full::net::SimNetwork;
use crate::full::world::World;
use crate::schedule::LOG;
use clusterkit_core::collections::CollectTree as _;

/// The interval of compactions, of late commits, and of the operator's looks.
const TEND_EVERY: Duration = Duration::from_millis(700);

impl World {
    /// Starts etcd and its operator, in a run on etcd.
    pub(in crate::full) fn open_etcd(&mut self) {
        if self.etcd.is_some() {
            self.step_etcd(Step::Start);
            self.plan(TEND_EVERY, Change::TendEtcd);
        }
    }

    /// Begins `fault` if it is one of etcd. Returns whether it is.
    pub(in crate::full) fn disturb_etcd(&mut self, fault: &Fault) -> bool {
        let until = self.now + fault.lasts().unwrap_or_default();
        let generation = self.oracle.newest().map_or(0, |it| it.generation());
        let Some(site) = &mut self.etcd else {
            return false;
        };
        match *fault {
            Fault::Crash { node: 0, .. } => self.stop_etcd(until),
            Fault::RestoreDirectory { node: 0, .. } => {
                if let Some(backup) = site.backup.take() {
                    let main = site.server(backup);
                    site.routes.send_modify(|it| it.main = main);
                    site.awaits_recovery = Some(generation);
                    self.stop_etcd(until);
                }
            }
            Fault::CopyDirectory { node: 0, down, .. } => {
                let mut copy = site.main().backup();
                copy.cluster_id += 1;
                let hosts = self.nodes.iter().map(|node| node.host);
                let moved = hosts
                    .filter(|_| down || site.rng.chance(500))
                    .collect_tree();
                let fork = Some((site.server(copy), moved));
                site.routes.send_modify(|it| it.fork = fork);
            }
            Fault::Pause { node: 0, .. }
            | Fault::FullDisk { node: 0, .. }
            | Fault::UnhealthyReport { node: 0, .. }
            | Fault::Late { node: 0, .. } => site.set(fault, true),
            _ => return false,
        }
        self.plan(until, Change::Etcd(Step::End(fault.clone())));
        true
    }

    pub(in crate::full) fn step_etcd(&mut self, step: Step) {
        let generation = self.oracle.newest().map_or(0, |it| it.generation());
        let Some(site) = &mut self.etcd else { return };
        match step {
            Step::Start if site.machine.is_running() => {}
            Step::Start => {
                let network =
                    SimNetwork::new(Arc::clone(&self.fabric), HOST, self.fabric.boot(HOST));
                site.network = Some(network.clone());
                let routes = site.routes.subscribe();
                site.machine.start(self.now, &mut site.rng, || async move {
                    let listener = network.bind("", PORT).await;
                    listen(listener.expect("invariant: the port is free"), routes).await;
                });
            }
            Step::BackUp => site.backup = Some(site.main().backup()),
            Step::End(Fault::Crash { .. } | Fault::RestoreDirectory { .. }) => {}
            Step::End(Fault::CopyDirectory { .. }) => {
                site.routes.send_modify(|routes| {
                    if let Some((fork, _)) = routes.fork.take() {
                        routes.main = fork;
                    }
                });
                site.awaits_recovery = Some(generation);
            }
            Step::End(fault) => site.set(&fault, false),
        }
    }

    fn stop_etcd(&mut self, until: Duration) {
        if let Some(site) = &mut self.etcd {
            self.fabric.died(HOST, site.rng.chance(500));
            site.machine.kill();
            self.plan(until, Change::Etcd(Step::Start));
        }
    }

    pub(in crate::full) fn tend_etcd(&mut self) {
        let Some(main) = self.etcd.as_ref().map(Site::main) else {
            return;
        };
        main.commit_late();
        main.change(|it| it.store.compact());
        self.order_recovery();
        self.plan(self.now + TEND_EVERY, Change::TendEtcd);
    }

    /// Returns whether a fault of etcd, or of the link to it, may have delayed one of `places` lately.
    pub(in crate::full) fn has_etcd_delayed(&self, places: [(u32, u32); 2]) -> bool {
        /// A request is repeated after up to four timeouts of 300 ms, and then waits for a connection.
        const LINGERS: Duration = Duration::from_secs(3);
        let since = self.now.saturating_sub(LINGERS);
        let reaches = |&place| self.faults.reaches(place, LOG, since, self.now);
        self.etcd.as_ref().is_some_and(|site| {
            site.awaits_recovery.is_some()
                || !(self.faults.runs(LOG.0, since, self.now) && places.iter().all(reaches))
        })
    }
}
