//! [`Store`]: runs the commands that one pipeline has for one partition, or says why it could not.
//!
//! The commands become one operation, so they keep their order. The operations of the connections
//! that use a partition at the same moment go to `Replica::write_all` together, and their reads
//! share one check of the lease.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit_replica::{ClusterKit, Error, Fresh, InMemory, PartitionId, Position, Replica};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::protocol::Reply;
use super::slots::{self, REPLY_TIMEOUT};
use super::state::{Command, Strings};

pub(super) struct Store {
    node: Replica<InMemory<Strings>>,
    /// The next reads and the next writes of each partition.
    batches: Vec<[Mutex<Batch>; 2]>,
}

#[derive(Default)]
struct Batch {
    /// The commands of each connection.
    operations: Vec<Vec<Command>>,
    /// The channels for the outcomes of the connections that have joined the batch after the first
    /// one.
    joined: Vec<oneshot::Sender<Outcome>>,
}

type Outcome = Result<Executed, Failure>;

pub(super) struct Executed {
    pub(super) replies: std::vec::IntoIter<Reply>,
    /// The position of the write, or `Position::START` after a read.
    pub(super) position: Position,
}

/// The last write of a connection in each partition.
pub(super) type Writes = BTreeMap<PartitionId, Position>;

#[derive(Clone)]
pub(super) enum Failure {
    /// Nothing was written, and clients retry at this address.
    Moved(String),
    /// Nothing was written, and clients retry.
    Unavailable(String),
    /// Clients do not retry.
    Final(String),
}

impl Failure {
    fn unknown() -> Self {
        Self::Final("the outcome is unknown: the command may or may not take effect".into())
    }

    pub(super) fn reply(&self, slot: u16) -> Reply {
        match self {
            Self::Moved(address) => Reply::Error(format!("MOVED {slot} {address}")),
            Self::Unavailable(reason) => Reply::Error(format!("CLUSTERDOWN {reason}")),
            Self::Final(reason) => Reply::error(reason),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Unknown { .. } => Self::unknown(),
            _ if matches!(error.status(), 421 | 503) => Self::Unavailable(error.to_string()),
            _ => Self::Final(error.to_string()),
        }
    }
}

impl Store {
    pub(super) fn new(node: Replica<InMemory<Strings>>) -> Self {
        let partitions = node.cluster().topology().partitions();
        let batches = partitions.map(|_| Default::default()).collect();
        Self { node, batches }
    }

    pub(super) fn cluster(&self) -> &ClusterKit {
        self.node.cluster()
    }

    /// Rejects a command that some node cannot apply. The engine would otherwise reject the whole
    /// operation, including the other commands of the pipeline.
    pub(super) fn check_version(&self, command: &Command) -> Result<(), Reply> {
        let needed = command.version();
        if needed > 0 && needed > self.cluster().application_version() {
            return Err(Reply::error(format!(
                "the command needs version {needed} of `resp`: upgrade all nodes, without \
                 CLUSTERKIT_HOLD_VERSION"
            )));
        }
        Ok(())
    }

    /// Reads `partition` for a command without a key, which clients cannot redirect.
    pub(super) async fn read<T>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&Strings) -> T,
    ) -> Result<T, Reply> {
        let reading = self.node.read(partition, Fresh::Latest, read);
        let reason = match timeout(REPLY_TIMEOUT, reading).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no primary serves partition {partition}"),
        };
        Err(Reply::Error(format!("CLUSTERDOWN {reason}")))
    }

    /// Waits until `count` followers have all of `writes`, and returns how many have them. Removes
    /// the writes that every follower has, so that the next `WAIT` of the connection looks only at
    /// later ones.
    pub(super) async fn wait(&self, writes: &mut Writes, count: usize, timeout: Duration) -> usize {
        let each = |count| {
            let counting = writes.iter().map(move |(partition, position)| {
                self.node
                    .wait_for_followers(*partition, *position, count, timeout)
            });
            join_all(counting)
        };
        let mut holders = each(count).await;
        if writes.len() > 1 {
            // More followers may have received a write during the wait for another partition.
            holders = each(0).await;
        }
        let topology = self.cluster().topology();
        let fewest = holders.iter().copied().min().unwrap_or_else(|| {
            let followers = |partition| topology.in_sync(partition).skip(1).count();
            topology.partitions().map(followers).min().unwrap_or(0)
        });
        let mut holders = holders.into_iter();
        writes.retain(|partition, _| {
            let followers = topology.replicas(*partition).count();
            holders.next().is_some_and(|holders| holders < followers)
        });
        fewest
    }

    /// Returns one reply for each of `commands`.
    pub(super) async fn execute(&self, partition: PartitionId, commands: Vec<Command>) -> Outcome {
        let is_query = |command| matches!(command, &Command::Query(_));
        let is_read = commands.iter().all(is_query);
        let batch = &self.batches[partition.index()][usize::from(is_read)];
        let lock = || batch.lock().unwrap_or_else(PoisonError::into_inner);
        let joined = lock().add(commands);
        if let Some(outcome) = joined {
            return outcome.await.unwrap_or_else(|_| Err(Failure::unknown()));
        }
        // Yield, so that other connections that have input can join the batch.
        tokio::task::yield_now().await;
        let Batch { operations, joined } = take(&mut *lock());
        // The box keeps the future small for the connections that only join a batch.
        let outcomes = Box::pin(self.run(partition, is_read, operations)).await;
        let mut outcomes = outcomes.map(Vec::into_iter);
        let mut next = || match &mut outcomes {
            Ok(each) => each.next().expect("invariant: each has an outcome"),
            Err(failure) => Err(failure.clone()),
        };
        let own = next();
        for connection in joined {
            drop(connection.send(next()));
        }
        own
    }

    /// Runs a batch. One timeout covers all steps, because the other replies of the round wait too,
    /// and a client that times out would repeat their writes.
    async fn run(
        &self,
        partition: PartitionId,
        is_read: bool,
        operations: Vec<Vec<Command>>,
    ) -> Result<Vec<Outcome>, Failure> {
        let mut may_write = !is_read;
        let running = async {
            match self.submit(partition, is_read, operations).await {
                // Wait for the handover instead of replying `CLUSTERDOWN`, after which some clients
                // retry a pipeline out of order.
                Err(Error::NotPrimary { .. }) => {
                    may_write = false;
                    let primary = Box::pin(slots::find_primary(self.cluster(), partition));
                    Err(Failure::Moved(primary.await))
                }
                outcomes => Ok(outcomes?),
            }
        };
        match timeout(REPLY_TIMEOUT, running).await {
            Ok(outcomes) => outcomes,
            Err(_) if may_write => Err(Failure::unknown()),
            Err(_) => Err(Failure::Unavailable("no primary serves the slot".into())),
        }
    }

    async fn submit(
        &self,
        partition: PartitionId,
        is_read: bool,
        operations: Vec<Vec<Command>>,
    ) -> Result<Vec<Outcome>, Error> {
        let read = |strings: &Strings| {
            let now = self.cluster().wall();
            let read = |commands: &Vec<_>| {
                let replies = strings.read(commands, now)?;
                Some(Ok(Executed::new(replies, Position::START)))
            };
            operations.iter().map(read).collect()
        };
        if is_read && let Some(outcomes) = self.node.read(partition, Fresh::Latest, read).await? {
            return Ok(outcomes);
        }
        let results = self.node.write_all(partition, operations).await?;
        let outcomes = results.into_iter().map(|written| {
            let written = written?;
            Ok(Executed::new(written.answer, written.position))
        });
        Ok(outcomes.collect())
    }
}

impl Executed {
    fn new(replies: Vec<Reply>, position: Position) -> Self {
        let replies = replies.into_iter();
        Self { replies, position }
    }
}

impl Batch {
    /// Adds the commands of a connection. Returns `None` to the first connection, which must run
    /// the batch.
    fn add(&mut self, commands: Vec<Command>) -> Option<oneshot::Receiver<Outcome>> {
        self.operations.push(commands);
        if self.operations.len() > 1 {
            let (sender, receiver) = oneshot::channel();
            self.joined.push(sender);
            Some(receiver)
        } else {
            None
        }
    }
}
