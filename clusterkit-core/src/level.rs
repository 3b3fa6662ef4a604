//! Feature levels: which commands a build understands.
//!
//! Every node announces the level of its build. The level of the cluster is the lowest of them
//! ([`ClusterState::feature_level`](crate::state::ClusterState::feature_level)). A command that a build
//! of a lower level would reject or apply differently is not appended to the Raft log before the cluster has
//! reached its level. So all nodes compute the same state. An upgrade can be rolled back until the last node
//! has announced the new level.

/// Every level with the features it added, the newest last.
pub const LEVELS: &[(u32, &str)] = &[
    (0, "the first commands"),
    (
        1,
        "the Raft log names the leader of each term, and who requested a change",
    ),
    (
        2,
        "a planned change of a primary waits until its work has ended; primaries report unreachable replicas",
    ),
    (3, "members have keys; the Raft log has CAs and tokens"),
    (
        4,
        "the CA can be rotated; a new token can take the name of one that is no longer valid; events tell what operators changed",
    ),
    (
        5,
        "the newest replica replaces a lost one, also if it is down; eligible replicas; broken links; reserved stops; batched activations; a large newest event is condensed",
    ),
    (
        6,
        "an event tells why a node is unhealthy; the Raft log has a WAL",
    ),
    (
        7,
        "replicated partitions have request ids, a change feed and named states",
    ),
    (
        8,
        "nodes report their load; balancing by load; nearly full disks; an operator moves one partition",
    ),
    (
        9,
        "alarms and records of lost data; the length of leases is agreed; a restore raises the epochs; applications have versions; ephemeral nodes, requests to stop, and the time of the last backup; a move that keeps the primary keeps the epoch; a repeated admission changes nothing",
    ),
    (
        10,
        "notices; an eligible replica replaces a primary that is down; a primary can stop waiting for lost replicas; a start after a crash is an outage; relayed requests; the last write of each replica in a compacted WAL; the settings ack, primary_zones and move_bytes_per_second; the record of lost quorum writes; slow nodes; a move keeps a replica that has not halted; the machines of the nodes",
    ),
    (
        11,
        "a replica on a full disk does not allow the stop of another; an alarm of loss ends when the replicas that were given up disprove it",
    ),
    (
        12,
        "the commands of typed calls have sequence numbers; the state records when `ack=quorum` has ended",
    ),
];

/// From this level on, commands carry the name of the operator.
pub(crate) const OPERATORS_NAMED: u32 = 1;

/// From this level on, a planned handover waits for the primary's in-flight work.
pub(crate) const HANDOVERS_WAIT: u32 = 2;

/// From this level on, the changes that operators make emit events.
pub(crate) const OPERATOR_EVENTS: u32 = 4;

/// From this level on, the CA can be rotated, and the name of an invalid token can be reused.
pub const AUTHORITY_CHANGES: u32 = 4;

/// From this level on, the newest replica replaces a lost one, and an application can enforce `min_in_sync`.
pub const ELIGIBLE_REPLICAS: u32 = 5;

/// From this level on, the state records broken links, and which unhealthy nodes are blocked.
pub(crate) const LINKS_RECORDED: u32 = 5;

/// From this level on, a stop can be reserved.
pub(crate) const STOPS_RESERVED: u32 = 5;

/// From this level on, one command activates several nodes.
pub(crate) const ACTIVATIONS_BATCHED: u32 = 5;

/// From this level on, the newest event loses its partition changes if it has too many.
pub(crate) const EVENTS_CONDENSED: u32 = 5;

/// From this level on, the report of an unhealthy node emits an event.
pub(crate) const UNHEALTHY_EVENTS: u32 = 6;

/// From this level on, the end of the Raft log may be in a file that earlier builds do not read.
#[doc(hidden)]
pub const RAFT_WAL: u32 = 6;

/// From this level on, entries, snapshots and the WAL of `clusterkit-replica` may have more than one state's data.
#[doc(hidden)]
pub const REPLICA_STATES: u32 = 7;

/// From this level on, nodes report their load, and the Raft log has the steps that balance it.
#[doc(hidden)]
pub const LOAD: u32 = 8;

/// From this level on, the state has alarms, records of lost data, and the length of leases.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
pub const ALARMS: u32 = 9;

/// From this level on, the state has the notices of the nodes, and a partition waits only for replicas that it needs.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
pub const LIVENESS: u32 = 10;

/// From this level on, `apply` refuses a stop that leaves only full disks, and withdraws a loss that is disproved.
pub(crate) const FINDINGS: u32 = 11;

/// From this level on, an entry of `clusterkit-replica` may say which commands its client no longer waits for.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
pub const SEQUENCE_NUMBERS: u32 = 12;

/// From this level on, the state records when `ack=quorum` has ended.
pub(crate) const QUORUM_END: u32 = 12;

/// The feature level of this build: the newest of [`LEVELS`].
pub const FEATURE_LEVEL: u32 = LEVELS[LEVELS.len() - 1].0;
