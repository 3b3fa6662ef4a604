//! Scatter-gather: a call for many keys or partitions, with one request per node.
//!
//! Each request follows the rules of a [`Call`]. Before a retry, its keys are routed again and
//! split by node, because the partitions of a failed node move to several others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::node::Node;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{Call, Run};
use crate::{CallError, CallFailure, Client, ReadFrom, Target};

/// A call for many keys or partitions, to be sent as one request to each node that serves some of
/// them.
///
/// Created by [`Client::scatter`] and [`Client::scatter_partitions`]; nothing happens before
/// [`send`](Self::send).
///
/// # Examples
/// ```no_run
/// use clusterkit_client::Client;
/// use clusterkit_client::http::{HttpClient, HttpRequest};
///
/// # async fn run(client: Client, http: &HttpClient) -> Result<(), Box<dyn std::error::Error>> {
/// let scatter = client.scatter(["ann", "bob", "eve"]).idempotent(true);
/// let gathered = scatter.send(|node, users| async move {
///     let request = HttpRequest::post("/balances").json_body(&users);
///     http.json::<Vec<u64>>(&node.address, request).await
/// });
/// for (users, balances) in gathered.await {
///     println!("{users:?} have {:?}", balances?);
/// }
/// # Ok(())
/// # }
/// ```
#[doc(alias("multi_get", "fan_out", "batch"))]
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is sent"]
pub struct Scatter<'a, K> {
    /// The settings. Its partition is not used.
    call: Call<'a>,
    keys: Keys<K>,
}

type Keys<K> = BTreeMap<PartitionId, Vec<K>>;

/// Some of the keys, and the result of their last request.
type Gathered<K, T, E> = (Vec<K>, Result<T, CallError<E>>);

impl Client {
    /// Starts a call for all of `keys`.
    pub fn scatter<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Scatter<'_, K> {
        let topology = self.topology();
        let mut by_partition = Keys::new();
        for key in keys {
            let partition = topology.partition(key.as_ref());
            by_partition.entry(partition).or_default().push(key);
        }
        Scatter::new(self, by_partition)
    }

    /// Starts a call for all partitions of the cluster, such as a search or a count.
    pub fn scatter_partitions(&self) -> Scatter<'_, PartitionId> {
        let partitions = self.topology().partitions();
        Scatter::new(
            self,
            partitions
                .map(|partition| (partition, vec![partition]))
                .collect(),
        )
    }
}

impl<'a, K> Scatter<'a, K> {
    fn new(client: &'a Client, keys: Keys<K>) -> Self {
        let call = client.call_partition(PartitionId(0));
        Self { call, keys }
    }

    /// Sets whether a request is safe to execute twice: see [`Call::idempotent`].
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.call = self.call.idempotent(idempotent);
        self
    }

    /// Sets how long all requests may take together: see [`Call::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.call = self.call.deadline(deadline);
        self
    }

    /// Sets how long one idempotent request may take: see [`Call::attempt_timeout`].
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.call = self.call.attempt_timeout(timeout);
        self
    }

    /// Sets which nodes may serve a key: see [`Call::read_from`].
    pub fn read_from(mut self, read_from: ReadFrom) -> Self {
        self.call = self.call.read_from(read_from);
        self
    }

    /// Runs `attempt` concurrently for each node, with the keys that the node serves. Only the keys
    /// of a failed request are retried. A node must refuse the whole request, with status 421 or
    /// [`CallOutcome::Moved`](crate::CallOutcome::Moved), if it does not serve one of its keys. The
    /// statuses 421, 429 and 503 promise that no key was changed: after the first change, report
    /// failures per key, or respond with 504.
    ///
    /// Returns the keys of each final request with its result, in the order of completion. Every
    /// key is in exactly one entry. An error applies to all keys of its entry, and names the first
    /// of their partitions. The call is not atomic: the other entries may have succeeded.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running attempts: whether they took effect is then unknown.
    #[must_use = "some of the requests may have failed"]
    pub async fn send<F, Fut, T, E>(self, mut attempt: F) -> Vec<(Vec<K>, Result<T, CallError<E>>)>
    where
        K: Clone,
        F: FnMut(Arc<Node>, Vec<K>) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: CallFailure,
    {
        let Self { call, keys } = self;
        let mut unrouted = Some(Batch::new(Run::new(&call), keys));
        let mut running = FuturesUnordered::new();
        let mut gathered = Vec::new();
        loop {
            for (target, batch) in unrouted.take().into_iter().flat_map(Batch::split) {
                let request = target.map(|target| {
                    let keys = batch.keys.values().flatten().cloned().collect();
                    let sent = attempt(target.shared_node(), keys);
                    let sent = batch.run.try_one(&target, sent);
                    (target, sent)
                });
                running.push(batch.step(request));
            }
            match running.next().await {
                Some(ControlFlow::Continue(batch)) => unrouted = Some(batch),
                Some(ControlFlow::Break(done)) => gathered.push(done),
                None => return gathered,
            }
        }
    }
}

/// Keys that share their attempts so far.
struct Batch<'a, K, E> {
    /// The retry state, which is kept as for a call to the first partition.
    run: Run<'a>,
    keys: Keys<K>,
    last_error: Option<E>,
}

impl<'a, K, E: CallFailure> Batch<'a, K, E> {
    const fn new(run: Run<'a>, keys: Keys<K>) -> Self {
        Self {
            run,
            keys,
            last_error: None,
        }
    }

    /// Splits the keys by the next node to try. Keys that have no node to try at the moment stay
    /// together in a batch without a target.
    fn split(mut self) -> Vec<(Option<Target>, Self)> {
        let mut batches: BTreeMap<RaftId, (Option<Target>, Self)> = BTreeMap::new();
        let mut skipped = BTreeSet::new();
        let mut waiting = Keys::new();
        let is_expired = self.run.is_expired();
        'partitions: for (partition, keys) in self.keys {
            let mut run = self.run.fork(partition);
            while let Some(target) = run.candidates.pop().filter(|_| !is_expired) {
                let node = target.node().raft_id;
                if let Some((_, batch)) = batches.get_mut(&node) {
                    batch.keys.insert(partition, keys);
                    continue 'partitions;
                }
                // The retry budget and the circuit breaker count requests, not partitions.
                if !skipped.contains(&node) && run.admit(node, false) {
                    let batch = Self::new(run, Keys::from([(partition, keys)]));
                    batches.insert(node, (Some(target), batch));
                    continue 'partitions;
                }
                skipped.insert(node);
            }
            waiting.insert(partition, keys);
        }
        self.run.has_skipped |= !skipped.is_empty();
        let first = waiting.keys().next().copied();
        let waiting = first.map(|partition| Self {
            run: self.run.fork(partition),
            keys: waiting,
            last_error: self.last_error,
        });
        let waiting = waiting.map(|batch| (None, batch));
        batches.into_values().chain(waiting).collect()
    }

    /// Waits for the result of `request`, or for a new route if there is no request. Returns
    /// `Continue` if the keys must be routed again.
    async fn step<T>(
        mut self,
        request: Option<(Target, impl Future<Output = Result<T, Option<E>>>)>,
    ) -> ControlFlow<Gathered<K, T, E>, Self> {
        let result = match request {
            None => {
                if self.run.pause(None).await {
                    return ControlFlow::Continue(self);
                } else {
                    Err(self.run.end(self.last_error))
                }
            }
            Some((target, sent)) => match sent.await {
                Ok(response) => {
                    self.run.refund();
                    Ok(response)
                }
                Err(failure) => match self.run.handle_failure(&target, failure).await {
                    Ok(last_error) => return ControlFlow::Continue(Self { last_error, ..self }),
                    Err(error) => Err(error),
                },
            },
        };
        ControlFlow::Break((self.keys.into_values().flatten().collect(), result))
    }
}
