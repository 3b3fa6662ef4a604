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

use clusterkit_core::collections::CollectTree as _;
use clusterkit_sim::Fault;
use clusterkit_sim::internal::{Configure, EtcdSite, EtcdStep, Surroundings};

use super::site::{PORT, Site, configure, listen};

impl EtcdSite for Site {
    fn configure(&self) -> Configure {
        configure
    }

    fn drive(&mut self, now: Duration) {
        self.machine.drive(now);
    }

    fn disturb(&mut self, fault: &Fault, world: &mut Surroundings) -> bool {
        let until = world.now + fault.lasts().unwrap_or_default();
        let generation = world.generation.unwrap_or(0);
        match *fault {
            Fault::Crash { node: 0, .. } => self.stop(until, world),
            Fault::RestoreDirectory { node: 0, .. } => {
                if let Some(backup) = self.backup.take() {
                    let main = self.server(backup);
                    self.routes.send_modify(|routes| routes.main = main);
                    self.awaits_recovery = Some(generation);
                    self.stop(until, world);
                }
            }
            Fault::CopyDirectory { node: 0, down, .. } => {
                let mut copy = self.main().backup();
                copy.cluster_id += 1;
                let hosts = world.hosts.iter().copied();
                let moved = hosts
                    .filter(|_| down || self.rng.chance(500))
                    .collect_tree();
                let fork = Some((self.server(copy), moved));
                self.routes.send_modify(|routes| routes.fork = fork);
            }
            Fault::Pause { node: 0, .. }
            | Fault::FullDisk { node: 0, .. }
            | Fault::UnhealthyReport { node: 0, .. }
            | Fault::Late { node: 0, .. } => self.set(fault, true),
            _ => return false,
        }
        world.planned.push((until, EtcdStep::End(fault.clone())));
        true
    }

    fn step(&mut self, step: EtcdStep, world: &mut Surroundings) {
        let generation = world.generation.unwrap_or(0);
        match step {
            EtcdStep::Start if self.machine.is_running() => {}
            EtcdStep::Start => {
                let network = world.boot();
                self.network = Some(Arc::clone(&network));
                let routes = self.routes.subscribe();
                self.machine.start(world.now, &mut self.rng, || async move {
                    let listener = network.bind("", PORT).await;
                    listen(listener.expect("invariant: the port is free"), routes).await;
                });
            }
            EtcdStep::BackUp => self.backup = Some(self.main().backup()),
            EtcdStep::End(Fault::Crash { .. } | Fault::RestoreDirectory { .. }) => {}
            EtcdStep::End(Fault::CopyDirectory { .. }) => {
                self.routes.send_modify(|routes| {
                    if let Some((fork, _)) = routes.fork.take() {
                        routes.main = fork;
                    }
                });
                self.awaits_recovery = Some(generation);
            }
            EtcdStep::End(fault) => self.set(&fault, false),
        }
    }

    fn tend(&mut self, world: &mut Surroundings) {
        let main = self.main();
        main.commit_late();
        main.change(|model| model.store.compact());
        self.order_recovery(world);
    }

    fn awaits_recovery(&self) -> bool {
        self.awaits_recovery.is_some()
    }
}

impl Site {
    fn stop(&mut self, until: Duration, world: &mut Surroundings) {
        world.cut_off(self.rng.chance(500));
        self.machine.kill();
        world.planned.push((until, EtcdStep::Start));
    }
}
