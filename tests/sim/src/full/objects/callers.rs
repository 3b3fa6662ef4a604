//! [`Callers`]: the application on one node. It uses registers, counters with request ids, a lock,
//! and alarms.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId};
use clusterkit_objects::model::{
    AlarmChange, Object, ObjectChange, ObjectError, ObjectId, Position, Remembered, VersionSet,
};
use clusterkit_objects::{AlarmClock, Objects};
use clusterkit_sim::check::{
    ClientCall, Outcome, Precondition, Response, Seen, Value, WriteVersion,
};
use clusterkit_sim::{Process, Rng};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::checks::{Books, DISTANT, counter_key};
use super::hook::{CRASHING, HANGING, Hook};
use super::turns::{LOCKED, Ownership};

const REGISTERS: [&str; 4] = ["r0", "r1", "r2", "r3"];

/// A counter is padded to this many digits, so that its receipts are stored as deltas.
const COUNTER_DIGITS: usize = 1_100;

/// How long a caller holds the lock. A caller that needs `BLOCK_MAX` or longer, including its wait
/// for the lock, may have lost the lock, as in a pause.
const BLOCK_LASTS: Duration = Duration::from_millis(300);
const BLOCK_MAX: Duration = Duration::from_secs(8);

/// The longest pause between two calls, in a cluster of one node.
const REST: Duration = Duration::from_millis(100);

/// After this time a caller gives up, as a client of the application would.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

const HOUR_MS: u64 = 3_600_000;

pub(super) struct Callers<'a> {
    pub(super) objects: &'a Objects,
    pub(super) process: &'a Process,
    pub(super) books: &'a Arc<Books>,
}

impl Callers<'_> {
    /// Never returns.
    pub(super) async fn run(&self, rng: &Rng) {
        let partitions = Vec::from_iter(self.objects.cluster().topology().partitions());
        let hook = Hook {
            objects: self.objects.clone(),
            books: Arc::clone(self.books),
            is_down: watch::Sender::new(false),
        };
        let alarms = AlarmClock::new(self.objects.clone(), hook);
        tokio::join!(
            biased;
            alarms.run(),
            join_all(partitions.into_iter().map(|partition|
                self.own(partition, rng.split_at("owner", partition.0.into())))),
            self.use_registers(rng.split("registers")),
            self.count(rng.split("counters")),
            self.set_alarms(rng.split("alarms")),
            self.take_turns(rng.split("turns")),
            self.finish(),
        );
    }

    /// Sleeps for a random time, and returns whether the run continues.
    async fn rest(&self, rng: &mut Rng) -> bool {
        sleep(rng.duration(Duration::ZERO..=REST * self.process.nodes())).await;
        !self.process.is_closing()
    }

    /// Lends the partition to the objects as the agent does, and writes while the handover waits,
    /// as the hook `release` may.
    async fn own(&self, partition: PartitionId, mut rng: Rng) {
        let node = self.objects.cluster();
        let register = REGISTERS
            .into_iter()
            .find(|key| node.partition(key.as_bytes()) == partition);
        while let Some(delegation) = node.delegate(partition).await.map(Arc::new) {
            let loan = self.objects.lend(&delegation);
            let recorded = self.begin_ownership(partition);
            let releasing = async {
                delegation.releasing().await;
                if let Some(key) = register {
                    self.write(key, None, Some(Value(rng.u64()))).await;
                }
            };
            tokio::select! {
                biased;
                () = delegation.lost() => {}
                () = releasing => {}
            }
            let ended = self.process.true_time();
            let successor = node
                .log_view()
                .state
                .handover(partition)
                .map(|open| open.successor);
            let is_inherited = loan.hand_over().await;
            // A handover that has not waited for the locks is a failover.
            let heir = successor.filter(|_| is_inherited && delegation.valid_until().is_some());
            if let Some(index) = recorded {
                let ownership = &mut self.books.open().turns.ownerships[index];
                ownership.ended = Some(ended);
                ownership.heir = heir;
            }
        }
    }

    /// Records the start of an ownership if `partition` holds [`LOCKED`], and returns the index of
    /// that record.
    fn begin_ownership(&self, partition: PartitionId) -> Option<usize> {
        let cluster = self.objects.cluster();
        let node = cluster
            .primary(partition)
            .filter(|_| cluster.partition(LOCKED.as_bytes()) == partition)?
            .raft_id;
        let ownerships = &mut self.books.open().turns.ownerships;
        ownerships.push(Ownership {
            node,
            begun: self.process.true_time(),
            ended: None,
            heir: None,
        });
        Some(ownerships.len() - 1)
    }

    async fn take_turns(&self, mut rng: Rng) {
        while self.rest(&mut rng).await {
            let lock = rng.u64().to_string();
            let asked = self.process.true_time();
            if self
                .objects
                .read(id(LOCKED), None, Some(lock.clone()))
                .await
                .is_ok()
            {
                let begun = self.process.true_time();
                self.objects.renew(vec![(id(LOCKED), lock.clone())]).await;
                sleep(BLOCK_LASTS).await;
                let ended = self.process.true_time();
                self.books
                    .open()
                    .turns
                    .blocks
                    .extend((ended - asked < BLOCK_MAX).then_some(begun..ended));
            }
            let _ = self.objects.unlock(id(LOCKED), lock).await;
        }
    }

    async fn use_registers(&self, mut rng: Rng) {
        let mut known = [Precondition::Absent; REGISTERS.len()];
        while self.rest(&mut rng).await {
            let index = rng.index(REGISTERS.len());
            if rng.chance(600) {
                known[index] = match self.read(REGISTERS[index]).await {
                    Some(Seen::Value(_, Some(version))) => Precondition::Version(version),
                    _ => Precondition::Absent,
                };
            }
            let expected = if rng.chance(700) {
                Some(known[index])
            } else {
                None
            };
            let value = if rng.chance(850) {
                Some(Value(rng.u64()))
            } else {
                None
            };
            self.write(REGISTERS[index], expected, value).await;
        }
    }

    async fn recorded(
        &self,
        key: &str,
        call: ClientCall,
        calling: impl Future<Output = Result<Response, ObjectError>>,
    ) -> Outcome {
        let ticket = self.books.open().history.invoke(
            self.process.number(),
            key,
            call,
            self.process.true_time(),
        );
        let outcome = match timeout(CALL_TIMEOUT, calling).await {
            Ok(Ok(answer)) => Outcome::Done(answer),
            Ok(Err(ObjectError::Unknown(_))) | Err(_) => Outcome::Unknown,
            Ok(Err(_)) => Outcome::Failed,
        };
        self.books
            .open()
            .history
            .ended(ticket, self.process.true_time(), outcome);
        outcome
    }

    async fn read(&self, key: &str) -> Option<Seen> {
        let reading = async {
            let found = self.objects.read(id(key), None, None).await?.object;
            let seen = |object: Object| {
                Seen::Value(Value::of(&object.value), Some(version(object.version)))
            };
            Ok(Response::Found(found.map_or(Seen::Absent, seen)))
        };
        match self
            .recorded(key, ClientCall::Read { fresh: true }, reading)
            .await
        {
            Outcome::Done(Response::Found(seen)) => Some(seen),
            _ => None,
        }
    }

    async fn write(&self, key: &str, expected: Option<Precondition>, value: Option<Value>) {
        let call = match expected {
            Some(expected) => ClientCall::CompareAndSet { expected, value },
            None => value.map_or(ClientCall::Delete, ClientCall::Write),
        };
        let writing = async {
            let written = self
                .objects
                .write(change(key, expected, value), None, false)
                .await?;
            let answer = written.map(|written| Response::Written(Some(version(written.version))));
            Ok(answer.unwrap_or(Response::Mismatch(Seen::Unsaid)))
        };
        self.recorded(key, call, writing).await;
    }

    /// Handles new requests, and repeats requests that any node has handled or is handling.
    async fn count(&self, mut rng: Rng) {
        while self.rest(&mut rng).await {
            let count = self.books.open().requests.len();
            let number = match rng.below(4) {
                0 if count > 0 => rng.index(count),
                1 if count > 0 => count - 1,
                _ => {
                    self.books.open().requests.push(Default::default());
                    count
                }
            };
            let lock = if rng.chance(500) {
                Some(rng.u64().to_string())
            } else {
                None
            };
            let _ = timeout(CALL_TIMEOUT, self.increment(number, lock)).await;
        }
    }

    /// Handles a request, without knowing whether the request is a repetition.
    async fn increment(&self, number: usize, lock: Option<String>) -> Result<(), ObjectError> {
        let key = counter_key(number);
        let request_id = Some(number.to_string());
        let request =
            ObjectId::new(&key, &number.to_string()).expect("invariant: the keys are short");
        // Any response that was stored by the first attempt must equal the response that this
        // attempt computes.
        let earlier = if number.is_multiple_of(3) {
            self.objects.response(request.clone(), None).await?
        } else {
            self.objects.recall(id(&key), number.to_string()).await?
        };
        if let Remembered::Value(value) = earlier {
            self.books.open().requests[number].insert(Value::of(&value).0);
        }
        let found = self
            .objects
            .read(id(&key), request_id.clone(), lock.clone())
            .await?
            .object;
        let value = found
            .as_ref()
            .map_or(0, |object| Value::of(&object.value).0)
            + 1;
        let expected = found.map_or(Precondition::Absent, |object| {
            Precondition::Version(version(object.version))
        });
        let padded = format!("{value:0COUNTER_DIGITS$}");
        let change = ObjectChange {
            request_id,
            value: Some(padded.clone().into()),
            ..change(&key, Some(expected), None)
        };
        let deletion = ObjectChange {
            value: None,
            ..change.clone()
        };
        if let Some(written) = self.objects.write(change, lock, true).await? {
            self.books.open().requests[number].insert(value);
            // A client reuses the request id for a deletion. If that were acknowledged, the request
            // would have a second response, which says that the counter is gone.
            if !written.is_replay
                && number % 4 == 1
                && let Ok(Some(_)) = self.objects.write(deletion, None, true).await
            {
                self.books.open().requests[number].insert(0);
            }
            if number.is_multiple_of(3) {
                let _ = self
                    .objects
                    .keep_response(request, padded.into(), None)
                    .await;
            }
        }
        Ok(())
    }

    /// Sets alarms, and often sets them again while their hook runs.
    async fn set_alarms(&self, mut rng: Rng) {
        self.set_alarm(HANGING, 0).await;
        // This alarm is set only once. Each new alarm would cause two more crashes, and could get
        // an innocent alarm parked.
        let crashing = ObjectChange {
            alarm: AlarmChange::After(rng.below(2_000)),
            ..change(CRASHING, Some(Precondition::Absent), Some(Value(0)))
        };
        let _ = self.objects.write(crashing, None, false).await;
        self.set_alarm(DISTANT, HOUR_MS).await;
        while self.rest(&mut rng).await {
            let key = format!("alarm{}", rng.u64());
            let delay_ms = rng.below(300);
            let mut set_by = self.set_alarm(&key, delay_ms).await;
            if set_by.is_some() && rng.chance(500) {
                sleep(Duration::from_millis(delay_ms)).await;
                set_by = self.set_alarm(&key, rng.below(2_000)).await;
            }
            self.books
                .open()
                .must_ring
                .extend(set_by.map(|set_by| (id(&key), set_by)));
        }
    }

    async fn set_alarm(&self, key: &str, delay_ms: u64) -> Option<Position> {
        let change = ObjectChange {
            alarm: AlarmChange::After(delay_ms),
            ..change(key, None, Some(Value(0)))
        };
        Some(self.objects.write(change, None, false).await.ok()??.version)
    }

    /// Waits until the final checks begin, then completes all requests and reads the registers.
    async fn finish(&self) {
        let node = self.objects.cluster();
        while !self.books.open().is_finishing {
            sleep(REST).await;
        }
        let topology = node.topology();
        self.books.open().lacks_replicas |= topology
            .partitions()
            .any(|partition| topology.in_sync(partition).count() < node.min_in_sync(partition));
        let unanswered = || self.books.open().unanswered();
        while let Some(number) = unanswered() {
            if self
                .increment(number, Some(self.process.id()))
                .await
                .is_err()
            {
                sleep(REST).await;
            }
        }
        for key in REGISTERS {
            while self.read(key).await.is_none() {
                sleep(REST).await;
            }
        }
        self.books.open().has_read_last = true;
        pending().await
    }
}

fn id(key: &str) -> ObjectId {
    ObjectId::new(key, "").expect("invariant: the keys are short")
}

const fn version(position: Position) -> WriteVersion {
    WriteVersion {
        epoch: position.epoch.0,
        number: position.seq,
    }
}

fn change(key: &str, expected: Option<Precondition>, value: Option<Value>) -> ObjectChange {
    let if_match = match expected {
        Some(Precondition::Version(WriteVersion { epoch, number })) => {
            Some(VersionSet::Listed(vec![Position {
                epoch: Epoch(epoch),
                seq: number,
            }]))
        }
        _ => None,
    };
    ObjectChange {
        object: id(key),
        value: value.map(|value| value.to_string().into()),
        if_match,
        if_none_match: (expected == Some(Precondition::Absent)).then_some(VersionSet::Any),
        alarm: AlarmChange::Keep,
        request_id: None,
    }
}
