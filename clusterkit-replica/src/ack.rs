//! [`Ack`]: what a write waits for.

/// What a write waits for: see [`Replica::write_with`](crate::Replica::write_with).
///
/// "Has it" means on its disk, or in its memory after [`Replica::start_in_memory`](crate::Replica::start_in_memory).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Ack {
    /// Every copy in sync has the operation. There must be at least
    /// [`Options::min_in_sync`](clusterkit::Options::min_in_sync) of them. The write survives as long as one of them does.
    #[default]
    All,
    /// More than half of all copies have the operation, so a slow copy does not delay the write. It survives the loss of any
    /// smaller half. Without such a majority nothing is written, and a new primary serves nothing.
    ///
    /// The write waits as for [`Self::All`] behind a write with another `Ack`, while a node copies the partition, and until the
    /// copies have heard that this primary takes such writes. As always, only a copy in sync becomes primary: if the last one
    /// is down, the partition waits for it.
    Quorum,
    /// The primary has the operation, and sends it to the other copies afterwards. The write survives the loss of the
    /// primary only if they had it by then. So this is for data that may be lost, such as a cache or measurements.
    Primary,
}

impl Ack {
    /// Returns how many copies in sync a write needs, where the cluster asks for `min_in_sync` of `members`.
    pub(crate) fn needs(self, min_in_sync: u32, members: u32) -> u32 {
        let needs = min_in_sync.min(members);
        match self {
            Self::All => needs,
            Self::Quorum => needs.max(members / 2 + 1),
            Self::Primary => 1,
        }
    }
}
