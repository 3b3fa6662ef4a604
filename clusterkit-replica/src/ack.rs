//! [`Ack`]: what a write waits for.

/// The acknowledgement level of a write: see [`Replica::write_with`](crate::Replica::write_with).
///
/// A replica *has* an operation once the operation is fsynced to the replica's WAL, or is in the
/// replica's memory if it was started with
/// [`Replica::start_in_memory`](crate::Replica::start_in_memory).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[doc(alias = "acks")]
#[non_exhaustive]
pub enum Ack {
    /// Every replica in the in-sync replica set (ISR) has the operation. The ISR must have at least
    /// [`Options::min_in_sync`](clusterkit::Options::min_in_sync) replicas. The write survives as
    /// long as one of them does.
    #[default]
    All,
    /// More than half of all replicas have the operation, so a slow replica does not delay the
    /// write. It survives the loss of any minority. Without a quorum nothing is written, and a new
    /// primary serves nothing.
    ///
    /// In three cases the write waits as it would for [`Self::All`]: when it follows a pending
    /// write with another `Ack`, while a replica catches up, and until the replicas have learnt
    /// that this primary accepts quorum writes. As always, only an in-sync replica becomes primary:
    /// if the last in-sync replica is down, the partition waits for it.
    Quorum,
    /// The primary has the operation, and replicates it asynchronously. The write survives the loss
    /// of the primary only if the other replicas had it by then. Use it for data that may be lost,
    /// such as a cache or measurements.
    Primary,
}

impl Ack {
    /// Returns the ISR size that a write needs in a partition with `members` replicas.
    pub(crate) fn needs(self, min_in_sync: u32, members: u32) -> u32 {
        let needs = min_in_sync.min(members);
        match self {
            Self::All => needs,
            Self::Quorum => needs.max(members / 2 + 1),
            Self::Primary => 1,
        }
    }
}
