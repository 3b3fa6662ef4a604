//! [`MemberHandle`]: how other tasks reach core's `Member`, which the task in `driver/mod.rs` owns.

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use arc_swap::ArcSwapOption;
use clusterkit_core::detector::LocalHealth;
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::member::message::{JoinReply, JoinRequest};
use clusterkit_core::member::{Input, MemberView, PeerReply, PeerRequest};
use tokio::sync::{mpsc, oneshot, watch};

/// The capacity of the driver's inbox. When it is full, requests of other nodes are refused.
pub(crate) const INBOX: usize = 1_024;

/// The driver's inbox, and the view that it publishes.
#[derive(Default)]
pub(crate) struct MemberHandle {
    /// The part of the member that other threads read, `None` before the node is a member.
    pub(crate) published: ArcSwapOption<MemberView>,
    /// Notifies of a change in `published`.
    pub(crate) changes: watch::Sender<()>,
    /// Set when the driver starts.
    pub(crate) inbox: OnceLock<mpsc::Sender<Message>>,
    local_health: Mutex<LocalHealth>,
}

/// A message to the task that drives the member.
#[derive(Debug)]
pub(crate) enum Message {
    /// An input. The sender is notified when it has taken effect.
    Input(Box<Input>, oneshot::Sender<()>),
    /// A request of another node.
    Request(PeerRequest, oneshot::Sender<PeerReply>),
    /// The given process of a member is proven dead.
    Death(RaftId, Incarnation),
    /// This member has refused a connection.
    Refused(RaftId),
}

impl MemberHandle {
    /// Returns the record of the driver's scheduling delays.
    pub(crate) fn local_health(&self) -> MutexGuard<'_, LocalHealth> {
        self.local_health
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes an input to the member, and waits until it has taken effect. Returns false if the
    /// driver is not running.
    pub(crate) async fn tell(&self, input: Input) -> bool {
        let Some(inbox) = self.inbox.get() else {
            return false;
        };
        let (done, taken) = oneshot::channel();
        let message = Message::Input(Box::new(input), done);
        inbox.send(message).await.is_ok() && taken.await.is_ok()
    }

    /// Queues `message`. Returns false if the driver is not running, or its inbox is full.
    pub(crate) fn post(&self, message: Message) -> bool {
        let inbox = self.inbox.get();
        inbox.is_some_and(|inbox| inbox.try_send(message).is_ok())
    }

    /// Passes a request of another node to the member. Returns `None` if the driver is not running,
    /// or its inbox is full.
    pub(crate) async fn request(&self, request: PeerRequest) -> Option<PeerReply> {
        let (reply_to, reply) = oneshot::channel();
        self.post(Message::Request(request, reply_to));
        // If the message was not queued, its sender was dropped, so this wait ends at once.
        reply.await.ok()
    }

    /// Handles a join request, either from a new node or from a member that has restarted.
    pub(crate) async fn admit(&self, request: JoinRequest) -> JoinReply {
        let request = PeerRequest::Join(Box::new(request));
        match self.request(request).await {
            Some(PeerReply::Join(reply)) => reply,
            _ => JoinReply::Later {
                reason: String::from("this node is not a member yet, or is shutting down"),
            },
        }
    }
}
