//! Snapshots for backups and restores. `clusterkit-client` runs both, through the endpoints of any node.
//!
//! That node relays each request to the primary of the partition. There, `download` reads snapshots and `upload`
//! receives them, both in the encoding of `format`. `split` divides one among more partitions, and `replace` installs
//! one on the ISR. `transfers` keeps the state
//! between two requests, and `fence` stops the application's requests meanwhile. `compare` verifies replicas.

mod compare;
mod download;
mod fence;
mod format;
mod replace;
mod split;
pub(crate) mod transfers;
mod upload;

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::{Answerer, PartitionId, RaftId};
use clusterkit_http::api::verify::Comparison;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::backend::Snapshots;
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use self::replace::Replacement;
use self::transfers::{Digest, Job, Transfers, stopped};
use crate::engine::Engine;
use crate::position::Position;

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
    /// The primary asks a follower to fetch and install its snapshot, and repeats that until it is done.
    Replace(Replacement),
    /// Never leaves its node.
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
    },
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    Empty(bool),
    Chunk(Bytes),
    Done(bool),
    Compared(Option<Comparison>),
    Held(Position),
    Digest(Digest),
}

/// Returns the problem after which a client starts the transfer of `partition` over, at the same node.
fn try_again(partition: PartitionId, reason: impl std::fmt::Display) -> Problem {
    let message = format_args!("partition {partition}: {reason}");
    Problem::new(ProblemCode::StaleRoute, message)
}

fn unexpected(response: &Response) -> Problem {
    let message = format_args!("unexpected response: {response:?}");
    Problem::new(ProblemCode::Internal, message)
}

impl Engine {
    fn spawn_job<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Problem>> + Send + 'static,
    ) -> Job<T> {
        let (done, result) = oneshot::channel();
        self.tasks.spawn(async move { drop(done.send(work.await)) });
        Job(result)
    }

    /// Waits a moment for the result of the job with this partition and id. Starts `work` if there is none.
    async fn poll_job<Id: Copy + Ord, T: Send + 'static>(
        &self,
        jobs: &Transfers<Id, Job<T>>,
        (partition, id): (PartitionId, Id),
        work: impl Future<Output = Result<T, Problem>> + Send + 'static,
    ) -> Result<Option<T>, Problem> {
        let known = jobs.take(partition, id);
        let mut job = known.unwrap_or_else(|| self.spawn_job(work));
        let result = job.poll().await?;
        if result.is_none() {
            jobs.keep(partition, id, job, self.now());
        }
        Ok(result)
    }

    /// Ends the transfers that were given up.
    pub(crate) async fn drop_idle_backups(self: &Arc<Self>) {
        let (backups, now) = (&self.backups, self.now());
        self.drop_blocking(backups.downloads.take_idle(now)).await;
        self.drop_blocking(backups.uploads.take_idle(now)).await;
        drop(backups.installations.take_idle(now));
        drop(backups.checks.take_idle(now));
        drop(backups.comparisons.take_idle(now));
        drop(backups.digests.take_idle(now));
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
        let node = self.running();
        let response = node
            .ask(to, PROTOCOL, message.into(), REQUEST_TIMEOUT)
            .await;
        let response = response.map_err(|error| {
            let name = node.log_view().state.name_of(to);
            try_again(partition, format_args!("{name}: {error}"))
        })?;
        codec::decode_own(PROTOCOL, &response).map_err(internal)?
    }

    /// Handles `request` on the application's runtime: a store that hangs must not block the threads of the node.
    async fn handle_backup_request(
        self: &Arc<Self>,
        from: RaftId,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, Problem> {
        let engine = Arc::clone(self);
        let handling = async move {
            match request {
                Request::IsEmpty => engine.is_empty(partition).await.map(Response::Empty),
                Request::Download { transfer, offset } => {
                    let chunk = engine.download(partition, transfer, offset);
                    chunk.await.map(Response::Chunk)
                }
                Request::Upload {
                    run,
                    transfer,
                    offset,
                    chunk,
                } => {
                    let is_done = engine.upload(partition, run, transfer, offset, chunk);
                    is_done.await.map(Response::Done)
                }
                Request::Replace(replacement) => {
                    let is_done = engine.follow_replacement(from, partition, replacement);
                    is_done.await.map(Response::Done)
                }
                Request::Check {
                    transfer,
                    offset,
                    chunk,
                } => {
                    let is_done = engine.check_first_page(partition, transfer, offset, chunk);
                    is_done.await.map(Response::Done)
                }
                Request::Compare { transfer } => engine
                    .compare(partition, transfer)
                    .await
                    .map(Response::Compared),
                Request::Hold { transfer } => engine.hold(partition, transfer).map(Response::Held),
                Request::Digest { transfer, position } => {
                    let digest = engine.digest(partition, transfer, position).await?;
                    Ok(digest.map_or(Response::Done(false), Response::Digest))
                }
            }
        };
        self.spawn_job(Box::pin(handling)).result().await
    }
}

/// Receives the requests of this node's endpoints, and those of other nodes.
pub(crate) struct BackupHandler(pub(crate) Weak<Engine>);

impl BackupHandler {
    async fn on_primary(
        &self,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, Problem> {
        let engine = self.0.upgrade().ok_or_else(stopped)?;
        let me = engine.member_in(&engine.node().await.log_view());
        match engine.primary(partition) {
            None => Err(try_again(partition, "it has no primary")),
            Some(primary) if Some(primary) == me => {
                let handling = engine.handle_backup_request(primary, partition, request);
                handling.await
            }
            Some(primary) => {
                let sending = engine.send_backup_request(primary, partition, request);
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
        let engine = self.0.upgrade().ok_or_else(stopped)?;
        let me = engine.member_in(&engine.node().await.log_view());
        let me = me.ok_or_else(|| try_again(partition, "this node is starting"))?;
        let request = Request::Check {
            transfer,
            offset,
            chunk,
        };
        match engine.handle_backup_request(me, partition, request).await? {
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
    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let engine = self.0.upgrade().ok_or_else(|| stopped().message)?;
        engine.node().await;
        let (partition, request) =
            codec::decode_own(PROTOCOL, &message).map_err(|error| error.to_string())?;
        let response = engine.handle_backup_request(from, partition, request).await;
        let encoded = codec::encode(PROTOCOL, &response);
        encoded.map(Bytes::from).map_err(|error| error.to_string())
    }
}
