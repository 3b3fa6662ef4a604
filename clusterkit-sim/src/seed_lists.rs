//! [`SeedLists`]: the ways in which operators write lists of seed addresses, for both levels.

/// Shape of the seed lists in one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "only our own tests use it")]
pub enum SeedLists {
    /// The same list for all nodes.
    Same,
    /// Each node lists itself first.
    SelfFirst,
    /// Each node lists itself last.
    SelfLast,
    /// Each node lists only the other nodes.
    Others,
    /// One name resolves to all nodes.
    OneName,
    /// All nodes list only the first node.
    First,
}

impl SeedLists {
    /// Every shape.
    pub const ALL: [Self; 6] = [
        Self::Same,
        Self::SelfFirst,
        Self::SelfLast,
        Self::Others,
        Self::OneName,
        Self::First,
    ];

    /// Returns the seed list of the node `own`, made from the addresses in `seeds`.
    pub fn written<T: Clone + PartialEq>(self, seeds: &[T], own: &T) -> Vec<T> {
        let others = seeds.iter().filter(|seed| *seed != own).cloned();
        let own = own.clone();
        match self {
            Self::SelfFirst => [own].into_iter().chain(others).collect(),
            Self::SelfLast => others.chain([own]).collect(),
            // A single node would have no member to ask after it lost its disk.
            Self::Others if seeds.len() > 1 => others.collect(),
            Self::First => seeds.iter().take(1).cloned().collect(),
            Self::Same | Self::Others | Self::OneName => seeds.to_vec(),
        }
    }
}
