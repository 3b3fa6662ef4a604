//! Snapshots for backups and restores. `clusterkit-client` runs both, through the endpoints of any
//! node.
//!
//! That node relays each request to the primary of the partition. There, `download` reads snapshots
//! and `upload` receives them, both in the encoding of `machine::format`. `split` divides a
//! snapshot among more partitions, and `replace` installs a snapshot on the ISR. `transfers` keeps
//! the state between two requests, and `fence` stops the application's requests during a restore.
//! `compare` verifies replicas, and `align` makes them equal after an upgrade of the application.
//! `verdict` compares a follower whose results differ from its primary's, and `refusals` stops the
//! calls that keep making replicas differ.
//!
//! [`Backups`] owns the transfers and jobs in progress, and has messages of its own. It reads and
//! replaces replicas through `Partitions`, and uses `Replication` only to fetch a snapshot.

mod align;
mod compare;
mod download;
mod fence;
mod refusals;
mod replace;
mod scrub;
mod split;
mod transfers;
mod upload;
mod verdict;

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit::internal::Snapshots;
use clusterkit::options::Answerer;
use clusterkit_base::codec;
use clusterkit_http::api::verify::Comparison;
use clusterkit_http::api::{Problem, ProblemCode};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

use self::replace::Replacement;
use self::transfers::{Digest, Download, Job, Transfers, Upload, Verdict, stopped};
use crate::host::Host;
use crate::machine::Machine;
use crate::machine::divergence::OpName;
use crate::machine::format::{PageDecoder, Split};
use crate::partitions::Partitions;
use crate::position::Position;
use crate::replication::Replication;

/// The name under which members exchange these messages. Builds without backups refuse it.
pub(crate) const PROTOCOL: &str = "replica-backup-1";

/// The timeout of one request to another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    IsEmpty,
    Download {
        transfer: u64,
        offset: u64,
    },
    Upload {
        run: u64,
        transfer: u64,
        offset: u64,
        chunk: Bytes,
    },
    /// The primary asks a follower to fetch and install its snapshot, and repeats that until it is
    /// done.
    Replace(Replacement),
    /// Checks a chunk of a snapshot. This request is always handled locally, and never sent to
    /// another node.
    Check {
        transfer: u64,
        offset: u64,
        chunk: Bytes,
    },
    Compare {
        transfer: u64,
    },
    /// The primary asks a follower to stop applying entries.
    Hold {
        transfer: u64,
    },
    /// The primary asks a follower for its digest at `position`, and repeats that until it is done.
    Digest {
        transfer: u64,
        position: Position,
        /// False if the sender runs release 0.1.6, which hashes in-memory states differently.
        #[serde(default)]
        ignores_order: bool,
    },
    /// A follower asks its primary to compare their states, and repeats the request until that is
    /// done. `operation` is the suspected cause of the mismatch.
    Verdict {
        transfer: u64,
        operation: Option<OpName>,
    },
    /// The primary tells a follower that the scrub has found a difference in the follower's
    /// replica.
    Suspect,
    /// Asks whether a replica has a drift mark, and whether its build is one that writes the entry
    /// `sample`.
    Drift {
        sample: Option<Bytes>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    Empty(bool),
    Chunk(Bytes),
    Done(bool),
    Compared(Option<Comparison>),
    Verdict(Option<Verdict>),
    Held(Position),
    Digest(Digest),
    Drift {
        is_marked: bool,
        writes_sample: bool,
    },
}

/// Returns the problem after which a client starts the transfer of `partition` over, at the same
/// node.
fn try_again(partition: PartitionId, reason: impl std::fmt::Display) -> Problem {
    let message = format_args!("partition {partition}: {reason}");
    Problem::new(ProblemCode::StaleRoute, message)
}

fn unexpected(response: &Response) -> Problem {
    let message = format_args!("unexpected response: {response:?}");
    Problem::new(ProblemCode::Internal, message)
}

pub(crate) struct Backups {
    machine: Arc<Machine>,
    host: Arc<Host>,
    partitions: Arc<Partitions>,
    replication: Arc<Replication>,
    downloads: Transfers<u64, Download>,
    uploads: Transfers<u64, Upload>,
    /// The snapshots that this node installs as a follower.
    installations: Transfers<Position, Job<()>>,
    /// The snapshots whose first page is to be checked, each with the number of bytes that have
    /// arrived.
    checks: Transfers<u64, (u64, Option<Split>, PageDecoder)>,
    /// The comparisons that this node runs as a primary, and its parts in comparisons as a
    /// follower.
    comparisons: Transfers<u64, Job<Comparison>>,
    digests: Transfers<u64, Job<Digest>>,
    verdicts: Transfers<u64, Job<Verdict>>,
    /// An id that changes with the build of the application.
    build: String,
    /// Notifies running jobs of an unfinished restore.
    restore_seen: Notify,
}

impl Backups {
    pub(crate) fn new(
        machine: &Arc<Machine>,
        host: &Arc<Host>,
        partitions: &Arc<Partitions>,
        replication: &Arc<Replication>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: Arc::clone(machine),
            host: Arc::clone(host),
            partitions: Arc::clone(partitions),
            replication: Arc::clone(replication),
            downloads: Transfers::default(),
            uploads: Transfers::default(),
            installations: Transfers::default(),
            checks: Transfers::default(),
            comparisons: Transfers::default(),
            digests: Transfers::default(),
            verdicts: Transfers::default(),
            build: machine.build_id(Host::executable_stamp()),
            restore_seen: Notify::default(),
        })
    }

    fn spawn_job<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Problem>> + Send + 'static,
    ) -> Job<T> {
        let (done, result) = oneshot::channel();
        self.host
            .tasks
            .spawn(async move { drop(done.send(work.await)) });
        Job(result)
    }

    /// Waits briefly for the result of the job with this partition and id. Starts `work` if there
    /// is no such job.
    async fn poll_job<Id: Copy + Ord, T: Send + 'static>(
        &self,
        jobs: &Transfers<Id, Job<T>>,
        partition: PartitionId,
        id: Id,
        work: impl Future<Output = Result<T, Problem>> + Send + 'static,
    ) -> Result<Option<T>, Problem> {
        let known = jobs.take(partition, id);
        let mut job = known.unwrap_or_else(|| self.spawn_job(work));
        let result = job.poll().await?;
        if result.is_none() {
            jobs.keep(partition, id, job, self.host.now());
        }
        Ok(result)
    }

    /// Drops the transfers that the other side has abandoned.
    pub(crate) async fn drop_idle_backups(&self) {
        let machine = &self.machine;
        let now = self.host.now();
        machine.drop_blocking(self.downloads.take_idle(now)).await;
        machine.drop_blocking(self.uploads.take_idle(now)).await;
        drop(self.installations.take_idle(now));
        drop(self.checks.take_idle(now));
        drop(self.comparisons.take_idle(now));
        drop(self.digests.take_idle(now));
        drop(self.verdicts.take_idle(now));
    }

    /// Sends `request` about `partition` to the member `to`.
    async fn send_backup_request(
        &self,
        to: RaftId,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, Problem> {
        let internal = |error| Problem::new(ProblemCode::Internal, error);
        let message = codec::encode(PROTOCOL, &(partition, request)).map_err(internal)?;
        let node = self.host.node();
        let response = node
            .ask_or_relay(to, PROTOCOL, message.into(), REQUEST_TIMEOUT)
            .await;
        let response = response.map_err(|error| {
            let name = self.host.view().name_of(to);
            try_again(partition, format_args!("{name}: {error}"))
        })?;
        codec::decode_own(PROTOCOL, &response).map_err(internal)?
    }

    /// Handles `request` on the application's runtime: a store that hangs must not block the
    /// threads of the node.
    async fn handle_backup_request(
        self: &Arc<Self>,
        from: RaftId,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, Problem> {
        let backups = Arc::clone(self);
        let handling = async move {
            match request {
                Request::IsEmpty => backups.is_empty(partition).await.map(Response::Empty),
                Request::Download { transfer, offset } => {
                    let chunk = backups.download(partition, transfer, offset);
                    chunk.await.map(Response::Chunk)
                }
                Request::Upload {
                    run,
                    transfer,
                    offset,
                    chunk,
                } => {
                    let is_done = backups.upload(partition, run, transfer, offset, chunk);
                    is_done.await.map(Response::Done)
                }
                Request::Replace(replacement) => {
                    let is_done = backups.follow_replacement(from, partition, replacement);
                    is_done.await.map(Response::Done)
                }
                Request::Check {
                    transfer,
                    offset,
                    chunk,
                } => {
                    let is_done = backups.check_first_page(partition, transfer, offset, chunk);
                    is_done.await.map(Response::Done)
                }
                Request::Compare { transfer } => backups
                    .compare(partition, transfer)
                    .await
                    .map(Response::Compared),
                Request::Drift { sample } => Ok(Response::Drift {
                    is_marked: backups.machine.drift.get(partition).is_some(),
                    writes_sample: sample.is_some_and(|entry| backups.machine.could_write(&entry)),
                }),
                Request::Hold { transfer } => backups.hold(partition, transfer).map(Response::Held),
                Request::Verdict {
                    transfer,
                    operation,
                } => {
                    let verdict = backups.verdict(from, partition, transfer, operation);
                    verdict.await.map(Response::Verdict)
                }
                Request::Suspect => {
                    backups
                        .partitions
                        .update(partition, |local| local.replica.suspect_after_scrub());
                    Ok(Response::Done(true))
                }
                Request::Digest {
                    ignores_order: false,
                    ..
                } if backups.has_state_in_memory() => {
                    let message = "this node and release 0.1.6 hash a `State` in different ways: \
                                   finish the upgrade";
                    Err(Problem::new(ProblemCode::Rejected, message))
                }
                Request::Digest {
                    transfer, position, ..
                } => {
                    let digest = backups.digest(partition, transfer, position).await?;
                    Ok(digest.map_or(Response::Done(false), Response::Digest))
                }
            }
        };
        self.spawn_job(Box::pin(handling)).result().await
    }
}

/// Receives the requests from this node's endpoints and from other nodes.
pub(crate) struct BackupHandler(pub(crate) Weak<Backups>);

impl BackupHandler {
    /// Waits for the start of the node. Also returns its id, if the cluster knows this process.
    async fn started(&self) -> Result<(Arc<Backups>, Option<RaftId>), Problem> {
        let backups = self.0.upgrade().ok_or_else(stopped)?;
        backups.host.started().await;
        let me = backups.host.view().me();
        Ok((backups, me))
    }

    async fn on_primary(
        &self,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, Problem> {
        let (backups, me) = self.started().await?;
        match backups.host.primary(partition) {
            None => Err(try_again(partition, "it has no primary")),
            Some(primary) if Some(primary) == me => {
                let handling = backups.handle_backup_request(primary, partition, request);
                handling.await
            }
            Some(primary) => {
                let sending = backups.send_backup_request(primary, partition, request);
                sending.await
            }
        }
    }
}

#[async_trait]
impl Snapshots for BackupHandler {
    async fn is_empty(&self, partition: PartitionId) -> Result<bool, Problem> {
        match self.on_primary(partition, Request::IsEmpty).await? {
            Response::Empty(is_empty) => Ok(is_empty),
            other => Err(unexpected(&other)),
        }
    }

    async fn download(
        &self,
        partition: PartitionId,
        transfer: u64,
        offset: u64,
    ) -> Result<Bytes, Problem> {
        let request = Request::Download { transfer, offset };
        match self.on_primary(partition, request).await? {
            Response::Chunk(chunk) => Ok(chunk),
            other => Err(unexpected(&other)),
        }
    }

    async fn upload(
        &self,
        partition: PartitionId,
        run: u64,
        transfer: u64,
        offset: u64,
        chunk: Bytes,
    ) -> Result<bool, Problem> {
        let request = Request::Upload {
            run,
            transfer,
            offset,
            chunk,
        };
        match self.on_primary(partition, request).await? {
            Response::Done(is_done) => Ok(is_done),
            other => Err(unexpected(&other)),
        }
    }

    async fn check(
        &self,
        partition: PartitionId,
        transfer: u64,
        offset: u64,
        chunk: Bytes,
    ) -> Result<bool, Problem> {
        let (backups, me) = self.started().await?;
        let me = me.ok_or_else(|| try_again(partition, "this node is starting"))?;
        let request = Request::Check {
            transfer,
            offset,
            chunk,
        };
        match backups
            .handle_backup_request(me, partition, request)
            .await?
        {
            Response::Done(is_done) => Ok(is_done),
            other => Err(unexpected(&other)),
        }
    }

    async fn compare(
        &self,
        partition: PartitionId,
        transfer: u64,
    ) -> Result<Option<Comparison>, Problem> {
        match self
            .on_primary(partition, Request::Compare { transfer })
            .await?
        {
            Response::Compared(comparison) => Ok(comparison),
            other => Err(unexpected(&other)),
        }
    }
}

#[async_trait]
impl Answerer for BackupHandler {
    fn accepts_relayed(&self) -> bool {
        true
    }

    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let backups = self.0.upgrade().ok_or_else(|| stopped().message)?;
        backups.host.started().await;
        let (partition, request) =
            codec::decode_own(PROTOCOL, &message).map_err(|error| error.to_string())?;
        let response = backups
            .handle_backup_request(from, partition, request)
            .await;
        let encoded = codec::encode(PROTOCOL, &response);
        encoded.map(Bytes::from).map_err(|error| error.to_string())
    }
}
