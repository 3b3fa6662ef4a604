//! Compares the replicas of a partition at one position, while writes continue.
//!
//! 1. The primary *holds* its followers: they keep appending entries, but apply none for now.
//! 2. The primary takes a canonical snapshot at a position that no follower has passed.
//! 3. Each follower applies entries up to that position, takes its snapshot, and is released. Then
//!    all replicas hash their snapshots.
//!
//! No write waits for a follower's store, so only reads on the followers notice the hold.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::cluster::Node;
use clusterkit::error::describe;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit_http::api::verify::{Comparison, ReplicaDigest};
use clusterkit_http::api::{Problem, ProblemCode};
use futures_util::future::try_join_all;
use xxhash_rust::xxh3::Xxh3;

use super::transfers::Digest;
use super::{Backups, Request, Response, try_again, unexpected};
use crate::partitions::local::LocalPartition;
use crate::position::Position;
use crate::store::{PAGE_BYTES, Snapshot, StoreError};

/// A follower ends a hold by itself after this time: its primary may have failed.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3);

impl Backups {
    /// Starts the comparison `transfer` as the primary, unless it is already running, and waits
    /// briefly for its result.
    pub(super) async fn compare(
        self: &Arc<Self>,
        partition: PartitionId,
        transfer: u64,
    ) -> Result<Option<Comparison>, Problem> {
        let comparisons = &self.comparisons;
        let backups = Arc::clone(self);
        let comparing = async move { backups.compare_replicas(partition, transfer, None).await };
        self.poll_job(comparisons, partition, transfer, comparing)
            .await
    }

    /// Compares this primary with its in-sync followers, or just with the follower `only` if that
    /// is given. The code `Rejected` means that the application's data can never be compared.
    pub(super) async fn compare_replicas(
        &self,
        partition: PartitionId,
        transfer: u64,
        only: Option<RaftId>,
    ) -> Result<Comparison, Problem> {
        self.refuse_during_restore()
            .map_err(|problem| try_again(partition, problem.message))?;
        let (_, applied) = self.catch_up_as_owner(partition).await?;
        let me = self.host.node().node_id();
        let view = self.host.view();
        let record = view.partition(partition);
        let record = record.ok_or_else(|| try_again(partition, "it is not placed"))?;
        let others = only.map_or_else(|| record.members().collect(), |node| vec![node]);
        let (followers, skipped): (Vec<_>, Vec<_>) = others
            .into_iter()
            .filter_map(|node| view.node(node))
            .filter(|node| node.id != *me)
            .partition(|node| {
                only.is_some() || (node.status.is_live() && record.is_applied_on(node.raft_id))
            });
        // A replica may get or lose its mark during the comparison.
        let nodes = Vec::from_iter(followers.iter().map(|follower| follower.raft_id));
        let mut marked = self.survey(partition, &nodes).await?.marked;
        if only.is_some() && !marked.is_empty() {
            // `align` deals with marked replicas after the rollout.
            let skipped = followers.iter().map(|node| node.id.clone()).collect();
            return Ok(Comparison::new(
                partition,
                applied.to_string(),
                Vec::new(),
                skipped,
            ));
        }
        let holding = followers
            .iter()
            .map(|follower| self.request_hold(follower.raft_id, partition, transfer));
        let held = try_join_all(holding).await?;
        let newest = held.into_iter().fold(applied, Position::max);
        let (position, snapshot) = self.open_canonical(partition, newest).await?;
        let theirs = followers.iter().map(async |follower| {
            let digest = self.request_digest(follower.raft_id, partition, transfer, position);
            Ok(ReplicaDigest::new(follower.id.clone(), digest.await?))
        });
        let (own, mut replicas) =
            tokio::try_join!(self.hash(partition, snapshot), try_join_all(theirs))?;
        replicas.insert(0, ReplicaDigest::new(me.clone(), own));
        let mut skipped = Vec::from_iter(skipped.iter().map(|node| node.id.clone()));
        if replicas
            .iter()
            .any(|replica| replica.digest != replicas[0].digest)
        {
            marked.extend(self.survey(partition, &nodes).await?.marked);
            // `align` is going to replace the marked replicas that match no unmarked replica.
            let is_marked = |replica: &ReplicaDigest| {
                let mut marked = marked.iter().filter_map(|node| view.node(*node));
                marked.any(|node| node.id == replica.node)
            };
            let mut unmarked = Vec::from_iter(
                replicas
                    .iter()
                    .filter(|replica| !is_marked(replica))
                    .map(|replica| replica.digest.clone()),
            );
            // If all are marked, the primary counts as unmarked.
            if unmarked.is_empty() {
                unmarked.push(replicas[0].digest.clone());
            }
            let drifted = replicas.extract_if(.., |replica| {
                replica.digest.is_some() && !unmarked.contains(&replica.digest)
            });
            skipped.extend(drifted.map(|replica| replica.node));
        }
        for follower in followers {
            let differing = replicas.iter().position(|replica| {
                replica.node == follower.id
                    && replica.digest.is_some()
                    && replica.digest != replicas[0].digest
            });
            if let Some(index) = differing
                && self
                    .has_other_build(partition, follower)
                    .await
                    .map_err(|error| try_again(partition, error))?
            {
                skipped.push(replicas.remove(index).node);
            }
        }
        Ok(Comparison::new(
            partition,
            position.to_string(),
            replicas,
            skipped,
        ))
    }

    pub(super) fn has_state_in_memory(&self) -> bool {
        let mut used = self.machine.used();
        used.any(|(_, state)| state.store.internals().rollback().is_some())
    }

    /// Returns whether `follower` hashes in-memory states differently from this build, so that its
    /// digest is not comparable.
    async fn has_other_build(
        &self,
        partition: PartitionId,
        follower: &Node,
    ) -> Result<bool, StoreError> {
        if !self.has_state_in_memory() {
            return Ok(false);
        }
        let _slot = self.replication.fetch_slot().await?;
        let pages = self
            .replication
            .fetch_pages(follower.raft_id, partition, None, true)
            .await?
            .pages;
        if self
            .host
            .view()
            .node(follower.raft_id)
            .is_none_or(|node| node.incarnation != follower.incarnation)
        {
            return Err("a replica has restarted".into());
        }
        self.machine
            .call_store(move |machine| Ok(!machine.hashes_alike(&pages)))
            .await
    }

    async fn request_hold(
        &self,
        follower: RaftId,
        partition: PartitionId,
        transfer: u64,
    ) -> Result<Position, Problem> {
        match self
            .send_backup_request(follower, partition, Request::Hold { transfer })
            .await?
        {
            Response::Held(applied) => Ok(applied),
            other => Err(unexpected(&other)),
        }
    }

    async fn request_digest(
        &self,
        follower: RaftId,
        partition: PartitionId,
        transfer: u64,
        position: Position,
    ) -> Result<Digest, Problem> {
        loop {
            let request = Request::Digest {
                transfer,
                position,
                ignores_order: true,
            };
            let response = self.send_backup_request(follower, partition, request).await;
            // Only this node's build may decide that the data can never be compared, so a
            // follower's rejection is treated as temporary.
            let is_rejected = |problem: &Problem| problem.code == ProblemCode::Rejected;
            match response.map_err(|problem| {
                if is_rejected(&problem) {
                    try_again(partition, problem.message)
                } else {
                    problem
                }
            })? {
                Response::Done(false) => {}
                Response::Digest(digest) => return Ok(digest),
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Stops applying entries, as a follower. Returns the applied position.
    pub(super) fn hold(
        self: &Arc<Self>,
        partition: PartitionId,
        transfer: u64,
    ) -> Result<Position, Problem> {
        let held = self.partitions.update(partition, |local| {
            let applied = local.replica.applied();
            // The later comparison wins. Otherwise each failed attempt would leave a hold that
            // fails the next one.
            local.hold_at(transfer, applied.seq);
            applied
        });
        let applied = held.ok_or_else(|| try_again(partition, "it is not placed"))?;
        let backups = Arc::clone(self);
        self.host.tasks.spawn(async move {
            tokio::time::sleep(HOLD_TIMEOUT).await;
            backups.move_hold(partition, transfer, None);
        });
        Ok(applied)
    }

    /// Lets the follower apply the entries up to `seq` under the hold of `transfer`. If `seq` is
    /// `None`, ends the hold.
    pub(super) fn move_hold(&self, partition: PartitionId, transfer: u64, seq: Option<u64>) {
        self.partitions
            .update(partition, |local| local.move_hold(transfer, seq));
    }

    /// Starts to hash this follower's replica at `position`, unless that is already running, and
    /// waits briefly for the result.
    pub(super) async fn digest(
        self: &Arc<Self>,
        partition: PartitionId,
        transfer: u64,
        position: Position,
    ) -> Result<Option<Digest>, Problem> {
        let backups = Arc::clone(self);
        let hashing = async move {
            if backups.machine.is_damaged(partition) {
                backups.move_hold(partition, transfer, None);
                return Ok(None);
            }
            backups.move_hold(partition, transfer, Some(position.seq));
            let opened = backups.open_canonical(partition, position).await;
            backups.move_hold(partition, transfer, None);
            match opened? {
                (found, snapshot) if found == position => backups.hash(partition, snapshot).await,
                _ => Err(try_again(partition, "a replica has passed the position")),
            }
        };
        self.poll_job(&self.digests, partition, transfer, hashing)
            .await
    }

    /// Takes a canonical snapshot as soon as `oldest` is applied, and returns it with its position.
    async fn open_canonical(
        &self,
        partition: PartitionId,
        oldest: Position,
    ) -> Result<(Position, Box<dyn Snapshot>), Problem> {
        let is_ready = |local: &LocalPartition| {
            local.condition().may_be_compared()
                && local.replica.is_assigned()
                && local.replica.applied() >= oldest
        };
        let shared = self.partitions.share_data_if(partition, &is_ready).await;
        let shared = shared.map_err(|error| try_again(partition, error))?;
        let taking = self
            .partitions
            .with_data(partition, shared, move |machine, position| {
                Some((position, machine.canonical_snapshot(partition)?))
            });
        let taken = taking
            .await
            .map_err(|error| try_again(partition, describe(&*error)))?;
        taken.flatten().ok_or_else(|| {
            let message = "the application's data cannot be compared: `Store::canonical_snapshot` \
                           or `State::canonical` returns `None`";
            Problem::new(ProblemCode::Rejected, message)
        })
    }

    async fn hash(
        &self,
        partition: PartitionId,
        mut snapshot: Box<dyn Snapshot>,
    ) -> Result<Digest, Problem> {
        let mut hasher = Box::new(Xxh3::new());
        // Make one store call for each page, so that neither a shutdown nor the watchdog has to
        // wait for all pages.
        loop {
            let reading = self.machine.call_store(move |_| {
                let page = snapshot.next_page(PAGE_BYTES)?;
                page.iter().for_each(|bytes| hasher.update(bytes));
                Ok((hasher, page.map(|_| snapshot)))
            });
            match reading.await {
                Ok((hashed, Some(rest))) => (hasher, snapshot) = (hashed, rest),
                Ok((hashed, None)) => return Ok(Some(format!("{:032x}", hashed.digest128()))),
                Err(_) if self.machine.is_damaged(partition) => return Ok(None),
                Err(error) => return Err(self.store_problem(partition, &error)),
            }
        }
    }
}
