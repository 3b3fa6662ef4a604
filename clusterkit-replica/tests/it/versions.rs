//! Two builds of an application in one cluster, and on one directory.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::alarm::AlarmKind;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::testing::ReservedPort;
use clusterkit_core::status::{Status, Votes};
use clusterkit_replica::idempotency::IdempotencyKey;
use clusterkit_replica::testing::check_upgrade;
use clusterkit_replica::{
    DiskState, Error, Fresh, InMemory, OnDisk, Options, PartitionId, Position, Replica, State,
    Transaction, Write,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{interval, timeout};

use crate::faulty::get;

const P: PartitionId = PartitionId(0);

/// A sum whose deposits cost `FEE` from `VERSION` on. A fee above the deposit panics.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum<const FEE: u64 = 0, const VERSION: u32 = 0> {
    cents: u64,
}

#[derive(Serialize, Deserialize)]
enum Op {
    Deposit { cents: u64 },
}

const DEPOSIT: Op = Op::Deposit { cents: 100 };

impl<const FEE: u64, const VERSION: u32> State for Sum<FEE, VERSION> {
    type Op = Op;
    type Answer = u64;

    const VERSION: u32 = VERSION;

    fn apply(&mut self, write: Write<Op>) -> u64 {
        let Op::Deposit { cents } = write.op;
        self.cents += cents
            .checked_sub(FEE * u64::from(write.version >= VERSION))
            .unwrap();
        self.cents
    }

    fn needs_version(Op::Deposit { cents }: &Op) -> u32 {
        VERSION * u32::from(*cents > 100)
    }

    fn upgrade(&mut self, _: u32, _: u32) {
        self.cents *= 10;
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Tipped {
    cents: u64,
    #[serde(default)]
    tips: u64,
    #[serde(default)]
    notes: BTreeMap<u64, Sparse>,
}

/// A state that serde cannot deserialize if `tags` is empty.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sparse {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
enum TippedOp {
    Deposit {
        cents: u64,
        #[serde(default)]
        tip: u64,
    },
    Double,
    Note(Option<Sparse>),
}

impl State for Tipped {
    type Op = TippedOp;
    type Answer = u64;

    fn apply(&mut self, write: Write<TippedOp>) -> u64 {
        match write.op {
            TippedOp::Deposit { cents, tip } => {
                (self.cents, self.tips) = (self.cents + cents + tip, self.tips + tip)
            }
            TippedOp::Double => self.cents *= 2,
            TippedOp::Note(note) => drop(self.notes.insert(0, note.unwrap_or_default())),
        }
        self.cents
    }
}

/// Has one record for each write, with the fields of `T`.
struct Records<T>(T);

impl<T: State<Answer = u64>> DiskState for Records<T> {
    type Op = T::Op;
    type Answer = ();

    fn apply(data: &mut Transaction<'_>, write: Write<T::Op>) {
        let key = write.position.to_string();
        let mut record = T::default();
        record.apply(write);
        data.put(
            key,
            clusterkit_base::codec::encode("record", &record).unwrap(),
        );
    }
}

async fn start_on_disk<T: State<Answer = u64>>(
    options: Options,
) -> Result<Replica<OnDisk<Records<T>>>, Error> {
    let store = OnDisk::open(&options).await?;
    Replica::start(options, store).await
}

type Node<T> = Replica<InMemory<T>>;

async fn start<T: State<Answer = u64>>(options: Options) -> Result<Node<T>, Error> {
    Replica::builder(options, InMemory::default()).start().await
}

pub(crate) fn alone(directory: impl AsRef<Path>) -> Options {
    Options::new("node-1", "127.0.0.1:0")
        .data_dir(directory.as_ref())
        .partitions(1)
}

/// Lets the old build drop the fields that [`Tipped`] has added to the state.
fn without_tips(options: Options) -> Options {
    options.removed_field("tips").removed_field("notes")
}

async fn eventually<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    let repeating = async {
        let mut ticks = interval(Duration::from_millis(10));
        loop {
            if let Some(found) = attempt().await {
                return found;
            }
            ticks.tick().await;
        }
    };
    timeout(Duration::from_secs(60), repeating).await.unwrap()
}

pub(crate) async fn latest<T: State>(node: &Node<T>) -> T {
    eventually(async || node.read(P, Fresh::Latest, T::clone).await.ok()).await
}

async fn serving<T: State<Answer = u64>>(options: Options) -> Node<T> {
    let node = start(options).await.unwrap();
    latest(&node).await;
    node
}

async fn alarm(node: &ClusterKit, kind: AlarmKind) -> String {
    eventually(async || {
        node.log_view()
            .state
            .alarms()
            .iter()
            .find(|alarm| alarm.kind == kind)
            .map(|alarm| alarm.text.to_string())
    })
    .await
}

/// Stops `node`, and leaves its WAL as a crash would, once the WAL has the results of the last
/// write.
pub(crate) async fn crash<T: State>(node: Node<T>, directory: &Path) {
    let path = directory.join("replica.log");
    let wal = eventually(async || {
        let wal = std::fs::read(&path).unwrap();
        let text = String::from_utf8_lossy(&wal).into_owned();
        if text.rfind("Results") > text.rfind("Log") {
            Some(wal)
        } else {
            None
        }
    })
    .await;
    node.shutdown().await;
    std::fs::write(path, wal).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_field_is_rolled_out_and_back_under_writes() {
    let tipped = |tip| TippedOp::Deposit { cents: 100, tip };
    let old = |options| start::<Sum>(without_tips(options));
    check_upgrade((old, |_| DEPOSIT), (start::<Tipped>, tipped))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_two_builds_have_written_become_equal() {
    let tipped = |tip| TippedOp::Deposit { cents: 100, tip };
    check_upgrade(
        (start_on_disk::<Sum>, |_| DEPOSIT),
        (start_on_disk::<Tipped>, tipped),
    )
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_finds_a_new_rule_without_a_version() {
    let checked = check_upgrade((start::<Sum>, |_| DEPOSIT), (start::<Sum<1>>, |_| DEPOSIT));
    let error = checked.await.unwrap_err().to_string();
    assert!(
        error.contains("differ") && error.contains("`Deposit`"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_finds_a_new_rule_that_changes_only_records() {
    let checked = check_upgrade(
        (start_on_disk::<Sum>, |_| DEPOSIT),
        (start_on_disk::<Sum<1>>, |_| DEPOSIT),
    );
    let error = checked.await.unwrap_err().to_string();
    assert!(
        error.contains("differ") && error.contains("`Deposit`"),
        "{error}"
    );
}

#[tokio::test]
async fn a_stored_field_is_deleted_only_if_it_is_declared_as_removed() {
    let directory = tempfile::tempdir().unwrap();
    let backup = tempfile::tempdir().unwrap();
    let new = serving::<Tipped>(alone(&directory)).await;
    new.write(P, TippedOp::Deposit { cents: 100, tip: 7 })
        .await
        .unwrap();
    new.cluster()
        .admin()
        .backups()
        .backup(backup.path())
        .await
        .unwrap();
    new.shutdown().await;

    let old = start::<Sum>(alone(&directory).removed_field("notes"))
        .await
        .unwrap();
    let reason = old.cluster().unready_reason().unwrap();
    let alarm = alarm(old.cluster(), AlarmKind::ReplicaHalted).await;
    for text in [reason, alarm] {
        assert!(text.contains("CLUSTERKIT_REMOVED_FIELDS=tips"), "{text}");
    }
    let read = old.read(P, Fresh::After(Position::START), Sum::clone).await;
    assert!(read.is_err() && !old.cluster().is_ready());
    old.shutdown().await;

    let new = serving::<Tipped>(alone(&directory)).await;
    assert_eq!(latest(&new).await.tips, 7);
    new.shutdown().await;
    let old = serving::<Sum>(without_tips(alone(&directory))).await;
    assert_eq!(latest(&old).await.cents, 107);
    old.shutdown().await;

    let other = tempfile::tempdir().unwrap();
    let old = serving::<Sum>(alone(&other)).await;
    let refusal = old
        .cluster()
        .admin()
        .backups()
        .restore(backup.path())
        .await
        .unwrap_err();
    assert!(describe(&refusal).contains("unknown field"), "{refusal:?}");
    old.shutdown().await;
}

#[tokio::test]
async fn a_clean_stop_leaves_nothing_to_replay_and_a_changed_replay_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let old = serving::<Sum>(alone(&directory)).await;
    old.write(P, DEPOSIT).await.unwrap();
    old.shutdown().await;
    let wal = std::fs::read(directory.path().join("replica.log")).unwrap();
    assert!(
        String::from_utf8_lossy(&wal).contains("Deposit"),
        "other replicas catch up from the tail"
    );
    let new = serving::<Sum<1>>(alone(&directory)).await;
    assert_eq!(new.write(P, DEPOSIT).await.unwrap().answer, 199);
    assert_eq!(new.cluster().log_view().state.alarms(), []);
    crash(new, directory.path()).await;
    let old = serving::<Sum>(alone(&directory)).await;
    assert!(
        alarm(old.cluster(), AlarmKind::Divergence)
            .await
            .contains("replayed")
    );
    old.shutdown().await;
}

#[tokio::test]
async fn an_unknown_operation_halts_its_replica_until_an_operator_skips_it() {
    let directory = tempfile::tempdir().unwrap();
    let new = serving::<Tipped>(alone(&directory)).await;
    let unknown = new.write(P, TippedOp::Double).await.unwrap().position;
    new.write(P, TippedOp::Deposit { cents: 100, tip: 0 })
        .await
        .unwrap();
    crash(new, directory.path()).await;
    let old = start::<Sum>(alone(&directory)).await.unwrap();
    let text = alarm(old.cluster(), AlarmKind::ReplicaHalted).await;
    for part in [
        "node-1",
        &format!("partition 0 at {unknown}"),
        "unknown variant `Double`",
    ] {
        assert!(text.contains(part), "{text}");
    }
    eventually(async || {
        matches!(
            old.write(P, DEPOSIT).await.unwrap_err(),
            Error::NotUpgraded { .. }
        )
        .then_some(())
    })
    .await;
    old.shutdown().await;
    let options = alone(&directory).removed_field("tip");
    let old = serving::<Sum>(options.skip_entry(P, unknown.epoch, unknown.seq)).await;
    assert_eq!(latest(&old).await.cents, 100);
    old.shutdown().await;
}

#[tokio::test]
async fn nothing_is_stored_that_does_not_read_back() {
    let directory = tempfile::tempdir().unwrap();
    let backup = tempfile::tempdir().unwrap();
    let node = serving::<Tipped>(alone(&directory)).await;
    let refusal = node
        .write(P, TippedOp::Note(Some(Sparse::default())))
        .await
        .unwrap_err();
    assert!(
        describe(&refusal).contains("missing field `tags`"),
        "{refusal:?}"
    );
    node.write(P, TippedOp::Note(None)).await.unwrap();
    let refusal = node
        .cluster()
        .admin()
        .backups()
        .backup(backup.path())
        .await
        .unwrap_err();
    assert!(
        describe(&refusal).contains("missing field `tags`"),
        "{refusal:?}"
    );
    node.shutdown().await;
    let node = serving::<Tipped>(alone(&directory)).await;
    assert_eq!(latest(&node).await.notes.len(), 1);
    node.shutdown().await;
}

#[tokio::test]
async fn a_version_takes_effect_when_it_is_no_longer_held() {
    let [directory, backup, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let id: IdempotencyKey = "order-17".parse().unwrap();
    let old = serving::<Sum>(alone(&directory)).await;
    for (client, sum) in [("ann", 100), ("bob", 200), ("ann", 100)] {
        assert_eq!(
            old.write_once(P, id.scoped(client).with_input("100"), DEPOSIT)
                .await
                .unwrap()
                .answer,
            sum
        );
    }
    old.shutdown().await;

    let held = serving::<Sum<1, 1>>(alone(&directory).hold_version(true)).await;
    assert_eq!(held.write(P, DEPOSIT).await.unwrap().answer, 300);
    assert_matches!(
        held.write(P, Op::Deposit { cents: 101 }).await,
        Err(Error::NotUpgraded { .. })
    );
    let rollout = "version 1 of the state `default` is on 1 of 1 nodes, and the cluster uses \
                   version 0; restart node-1";
    eventually(async || {
        Status::of(
            &held.cluster().log_view().state,
            &Votes::default(),
            UnixMillis(0),
        )
        .warnings
        .iter()
        .any(|warning| warning.starts_with(rollout))
        .then_some(())
    })
    .await;
    crash(held, directory.path()).await;

    let new = serving::<Sum<1, 1>>(alone(&directory)).await;
    eventually(async || (latest(&new).await.cents == 3_000).then_some(())).await;
    assert_eq!(new.cluster().application_version(), 1);
    assert_eq!(
        new.write(P, Op::Deposit { cents: 101 })
            .await
            .unwrap()
            .answer,
        3_100
    );
    let reused = new.write_once(
        P,
        id.scoped("ann").with_input("1"),
        Op::Deposit { cents: 1 },
    );
    assert_matches!(reused.await, Err(Error::RequestIdReused { .. }));
    let uncertain = new.write_once(P, id.scoped("ann"), Op::Deposit { cents: 1 });
    assert_matches!(uncertain.await, Err(Error::Unknown { .. }));
    let in_other_bytes = Op::Deposit { cents: 1 };
    assert_eq!(
        new.write_once(P, id.scoped("ann").with_input("100"), in_other_bytes)
            .await
            .unwrap()
            .answer,
        100
    );
    new.cluster()
        .admin()
        .backups()
        .backup(backup.path())
        .await
        .unwrap();
    new.shutdown().await;

    let refusal = describe(&start::<Sum>(alone(&directory)).await.unwrap_err());
    assert!(refusal.contains("`default` has version 1"), "{refusal}");
    let old = serving::<Sum>(alone(&other)).await;
    let refusal = describe(
        &old.cluster()
            .admin()
            .backups()
            .restore(backup.path())
            .await
            .unwrap_err(),
    );
    assert!(refusal.contains("`default` has version 1"), "{refusal}");
    old.shutdown().await;
    let new = serving::<Sum<1, 1>>(alone(&directory)).await;
    assert_eq!(new.write(P, DEPOSIT).await.unwrap().answer, 3_199);
    new.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_panics_alone_halts_until_a_restart_heals_it() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let port = ReservedPort::any();
    let sound = serving::<Sum>(alone(&first)).await;
    let options = Options::new("node-2", port.address())
        .data_dir(second.path())
        .join(sound.cluster().address());
    let canary = start::<Sum<101>>(options.clone()).await.unwrap();
    eventually(async || (sound.cluster().topology().in_sync(P).count() == 2).then_some(())).await;
    let is_written = |result| matches!(result, Ok(_) | Err(Error::Unknown { .. }));
    eventually(async || {
        (is_written(sound.write(P, DEPOSIT).await) || is_written(canary.write(P, DEPOSIT).await))
            .then_some(())
    })
    .await;
    assert!(
        alarm(sound.cluster(), AlarmKind::ReplicaHalted)
            .await
            .starts_with("node-2")
    );
    assert_eq!(latest(&sound).await.cents, 100);
    // The canary counts the deposit as applied, but its state lacks it.
    let read = canary
        .read(P, Fresh::After(Position::default()), |sum| sum.cents)
        .await;
    assert_matches!(read, Err(Error::TooOld { .. }));
    let line = "node-2 has 1 tainted replica, among them partition 0, for ";
    eventually(async || get(&sound, "/v1/status").await.contains(line).then_some(())).await;
    canary.shutdown().await;
    let healed = start::<Sum>(options).await.unwrap();
    let fresh = Fresh::Within(Duration::ZERO);
    eventually(async || {
        healed
            .read(P, fresh, |sum| sum.cents)
            .await
            .ok()
            .filter(|cents| *cents == 100)
    })
    .await;
    healed.shutdown().await;
    sound.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_build_is_refused_before_it_becomes_a_member() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let new = serving::<Sum<1, 1>>(alone(&first)).await;
    let options = Options::new("node-2", "127.0.0.1:0")
        .data_dir(second.path())
        .join(new.cluster().address());
    let refusal = describe(&start::<Sum>(options.clone()).await.unwrap_err());
    assert!(
        refusal.contains("state `default` is `0`, must be at least 1"),
        "{refusal}"
    );
    assert_eq!(new.cluster().log_view().state.nodes().len(), 1);

    let upgraded = start::<Sum<1, 1>>(options).await.unwrap();
    assert_eq!(upgraded.cluster().application_version(), 1);
    upgraded.shutdown().await;
    new.shutdown().await;
}

#[tokio::test]
async fn a_named_state_has_a_version_of_its_own() {
    async fn with_fees<T: State<Answer = u64>>(options: Options) -> Result<Node<T>, Error> {
        let builder = Replica::builder(options, InMemory::<Sum>::default());
        builder
            .state("fees", InMemory::<T>::default())
            .start()
            .await?
            .state("fees")
    }
    let directory = tempfile::tempdir().unwrap();
    let old = with_fees::<Sum>(alone(&directory)).await.unwrap();
    latest(&old).await;
    old.write(P, DEPOSIT).await.unwrap();
    old.shutdown().await;
    let new = with_fees::<Sum<1, 1>>(alone(&directory)).await.unwrap();
    eventually(async || (latest(&new).await.cents == 1_000).then_some(())).await;
    assert_eq!(new.write(P, DEPOSIT).await.unwrap().answer, 1_099);
    assert_eq!(new.cluster().application_version(), 0);
    new.shutdown().await;
    let refusal = describe(&with_fees::<Sum>(alone(&directory)).await.unwrap_err());
    assert!(refusal.contains("`fees` has version 1"), "{refusal}");
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Price<F>(F);

impl<F: Clone + Default + Serialize + DeserializeOwned + Send + 'static> State for Price<F> {
    type Op = F;
    type Answer = u64;

    fn apply(&mut self, write: Write<F>) -> u64 {
        self.0 = write.op;
        0
    }
}

#[tokio::test]
async fn an_old_build_rounds_neither_an_entry_nor_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let wide = serving::<Price<f64>>(alone(&directory)).await;
    wide.write(P, 1_234_567.89).await.unwrap();
    crash(wide, directory.path()).await;
    let narrow = start::<Price<f32>>(alone(&directory)).await.unwrap();
    let text = alarm(narrow.cluster(), AlarmKind::ReplicaHalted).await;
    assert!(text.contains("round 1234567.89 to 1234567.875"), "{text}");
    narrow.shutdown().await;

    serving::<Price<f64>>(alone(&directory))
        .await
        .shutdown()
        .await;
    let refusal = describe(&start::<Price<f32>>(alone(&directory)).await.unwrap_err());
    assert!(refusal.contains("round 1234567.89"), "{refusal}");
    let wide = serving::<Price<f64>>(alone(&directory)).await;
    assert_eq!(latest(&wide).await.0.to_string(), "1234567.89");
    wide.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canary_raises_no_false_alarm_and_leaves_its_writes_to_the_old_build() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let options = alone(&first)
        .ephemeral(true)
        .repair_delay(Duration::from_secs(1));
    let canary = serving::<Tipped>(options).await;
    let options = Options::new("node-2", "127.0.0.1:0").data_dir(second.path());
    let old = start::<Sum>(without_tips(options).join(canary.cluster().address()))
        .await
        .unwrap();
    eventually(async || (canary.cluster().topology().in_sync(P).count() == 2).then_some(())).await;
    let compared = canary
        .cluster()
        .admin()
        .backups()
        .verify_replicas()
        .await
        .unwrap();
    assert_eq!(
        (compared[0].differing().len(), compared[0].replicas.len()),
        (0, 2)
    );

    for op in [TippedOp::Deposit { cents: 100, tip: 7 }, TippedOp::Double] {
        latest(&canary).await;
        canary.write(P, op).await.unwrap();
    }
    alarm(canary.cluster(), AlarmKind::ReplicaHalted).await;
    timeout(Duration::from_secs(60), canary.shutdown())
        .await
        .unwrap();
    assert_eq!(latest(&old).await.cents, 214);
    old.shutdown().await;
}
