//! Batches the requests with which replicas ask to follow their primaries: one request in flight
//! for each peer.
//!
//! A node that restarts sends one such request for each of its partitions. `replication::catch_up`
//! makes the requests.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use clusterkit::id::RaftId;
use tokio::sync::{mpsc, oneshot};

use crate::net::envelope::{Follow, Request, Response};
use crate::net::{Peers, QueuedFollow};

/// The most partitions in one request, and in the queue for the next one.
const BATCH_PARTITIONS: usize = 512;

/// The timeout of a batch. The next batch waits until this one has ended.
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Asks `primary` to replicate to this node. If the batch fails, the request is sent alone,
    /// with its own `timeout`. A repeated request does no harm.
    pub(crate) async fn request_follow(
        self: &Arc<Self>,
        primary: RaftId,
        follow: Follow,
        timeout: Duration,
    ) -> Result<Response, String> {
        let (sender, followed) = oneshot::channel();
        // An error drops the sender.
        drop(self.follow_queue(primary).send((follow, sender)).await);
        match followed.await {
            Ok(followed) => Ok(followed.map_or_else(Response::NotFollowed, Response::Following)),
            Err(_) => {
                let (partition, stage, (applied, last)) = follow;
                let request = Request::Follow {
                    partition,
                    stage,
                    applied,
                    last,
                };
                self.request(primary, &request, timeout).await
            }
        }
    }

    /// Returns the queue for `primary`, whose task runs from the first call on.
    fn follow_queue(self: &Arc<Self>, primary: RaftId) -> mpsc::Sender<QueuedFollow> {
        let queues = self.follow_queues.lock();
        let mut queues = queues.unwrap_or_else(PoisonError::into_inner);
        let queue = queues.entry(primary).or_insert_with(|| {
            let (queue, queued) = mpsc::channel(BATCH_PARTITIONS);
            let peers = Arc::clone(self);
            self.host.spawn(
                "send_batches",
                send_batches(queued, move |request| {
                    let peers = Arc::clone(&peers);
                    async move { peers.request(primary, &request, BATCH_TIMEOUT).await }
                }),
            );
            queue
        });
        queue.clone()
    }
}

async fn send_batches<F>(mut queued: mpsc::Receiver<QueuedFollow>, send: impl Fn(Request) -> F)
where
    F: Future<Output = Result<Response, String>>,
{
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, BATCH_PARTITIONS).await > 0 {
        let (follows, senders): (Vec<_>, Vec<_>) = batch.drain(..).unzip();
        if let Ok(Response::FollowingAll(results)) = send(Request::FollowAll(follows)).await {
            for (sender, followed) in senders.into_iter().zip(results) {
                // The stage may have ended.
                let _ = sender.send(followed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use clusterkit::id::{Epoch, PartitionId, StageId};
    use futures_util::future::{join, join_all};

    use super::*;
    use crate::position::Position;

    #[tokio::test]
    async fn many_partitions_take_few_requests_and_only_a_failed_batch_gets_no_results() {
        const PARTITIONS: u32 = 4_096;
        let (queue, queued) = mpsc::channel(PARTITIONS as usize);
        let mut results = Vec::new();
        for partition in 0..PARTITIONS {
            let (sender, followed) = oneshot::channel();
            let follow = (
                PartitionId(partition),
                StageId(1),
                (Position::START, Position::START),
            );
            queue.send((follow, sender)).await.unwrap();
            results.push(followed);
        }
        drop(queue);
        let requests = Cell::new(0);
        let sending = send_batches(queued, |request| {
            let Request::FollowAll(follows) = request else {
                panic!("{request:?}");
            };
            let epochs = follows
                .iter()
                .map(|follow| Ok(Epoch(follow.0.value().into())));
            std::future::ready(match requests.replace(requests.get() + 1) {
                0 => Err("a timeout".into()),
                _ => Ok(Response::FollowingAll(epochs.collect())),
            })
        });
        let ((), results) = join(sending, join_all(results)).await;
        assert_eq!(requests.get(), 8);
        for (partition, result) in (0..).zip(results) {
            let epoch = result.ok().and_then(Result::ok);
            assert_eq!(epoch, (partition >= 512).then_some(Epoch(partition)));
        }
    }
}
