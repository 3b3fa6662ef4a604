//! [`Cluster`]: checks that the directories make up one cluster, and decides which log and which
//! records are current.
//!
//! It follows what the release f3c2f78 would do after a restart. Among a quorum of the voters, the
//! most up-to-date log has every committed entry, and its node would win the election and commit
//! the rest. A new primary merges the records of the in-sync replicas by version.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clusterkit_core::id::{ClusterId, PartitionId, RaftId};
use clusterkit_core::partition::Partition;
use clusterkit_core::state::ClusterState;

use crate::format1::{Record, Source, Version};
use crate::frames::SnapshotHeadV1;
use crate::state;

/// A stopped cluster, as of the last entry of its log.
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    pub(crate) head: SnapshotHeadV1,
    pub(crate) state: ClusterState,
    /// The highest term that a node has seen.
    pub(crate) term: u64,
    /// The members whose directories are converted.
    pub(crate) members: BTreeMap<RaftId, Source>,
    /// Whether the nodes are `kv` with records on disk.
    pub(crate) has_records: bool,
}

impl Cluster {
    /// Assembles the cluster from `sources`. `without` names the members whose directories are
    /// lost.
    pub(crate) fn assemble(sources: Vec<Source>, without: &[String]) -> anyhow::Result<Self> {
        let logs = sources
            .iter()
            .filter_map(|source| Some((source, source.log.as_ref()?)));
        let (newest, log) = logs.clone().max_by_key(|(_, log)| log.last()).context(
            "no directory has clusterkit.redb: kv.redb is converted together with the Raft log \
             of its cluster",
        )?;
        let shown = newest.path.display();
        let replayed = log.replay();
        let (head, old) = replayed.with_context(|| format!("cannot replay the log in {shown}"))?;
        let id = newest.cluster().filter(|_| old.cluster().is_some());
        let id = id.with_context(|| format!("{shown} has never been part of a cluster"))?;
        for source in &sources {
            if let Some(other) = source.cluster().filter(|other| *other != id) {
                bail!(
                    "{} belongs to cluster {other}, but {shown} to cluster {id}: convert one \
                     cluster at a time",
                    source.path.display()
                );
            }
        }
        let term = logs.map(|(_, log)| log.term);
        let term = term.fold(head.last.map_or(0, |last| last.term), u64::max);
        let has_records = sources.iter().any(|source| source.kv.is_some());
        let mut cluster = Self {
            id,
            head,
            state: state::upgrade(&old, has_records)?,
            term,
            members: BTreeMap::new(),
            has_records,
        };
        for source in sources {
            cluster.add(source)?;
        }
        cluster.check_missing(without)?;
        cluster.check_quorum()?;
        Ok(cluster)
    }

    fn add(&mut self, source: Source) -> anyhow::Result<()> {
        let shown = source.path.display().to_string();
        let node = match (&source.log, &source.kv) {
            (Some(log), _) => self
                .state
                .nodes()
                .find(|node| node.disk == log.identity.disk),
            (None, kv) => kv.as_ref().and_then(|kv| self.state.node(kv.owner.1)),
        };
        let Some(node) = node else {
            // This is common, because a node of f3c2f78 leaves the cluster when it shuts down.
            eprintln!(
                "warning: {shown} is skipped: its node has left, was replaced or never joined"
            );
            return Ok(());
        };
        let id = node.raft_id;
        let name = &node.id;
        let known = node.incarnation.count;
        if let Some(starts) = source.starts().filter(|starts| *starts < known) {
            bail!(
                "{shown} is an old copy: it has seen {starts} starts of `{name}`, the cluster \
                 {known}. Give the current \
                 directory, or pass `--without {name}`"
            );
        }
        if let Some(kv) = source.kv.as_ref().filter(|kv| kv.owner != (self.id, id)) {
            let (cluster, member) = kv.owner;
            bail!(
                "kv.redb in {shown} belongs to member {member} of cluster {cluster}, expected \
                 member {id} of cluster {}: \
                 move it aside",
                self.id
            );
        }
        if let Some(other) = self.members.insert(id, source) {
            bail!(
                "{} and {shown} both belong to `{name}`: give only the current one",
                other.path.display()
            );
        }
        Ok(())
    }

    fn check_missing(&self, without: &[String]) -> anyhow::Result<()> {
        let missing = self.state.nodes();
        let missing = missing.filter(|node| !self.members.contains_key(&node.raft_id));
        let mut missing: Vec<&str> = missing.map(|node| node.id.as_str()).collect();
        if let Some(name) = without
            .iter()
            .find(|name| !missing.contains(&name.as_str()))
        {
            bail!("--without is `{name}`, must be a member whose directory is not given");
        }
        missing.retain(|name| !without.iter().any(|lost| lost == name));
        ensure!(
            missing.is_empty(),
            "the data directory of {} is missing: give those of all members, or pass `--without \
             NODE` for each that is lost",
            missing.join(", ")
        );
        Ok(())
    }

    /// Checks that the logs of a quorum are present, for each set of voters. A joint configuration
    /// has two sets.
    fn check_quorum(&self) -> anyhow::Result<()> {
        for voters in &self.head.membership.voters {
            let present = voters
                .iter()
                .filter_map(|id| self.members.get(&RaftId(*id)));
            let present = present.filter(|source| source.log.is_some()).count();
            let total = voters.len();
            let quorum = voters.len() / 2 + 1;
            ensure!(
                present >= quorum,
                "the Raft logs of {present} of {total} voters are given, must be at least \
                 {quorum}: committed entries may be \
                 missing"
            );
        }
        Ok(())
    }

    /// Returns the last version and the live records of a partition.
    ///
    /// Replicas that are behind are not merged in: they may hold writes of a deposed primary, and
    /// lack tombstones.
    pub(crate) fn records(
        &self,
        id: PartitionId,
        partition: &Partition,
    ) -> anyhow::Result<(Version, BTreeMap<String, Bytes>)> {
        let file = |node| self.members.get(&node)?.kv.as_ref();
        let mut files: Vec<_> = partition.in_sync().filter_map(file).collect();
        if files.is_empty() && !partition.is_unplaced() {
            let names = partition.in_sync().map(|node| self.state.name_of(node));
            let names = names.collect::<Vec<_>>().join(", ");
            // If an in-sync replica were converted without `kv.redb`, the cluster would serve the
            // partition from it as if nothing were lost.
            ensure!(
                !partition
                    .in_sync()
                    .any(|node| self.members.contains_key(&node)),
                "no in-sync replica of partition {id} ({names}) has kv.redb: restore the file, \
                 or pass `--without NODE`"
            );
            eprintln!(
                "warning: partition {id} has lost its in-sync replicas ({names}): it keeps only \
                 older records, if any"
            );
            files = partition.members().filter_map(file).collect();
        }
        let mut merged: BTreeMap<String, Record> = BTreeMap::new();
        for file in files {
            for (key, record) in file.records(id)? {
                let known = merged.entry(key).or_default();
                if record.0 > known.0 {
                    *known = record;
                }
            }
        }
        let versions = merged.values().map(|(version, _)| *version);
        let last = versions.max().unwrap_or_default();
        ensure!(
            last.epoch <= partition.epoch.0,
            "partition {id} has records of epoch {}, must be at most {}: the Raft logs are older \
             than kv.redb",
            last.epoch,
            partition.epoch
        );
        let live = merged.into_iter();
        let live = live.filter_map(|(key, (_, value))| Some((key, value?)));
        Ok((last, live.collect()))
    }
}
