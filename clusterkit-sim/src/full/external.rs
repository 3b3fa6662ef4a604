//! [`EtcdSite`]: how the world drives a control plane that runs outside the nodes. In a fault
//! schedule, that control plane is node 0.
//!
//! The model of etcd itself is in the repository's package `sim-lab`, in `tests/sim`.

use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use clusterkit::{ClusterKit, Options};
use clusterkit_base::net::Network;

use super::fabric::Fabric;
use super::net::SimNetwork;
use crate::Fault;

/// The address of etcd's machine.
pub const ETCD_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 2, 1));

/// Configures the options of a node to use etcd as the control plane, over the network of that
/// node.
pub type Configure = fn(Options, Arc<dyn Network>) -> Options;

/// The machine of etcd, and its operator.
pub trait EtcdSite: Debug {
    /// Returns the function that points a node to this etcd.
    fn configure(&self) -> Configure;

    /// Runs the machine until `now`.
    fn drive(&mut self, now: Duration);

    /// Begins `fault` if it is a fault of etcd. Returns whether it is such a fault.
    fn disturb(&mut self, fault: &Fault, world: &mut Surroundings) -> bool;

    /// Carries out a planned step.
    fn step(&mut self, step: EtcdStep, world: &mut Surroundings);

    /// Does the periodic work of etcd and of its operator.
    fn tend(&mut self, world: &mut Surroundings);

    /// Returns whether etcd has lost entries, and the cluster has not recovered from that yet.
    fn awaits_recovery(&self) -> bool;
}

/// A step that is planned for etcd.
#[derive(Clone, Debug)]
#[allow(clippy::exhaustive_enums, reason = "only our own tests use it")]
pub enum EtcdStep {
    /// The etcd process starts, unless it is already running.
    Start,
    /// The operator makes a backup.
    BackUp,
    /// This fault ends.
    End(Fault),
}

/// What an [`EtcdSite`] can see of the world, and the steps that it asks the world to plan.
pub struct Surroundings {
    /// The virtual time.
    pub now: Duration,
    /// The generation of the cluster, once it has formed.
    pub generation: Option<u64>,
    /// The addresses of the nodes' machines.
    pub hosts: Vec<IpAddr>,
    /// The embedded nodes, if all of them run.
    pub nodes: Option<Vec<ClusterKit>>,
    /// The steps that the site wants to take later, each with its time.
    pub planned: Vec<(Duration, EtcdStep)>,
    pub(super) fabric: Arc<Fabric>,
}

impl Debug for Surroundings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Surroundings")
            .field("now", &self.now)
            .finish_non_exhaustive()
    }
}

impl Surroundings {
    /// Boots the machine of etcd, and returns its network.
    #[must_use]
    pub fn boot(&self) -> Arc<dyn Network> {
        let boot = self.fabric.boot(ETCD_HOST);
        Arc::new(SimNetwork::new(Arc::clone(&self.fabric), ETCD_HOST, boot))
    }

    /// Takes the machine of etcd off the network. If `is_silent`, its peers get no reset.
    pub fn cut_off(&self, is_silent: bool) {
        self.fabric.died(ETCD_HOST, is_silent);
    }
}
