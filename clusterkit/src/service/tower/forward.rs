//! Forwards a request of an [`OwnerLayer`] to the owner of its key: directly, or through a relay
//! while the link is broken.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::id::{Incarnation, PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::planted;
use clusterkit_http::api::ProblemCode;
use clusterkit_http::client::HttpError;
use clusterkit_http::headers::UNSEEN;
use clusterkit_http::tower::proxy::{self, Outgoing, Reply};
use clusterkit_http::tower::{ReceivedUri, StreamedBody, WholeBody};
use futures_util::FutureExt as _;
use http::request::Parts;
use http::{HeaderValue, Response};
use http_body_util::Either;
use tokio::time::{sleep, timeout};

use super::classify::{Classified, Sender};
use super::{
    OwnerLayer, RELAY_NAME, RETRY_PAUSE, body, client_address, original_uri, restore_prefix,
};
use crate::node::requests::Attempt;

/// How long a forwarded stream may go on after its owner has changed, or this node has stopped. The
/// owner's last bytes may be on their way.
const STREAM_GRACE: Duration = Duration::from_secs(1);

/// How long a request waits for a reachable owner.
const OWNER_TIMEOUT: Duration = Duration::from_secs(5);

/// The first delay before forwarding is retried.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(5);

/// The number of lease periods without a renewal after which a node stops waiting for forwarded
/// requests.
const CUT_OFF_LEASES: u32 = 3;

/// The value of [`UNSEEN`] for a read whose handler was dropped for a handover.
const INTERRUPTED: &str = "interrupted";

/// A request that this node has not served.
pub(super) struct Unserved {
    pub(super) head: Parts,
    pub(super) body: StreamedBody,
    /// Whether a handover has interrupted the request. The next owner then has as long to respond
    /// as the handover could have waited.
    pub(super) is_repeated: bool,
}

impl OwnerLayer {
    /// Forwards a request to the owner of its key, or refuses it if the sender must find the owner
    /// itself.
    pub(super) async fn forward(
        self: &Arc<Self>,
        request: &Classified,
        mut unserved: Unserved,
    ) -> Response<Either<StreamedBody, WholeBody>> {
        // The connections between nodes use HTTP/1.1, which the application's own gRPC server may
        // not speak.
        if request.sender == Sender::Forwarder || (self.service.is_some() && request.is_grpc) {
            let mut refusal = self.misdirected(request.partition, request.is_grpc);
            if unserved.is_repeated {
                let interrupted = HeaderValue::from_static(INTERRUPTED);
                refusal.headers_mut().insert(UNSEEN, interrupted);
            }
            return refusal.map(Either::Right);
        }
        let waited = self.node.now().saturating_since(request.arrived_at);
        proxy::deduct_timeout(&mut unserved.head, waited);
        let response = self.forward_until_seen(request, unserved).await;
        if request.can_abort {
            return response;
        }
        body::buffer(response).await.unwrap_or_else(|reason| {
            let refusal = self.refuse(false, ProblemCode::OutcomeUnknown, &reason);
            refusal.map(Either::Right)
        })
    }

    fn handover_deadline(&self) -> Duration {
        Duration::from_millis(self.node.inner.view().state.config().handover_deadline_ms)
    }

    /// Returns the process that owns `partition`.
    fn owning_process(&self, partition: PartitionId) -> Option<(RaftId, Incarnation)> {
        self.node.primary(partition).as_deref().map(process_of)
    }

    /// Waits until `process` does not own `partition` any more.
    async fn owner_changed(&self, partition: PartitionId, process: Option<(RaftId, Incarnation)>) {
        let mut epoch = self.node.topology().epoch();
        while self.owning_process(partition) == process {
            epoch = self.node.changed(epoch).await.epoch();
        }
    }

    /// Waits until `process` no longer owns `partition`, or this node has been cut off for so long
    /// that it cannot know the owner.
    async fn rerouted(&self, partition: PartitionId, process: Option<(RaftId, Incarnation)>) {
        let inner = &self.node.inner;
        let begun = self.node.now();
        let wait = inner.settings.timing.leases.wait();
        loop {
            let view = inner.view();
            let since_contact = self
                .node
                .now()
                .saturating_since(inner.ownership.last_contact().max(begun));
            // A stopping node also loses contact with the cluster, but its requests may still
            // finish.
            let mut silence_max = wait * CUT_OFF_LEASES;
            if inner.local.stopping.is_cancelled() {
                silence_max = silence_max.max(self.handover_deadline());
            }
            let is_cut_off = view.state.config().strict_lease && since_contact > silence_max;
            if is_cut_off || self.owning_process(partition) != process {
                return;
            }
            // The loop checks again after a timeout, just as after a change.
            let _ = timeout(wait, self.node.changed(view.topology.epoch())).await;
        }
    }

    /// Waits until a stream that was forwarded to `process` must end. The owner ends the stream
    /// sooner, unless the owner is cut off.
    async fn abandoned(
        self: Arc<Self>,
        partition: PartitionId,
        process: Option<(RaftId, Incarnation)>,
    ) -> &'static str {
        // Most responses end within this pause, and then never need to watch the topology.
        sleep(RETRY_PAUSE).await;
        let stopped = self.node.inner.local.stop.cancelled();
        let reason = tokio::select! {
            () = self.rerouted(partition, process) => "the owner of the key has changed",
            () = stopped => "the forwarding node has stopped",
        };
        sleep(STREAM_GRACE).await;
        reason
    }

    /// Sends a request to the owner of its partition. Retries, with a new owner if there is one, as
    /// long as no handler has seen the request.
    async fn forward_until_seen(
        self: &Arc<Self>,
        &Classified {
            partition,
            sender,
            is_grpc,
            ..
        }: &Classified,
        Unserved {
            mut head,
            body,
            mut is_repeated,
        }: Unserved,
    ) -> Response<Either<StreamedBody, WholeBody>> {
        let is_relay = sender == Sender::RelayUser;
        let refuse = |code, message: &dyn fmt::Display| {
            self.refuse(is_grpc, code, message).map(Either::Right)
        };
        let received = head.extensions.remove().map(|ReceivedUri(uri)| uri);
        let received = received.or_else(|| original_uri(&head).filter(|_| self.keeps_prefix));
        restore_prefix(&mut head, received);
        if is_relay {
            head.headers.insert(&RELAY_NAME, 1.into());
        } else if self.redirects
            && !is_grpc
            && !proxy::can_upgrade(&head)
            && let Some(redirect) = self.redirection(partition, &head)
        {
            return redirect.map(Either::Right);
        }
        let client = client_address(&head);
        let me = self.node.node_id().as_str();
        let mut request = match self.proxy.prepare(head, body, client, me).await {
            Ok(request) => request,
            Err(problem) => return refuse(problem.code, &problem.message),
        };
        let mut deadline = pin!(sleep(OWNER_TIMEOUT));
        let mut backoff = RETRY_PAUSE_MIN;
        let begun = self.node.now();
        let mut attempt = Attempt::begin(&self.node, begun);
        while request.can_retry() {
            let owner = self.node.primary(partition);
            let process = owner.as_deref().map(process_of);
            if let Some(owner) = &owner {
                let id = &owner.id;
                let sent = tokio::select! {
                    biased;
                    sent = self.send(partition, owner, &mut request, is_relay) => sent,
                    () = async { sleep(self.handover_deadline()).await }, if is_repeated => {
                        attempt.end();
                        return refuse(ProblemCode::OutcomeUnknown, &"a handover has ended this \
                            long poll");
                    }
                };
                match sent {
                    Some(Ok(response)) if !response.headers().contains_key(UNSEEN) => {
                        attempt.end();
                        return response.map(|reply| self.relay(reply, partition, process));
                    }
                    Some(Err(error)) if !matches!(error, HttpError::Unreachable { .. }) => {
                        if let Some(problem) = request.failure() {
                            attempt.end();
                            return refuse(problem.code, &problem.message);
                        }
                        attempt.fail(&format_args!("cannot forward to {id}: {error}"));
                        return refuse(ProblemCode::OutcomeUnknown, &error);
                    }
                    Some(Err(error)) => attempt.awaits(format!("cannot forward to {id}: {error}")),
                    Some(Ok(response)) if response.headers()[UNSEEN] == INTERRUPTED => {
                        is_repeated = true;
                        deadline.set(sleep(OWNER_TIMEOUT));
                    }
                    Some(Ok(_)) | None => {
                        attempt.awaits(format!("{id} does not serve partition {partition}"))
                    }
                }
                let awaits_handover = self.node.inner.view().state.handover(partition).is_some()
                    && self.node.now() < begun + self.handover_deadline();
                if awaits_handover || self.owning_process(partition) != process {
                    // Restart the timeout, because the time so far was spent on the previous owner.
                    deadline.set(sleep(OWNER_TIMEOUT));
                }
            } else {
                attempt.awaits(format!("partition {partition} has no primary"));
            }
            if is_relay {
                attempt.end();
                break;
            }
            tokio::select! {
                () = &mut deadline => break,
                () = sleep(backoff) => backoff = (backoff * 2).min(RETRY_PAUSE),
                // The new owner may learn of the change a moment later than this node.
                () = self.owner_changed(partition, process) => backoff = RETRY_PAUSE_MIN,
            }
        }
        match request.failure() {
            Some(problem) => refuse(problem.code, &problem.message),
            None => self.misdirected(partition, is_grpc).map(Either::Right),
        }
    }

    /// Sends `request` to `owner` once. Returns `None` if that node has no address for it.
    async fn send(
        &self,
        partition: PartitionId,
        owner: &Node,
        request: &mut Outgoing,
        is_relay: bool,
    ) -> Option<Result<Response<Reply>, HttpError>> {
        let inner = &self.node.inner;
        let to = owner.raft_id;
        let route = inner.relays.get(to);
        let relay = route.and_then(|relay| inner.view().state.node(relay).cloned());
        let relay = relay.filter(|_| !is_relay);
        planted!(ForwardWithoutRelay => let relay = None);
        planted!(StatusIgnoresRequests => let relay = None);
        let address = self.address_of(relay.as_deref().unwrap_or(owner))?;
        request.set_relayed(relay.is_some());
        let rerouted = async {
            // Most responses arrive within this pause, and then need no subscription to the
            // topology.
            sleep(RETRY_PAUSE).await;
            tokio::select! {
                () = self.rerouted(partition, Some(process_of(owner))) => {}
                () = inner.relays.bypassed(to, route) => {}
            }
        };
        let response = self.proxy.send(address, request, rerouted).await;
        Some(response.inspect_err(|_| inner.relays.suspect(to)))
    }

    /// Returns the body of a response from `process`, and relays an upgraded connection.
    fn relay(
        self: &Arc<Self>,
        reply: Reply,
        partition: PartitionId,
        process: Option<(RaftId, Incarnation)>,
    ) -> Either<StreamedBody, WholeBody> {
        let abandoned = || Arc::clone(self).abandoned(partition, process);
        match reply {
            Reply::Whole(body) => Either::Right(body),
            Reply::Stream(body) => Either::Left(proxy::until(body, abandoned())),
            Reply::Upgrade(tunnel, slot) => {
                let tunnel = tunnel.run().map(move |()| drop(slot));
                self.streams.spawn_tunnel(tunnel, abandoned().map(drop));
                Either::Right(WholeBody::default())
            }
        }
    }
}

fn process_of(node: &Node) -> (RaftId, Incarnation) {
    (node.raft_id, node.incarnation)
}
