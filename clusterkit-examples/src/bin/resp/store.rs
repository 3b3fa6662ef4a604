//! [`Store`]: runs the commands that one pipeline has for one partition, or says why it could not.
//!
//! The commands become one operation, so they keep their order and wait for one commit. Connections that use a
//! partition at the same moment share that operation, or one read.

use std::mem::take;
use std::sync::{Mutex, PoisonError};

use clusterkit_replica::{ClusterKit, Error, Fresh, InMemory, PartitionId, Replica, State as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::protocol::Reply;
use super::slots::{self, REPLY_TIMEOUT};
use super::state::{Command, Strings};

/// Connections share an operation up to this size of their requests.
const SHARED_MAX_BYTES: u64 = 256 << 10;

pub(super) struct Store {
    node: Replica<InMemory<Strings>>,
    /// The next batch of each partition and [`Kind`].
    batches: Vec<[Mutex<Batch>; 3]>,
}

/// These share no batch: reads need no commit, and a full disk still takes deletes.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Read,
    Delete,
    Write,
}

/// Commands for one partition, and the size of their requests.
#[derive(Default)]
pub(super) struct Group {
    pub(super) commands: Vec<Command>,
    pub(super) bytes: u64,
}

#[derive(Default)]
struct Batch {
    group: Group,
    /// The connections that have joined the first one, each with the index of its first command.
    joined: Vec<(usize, oneshot::Sender<Outcome>)>,
}

type Outcome = Result<Vec<Reply>, Failure>;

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

impl Store {
    pub(super) fn new(node: Replica<InMemory<Strings>>) -> Self {
        let partitions = node.cluster().topology().partitions();
        let batches = partitions.map(|_| Default::default()).collect();
        Self { node, batches }
    }

    pub(super) fn cluster(&self) -> &ClusterKit {
        self.node.cluster()
    }

    /// Refuses a command that some node cannot apply. `Replica::write` would refuse the whole batch, with the commands of other clients.
    pub(super) fn check_version(&self, command: &Command) -> Result<(), Reply> {
        let needed = command.version();
        if needed > 0 && needed > self.cluster().application_version() {
            return Err(Reply::error(format!(
                "the command needs version {needed} of `resp`: upgrade all nodes, without CLUSTERKIT_HOLD_VERSION"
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

    /// Returns one reply for each command of `group`.
    pub(super) async fn execute(&self, partition: PartitionId, group: Group) -> Outcome {
        let is_query = |command| matches!(command, &Command::Query(_));
        let kind = if group.commands.iter().all(is_query) {
            Kind::Read
        } else if Strings::is_delete(&group.commands) {
            Kind::Delete
        } else {
            Kind::Write
        };
        // The box keeps the future small for the connections that only join a batch.
        let run = |commands| Box::pin(self.run(partition, kind, commands));
        let batch = &self.batches[partition.index()][kind as usize];
        let lock = || batch.lock().unwrap_or_else(PoisonError::into_inner);
        if lock().group.bytes + group.bytes > SHARED_MAX_BYTES {
            return run(group.commands).await;
        }
        let joined = lock().add(group);
        if let Some(outcome) = joined {
            return outcome.await.unwrap_or_else(|_| Err(Failure::unknown()));
        }
        // The other connections that have input get their turn, and can join.
        tokio::task::yield_now().await;
        let batch = take(&mut *lock());
        let mut outcome = run(batch.group.commands).await;
        for (first, connection) in batch.joined.into_iter().rev() {
            let share = outcome.as_mut().map(|replies| replies.split_off(first));
            drop(connection.send(share.map_err(|failure| failure.clone())));
        }
        outcome
    }

    /// One timeout covers all steps: the other replies of the round wait too, and a client would repeat their writes.
    async fn run(&self, partition: PartitionId, kind: Kind, commands: Vec<Command>) -> Outcome {
        let mut may_write = kind != Kind::Read;
        let running = async {
            Err(match self.submit(partition, kind, commands).await {
                Ok(replies) => return Ok(replies),
                Err(Error::Unknown { .. }) => Failure::unknown(),
                // This waits for a handover: after `CLUSTERDOWN`, some clients retry a pipeline out of order.
                Err(Error::NotPrimary { .. }) => {
                    may_write = false;
                    Failure::Moved(Box::pin(slots::find_primary(self.cluster(), partition)).await)
                }
                Err(error) if error.status() == 503 => Failure::Unavailable(error.to_string()),
                Err(error) => Failure::Final(error.to_string()),
            })
        };
        match timeout(REPLY_TIMEOUT, running).await {
            Ok(outcome) => outcome,
            Err(_) if may_write => Err(Failure::unknown()),
            Err(_) => Err(Failure::Unavailable("no primary serves the slot".into())),
        }
    }

    async fn submit(
        &self,
        partition: PartitionId,
        kind: Kind,
        commands: Vec<Command>,
    ) -> Result<Vec<Reply>, Error> {
        let read = |strings: &Strings| strings.read(&commands, self.cluster().wall());
        if kind == Kind::Read
            && let Some(replies) = self.node.read(partition, Fresh::Latest, read).await?
        {
            return Ok(replies);
        }
        Ok(self.node.write(partition, commands).await?.answer)
    }
}

impl Batch {
    /// Adds `group`. Returns `None` to the first connection, which must run the batch.
    fn add(&mut self, group: Group) -> Option<oneshot::Receiver<Outcome>> {
        if self.group.commands.is_empty() {
            self.group = group;
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        self.joined.push((self.group.commands.len(), sender));
        self.group.commands.extend(group.commands);
        self.group.bytes += group.bytes;
        Some(receiver)
    }
}
