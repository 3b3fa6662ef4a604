//! The options for platforms that replace and remove nodes by themselves: see the manual's page
//! "Deployment".

use std::time::Duration;

use clusterkit_core::config::ConfigError;
use clusterkit_core::node::NODE_TEXT_MAX_BYTES;
use clusterkit_core::text::clean;

use super::Options;

/// # Platforms
impl Options {
    /// Declares that this node will not return after its process has ended, like a pod of a
    /// Deployment. Default false.
    ///
    /// [`ClusterKit::shutdown`](crate::ClusterKit::shutdown) then first moves its data to other
    /// nodes and leaves the cluster, however long that takes. It skips that if all nodes stop
    /// outside [Kubernetes](Self::kubernetes), or if this node reports itself as down. After a
    /// crash, its replicas are rebuilt without the [repair delay](Self::repair_delay). With an
    /// empty id, the node generates one.
    pub const fn ephemeral(mut self, is_ephemeral: bool) -> Self {
        self.application.is_ephemeral = is_ephemeral;
        self
    }

    /// Declares that Kubernetes runs this node: Kubernetes restarts the process on the same
    /// directory, and replaces deleted pods. [`from_env`](Self::from_env) detects this for a node
    /// that does not listen on loopback; otherwise the default is false.
    ///
    /// On Kubernetes, if all ephemeral nodes stop, they wait for their successors for up to 5
    /// minutes. The process also exits by itself after `clusterkit recover`.
    pub const fn kubernetes(mut self, is_on_kubernetes: bool) -> Self {
        self.is_on_kubernetes = Some(is_on_kubernetes);
        self
    }

    /// Names the machine on which this process runs, in at most 256 bytes. Unlike the zone, it may
    /// change at each start.
    ///
    /// If all nodes are in one zone, or in none, replicas and voters are spread over the machines.
    /// The status warns when one machine has most of the voters, or most of the replicas of a
    /// partition.
    pub fn machine(mut self, name: impl AsRef<str>) -> Self {
        let name = clean(name.as_ref());
        self.application.machine = if !name.is_empty() {
            Some(name.into())
        } else {
            None
        };
        self
    }

    pub(super) fn check_machine(&self) -> Result<(), ConfigError> {
        let too_long = self
            .application
            .machine
            .as_ref()
            .filter(|name| name.len() > NODE_TEXT_MAX_BYTES);
        too_long.map_or(Ok(()), |name| {
            Err(ConfigError::new(
                "machine",
                name,
                format_args!("at most {NODE_TEXT_MAX_BYTES} bytes"),
            ))
        })
    }

    /// Sets how long a primary of `clusterkit-replica` waits for a replica that is down, when the
    /// primary may have lost its last writes in a crash. By default, the primary waits until that
    /// node returns or is removed, unless the node is [ephemeral](Self::ephemeral).
    ///
    /// With `false`, the primary continues after the [repair delay](Self::repair_delay), and raises
    /// the alarm `data_loss`. With `true`, it also waits for an ephemeral node, and no slow node
    /// leaves the ISR. The setting of one member applies to the whole cluster, and `true` wins.
    pub const fn await_replicas(mut self, is_unlimited: bool) -> Self {
        self.application.awaits_replicas = Some(is_unlimited);
        self
    }

    /// Sets how long a member may be down before the cluster forgets it, once its replicas are
    /// rebuilt. Default 1 hour; at most a year. The leader's setting applies. If the node returns
    /// later, it joins as a new member.
    pub const fn forget_delay(mut self, delay: Duration) -> Self {
        self.forget_delay = delay;
        self
    }
}
