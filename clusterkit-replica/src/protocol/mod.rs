//! The replication protocol of one partition, sans-IO. `partitions` and `replication` drive it. It
//! owns the log and the positions of a replica, and touches no store, file, peer or clock.
//!
//! This is primary-backup replication as in PacificA and Kafka. The control plane names the primary
//! and the in-sync replica set (ISR) in an [`Assignment`]. The primary orders operations in its log
//! and sends them to the other replicas, its *followers*. An entry is committed when every
//! *required* replica has it: the replicas in the ISR, and the replicas that this primary has
//! admitted to the ISR. Every replica applies committed entries in log order.
//!
//! 1. **Epoch fencing.** A replica rejects a primary whose epoch is lower than one that it has
//!    seen, in a message or in its assignment.
//! 2. **Log matching.** A follower appends entries only after a position that is also in the
//!    primary's log. It truncates conflicting entries, which were never committed.
//! 3. **No-op entry.** A new primary appends an entry of its own epoch, and commits nothing until
//!    it can commit that entry. So every required replica has the new primary's log before anything
//!    is acknowledged.
//! 4. **Joining the ISR.** A replica outside the ISR catches up under its
//!    [`StageId`](clusterkit::id::StageId). Once it has every committed entry, the primary *admits*
//!    it: from then on it is required. Only then does the replica tell the control plane that it is
//!    in sync. The replica on a slow node is not admitted while the partition can spare it.
//! 5. **Durability.** A replica with a WAL *has* an entry only after the fsync.
//! 6. **Leaving the ISR.** A replica stays required until the control plane has marked it as
//!    behind, because it may be promoted until then.
//! 7. **Reconciliation.** A WAL may have been restored from a backup without any sign of it. A
//!    replica that starts from a WAL therefore acts as primary only after it has followed a
//!    primary, or has adopted the log with the highest last position among the members.
//!
//! | module | content |
//! |---|---|
//! | `state` | [`ReplicaState`], and what both roles do: persist and apply entries |
//! | `condition` | what a replica may do while it is unclean, damaged, halted or otherwise not sound |
//! | `primary` | becoming primary, appending, and the commit rule |
//! | `progress` | the primary's dealings with each follower: replication, catch-up, lag |
//! | `follower` | accepting entries, and reconciliation |
//! | `checks` | followers compare the results of operations with the primary's |
//! | `quorum` | further rules for `Ack::Quorum`, whose writes are acknowledged before they are committed |
//! | `minimum` | further rules while the ISR is below `min_in_sync` |
//! | `unclean` | further rules after a crash, which may have cost the WAL its end |
//! | `replace` | further rules for restoring a partition from a backup |

pub(crate) mod checks;
pub(crate) mod condition;
mod follower;
mod followers;
#[cfg(test)]
mod formats;
pub(crate) mod log;
mod messages;
mod metadata;
mod minimum;
#[cfg(test)]
mod model;
mod primary;
mod progress;
mod quorum;
mod replace;
mod state;
#[cfg(test)]
mod tests;
mod unclean;
pub(crate) mod wire;

pub(crate) use messages::{Append, NotFollowed, Reply, Sent};
pub(crate) use metadata::{Assignment, Checkpoint, Quorum};
pub(crate) use state::{Mark, ReplicaState};
