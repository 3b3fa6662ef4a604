//! Feature levels: which commands a build understands.
//!
//! Every node announces the level of its build. The level of the cluster is the lowest of them
//! ([`ClusterState::feature_level`](crate::state::ClusterState::feature_level)). A command that a
//! build of a lower level would reject or apply differently is not appended to the Raft log before
//! the cluster has reached its level. So all nodes compute the same state. An upgrade can be rolled
//! back until the last node has announced the new level.
//!
//! A node serves only at or above [`FLOOR`], so code may assume every feature up to that level.
//! Only the rules that replay old logs, in `state/replay.rs`, handle the lower levels.
//! [`crate::member::floor`] raises an older cluster to the floor.

/// Every level with the features it added, the newest last.
pub const LEVELS: &[(u32, &str)] = &[
    (0, "the first commands"),
    (
        1,
        "the Raft log names the leader of each term, and who requested a change",
    ),
    (
        2,
        "a planned change of a primary waits until its work has ended; primaries report \
         unreachable replicas",
    ),
    (3, "members have keys; the Raft log has CAs and tokens"),
    (
        4,
        "the CA can be rotated; a new token can take the name of one that is no longer valid; \
         events tell what operators changed",
    ),
    (
        5,
        "the newest replica replaces a lost one, also if it is down; eligible replicas; broken \
         links; reserved stops; batched activations; a large newest event is condensed",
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
        "nodes report their load; balancing by load; nearly full disks; an operator moves one \
         partition",
    ),
    (
        9,
        "alarms and records of lost data; the length of leases is agreed; a restore raises the \
         epochs; applications have versions; ephemeral nodes, requests to stop, and the time of \
         the last backup; a move that keeps the primary keeps the epoch; a repeated admission \
         changes nothing",
    ),
    (
        10,
        "notices; an eligible replica replaces a primary that is down; a primary can stop waiting \
         for lost replicas; a start after a crash is an outage; relayed requests; the last write \
         of each replica in a compacted WAL; the settings ack, primary_zones and \
         move_bytes_per_second; the record of lost quorum writes; slow nodes; a move keeps a \
         replica that has not halted; the machines of the nodes",
    ),
    (
        11,
        "a replica on a full disk does not allow the stop of another; an alarm of loss ends when \
         the replicas that were given up disprove it",
    ),
    (
        12,
        "the commands of typed calls have sequence numbers; the state records when `ack=quorum` \
         has ended",
    ),
    (
        13,
        "the level can be raised to the floor while a member with an older release stays away; a \
         failed operation is rolled back; followers check their primary; a request id has a hash \
         of its input, and belongs to its caller; every cluster can give up an ephemeral replica; \
         a health report has a field for a full disk",
    ),
];

/// The feature level of this build: the newest of [`LEVELS`].
pub const FEATURE_LEVEL: u32 = LEVELS[LEVELS.len() - 1].0;

/// The level from which the entries of replicated partitions are atomic and checked.
pub const ATOMIC_ENTRIES: u32 = 13;

/// The lowest feature level at which this build serves: the level of the previous release.
pub const FLOOR: u32 = 12;
