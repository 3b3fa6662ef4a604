//! [`Server`]: a [`Store`] behind etcd's gRPC calls `Txn` and `Watch`, with the ways in which these
//! fail.

use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::net::BoxStream;
use clusterkit_sim::Rng;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::watch;
use tonic::server::{Grpc, StreamingService, UnaryService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::messages::{TxnRequest, TxnResponse, WatchRequest, WatchResponse};
use super::store::Store;

/// The longest time until a transaction is committed.
const COMMIT_MAX: Duration = Duration::from_millis(3);

/// One etcd cluster. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Server {
    state: Arc<Mutex<State>>,
    /// Wakes the watches.
    changed: watch::Sender<()>,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) store: Store,
    /// Whether etcd has raised the alarm `NOSPACE`.
    pub(super) is_full: bool,
    pub(super) is_leaderless: bool,
    /// How many transactions in a thousand time out. They are committed at once, later, or never.
    pub(super) timeouts_permille: u32,
    /// The transactions that have timed out, and are still to be committed.
    late: Vec<TxnRequest>,
    rng: Rng,
}

impl Server {
    pub(super) fn new(store: Store, rng: Rng) -> Self {
        let state = State {
            store,
            is_full: false,
            is_leaderless: false,
            timeouts_permille: 0,
            late: Vec::new(),
            rng,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            changed: watch::Sender::new(()),
        }
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    pub(super) fn backup(&self) -> Store {
        self.lock().store.clone()
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.lock());
        self.changed.send_replace(());
        result
    }

    /// Commits the transactions that have timed out.
    pub(super) fn commit_late(&self) {
        self.change(|state| {
            for txn in std::mem::take(&mut state.late) {
                state.store.txn(&txn);
            }
        });
    }

    /// Serves one connection until it ends.
    pub(super) async fn serve(self, stream: BoxStream) {
        let respond = hyper::service::service_fn(|request: hyper::Request<Incoming>| {
            let server = self.clone();
            async move {
                Ok::<_, !>(match request.uri().path() {
                    "/etcdserverpb.KV/Txn" => {
                        Grpc::new(ProstCodec::default())
                            .unary(server, request)
                            .await
                    }
                    "/etcdserverpb.Watch/Watch" => {
                        Grpc::new(ProstCodec::default())
                            .streaming(server, request)
                            .await
                    }
                    path => Status::unimplemented(path).into_http(),
                })
            }
        });
        let mut builder = Builder::new(TokioExecutor::new());
        // A `date` header with the real time would change the size of responses.
        builder.auto_date_header(false);
        // The client sees how the connection has ended.
        let _ = builder
            .serve_connection(TokioIo::new(stream), respond)
            .await;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn check_leader(&self) -> Result<(), Status> {
        if self.is_leaderless {
            Err(Status::unavailable("etcdserver: no leader"))
        } else {
            Ok(())
        }
    }

    fn txn(&mut self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.check_leader()?;
        let mut operations = txn.success.iter().chain(&txn.failure);
        if self.is_full && operations.any(|operation| operation.put.is_some()) {
            let message = "etcdserver: mvcc: database space exceeded";
            return Err(Status::resource_exhausted(message));
        }
        if !self.rng.chance(self.timeouts_permille) {
            return Ok(self.store.txn(&txn));
        }
        match self.rng.below(3) {
            0 => drop(self.store.txn(&txn)),
            1 => self.late.push(txn),
            _ => {}
        }
        Err(Status::unavailable("etcdserver: request timed out"))
    }
}

impl UnaryService<TxnRequest> for Server {
    type Response = TxnResponse;
    type Future = BoxFuture<'static, Result<Response<TxnResponse>, Status>>;

    fn call(&mut self, request: Request<TxnRequest>) -> Self::Future {
        let server = self.clone();
        let takes = self.lock().rng.duration(Duration::ZERO..=COMMIT_MAX);
        let commit =
            move |()| server.change(|state| state.txn(request.into_inner()).map(Response::new));
        tokio::time::sleep(takes).map(commit).boxed()
    }
}

impl StreamingService<WatchRequest> for Server {
    type Response = WatchResponse;
    type ResponseStream = stream::BoxStream<'static, Result<WatchResponse, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    /// Serves the first watch of a stream.
    fn call(&mut self, request: Request<Streaming<WatchRequest>>) -> Self::Future {
        let server = self.clone();
        let mut requests = request.into_inner();
        Box::pin(async move {
            let watch = requests
                .message()
                .await?
                .and_then(|message| message.create_request);
            let watch =
                watch.ok_or_else(|| Status::unimplemented("only the creation of a watch"))?;
            server.lock().check_leader()?;
            let header = server.lock().store.header();
            let created = WatchResponse {
                header: Some(header),
                created: true,
                ..WatchResponse::default()
            };
            let from = match watch.start_revision {
                0 => header.revision + 1,
                revision => revision,
            };
            // The stream of requests must stay open.
            let watching = (server.changed.subscribe(), server, watch, requests);
            let changes =
                stream::try_unfold((watching, from), |(mut watching, mut from)| async move {
                    let (changed, server, watch, _) = &mut watching;
                    loop {
                        server.lock().check_leader()?;
                        let response = server.lock().store.changes(watch, from);
                        from = from.max(response.header.map_or(0, |header| header.revision + 1));
                        if response.canceled || !response.events.is_empty() {
                            return Ok(Some((response, (watching, from))));
                        }
                        // This cannot fail, because the server holds the sender.
                        let _ = changed.changed().await;
                    }
                });
            Ok(Response::new(
                stream::once(ready(Ok(created))).chain(changes).boxed(),
            ))
        })
    }
}
