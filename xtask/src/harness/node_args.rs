//! [`NodeArgs`]: the command-line options that every node of a cluster gets.

use std::time::Duration;

use clap::{Args, ValueEnum};

/// Where `kv` stores its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Store {
    /// In memory. A restarted process has no records.
    Memory,
    /// In a file in the data directory.
    Disk,
}

/// How fast nodes detect failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Profile {
    /// For one data centre. This is the default of the library.
    Lan,
    /// For machines without other load and a fast network.
    Fast,
    /// For several data centres.
    Wan,
}

/// Options of every node in a cluster.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct NodeArgs {
    /// Where the nodes store their records.
    #[arg(long, value_enum, default_value = "disk")]
    pub(crate) store: Store,
    /// How fast the nodes detect failures.
    #[arg(long, value_enum, default_value = "lan")]
    pub(crate) profile: Profile,
    /// Number of partitions [default: 240 in the demo, so that three, four and five nodes can share
    /// them evenly; otherwise the default of the library].
    #[arg(long)]
    pub(crate) partitions: Option<u32>,
}

impl NodeArgs {
    /// Returns the command-line arguments of a node.
    pub(super) fn args(self) -> [&'static str; 4] {
        [
            "--store",
            self.store.name(),
            "--profile",
            self.profile.name(),
        ]
    }

    /// Returns the options that differ from the defaults, as text to repeat the command.
    pub(crate) fn shown(self) -> String {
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
        shown
    }
}

impl Store {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
        }
    }
}

impl Profile {
    /// Returns the time from the last heartbeat of a node until it is marked down: lease, margin and window of the
    /// library's profile with this name.
    pub(crate) const fn removal(self) -> Duration {
        Duration::from_millis(match self {
            Self::Lan => 1_350,
            Self::Fast => 220,
            Self::Wan => 6_250,
        })
    }

    pub(crate) const fn name(self) -> &'static str {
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
        let usual = NodeArgs {
            store: Store::Disk,
            profile: Profile::Lan,
            partitions: None,
        };
        assert_eq!(usual.shown(), "");
        let other = NodeArgs {
            store: Store::Memory,
            profile: Profile::Fast,
            partitions: Some(64),
        };
        assert_eq!(
            other.shown(),
            " --store memory --profile fast --partitions 64"
        );
        assert_eq!(other.args(), ["--store", "memory", "--profile", "fast"]);
    }
}
