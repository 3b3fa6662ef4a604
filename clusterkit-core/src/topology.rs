//! [`Topology`]: an immutable snapshot of the cluster at one epoch, used for lookups.
//!
//! A node builds it from the replicated state ([`crate::state`]), a client from the published
//! document. Every lookup is a few array reads without locks or allocations. Use one snapshot for
//! several lookups whose results must be consistent.

mod changes;

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::collections::SharedSort as _;
use crate::config::ConfigError;
use crate::hash::{CustomHash, HashConfig, Partitioner};
use crate::id::{ClusterId, Epoch, NodeId, PartitionId, RaftId};
use crate::node::Node;

/// The data from which a [`Topology`] is built.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopologyParts {
    /// The cluster's identity.
    pub cluster: ClusterId,
    /// The cluster's name.
    pub name: String,
    /// The generation of the cluster, which rises only with a recovery from a lost quorum.
    pub generation: u64,
    /// The version of the topology.
    pub epoch: Epoch,
    /// How keys are mapped to partitions.
    pub hash: HashConfig,
    /// The desired number of replicas, including the primary.
    pub replication_factor: u32,
    /// The members, in ascending order of `raft_id`.
    pub nodes: Vec<Arc<Node>>,
    /// One row for each partition, in partition order.
    pub rows: Vec<TopologyRow>,
}

/// One partition in [`TopologyParts`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopologyRow {
    /// The node that serves writes.
    pub primary: Option<RaftId>,
    /// The other members in order of preference.
    pub replicas: Vec<RaftId>,
    /// Members that are out of sync.
    pub behind: Vec<RaftId>,
    /// Nodes that receive writes and are not members yet.
    pub joining: Vec<RaftId>,
    /// The epoch of the last ownership change.
    pub epoch: Epoch,
}

/// The fields of a [`TopologyRow`], borrowed from the state. This avoids copying thousands of rows
/// when a command changes the topology.
pub(crate) struct RowSource<'a, B, J> {
    pub(crate) primary: Option<RaftId>,
    pub(crate) replicas: &'a [RaftId],
    pub(crate) behind: B,
    pub(crate) joining: J,
    pub(crate) epoch: Epoch,
}

/// An immutable, read-optimized snapshot of the cluster at one epoch.
#[derive(Clone, Debug)]
pub struct Topology {
    cluster: ClusterId,
    name: String,
    generation: u64,
    epoch: Epoch,
    partitioner: Partitioner,
    replication_factor: u32,
    this: Option<u16>,
    nodes: Vec<Arc<Node>>,
    /// Node indices in the order of their ids.
    by_id: Vec<u16>,
    /// Invariant: has all partitions in order. Every block except the last has [`BLOCK`] rows.
    blocks: Vec<Arc<Block>>,
}

/// Number of partitions in one [`Block`]. The next snapshot copies the blocks that changed and
/// shares the others.
const BLOCK: usize = 256;

/// The node index that means "no node". Invariant: `Topology::nodes` has fewer entries than this
/// value.
const NO_NODE: u16 = u16::MAX;

/// The rows of successive partitions.
#[derive(Clone, Debug)]
struct Block {
    /// The rows after the last partition are unused.
    rows: [Row; BLOCK],
    /// The members and joining nodes of these partitions. Each `Row` names its range.
    slots: Vec<Slot>,
    /// The number of slots that belong to a current row.
    used: usize,
}

impl Block {
    const EMPTY: Self = Self {
        rows: [Row::EMPTY; BLOCK],
        slots: Vec::new(),
        used: 0,
    };

    /// Replaces the row at `at`. Frees the slots of replaced rows when they are more than half of
    /// all slots.
    fn set<B, J>(
        &mut self,
        at: usize,
        row: RowSource<'_, B, J>,
        nodes: &[Arc<Node>],
    ) -> Result<(), ConfigError>
    where
        B: Iterator<Item = RaftId> + Clone,
        J: Iterator<Item = RaftId>,
    {
        let row = Row::of(row, nodes, &mut self.slots)?;
        let replaced = core::mem::replace(&mut self.rows[at], row);
        self.used = self.used + row.len() - replaced.len();
        if self.slots.len() > self.used * 2 {
            self.compact();
        }
        Ok(())
    }

    #[inline]
    fn slots_of(&self, row: &Row) -> &[Slot] {
        let start = row.start as usize;
        &self.slots[start..start + row.len()]
    }

    fn compact(&mut self) {
        let mut slots = Vec::with_capacity(self.used);
        for at in 0..BLOCK {
            let start = slots.len();
            slots.extend_from_slice(self.slots_of(&self.rows[at]));
            self.rows[at].start = u32::try_from(start).expect("invariant: fewer slots than before");
        }
        self.slots = slots;
    }
}

/// The slots of one partition: first the members, with the primary first, then the joining nodes.
#[derive(Clone, Copy, Debug)]
struct Row {
    start: u32,
    members: u8,
    joining: u8,
    /// The node in the first slot if it is the primary, otherwise [`NO_NODE`].
    primary: u16,
    epoch: Epoch,
}

impl Row {
    const EMPTY: Self = Self {
        start: 0,
        members: 0,
        joining: 0,
        primary: NO_NODE,
        epoch: Epoch(0),
    };

    /// Creates the row, and appends its members and joining nodes to `slots`.
    fn of<B, J>(
        row: RowSource<'_, B, J>,
        nodes: &[Arc<Node>],
        slots: &mut Vec<Slot>,
    ) -> Result<Self, ConfigError>
    where
        B: Iterator<Item = RaftId> + Clone,
        J: Iterator<Item = RaftId>,
    {
        let index = |id: RaftId| -> Result<u16, ConfigError> {
            nodes
                .binary_search_by_key(&id, |node| node.raft_id)
                .ok()
                .and_then(|at| u16::try_from(at).ok())
                .ok_or_else(|| ConfigError::new("partition member", id, "a listed node"))
        };
        let narrow = |len: usize| {
            u8::try_from(len).map_err(|_| ConfigError::new("partition members", len, "0 to 255"))
        };
        let start = slots.len();
        for &member in row.primary.iter().chain(row.replicas) {
            slots.push(Slot {
                node: index(member)?,
                in_sync: row.behind.clone().all(|behind| behind != member),
            });
        }
        let members = slots.len() - start;
        for joining in row.joining {
            slots.push(Slot {
                node: index(joining)?,
                in_sync: false,
            });
        }
        Ok(Self {
            start: u32::try_from(start)
                .map_err(|_| ConfigError::new("partition rows", start, "within u32"))?,
            members: narrow(members)?,
            joining: narrow(slots.len() - start - members)?,
            primary: row.primary.map_or(Ok(NO_NODE), index)?,
            epoch: row.epoch,
        })
    }

    const fn has_primary(&self) -> bool {
        self.primary != NO_NODE
    }

    fn len(&self) -> usize {
        usize::from(self.members) + usize::from(self.joining)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    node: u16,
    in_sync: bool,
}

/// The partition and primary of a key, from one snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Location<'a> {
    /// The key's partition.
    pub partition: PartitionId,
    /// The node that serves writes.
    pub primary: &'a Node,
    /// The epoch of the partition, used to fence former primaries.
    pub epoch: Epoch,
    primary_index: u16,
    topology: &'a Topology,
}

impl<'a> Location<'a> {
    /// Returns the index of the primary in [`Topology::nodes`].
    #[must_use]
    #[inline]
    pub const fn primary_index(&self) -> usize {
        self.primary_index as usize
    }

    /// Returns the other members in order of preference. Writes must reach more nodes: see
    /// [`Topology::write_set`].
    pub fn replicas(&self) -> impl Iterator<Item = &'a Node> + use<'a> {
        self.topology.replicas(self.partition)
    }
}

/// The reason why a lookup failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LookupError {
    /// No in-sync member of the partition is up. Waiting for a newer epoch can help.
    #[error("partition {partition} has no primary at epoch {epoch}")]
    NoPrimary {
        /// The partition.
        partition: PartitionId,
        /// The snapshot's epoch.
        epoch: Epoch,
    },
    /// There is no such partition. Retrying cannot help.
    #[error("partition {partition} does not exist, the cluster has {count}")]
    NoSuchPartition {
        /// The requested partition.
        partition: PartitionId,
        /// Number of partitions.
        count: u32,
    },
}

impl Topology {
    /// Builds a snapshot, checking that every row names known nodes.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first invalid row or list.
    pub fn new(mut parts: TopologyParts) -> Result<Self, ConfigError> {
        let rows = core::mem::take(&mut parts.rows);
        let rows = rows.iter().map(|row| RowSource {
            primary: row.primary,
            replicas: &row.replicas,
            behind: row.behind.iter().copied(),
            joining: row.joining.iter().copied(),
            epoch: row.epoch,
        });
        Self::build(parts, rows)
    }

    /// Builds a snapshot with the rows `from`. The rows in `parts` are ignored.
    pub(crate) fn build<'a, B, J>(
        parts: TopologyParts,
        from: impl ExactSizeIterator<Item = RowSource<'a, B, J>>,
    ) -> Result<Self, ConfigError>
    where
        B: Iterator<Item = RaftId> + Clone,
        J: Iterator<Item = RaftId>,
    {
        let count = u32::try_from(from.len())
            .map_err(|_| ConfigError::new("partition_count", from.len(), "within u32"))?;
        let partitioner = Partitioner::new(parts.hash, count)?;
        if parts.nodes.len() >= usize::from(u16::MAX) {
            return Err(ConfigError::new(
                "nodes",
                parts.nodes.len(),
                "fewer than 65535",
            ));
        }
        if !parts.nodes.is_sorted_by(|a, b| a.raft_id < b.raft_id) {
            return Err(ConfigError::new(
                "nodes",
                "unordered list",
                "ascending by internal id",
            ));
        }
        let mut blocks = Vec::with_capacity(from.len().div_ceil(BLOCK));
        let mut from = from.peekable();
        while from.peek().is_some() {
            let mut block = Block::EMPTY;
            for (at, row) in (0..BLOCK).zip(from.by_ref()) {
                block.set(at, row, &parts.nodes)?;
            }
            blocks.push(Arc::new(block));
        }
        let mut by_id: Vec<u16> = (0..parts.nodes.len())
            .map(|at| u16::try_from(at).expect("invariant: node count checked above"))
            .collect();
        by_id.order_by(|&a, &b| {
            parts.nodes[usize::from(a)]
                .id
                .cmp(&parts.nodes[usize::from(b)].id)
        });
        Ok(Self {
            cluster: parts.cluster,
            name: parts.name,
            generation: parts.generation,
            epoch: parts.epoch,
            partitioner,
            replication_factor: parts.replication_factor,
            this: None,
            nodes: parts.nodes,
            by_id,
            blocks,
        })
    }

    /// Returns the snapshot as seen by the member `raft_id`. `is_primary`, `is_replica` and
    /// `node_id` then refer to this member.
    #[must_use]
    pub fn seen_by(mut self, raft_id: RaftId) -> Self {
        self.this = self.index_of(raft_id);
        self
    }

    /// Returns the snapshot with `own` as its hash function, if `own` is the custom hash that the
    /// snapshot names. Otherwise the snapshot is unchanged.
    #[must_use]
    pub fn with_key_hasher(mut self, own: CustomHash) -> Self {
        self.partitioner.supply(own);
        self
    }

    /// Tells whether this snapshot can map keys to partitions. The snapshots of a running node or a
    /// client always can.
    ///
    /// A snapshot that was built from a document or a state with a custom hash needs
    /// [`Self::with_key_hasher`] first. Lookups by partition work without the hash function.
    #[must_use]
    pub fn can_locate(&self) -> bool {
        let custom = self.partitioner.config().algorithm.custom();
        custom.is_none_or(|custom| custom.has_function())
    }

    /// Returns the cluster's identity.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the cluster's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the generation of the cluster: 0, or the Raft log index at which it recovered from a
    /// lost quorum.
    #[must_use]
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the version of this snapshot.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the partitioner, which maps keys to partitions.
    #[must_use]
    pub const fn partitioner(&self) -> &Partitioner {
        &self.partitioner
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn partition_count(&self) -> u32 {
        self.partitioner.count()
    }

    /// Returns the desired number of replicas of each partition, including the primary.
    #[must_use]
    pub const fn replication_factor(&self) -> u32 {
        self.replication_factor
    }

    /// Returns every partition id in order.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> + use<> {
        (0..self.partition_count()).map(PartitionId)
    }

    /// Returns the partition of `key`.
    ///
    /// # Panics
    /// If [`Self::can_locate`] returns false.
    #[must_use]
    #[inline]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.partitioner.partition(key)
    }

    /// Returns the partition, primary and epoch for `key`, all from this snapshot.
    ///
    /// # Errors
    /// [`LookupError::NoPrimary`] while no in-sync member of its partition is up.
    ///
    /// # Panics
    /// If [`Self::can_locate`] returns false.
    #[inline]
    pub fn locate(&self, key: &[u8]) -> Result<Location<'_>, LookupError> {
        self.location(self.partition(key))
    }

    /// Returns the primary and epoch of `partition`.
    ///
    /// # Errors
    /// [`LookupError::NoPrimary`] while no in-sync member is up, [`LookupError::NoSuchPartition`]
    /// beyond the partition count.
    #[inline]
    pub fn location(&self, partition: PartitionId) -> Result<Location<'_>, LookupError> {
        let Some((_, row)) = self.row(partition) else {
            return Err(LookupError::NoSuchPartition {
                partition,
                count: self.partition_count(),
            });
        };
        let Some(primary) = self.primary_of(row) else {
            return Err(LookupError::NoPrimary {
                partition,
                epoch: self.epoch,
            });
        };
        Ok(Location {
            partition,
            primary,
            epoch: row.epoch,
            primary_index: row.primary,
            topology: self,
        })
    }

    /// Returns the primary of `partition`. Returns `None` if the partition has no primary or does
    /// not exist.
    #[must_use]
    pub fn primary(&self, partition: PartitionId) -> Option<&Node> {
        let (_, row) = self.row(partition)?;
        self.primary_of(row)
    }

    /// Returns the other members of `partition` in order of preference, live or not.
    ///
    /// **Do not replicate writes to these nodes: use [`write_set`](Self::write_set).** They do not
    /// include the nodes that are still copying the partition, which would miss the writes.
    #[inline]
    pub fn replicas(&self, partition: PartitionId) -> impl Iterator<Item = &Node> {
        let replicas = self.replica_slots(partition);
        replicas.iter().map(|slot| self.node_at(slot))
    }

    /// Returns all members of `partition`, the primary first.
    pub fn members(&self, partition: PartitionId) -> impl Iterator<Item = &Node> {
        let (members, _) = self.slots(partition);
        members.iter().map(|slot| self.node_at(slot))
    }

    /// Returns the in-sync replica set (ISR) of `partition`: the members that hold every
    /// acknowledged write, best source first.
    #[doc(alias = "isr")]
    pub fn in_sync(&self, partition: PartitionId) -> impl Iterator<Item = &Node> {
        let (members, _) = self.slots(partition);
        let in_sync = members.iter().filter(|slot| slot.in_sync);
        in_sync.map(|slot| self.node_at(slot))
    }

    /// Returns the out-of-sync members of `partition`: those that lack acknowledged writes.
    pub fn behind(&self, partition: PartitionId) -> impl Iterator<Item = &Node> {
        let (members, _) = self.slots(partition);
        let behind = members.iter().filter(|slot| !slot.in_sync);
        behind.map(|slot| self.node_at(slot))
    }

    /// Returns the nodes that are copying `partition` to become members.
    pub fn joining(&self, partition: PartitionId) -> impl Iterator<Item = &Node> {
        let (_, joining) = self.slots(partition);
        joining.iter().map(|slot| self.node_at(slot))
    }

    /// Returns every node that a write of `partition` must reach, the primary first: all members
    /// and joining nodes that are up.
    pub fn write_set(&self, partition: PartitionId) -> impl Iterator<Item = &Node> {
        self.members(partition)
            .chain(self.joining(partition))
            .filter(|node| node.status.is_live())
    }

    /// Returns the epoch of the last ownership change of `partition`.
    ///
    /// # Panics
    /// When the partition does not exist.
    #[must_use]
    pub fn partition_epoch(&self, partition: PartitionId) -> Epoch {
        let row = self.row(partition);
        row.expect("the caller names an existing partition").1.epoch
    }

    /// Returns every member of the cluster, in order of joining.
    #[must_use]
    #[inline]
    pub fn nodes(&self) -> &[Arc<Node>] {
        &self.nodes
    }

    /// Returns the member with the id `id`.
    #[must_use]
    pub fn node(&self, id: &str) -> Option<&Arc<Node>> {
        let found = self
            .by_id
            .binary_search_by(|&at| self.nodes[usize::from(at)].id.as_str().cmp(id));
        found
            .ok()
            .map(|at| &self.nodes[usize::from(self.by_id[at])])
    }

    /// Returns the member with the internal id `raft_id`.
    #[must_use]
    pub fn member(&self, raft_id: RaftId) -> Option<&Arc<Node>> {
        self.index_of(raft_id)
            .map(|at| &self.nodes[usize::from(at)])
    }

    /// Returns the record of the node for which this snapshot was made, `None` on a client.
    #[must_use]
    pub fn this_node(&self) -> Option<&Arc<Node>> {
        self.this.map(|at| &self.nodes[usize::from(at)])
    }

    /// Returns the id of the node for which this snapshot was made, `None` on a client.
    #[must_use]
    pub fn node_id(&self) -> Option<&NodeId> {
        self.this_node().map(|node| &node.id)
    }

    /// Tells whether the node for which this snapshot was made is the primary of `partition`.
    ///
    /// This is no proof of ownership: the snapshot may be outdated. Use an ownership token for
    /// that.
    #[must_use]
    pub fn is_primary(&self, partition: PartitionId) -> bool {
        self.row(partition)
            .is_some_and(|(_, row)| row.has_primary() && Some(row.primary) == self.this)
    }

    /// Tells whether the node for which this snapshot was made is a replica of `partition`.
    #[must_use]
    pub fn is_replica(&self, partition: PartitionId) -> bool {
        let replicas = self.replica_slots(partition);
        replicas.iter().any(|slot| Some(slot.node) == self.this)
    }

    /// Returns the data from which this snapshot can be built again.
    #[must_use]
    pub fn parts(&self) -> TopologyParts {
        let rows = self
            .partitions()
            .map(|partition| self.row_parts(partition))
            .collect();
        TopologyParts {
            cluster: self.cluster,
            name: self.name.clone(),
            generation: self.generation,
            epoch: self.epoch,
            hash: self.partitioner.config(),
            replication_factor: self.replication_factor,
            nodes: self.nodes.clone(),
            rows,
        }
    }

    fn row_parts(&self, partition: PartitionId) -> TopologyRow {
        TopologyRow {
            primary: self.primary(partition).map(|node| node.raft_id),
            replicas: self.replicas(partition).map(|node| node.raft_id).collect(),
            behind: self.behind(partition).map(|node| node.raft_id).collect(),
            joining: self.joining(partition).map(|node| node.raft_id).collect(),
            epoch: self.partition_epoch(partition),
        }
    }

    #[inline]
    fn row(&self, partition: PartitionId) -> Option<(&Block, &Row)> {
        // The last block has unused rows.
        if partition.0 >= self.partition_count() {
            return None;
        }
        let block = self.blocks.get(partition.index() / BLOCK)?;
        Some((block, &block.rows[partition.index() % BLOCK]))
    }

    /// Returns the members and the joining nodes of `partition`. Both are empty if it does not
    /// exist.
    #[inline]
    fn slots(&self, partition: PartitionId) -> (&[Slot], &[Slot]) {
        self.row(partition).map_or((&[], &[]), |(block, row)| {
            block.slots_of(row).split_at(usize::from(row.members))
        })
    }

    /// Returns the members of `partition` except the primary.
    #[inline]
    fn replica_slots(&self, partition: PartitionId) -> &[Slot] {
        let (members, _) = self.slots(partition);
        let has_primary = self
            .row(partition)
            .is_some_and(|(_, row)| row.has_primary());
        &members[usize::from(has_primary)..]
    }

    #[inline]
    fn primary_of(&self, row: &Row) -> Option<&Node> {
        // `NO_NODE` is beyond the end of `nodes`.
        self.nodes.get(usize::from(row.primary)).map(|node| &**node)
    }

    #[inline]
    fn node_at(&self, slot: &Slot) -> &Node {
        &self.nodes[usize::from(slot.node)]
    }

    fn index_of(&self, raft_id: RaftId) -> Option<u16> {
        let at = self
            .nodes
            .binary_search_by_key(&raft_id, |node| node.raft_id)
            .ok()?;
        u16::try_from(at).ok()
    }
}
