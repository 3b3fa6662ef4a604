//! [`NodeArgs`]: the command-line options that every node of a cluster gets.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::etcd::Etcd;

/// Where `kv` stores its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Store {
    /// In memory. A restarted process has no records.
    Memory,
    /// In a file in the data directory.
    Disk,
    /// In a database on disk, and not in memory.
    Database,
}

/// How fast nodes detect failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// For one data centre. This is the default of the library.
    Lan,
    /// For machines without other load and a fast network.
    Fast,
    /// For several data centres.
    Wan,
}

/// What orders the commands of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ControlPlane {
    /// Embedded Raft.
    Raft,
    /// A local etcd of three members, which starts and ends with the cluster. Needs `etcd` and
    /// `etcdctl` on PATH.
    Etcd,
}

/// How nodes send requests to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PeerTransport {
    /// The default of the library.
    Http,
    /// gRPC.
    Grpc,
}

/// Options of every node in a cluster.
#[derive(Clone, Copy, Debug, Args)]
pub struct NodeArgs {
    /// Where the nodes store their records.
    #[arg(long, value_enum, default_value = "disk")]
    pub store: Store,
    /// How fast the nodes detect failures.
    #[arg(long, value_enum, default_value = "lan")]
    pub profile: Profile,
    /// Number of partitions [default: 240 in the demo, so that three, four and five nodes can share
    /// them evenly; otherwise the default of the library].
    #[arg(long)]
    pub partitions: Option<u32>,
    /// The control plane of the cluster.
    #[arg(long, value_enum, default_value = "raft")]
    pub control_plane: ControlPlane,
    /// How the nodes send requests to each other.
    #[arg(long, value_enum, default_value = "http")]
    pub peer_transport: PeerTransport,
}

impl Default for NodeArgs {
    fn default() -> Self {
        Self {
            store: Store::Disk,
            profile: Profile::Lan,
            partitions: None,
            control_plane: ControlPlane::Raft,
            peer_transport: PeerTransport::Http,
        }
    }
}

impl NodeArgs {
    /// Checks that the programs which these options need are installed, so that a missing one is
    /// reported before the build.
    pub fn check_tools(self) -> anyhow::Result<()> {
        match self.control_plane {
            ControlPlane::Raft => Ok(()),
            ControlPlane::Etcd => Etcd::check_installed(),
        }
    }

    /// Returns the command-line arguments of a node.
    pub(super) fn args(self) -> [&'static str; 4] {
        let store = match self.store {
            // `redb` is the name of this store that every release knows.
            Store::Disk => "redb",
            store => store.name(),
        };
        ["--store", store, "--profile", self.profile.name()]
    }

    /// Returns the options that differ from the defaults, as text to repeat the command.
    pub fn shown(self) -> String {
        let mut shown = String::new();
        if self.store != Store::Disk {
            shown.push_str(&format!(" --store {}", self.store.name()));
        }
        if self.profile != Profile::Lan {
            shown.push_str(&format!(" --profile {}", self.profile.name()));
        }
        if let Some(partitions) = self.partitions {
            shown.push_str(&format!(" --partitions {partitions}"));
        }
        if self.control_plane == ControlPlane::Etcd {
            shown.push_str(" --control-plane etcd");
        }
        if self.peer_transport == PeerTransport::Grpc {
            shown.push_str(" --peer-transport grpc");
        }
        shown
    }
}

impl Store {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Database => "database",
        }
    }
}

impl Profile {
    /// Returns the time from the last heartbeat of a node until it is marked down: the sum of the
    /// lease, the drift margin and the detector's window in the library's profile with this name.
    pub const fn removal(self) -> Duration {
        Duration::from_millis(match self {
            Self::Lan => 1_350,
            Self::Fast => 220,
            Self::Wan => 6_250,
        })
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Fast => "fast",
            Self::Wan => "wan",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_without_default_values_are_repeated() {
        assert_eq!(NodeArgs::default().shown(), "");
        let other = NodeArgs {
            store: Store::Memory,
            profile: Profile::Fast,
            partitions: Some(64),
            control_plane: ControlPlane::Etcd,
            peer_transport: PeerTransport::Grpc,
        };
        assert_eq!(
            other.shown(),
            " --store memory --profile fast --partitions 64 --control-plane etcd --peer-transport \
             grpc"
        );
        assert_eq!(other.args(), ["--store", "memory", "--profile", "fast"]);
        assert_eq!(NodeArgs::default().args()[..2], ["--store", "redb"]);
    }
}
