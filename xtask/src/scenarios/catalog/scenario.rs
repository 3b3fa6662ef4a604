//! [`Scenario`]: the names, descriptions and requirements of the scenarios.

use clap::ValueEnum;
use xtask::harness::ControlPlane;

/// A scenario of `cluster-test`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(in crate::scenarios) enum Scenario {
    #[value(name = "form-1")]
    Form1,
    #[value(name = "form-3")]
    Form3,
    #[value(name = "form-5")]
    Form5,
    JoinOneByOne,
    JoinAllAtOnce,
    KillFollower,
    KillLeader,
    Pause,
    KillAllRestartAll,
    WipeOneDisk,
    RejoinOtherAddress,
    Drain,
    ExactlyOnce,
    Balancing,
    KillTwo,
    #[value(name = "kill-a-third")]
    KillAThird,
    LoseMajority,
    KillWhileMoving,
    Leave,
    Weight,
    Zones,
    ReplicationFactor,
    CutLeaderOneWay,
    CutLeaderBothWays,
    CutLeaderFromOne,
    CutPrimaryFromCopy,
    CutFollower,
    PausePrimary,
    KillPrimary,
    RestartFirstNode,
    StopInTurn,
    StopAllAtOnce,
    LoseOneStore,
    RestoreOldStore,
    AllNewAddresses,
    SwapAddresses,
    CopiedDirectory,
    CutOffLeaderReturns,
    CutEveryLink,
    TwoOfThreeDie,
    PartitionWithoutPrimary,
    SeedsOneName,
    SeedsNameTheOthers,
    SeedsSelfFirst,
    SeedsSelfLast,
    SeedsInOrder,
    ServiceAsPort,
    WebServerFirst,
    BusyMachine,
    ManyPartitions,
    Alerts,
    Containers,
    Dashboard,
    DashboardLarge,
    DashboardLoad,
    ReplaceAuthority,
    RollingRestart,
    Rollout,
    ScaleIn,
    RollingUpgrade,
    RollingUpgradeDatabase,
    UpgradeFromBelowFloor,
    Strangers,
    Systemd,
    MixedTransports,
    KillOneOfTwo,
    KillTwoOfThree,
    CutFromEtcd,
    EtcdLeaderKilled,
    EtcdUnreachable,
    EtcdFull,
    EtcdRestored,
    EtcdWrongPassword,
    OtherControlPlane,
}

impl Scenario {
    /// Returns the name on the command line.
    pub(in crate::scenarios) fn name(self) -> String {
        let value = self.to_possible_value();
        value
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }

    /// Returns the description that `--list` prints.
    pub(in crate::scenarios) fn about(self) -> &'static str {
        match self {
            Self::Form1 => "one node bootstraps a cluster",
            Self::Form3 => "three nodes start at once, each with all three as seeds",
            Self::Form5 => "five nodes start at once, each with all five as seeds",
            Self::JoinOneByOne => {
                "nodes join a cluster of one node one after another, during writes"
            }
            Self::JoinAllAtOnce => {
                "several nodes join a cluster of one node at once, during writes"
            }
            Self::KillFollower => "kill -9 of a follower, restart on its disk",
            Self::KillLeader => "kill -9 of the leader, restart on its disk",
            Self::Pause => "SIGSTOP of a node until other nodes replace it, then SIGCONT",
            Self::KillAllRestartAll => "kill -9 of every node, restart of every node (always redb)",
            Self::WipeOneDisk => "kill -9 of a node, restart with an empty disk",
            Self::RejoinOtherAddress => "kill -9 of a node, restart on its disk with new ports",
            Self::Drain => "a node is drained during writes and then leaves",
            Self::Balancing => {
                "all hot keys begin on one node; the cluster spreads them, also after a kill, and \
                 no write fails"
            }
            Self::DashboardLoad => "a browser shows a hot node, and how the cluster balances it",
            Self::ExactlyOnce => {
                "counters and their change feed stay exact through ten kills, a join and a drain"
            }
            Self::KillTwo => "kill -9 of two of five nodes at once, restart of both",
            Self::KillAThird => {
                "only when named: 100 nodes form a cluster, kill -9 of a third with the leader, \
                 for good"
            }
            Self::LoseMajority => {
                "kill -9 of three of five nodes for good: the survivors recover, and name the \
                 partitions that lose writes"
            }
            Self::KillWhileMoving => {
                "kill -9 of a node while partitions move to a new node, restart"
            }
            Self::Leave => "a node leaves during writes: its data moves, then its process exits",
            Self::Weight => "the weight of a node goes to three and back to one, during writes",
            Self::Zones => "a third of the nodes gets a zone, then another one, during writes",
            Self::ReplicationFactor => {
                "the replication factor goes from 3 to 2, 4 and 3, during writes"
            }
            Self::CutLeaderOneWay => {
                "all links to the leader, or all from it, are cut and restored"
            }
            Self::CutLeaderBothWays => "the leader is cut off from all nodes and returns",
            Self::CutLeaderFromOne => {
                "only the link between the leader and one follower is cut and restored"
            }
            Self::CutPrimaryFromCopy => {
                "only the link between two followers is cut, and writes continue"
            }
            Self::CutFollower => "a follower is cut off from all nodes and returns",
            Self::PausePrimary => {
                "SIGSTOP of a primary, much longer than until it is marked down, then SIGCONT"
            }
            Self::KillPrimary => "kill -9 of a primary, often the leader, restart on its disk",
            Self::RestartFirstNode => {
                "SIGTERM of the node that bootstrapped the cluster, restart with the same \
                 environment"
            }
            Self::StopInTurn => "SIGTERM of every node, one after another, then restart of all",
            Self::StopAllAtOnce => {
                "SIGTERM of every node at once: all exit within 2 s, then restart"
            }
            Self::LoseOneStore => "kill -9 of every node, one loses its records, restart of all",
            Self::RestoreOldStore => {
                "kill -9 of every node, one gets its records from an old backup, restart of all"
            }
            Self::AllNewAddresses => "every node stops and restarts with new ports",
            Self::SwapAddresses => "every node stops and restarts with the ports of another node",
            Self::CopiedDirectory => {
                "a process starts on a copied data directory while the original runs: it is refused"
            }
            Self::CutOffLeaderReturns => {
                "the leader is cut off for 1 to 8 s and returns: it marks no node down"
            }
            Self::CutEveryLink => {
                "all links between nodes are cut for 3 s: on Raft, no node is marked down"
            }
            Self::TwoOfThreeDie => {
                "kill -9 of two of three nodes: the third one reports that it is not ready"
            }
            Self::PartitionWithoutPrimary => {
                "kill -9 of the only node with a replica of some partitions: the other nodes stay \
                 ready"
            }
            Self::SeedsOneName => "bootstrap, one DNS name for all nodes is the seed",
            Self::SeedsNameTheOthers => "bootstrap, the seeds of each node are the other nodes",
            Self::SeedsSelfFirst => {
                "bootstrap, the seeds of each node are itself, then the other nodes"
            }
            Self::SeedsSelfLast => {
                "bootstrap, the seeds of each node are the other nodes, then itself"
            }
            Self::SeedsInOrder => {
                "bootstrap one after another with EXPECT=3, the seeds are the earlier nodes or all \
                 nodes"
            }
            Self::ServiceAsPort => {
                "each node listens on `:port` and announces its service as `:port` or \
                 `0.0.0.0:port`"
            }
            Self::WebServerFirst => {
                "each application stops its web server first and its node second"
            }
            Self::BusyMachine => "14 threads compute for 30 s: no node is marked down",
            Self::ManyPartitions => {
                "16,384 partitions: the cluster settles, and every hook is called"
            }
            Self::Alerts => {
                "a real Prometheus raises the right alerts, and no others, while nodes are killed"
            }
            Self::Containers => {
                "the files of `deploy` run as containers: an update, a crash, a cut, two nodes \
                 added and removed"
            }
            Self::Dashboard => {
                "a browser shows the dashboard and drains a node, another node is killed and \
                 restarted"
            }
            Self::DashboardLarge => {
                "a browser shows a synthetic cluster of 100 nodes and 16,384 partitions, and stays \
                 responsive"
            }
            Self::ReplaceAuthority => {
                "a secured cluster rotates its CA under load, removes a node, and loses every copy \
                 of the CA key"
            }
            Self::Rollout => {
                "the Deployment of `deploy` is rolled out, shrinks to one pod and grows again: no \
                 request fails"
            }
            Self::ScaleIn => {
                "the StatefulSet of `deploy` shrinks from seven pods to three, is updated and \
                 grows again: no request fails"
            }
            Self::RollingRestart => {
                "SIGTERM and restart of five nodes one after another, twice: no request fails"
            }
            Self::Systemd => {
                "a real systemd runs a node with the unit of `deploy`: a crash, a stop and a start"
            }
            Self::Strangers => {
                "a secured cluster rejects unauthenticated callers; members rejoin although their \
                 certificates have expired"
            }
            Self::RollingUpgrade => {
                "a secured kv goes from the previous release to this build, back, and forward, \
                 during writes"
            }
            Self::RollingUpgradeDatabase => "as rolling-upgrade, with STORE=database",
            Self::UpgradeFromBelowFloor => {
                "this build refuses a running cluster below the floor, and opens it after a stop \
                 while a member stays away"
            }
            Self::MixedTransports => {
                "every other node sends over gRPC: kill -9 of one node of each kind, restart"
            }
            Self::KillOneOfTwo => {
                "two nodes on etcd: kill -9 of the follower, restart, then the same for the leader"
            }
            Self::KillTwoOfThree => {
                "kill -9 of the leader and a follower at once: on etcd, the third node takes over"
            }
            Self::CutFromEtcd => {
                "the leader is cut off from etcd, and marked down; then the next one from etcd and \
                 all nodes"
            }
            Self::EtcdLeaderKilled => {
                "kill -9 of etcd's leader: writes continue, and no node is marked down"
            }
            Self::EtcdUnreachable => {
                "SIGSTOP, then kill -9 of every etcd member: writes stop, and no node is marked \
                 down"
            }
            Self::EtcdFull => {
                "etcd exceeds its quota and a node is killed: the failover follows when space is \
                 freed"
            }
            Self::EtcdRestored => {
                "etcd is restored from an old backup: the cluster halts until it is recovered"
            }
            Self::EtcdWrongPassword => {
                "a node starts with a wrong password for etcd; the password changes under running \
                 nodes"
            }
            Self::OtherControlPlane => {
                "a data directory of etcd starts on Raft, and one of Raft on etcd: both are refused"
            }
        }
    }

    /// Returns why the scenario does not run on `control_plane`, or `None` if it does.
    pub(in crate::scenarios) const fn skipped_on(
        self,
        control_plane: ControlPlane,
    ) -> Option<&'static str> {
        match (control_plane, self) {
            (
                ControlPlane::Raft,
                Self::KillOneOfTwo
                | Self::KillTwoOfThree
                | Self::CutFromEtcd
                | Self::EtcdLeaderKilled
                | Self::EtcdUnreachable
                | Self::EtcdFull
                | Self::EtcdRestored
                | Self::EtcdWrongPassword
                | Self::OtherControlPlane,
            ) => Some("needs --control-plane etcd"),
            (ControlPlane::Etcd, Self::LoseMajority | Self::TwoOfThreeDie | Self::Alerts) => {
                Some("on etcd, the nodes have no quorum to lose")
            }
            (
                ControlPlane::Etcd,
                Self::SeedsOneName
                | Self::SeedsNameTheOthers
                | Self::SeedsSelfFirst
                | Self::SeedsSelfLast
                | Self::SeedsInOrder
                | Self::Strangers,
            ) => Some("on etcd, the nodes have no seeds"),
            (ControlPlane::Etcd, Self::Containers | Self::Systemd) => {
                Some("its files in `deploy` run on Raft")
            }
            _ => None,
        }
    }

    /// Returns the usual number of nodes and the minimum.
    pub(super) const fn nodes(self) -> (usize, usize) {
        match self {
            Self::Form1 | Self::DashboardLarge => (1, 1),
            Self::KillOneOfTwo => (2, 2),
            Self::Form5 => (5, 5),
            Self::JoinOneByOne | Self::JoinAllAtOnce => (4, 2),
            Self::KillTwo | Self::LoseMajority => (5, 5),
            Self::CutLeaderOneWay
            | Self::CutLeaderBothWays
            | Self::CutPrimaryFromCopy
            | Self::CutFollower
            | Self::PausePrimary
            | Self::KillPrimary => (3, 3),
            Self::Drain
            | Self::KillWhileMoving
            | Self::Leave
            | Self::Dashboard
            | Self::ReplaceAuthority => (4, 4),
            Self::Balancing | Self::DashboardLoad => (6, 6),
            Self::Weight
            | Self::ExactlyOnce
            | Self::ReplicationFactor
            | Self::CutLeaderFromOne
            | Self::RollingRestart => (5, 5),
            Self::Zones => (6, 6),
            Self::KillAThird => (100, 9),
            Self::ScaleIn => (7, 5),
            Self::Form3
            | Self::KillFollower
            | Self::KillLeader
            | Self::Pause
            | Self::KillAllRestartAll
            | Self::WipeOneDisk
            | Self::RejoinOtherAddress
            | Self::RestartFirstNode
            | Self::StopInTurn
            | Self::StopAllAtOnce
            | Self::LoseOneStore
            | Self::RestoreOldStore
            | Self::AllNewAddresses
            | Self::SwapAddresses
            | Self::CopiedDirectory
            | Self::CutOffLeaderReturns
            | Self::CutEveryLink
            | Self::TwoOfThreeDie
            | Self::PartitionWithoutPrimary
            | Self::SeedsOneName
            | Self::SeedsNameTheOthers
            | Self::SeedsSelfFirst
            | Self::SeedsSelfLast
            | Self::SeedsInOrder
            | Self::ServiceAsPort
            | Self::WebServerFirst
            | Self::BusyMachine
            | Self::ManyPartitions
            | Self::Alerts
            | Self::Containers
            | Self::Rollout
            | Self::RollingUpgrade
            | Self::RollingUpgradeDatabase
            | Self::UpgradeFromBelowFloor
            | Self::Strangers
            | Self::Systemd
            | Self::MixedTransports
            | Self::KillTwoOfThree
            | Self::CutFromEtcd
            | Self::EtcdLeaderKilled
            | Self::EtcdUnreachable
            | Self::EtcdFull
            | Self::EtcdRestored
            | Self::EtcdWrongPassword
            | Self::OtherControlPlane => (3, 3),
        }
    }

    /// Returns true if the scenario runs when none is named.
    pub(in crate::scenarios) const fn is_default(self) -> bool {
        !matches!(
            self,
            Self::KillAThird | Self::Balancing | Self::DashboardLoad
        )
    }

    /// Returns true if the nodes run `kv`. Otherwise the scenario builds its own programs.
    pub(in crate::scenarios) const fn needs_kv(self) -> bool {
        !matches!(
            self,
            Self::RollingUpgrade
                | Self::RollingUpgradeDatabase
                | Self::UpgradeFromBelowFloor
                | Self::Containers
        )
    }

    /// Returns true if every node needs its own host, because all nodes listen on the same ports.
    pub(super) const fn needs_hosts(self) -> bool {
        matches!(self, Self::SeedsOneName | Self::ServiceAsPort)
    }

    /// Returns true if the scenario cuts links.
    pub(super) const fn needs_network(self) -> bool {
        matches!(
            self,
            Self::CutLeaderOneWay
                | Self::CutLeaderBothWays
                | Self::CutLeaderFromOne
                | Self::CutPrimaryFromCopy
                | Self::CutFollower
                | Self::CutOffLeaderReturns
                | Self::CutEveryLink
                | Self::CutFromEtcd
        )
    }

    /// Returns true if the name of the scenario contains the number of nodes.
    pub(super) const fn is_fixed(self) -> bool {
        matches!(
            self,
            Self::Form1 | Self::Form3 | Self::Form5 | Self::KillOneOfTwo | Self::KillTwoOfThree
        )
    }
}
