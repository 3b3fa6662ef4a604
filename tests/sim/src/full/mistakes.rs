//! The application of a run with [`Fault::Mistake`](clusterkit_sim::Fault::Mistake): a bank whose
//! `apply` has an ordinary [`Mistake`].
//!
//! No read may see half of a transfer, every acknowledged transfer must stay, and the replicas must
//! end equal. Only the mistakes that make states differ may raise the alarm `divergence`.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::alarm::AlarmKind;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::{ClusterKit, Hooks, Options};
use clusterkit_replica::typed::{Rejection, TypedAnswer, TypedCommand, answer};
use clusterkit_replica::{
    DiskState, Error, Fresh, InMemory, OnDisk, Position, Replica, State, Store, Transaction, Write,
};
use clusterkit_sim::internal::{Cast, Cause, await_equal};
use clusterkit_sim::{Checker, Process, Program, ProgramError, Rng, SimClient, Violation};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const PARTITIONS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);

/// The number of turns after which the operator allows a refused operation again, so that the
/// replicas keep diverging.
const ACKNOWLEDGE_EVERY: u64 = 250;

/// The size of [`Accounts::terms`], which pads the state. A small state is hashed after each write,
/// and its answers are then never compared.
const TERMS_BYTES: usize = 4_096;

/// A mistake in `apply`. The variants are in the order of the fault's `number`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Mistake {
    /// The amount is random.
    Random,
    /// Some transfers panic or reject after their debit.
    HalfWay,
    /// The new build transfers a different amount, but declares no new version.
    ChangedRule,
    /// No real mistake: a text in the answer lists the balances in any order, and the new build
    /// adds a field to the answer.
    OtherAnswers,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Transfer {
    number: u64,
    mistake: Mistake,
}

impl TypedCommand for Transfer {
    const NAME: &str = "transfer";
    type Answer = Value;
}

impl Transfer {
    fn fails(self) -> bool {
        self.mistake == Mistake::HalfWay && self.number % 7 < 2
    }
}

#[derive(Serialize, Deserialize)]
enum Op {
    Transfer(Transfer),
    /// Changes nothing, but lets the followers check their states once more.
    Touch,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Accounts {
    balances: [i64; 3],
    transfers: BTreeSet<u64>,
    terms: String,
}

impl Accounts {
    /// Calls `save` after each change.
    fn apply(&mut self, op: &Op, is_new: bool, mut save: impl FnMut(&Self)) -> TypedAnswer {
        let Op::Transfer(transfer) = *op else {
            save(self);
            return TypedAnswer::default();
        };
        let amount = match transfer.mistake {
            Mistake::Random => fastrand::i64(1..4),
            Mistake::ChangedRule if is_new => 2,
            _ => 1,
        };
        if self.transfers.is_empty() && transfer.mistake == Mistake::OtherAnswers {
            self.terms = "-".repeat(TERMS_BYTES);
        }
        self.transfers.insert(transfer.number);
        self.balances[0] -= amount;
        save(self);
        if transfer.fails() && transfer.number.is_multiple_of(7) {
            // `resume_unwind` skips the panic hook, which would print the panic.
            resume_unwind(Box::new("there is no such payee"));
        } else if transfer.fails() {
            return Rejection::new("there is no such payee").into();
        }
        self.balances[1 + usize::from(transfer.number.is_multiple_of(3))] += amount;
        save(self);
        let mut balances = self.balances;
        if transfer.mistake == Mistake::OtherAnswers {
            fastrand::shuffle(&mut balances);
        }
        let mut receipt = json!({"amount": amount, "balances": format!("{balances:?}")});
        if transfer.mistake == Mistake::OtherAnswers && is_new {
            receipt["currency"] = "EUR".into();
        }
        answer(transfer, |_| receipt)
    }

    fn parse(record: Option<Vec<u8>>) -> Self {
        let parsed = record.and_then(|record| serde_json::from_slice(&record).ok());
        parsed.unwrap_or_default()
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank<const IS_NEW: bool>(Accounts);

impl<const IS_NEW: bool> State for Bank<IS_NEW> {
    type Op = Op;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Op>) -> TypedAnswer {
        self.0.apply(&write.op, IS_NEW, |_| ())
    }
}

impl<const IS_NEW: bool> DiskState for Bank<IS_NEW> {
    type Op = Op;
    type Answer = TypedAnswer;

    fn apply(data: &mut Transaction<'_>, write: Write<Op>) -> TypedAnswer {
        let mut accounts = Accounts::parse(data.get(""));
        accounts.apply(&write.op, IS_NEW, |accounts| {
            data.put("", json!(accounts).to_string())
        })
    }
}

struct Mistaken {
    mistake: Mistake,
    is_on_disk: bool,
    /// Whether the replicas are compared after every write. Otherwise the nodes have the production
    /// settings, with a faster scrub.
    checks_every_write: bool,
    books: Mutex<Books>,
}

#[derive(Default)]
struct Books {
    turns: u64,
    acknowledged: BTreeMap<u64, PartitionId>,
    /// The first read that has seen half of a transfer.
    half_applied: Option<String>,
    /// The partitions that wait for their last write. `unread` has the partitions whose final
    /// transfers are still to be read into `found`.
    untouched: BTreeSet<PartitionId>,
    unread: BTreeSet<PartitionId>,
    found: BTreeSet<u64>,
}

/// Returns the application with the mistake `number`.
pub(super) fn cast(rng: &mut Rng, number: u32, is_on_etcd: bool) -> Cast {
    let mistake = match number {
        0 => Mistake::Random,
        1 => Mistake::HalfWay,
        2 => Mistake::ChangedRule,
        _ => Mistake::OtherAnswers,
    };
    let program = Mistaken {
        mistake,
        is_on_disk: rng.chance(400),
        checks_every_write: rng.chance(400),
        books: Mutex::default(),
    };
    let about = format!(
        "mistake: {mistake:?}, on disk: {}, checks every write: {}",
        program.is_on_disk, program.checks_every_write
    );
    Cast {
        has_store: true,
        may_diverge: program.may_diverge(),
        is_on_etcd,
        ..Cast::new(program, about, 0)
    }
}

#[async_trait]
impl Program for Mistaken {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process
            .options()
            .hooks(process.watched(Hooks::new()))
            .partitions(PARTITIONS)
            .repair_delay(Duration::from_secs(3))
            .check_every_write(self.checks_every_write)
            .expect(process.nodes() as usize);
        let options = if self.checks_every_write {
            options
        } else {
            options.scrub_interval(Duration::from_secs(2))
        };
        let is_new = process.true_time() > Duration::from_secs(1)
            && process.environment().entropy.id()[0] < 170;
        process.observer().note(format_args!("new build: {is_new}"));
        let ended = if is_new {
            Box::pin(self.run::<true>(&process, options)).await
        } else {
            Box::pin(self.run::<false>(&process, options)).await
        };
        Ok(ended.map_err(|error| describe(&error))?)
    }

    fn check(&self, now: Duration) -> Result<(), Violation> {
        let half_applied = self.books().half_applied.take();
        half_applied.map_or(Ok(()), |detail| {
            Err(Violation::new("half-applied", detail, now))
        })
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        if client.verdicts().is_cluster_lost {
            Cause::QuorumLoss.skips(&[
                Checker::MistakesAreContained,
                Checker::ReplicasEndEqual,
                Checker::LossIsShown,
            ]);
            return Ok(());
        }
        self.books()
            .untouched
            .extend((0..PARTITIONS).map(PartitionId));
        while !self.books().untouched.is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
        await_equal(&client).await?;
        self.books().unread.extend((0..PARTITIONS).map(PartitionId));
        while !self.books().unread.is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
        let books = self.books();
        for (number, partition) in &books.acknowledged {
            let verdict = books
                .found
                .contains(number)
                .ok_or_else(|| ("transfer-lost", format!("transfer {number} is missing")));
            client
                .judge(Checker::MistakesAreContained, *partition, verdict)
                .map_err(|(rule, detail)| Violation::new(rule, detail, client.true_time()))?;
        }
        Ok(())
    }
}

impl Mistaken {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    const fn may_diverge(&self) -> bool {
        matches!(self.mistake, Mistake::Random | Mistake::ChangedRule)
    }

    async fn run<const IS_NEW: bool>(
        &self,
        process: &Process,
        options: Options,
    ) -> Result<(), Error> {
        if self.is_on_disk {
            let store = OnDisk::<Bank<IS_NEW>>::open(&options).await?;
            let node = Replica::builder(options, store).start().await?;
            self.serve(process, &node, |view| {
                view.get("").ok().map(Accounts::parse)
            })
            .await;
        } else {
            let node = Replica::builder(options, InMemory::<Bank<IS_NEW>>::default())
                .start()
                .await?;
            self.serve(process, &node, |bank| Some(bank.0.clone()))
                .await;
        }
        Ok(())
    }

    async fn serve<S: Store<Op = Op, Answer = TypedAnswer>>(
        &self,
        process: &Process,
        node: &Replica<S>,
        accounts: impl Fn(&S::View) -> Option<Accounts>,
    ) {
        process.started(node.cluster());
        let partitions = || (0..PARTITIONS).map(PartitionId).cycle();
        let writing = async {
            for partition in partitions() {
                tokio::time::sleep(PAUSE / PARTITIONS).await;
                if node.cluster().ownership(partition).is_ok() {
                    self.write(process, node, partition).await;
                }
            }
        };
        let reading = async {
            for partition in partitions() {
                tokio::time::sleep(PAUSE / PARTITIONS).await;
                let is_final = self.books().unread.contains(&partition);
                let fresh = if is_final {
                    Fresh::Latest
                } else {
                    Fresh::After(Position::START)
                };
                if let Ok(Some(found)) = node.read(partition, fresh, &accounts).await {
                    self.record_read(partition, found, is_final);
                }
            }
        };
        tokio::select! {
            biased;
            () = process.stopped() => {}
            () = node.cluster().left() => {}
            () = writing => {}
            () = reading => {}
        }
        node.shutdown().await;
    }

    async fn write<S: Store<Op = Op, Answer = TypedAnswer>>(
        &self,
        process: &Process,
        node: &Replica<S>,
        partition: PartitionId,
    ) {
        let (number, is_untouched) = {
            let mut books = self.books();
            books.turns += 1;
            (books.turns, books.untouched.contains(&partition))
        };
        if self.may_diverge() && (number.is_multiple_of(ACKNOWLEDGE_EVERY) || process.is_closing())
        {
            acknowledge(node.cluster()).await;
        }
        let transfer = Transfer {
            number,
            mistake: self.mistake,
        };
        if is_untouched && node.write(partition, Op::Touch).await.is_ok() {
            self.books().untouched.remove(&partition);
        // An older release keeps the changes of a failed operation.
        } else if !process.is_closing()
            && node.cluster().log_view().state.feature_level()
                >= clusterkit_core::level::ATOMIC_ENTRIES
            && node.write(partition, Op::Transfer(transfer)).await.is_ok()
            && !transfer.fails()
        {
            self.books().acknowledged.insert(number, partition);
        }
    }

    fn record_read(&self, partition: PartitionId, found: Accounts, is_final: bool) {
        let mistake = self.mistake;
        let mut transfers = found.transfers.iter();
        let has_failed = transfers.any(|&number| Transfer { number, mistake }.fails());
        let mut books = self.books();
        if has_failed || found.balances.iter().sum::<i64>() != 0 {
            books.half_applied = Some(format!("partition {partition} has {found:?}"));
        }
        if is_final && books.unread.remove(&partition) {
            books.found.extend(found.transfers);
        }
    }
}

/// Acknowledges a divergence, unless that would also hide another alarm from the checks.
async fn acknowledge(node: &ClusterKit) {
    let alarms = node.log_view().state.alarms();
    if !alarms.is_empty()
        && alarms
            .iter()
            .all(|alarm| alarm.kind == AlarmKind::Divergence)
    {
        drop(node.admin().acknowledge().await);
    }
}
