//! The application of a run with [`Fault::MixedBuilds`](clusterkit_sim::Fault::MixedBuilds): each
//! process draws the old or the new build, until all processes run the new build at the end. Every
//! acknowledged balance must then be stored, and the replicas must be equal.
//!
//! Each run draws a [`Difference`] between the builds. In a Deployment, the module
//! `platform::releases` of `clusterkit-sim` chooses the build of each pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::{Hooks, Options};
use clusterkit_core::state::ClusterState;
use clusterkit_replica::{
    DiskState, Error, Fresh, InMemory, OnDisk, Replica, State, Store, Transaction, Write,
};
use clusterkit_sim::internal::{Cast, Cause, await_equal};
use clusterkit_sim::{Checker, Process, Program, ProgramError, Rng, SimClient, Violation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const PARTITIONS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);

/// Version 1 stores balances in a unit that is smaller by this factor.
const SCALE: u64 = 10;

/// What the new build adds.
#[derive(Clone, Copy, Debug)]
enum Difference {
    /// A new operation, and a new enum variant that the old build would decode as its fallback
    /// variant.
    Operation,
    /// The new operation, a fee, and another unit for balances.
    Version,
    /// A field in the operation, in the state, and in the records on disk.
    Field,
}

/// The operation type of one build. Each operation opens the account whose number it carries.
trait Build: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// What the state in memory has beside the balances.
    type Extra: Clone + Default + Serialize + DeserializeOwned + Send;
    const VERSION: u32 = 0;
    /// The record of an account on disk, beside its balance.
    const RECORD: &str = "{}";
    fn of(account: u64) -> Self;
    /// Returns the account, and whether it gets a bonus.
    fn parts(&self) -> (u64, bool);
}

#[derive(Clone, Serialize, Deserialize)]
enum Old {
    Open {
        account: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offer: Option<OldOffer>,
    },
}

#[derive(Clone, Serialize, Deserialize)]
enum OldOffer {
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Serialize, Deserialize)]
enum Offer {
    Bonus,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct NoMemo {}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Memo {
    #[serde(default)]
    memo: u8,
}

#[derive(Clone, Serialize, Deserialize)]
enum New<const VERSION: u32> {
    Bonus(u64),
    Open {
        account: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offer: Option<Offer>,
    },
}

#[derive(Clone, Serialize, Deserialize)]
enum WithMemo {
    Open {
        account: u64,
        #[serde(default)]
        memo: u8,
    },
}

impl Build for WithMemo {
    type Extra = Memo;

    const RECORD: &str = r#"{"memo":0}"#;

    fn of(account: u64) -> Self {
        Self::Open { account, memo: 0 }
    }

    fn parts(&self) -> (u64, bool) {
        let Self::Open { account, .. } = *self;
        (account, false)
    }
}

impl Build for Old {
    type Extra = NoMemo;

    fn of(account: u64) -> Self {
        Self::Open {
            account,
            offer: None,
        }
    }

    fn parts(&self) -> (u64, bool) {
        let Self::Open { account, .. } = *self;
        (account, false)
    }
}

impl<const VERSION: u32> Build for New<VERSION> {
    type Extra = NoMemo;

    const VERSION: u32 = VERSION;

    fn of(account: u64) -> Self {
        if account.is_multiple_of(5) {
            Self::Bonus(account)
        } else {
            let offer = if account.is_multiple_of(7) {
                Some(Offer::Bonus)
            } else {
                None
            };
            Self::Open { account, offer }
        }
    }

    fn parts(&self) -> (u64, bool) {
        match *self {
            Self::Bonus(account) => (account, true),
            Self::Open { account, ref offer } => (account, offer.is_some()),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "")]
struct Accounts<B: Build>(BTreeMap<u64, u64>, B::Extra);

impl<B: Build> Default for Accounts<B> {
    fn default() -> Self {
        Self(BTreeMap::new(), B::Extra::default())
    }
}

impl<B: Build> State for Accounts<B> {
    type Op = B;
    type Answer = u64;

    const VERSION: u32 = B::VERSION;

    fn apply(&mut self, write: Write<B>) -> u64 {
        let (account, has_bonus) = write.op.parts();
        let balance = 100 + 5 * u64::from(has_bonus) - u64::from(write.version);
        self.0.insert(account, balance * SCALE.pow(write.version));
        balance
    }

    fn needs_version(op: &B) -> u32 {
        B::VERSION * u32::from(op.parts().1)
    }

    fn upgrade(&mut self, _: u32, _: u32) {
        self.0.values_mut().for_each(|balance| *balance *= SCALE);
    }
}

/// The same state on disk, with all balances in one record.
impl<B: Build> DiskState for Accounts<B> {
    type Op = B;
    type Answer = u64;

    const VERSION: u32 = B::VERSION;

    fn apply(data: &mut Transaction<'_>, write: Write<B>) -> u64 {
        data.put(write.op.parts().0.to_string(), B::RECORD);
        Self::change(data, |accounts| State::apply(accounts, write))
    }

    fn needs_version(op: &B) -> u32 {
        <Self as State>::needs_version(op)
    }

    fn upgrade(data: &mut Transaction<'_>, from: u32, to: u32) {
        Self::change(data, |accounts| State::upgrade(accounts, from, to));
    }
}

impl<B: Build> Accounts<B> {
    fn change<T>(data: &mut Transaction<'_>, change: impl FnOnce(&mut Self) -> T) -> T {
        let mut accounts = Self(parse(data.get("")), B::Extra::default());
        let result = change(&mut accounts);
        data.put("", serde_json::json!(accounts.0).to_string());
        result
    }
}

fn parse(record: Option<Vec<u8>>) -> BTreeMap<u64, u64> {
    record
        .and_then(|record| serde_json::from_slice(&record).ok())
        .unwrap_or_default()
}

/// Returns whether a copy is planned that only adds a replica to a partition whose primary serves,
/// and has not started.
fn awaits_copy(state: &ClusterState) -> bool {
    state.partitions_by_id().any(|(id, partition)| {
        let is_served = partition
            .primary
            .is_some_and(|primary| !state.is_halted(primary, id));
        is_served
            && state
                .plan()
                .and_then(|plan| plan.targets.get(&id))
                .is_some_and(|row| {
                    row.len() > partition.members().count()
                        && partition.members().all(|member| row.contains(&member))
                        && state.can_start_move(id, row)
                })
    })
}

struct Builds {
    difference: Difference,
    is_on_disk: bool,
    /// Whether the operator lets the old build drop the new field.
    drops_memo: bool,
    books: Mutex<Books>,
}

#[derive(Default)]
struct Books {
    accounts: u64,
    /// The partition and the balance of each account.
    acknowledged: BTreeMap<u64, (PartitionId, u64)>,
    /// The partitions whose final balances are still to be read into `found`.
    unread: BTreeSet<PartitionId>,
    found: BTreeMap<u64, u64>,
    /// The last time at which an old build has waited for a copy after the faults.
    waited_at: Duration,
}

pub(super) fn cast(rng: &mut Rng, is_on_etcd: bool) -> Cast {
    let difference = [
        Difference::Operation,
        Difference::Version,
        Difference::Field,
    ][rng.index(3)];
    let is_on_disk = rng.chance(500);
    let drops_memo = rng.chance(500);
    let about =
        format!("two builds, new: {difference:?}, on disk: {is_on_disk}, drops memo: {drops_memo}");
    Cast {
        has_store: true,
        is_on_etcd,
        ..Cast::new(
            Builds {
                difference,
                is_on_disk,
                drops_memo,
                books: Mutex::default(),
            },
            about,
            1,
        )
    }
}

#[async_trait]
impl Program for Builds {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process
            .options()
            .hooks(process.watched(Hooks::new()))
            .partitions(PARTITIONS)
            .repair_delay(Duration::from_secs(3))
            .expect(process.nodes() as usize);
        let is_new = process.is_upgraded().unwrap_or_else(|| {
            process.is_closing()
                || (process.true_time() > Duration::from_secs(1)
                    && process.environment().entropy.id()[0] < 170)
        });
        process.observer().note(format_args!("new build: {is_new}"));
        // A platform rolls builds back, and the manual says that such a rollback needs the field to
        // be declared as removed.
        let is_on_platform = process.is_upgraded().is_some();
        let options = if (self.drops_memo || is_on_platform) && !is_new {
            options.removed_field("memo")
        } else {
            options
        };
        let ended = match (is_new, self.difference) {
            (false, _) => Box::pin(self.run::<Old>(&process, options, is_new)).await,
            (true, Difference::Operation) => {
                Box::pin(self.run::<New<0>>(&process, options, is_new)).await
            }
            (true, Difference::Field) => {
                Box::pin(self.run::<WithMemo>(&process, options, is_new)).await
            }
            (true, Difference::Version) => {
                Box::pin(self.run::<New<1>>(&process, options, is_new)).await
            }
        };
        Ok(ended.map_err(|error| describe(&error))?)
    }

    /// Delays the final checks until the old builds have stopped.
    async fn client(&self, client: SimClient) {
        while !client.is_closing() {
            tokio::time::sleep(PAUSE).await;
        }
        let closed_at = client.true_time();
        while client.true_time()
            < closed_at.max(self.books().waited_at) + clusterkit::options::STOP_LIMIT * 2
        {
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        if client.verdicts().is_cluster_lost {
            Cause::QuorumLoss.skips(&[
                Checker::BuildsAgree,
                Checker::ReplicasEndEqual,
                Checker::LossIsShown,
            ]);
            return Ok(());
        }
        await_equal(&client).await?;
        self.books().unread.extend((0..PARTITIONS).map(PartitionId));
        while !self.books().unread.is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
        let books = self.books();
        for (account, (partition, balance)) in &books.acknowledged {
            let found = books.found.get(account);
            let verdict = if found == Some(balance) {
                Ok(())
            } else {
                let detail = format!("account {account} has {found:?} instead of {balance}");
                Err((Checker::BuildsAgree.name(), detail))
            };
            client
                .judge(Checker::BuildsAgree, *partition, verdict)
                .map_err(|(rule, detail)| Violation::new(rule, detail, client.true_time()))?;
        }
        Ok(())
    }
}

impl Builds {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run<B: Build>(
        &self,
        process: &Process,
        options: Options,
        is_new: bool,
    ) -> Result<(), Error> {
        if self.is_on_disk {
            let store = OnDisk::<Accounts<B>>::open(&options).await?;
            let node = Replica::builder(options, store).start().await?;
            self.serve(process, &node, is_new, |view| view.get("").ok().map(parse))
                .await;
        } else {
            let node = Replica::builder(options, InMemory::<Accounts<B>>::default())
                .start()
                .await?;
            self.serve(process, &node, is_new, |accounts| Some(accounts.0.clone()))
                .await;
        }
        Ok(())
    }

    async fn serve<S: Store<Op: Build, Answer = u64>>(
        &self,
        process: &Process,
        node: &Replica<S>,
        is_new: bool,
        balances: impl Fn(&S::View) -> Option<BTreeMap<u64, u64>>,
    ) {
        process.started(node.cluster());
        let work = async {
            for partition in (0..PARTITIONS).map(PartitionId).cycle() {
                tokio::time::sleep(PAUSE / PARTITIONS).await;
                let (account, is_unread) = {
                    let mut books = self.books();
                    books.accounts += 1;
                    (books.accounts, books.unread.contains(&partition))
                };
                if node.cluster().ownership(partition).is_err() {
                    continue;
                }
                if !process.is_closing()
                    && let Ok(written) = node.write(partition, S::Op::of(account)).await
                {
                    self.books()
                        .acknowledged
                        .insert(account, (partition, written.answer));
                } else if is_unread
                    && let Ok(Some(found)) = node.read(partition, Fresh::Latest, &balances).await
                {
                    let mut books = self.books();
                    let scale = SCALE.pow(node.cluster().application_version());
                    books.found.extend(
                        found
                            .into_iter()
                            .map(|(account, balance)| (account, balance / scale)),
                    );
                    books.unread.remove(&partition);
                }
            }
        };
        let outdated = async {
            while is_new || !process.is_closing() {
                tokio::time::sleep(PAUSE).await;
            }
            // Waits like an operator who checks `may-stop` first. The run fails if the copy never
            // starts.
            while awaits_copy(&node.cluster().log_view().state) {
                self.books().waited_at = process.true_time();
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = process.stopped() => {}
            () = node.cluster().left() => {}
            () = outdated => {}
            () = work => {}
        }
        node.shutdown().await;
    }
}
