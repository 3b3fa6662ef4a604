//! Snapshots for backups and restores. `clusterkit-client` runs both, through the endpoints of any node.
//!
//! That node relays each request to the primary of the partition. There, `download` reads snapshots and `upload`
//! receives them, both in the encoding of `format`. `replace` installs one on the ISR. `transfers` keeps the state
//! between two requests, and `fence` stops the application's requests meanwhile.

mod download;
mod fence;
mod format;
mod replace;
pub(crate) mod transfers;
mod upload;

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::{Answerer, PartitionId, RaftId};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::backend::Snapshots;
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use self::replace::Replacement;
use crate::engine::Engine;
use crate::store::Store;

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
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    Empty(bool),
    Chunk(Bytes),
    Done(bool),
}

/// Returns the problem after which a client starts the transfer of `partition` over, at the same node.
fn try_again(partition: PartitionId, reason: impl std::fmt::Display) -> Problem {
    let message = format_args!("partition {partition}: {reason}");
    Problem::new(ProblemCode::StaleRoute, message)
}

fn stopped() -> Problem {
    Problem::new(ProblemCode::ShuttingDown, "the replica has stopped")
}

fn unexpected(response: &Response) -> Problem {
    let message = format_args!("unexpected response: {response:?}");
    Problem::new(ProblemCode::Internal, message)
}

impl<S: Store> Engine<S> {
    /// Ends the transfers that were given up.
    pub(crate) async fn drop_idle_backups(self: &Arc<Self>) {
        let (backups, now) = (&self.backups, self.now());
        self.drop_blocking(backups.downloads.take_idle(now)).await;
        self.drop_blocking(backups.uploads.take_idle(now)).await;
        drop(backups.installations.take_idle(now));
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
        let response = response.map_err(|error| try_again(partition, error))?;
        codec::decode(PROTOCOL, &response).map_err(internal)?
    }

    /// Handles `request` on the application's runtime: a store that hangs must not block the threads of the node.
    async fn handle_backup_request(
        self: &Arc<Self>,
        from: RaftId,
        partition: PartitionId,
        request: Request,
    ) -> Result<Response, Problem> {
        let (engine, (done, response)) = (Arc::clone(self), oneshot::channel());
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
            }
        };
        let handling = Box::pin(handling);
        self.tasks
            .spawn(async move { drop(done.send(handling.await)) });
        response.await.map_err(|_| stopped())?
    }
}

/// Receives the requests of this node's endpoints, and those of other nodes.
pub(crate) struct BackupHandler<S: Store>(pub(crate) Weak<Engine<S>>);

impl<S: Store> BackupHandler<S> {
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
impl<S: Store> Snapshots for BackupHandler<S> {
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
}

#[async_trait]
impl<S: Store> Answerer for BackupHandler<S> {
    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let engine = self.0.upgrade().ok_or_else(|| stopped().message)?;
        engine.node().await;
        let (partition, request) =
            codec::decode(PROTOCOL, &message).map_err(|error| error.to_string())?;
        let response = engine.handle_backup_request(from, partition, request).await;
        let encoded = codec::encode(PROTOCOL, &response);
        encoded.map(Bytes::from).map_err(|error| error.to_string())
    }
}
