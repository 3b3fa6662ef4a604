//! `check_transport` accepts the correct transports, and names the rule that each planted bug
//! violates.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::id::RaftId;
use clusterkit::testing::check_transport;
use clusterkit::transport::{
    CustomTransport, Inbox, PeerAddress, PeerTransport, RpcKind, TransportError,
};
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::bus::Bus;

#[tokio::test]
async fn http_passes() {
    check_transport(|| PeerTransport::Http).await.unwrap();
}

#[tokio::test]
async fn grpc_passes() {
    check_transport(|| PeerTransport::Grpc).await.unwrap();
}

/// Applications may spawn the suite, so its future must be `Send`.
#[tokio::test(start_paused = true)]
async fn a_custom_transport_passes() {
    let bus = Bus::default();
    let suite: BoxFuture<'_, _> = Box::pin(check_transport(move || bus.clone()));
    suite.await.unwrap();
}

#[derive(Clone, Copy, Debug)]
enum Flaw {
    DropsAKind,
    TrimsResponses,
    NeedsAMemberId,
    OneAtATime,
    KeepsStaleResponses,
    LeaksSlots,
    FewSlots,
    ShortIds,
    OnePeer,
    OwnTimeout,
    NoUnreachable,
    Duplicates,
    ResendsSlowRequests,
    CachesResponses,
    Retries,
    RetriesAppends,
    LostIsUnreachable,
    KeepsTheFirstInbox,
    StoppedIsInterrupted,
    RoutesByMember,
    RemembersUnreachable,
    QueuesUnreachable,
    LeavesHalfAFrame,
    RequestLimit(usize),
    ResponseLimit(usize),
}

/// Each flaw, with a part of the rule that it violates.
const FLAWS: &[(Flaw, &str)] = &[
    (Flaw::DropsAKind, "every kind"),
    (Flaw::TrimsResponses, "every kind"),
    (Flaw::NeedsAMemberId, "every kind"),
    (Flaw::OneAtATime, "does not block a heartbeat"),
    (Flaw::KeepsStaleResponses, "a cancelled request"),
    (Flaw::LeaksSlots, "a cancelled request"),
    (Flaw::FewSlots, "do not block each other"),
    (Flaw::ShortIds, "their own responses"),
    (Flaw::OnePeer, "their own responses"),
    (Flaw::OwnTimeout, "timeouts"),
    (Flaw::NoUnreachable, "without a node is unreachable"),
    (Flaw::Duplicates, "at most once"),
    (Flaw::ResendsSlowRequests, "at most once"),
    (Flaw::CachesResponses, "equal requests"),
    (Flaw::Retries, "neither retried"),
    (Flaw::RetriesAppends, "neither retried"),
    (Flaw::LostIsUnreachable, "nor reported as unreachable"),
    (Flaw::KeepsTheFirstInbox, "a restarted node"),
    (Flaw::StoppedIsInterrupted, "a stopped node"),
    (Flaw::RoutesByMember, "a new address"),
    (Flaw::RemembersUnreachable, "a new address"),
    (Flaw::QueuesUnreachable, "never delivered"),
    (Flaw::LeavesHalfAFrame, "in transit"),
    (Flaw::RequestLimit(4 << 20), "large bodies"),
    (Flaw::RequestLimit(65 << 20), "large bodies"),
    (Flaw::ResponseLimit(64 << 20), "large bodies"),
];

/// The clock is paused, so that a transport that hangs costs no time.
#[tokio::test(start_paused = true)]
async fn each_planted_bug_violates_its_rule() {
    for &(flaw, rule) in FLAWS {
        let bus = Bus::default();
        let checked = check_transport(|| Broken::new(bus.clone(), flaw)).await;
        let Err(violation) = checked else {
            panic!("{flaw:?} was not noticed")
        };
        assert!(violation.rule.contains(rule), "{flaw:?}: {violation}");
    }
}

/// One node's end of a [`Bus`], with a bug.
#[derive(Debug)]
struct Broken {
    bus: Bus,
    flaw: Flaw,
    /// A connection with the responses that have not been read.
    connection: tokio::sync::Mutex<VecDeque<oneshot::Receiver<Bytes>>>,
    slots: Semaphore,
    next_id: AtomicU8,
    is_within_frame: AtomicBool,
    memory: Mutex<Memory>,
}

#[derive(Debug, Default)]
struct Memory {
    requests: BTreeMap<u8, Bytes>,
    responses: BTreeMap<Bytes, Bytes>,
    peers: BTreeMap<Option<RaftId>, PeerAddress>,
    undelivered: BTreeMap<String, Bytes>,
}

impl Broken {
    fn new(bus: Bus, flaw: Flaw) -> Self {
        Self {
            bus,
            flaw,
            connection: tokio::sync::Mutex::default(),
            slots: Semaphore::new(64),
            next_id: AtomicU8::new(0),
            is_within_frame: AtomicBool::new(false),
            memory: Mutex::default(),
        }
    }
}

#[async_trait]
impl CustomTransport for Broken {
    async fn listen(&self, address: &str, inbox: Inbox) -> io::Result<()> {
        match self.flaw {
            Flaw::KeepsTheFirstInbox if self.bus.knows(address) => Ok(()),
            _ => self.bus.listen(address, inbox).await,
        }
    }

    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        request: Bytes,
    ) -> Result<Bytes, TransportError> {
        use TransportError::{Interrupted, Unreachable};
        let send = || self.bus.send(to, kind, request.clone());
        let memory = || self.memory.lock().unwrap();
        let lost = || Interrupted {
            peer: to.clone(),
            source: "lost".into(),
        };
        let is_known = self.bus.knows(&to.address);
        match self.flaw {
            Flaw::DropsAKind if kind == RpcKind::Reverted => pending().await,
            Flaw::TrimsResponses => Ok(send().await?.trim_ascii_end().to_vec().into()),
            Flaw::NeedsAMemberId if to.raft_id.is_none() => Err(lost()),
            Flaw::OneAtATime => {
                let _turn = self.connection.lock().await;
                send().await
            }
            Flaw::KeepsStaleResponses if kind == RpcKind::Append => {
                let mut unread = self.connection.lock().await;
                unread.push_back(self.bus.publish(to, request.clone())?);
                let response = (&mut unread[0]).await.unwrap();
                unread.pop_front();
                Ok(response)
            }
            Flaw::LeaksSlots => {
                self.slots.acquire().await.unwrap().forget();
                send().await.inspect(|_| self.slots.add_permits(1))
            }
            Flaw::FewSlots => {
                let _slot = self.slots.acquire().await;
                send().await
            }
            Flaw::ShortIds => {
                let id = self.next_id.fetch_add(1, Ordering::Relaxed);
                memory().requests.insert(id, request.clone());
                let response = send().await;
                memory().requests.remove(&id).ok_or_else(lost).and(response)
            }
            Flaw::OnePeer | Flaw::RoutesByMember if is_known && to.raft_id.is_some() => {
                let key = to
                    .raft_id
                    .filter(|_| matches!(self.flaw, Flaw::RoutesByMember));
                let first = memory()
                    .peers
                    .entry(key)
                    .or_insert_with(|| to.clone())
                    .clone();
                self.bus.send(&first, kind, request).await
            }
            Flaw::OwnTimeout => timeout(Duration::from_secs(5), send())
                .await
                .map_err(|_| lost())?,
            Flaw::Duplicates if kind == RpcKind::Vote => send().await.and(send().await),
            Flaw::ResendsSlowRequests => match timeout(Duration::from_secs(2), send()).await {
                Ok(result) => result,
                Err(_) => send().await,
            },
            Flaw::CachesResponses => {
                if let Some(response) = memory().responses.get(&request) {
                    return Ok(response.clone());
                }
                let response = send().await?;
                memory().responses.insert(request, response.clone());
                Ok(response)
            }
            Flaw::RemembersUnreachable | Flaw::QueuesUnreachable if !is_known => {
                memory()
                    .undelivered
                    .insert(to.address.clone(), request.clone());
                send().await
            }
            Flaw::RemembersUnreachable if memory().undelivered.contains_key(&to.address) => {
                Err(lost())
            }
            Flaw::QueuesUnreachable => {
                if let Some(queued) = memory().undelivered.remove(&to.address) {
                    self.bus.publish(to, queued)?;
                }
                send().await
            }
            Flaw::LeavesHalfAFrame => {
                let turn = self.connection.lock().await;
                if self.is_within_frame.swap(true, Ordering::Relaxed) {
                    return Err(lost());
                }
                if request.len() > 1 << 20 {
                    yield_now().await;
                }
                self.is_within_frame.store(false, Ordering::Relaxed);
                drop(turn);
                send().await
            }
            Flaw::RequestLimit(limit) => {
                let part = request.slice(..request.len().min(limit));
                self.bus.send(to, kind, part).await
            }
            flaw => match (flaw, send().await) {
                (Flaw::ResponseLimit(limit), Ok(response)) if response.len() > limit => Err(lost()),
                (Flaw::NoUnreachable, Err(Unreachable { .. })) => Err(lost()),
                (Flaw::StoppedIsInterrupted, Err(Unreachable { .. })) if is_known => Err(lost()),
                (Flaw::LostIsUnreachable, Err(Interrupted { peer, source })) => {
                    Err(Unreachable { peer, source })
                }
                (Flaw::Retries, Err(Interrupted { .. })) => send().await,
                (Flaw::RetriesAppends, Err(Interrupted { .. })) if kind == RpcKind::Append => {
                    send().await
                }
                (_, result) => result,
            },
        }
    }
}
