//! [`check_hooks`]: takes an application with its own storage through the changes of a cluster, and
//! looks for lost writes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::{self, Display};
use std::time::Duration;

use clusterkit_core::text::describe;
use futures_util::future::{join, join_all, try_join_all};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Application, ApplicationCluster, LIMIT, TestCluster};
use crate::config::options::Options;

const PARTITIONS: u32 = 16;
const WRITERS: usize = 8;

/// How many writes must be acknowledged before each change, and after it.
const WRITES_MIN: usize = 64;

/// The pause after each request. It bounds the number of keys.
const PAUSE: Duration = Duration::from_millis(10);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const DRAINED: usize = 1;
const KILLED: usize = 2;
/// The node through which the cluster is operated.
const OPERATOR: usize = 3;

/// Tests that an application loses no write while nodes come and go. It takes several seconds.
///
/// - `start` starts an instance, as for [`TestCluster::start_application`]. The options have 16
///   partitions.
/// - `write` gets the instance on the primary of a key, the key and a value. `Ok` acknowledges the
///   write; after an error, its outcome is unknown.
/// - `read` gets the instance on the primary of a key, and the key. It is retried after an error.
///
/// Eight writers create and overwrite keys during four steps. After each step, every key is read
/// back.
///
/// | step | what happens to the three nodes |
/// | --- | --- |
/// | `join` | a fourth one joins |
/// | `drain` | one moves its data away, and leaves |
/// | `kill` | one is [killed](TestCluster::kill), and returns after the failover |
/// | `restart` | all stop, and start again. This step is left out for a [`Volatile`](crate::options::Volatile) store |
///
/// The manual's page "Test your application" has an example.
///
/// # Errors
/// [`HookDefect`] when an acknowledged write is lost, or a step does not end within a minute.
///
/// # Panics
/// When the first three nodes do not settle within a minute.
pub async fn check_hooks<A, E, F>(
    start: impl Fn(usize, Options) -> F + Send + Sync + 'static,
    write: impl AsyncFn(&A, &str, &str) -> Result<(), Box<dyn Error + Send + Sync>>,
    read: impl AsyncFn(&A, &str) -> Result<Option<String>, Box<dyn Error + Send + Sync>>,
) -> Result<(), HookDefect>
where
    A: Application + Clone,
    E: Into<Box<dyn Error + Send + Sync>>,
    F: Future<Output = Result<A, E>> + Send + 'static,
{
    let start = move |number, options: Options| start(number, options.partitions(PARTITIONS));
    let check = Check {
        write,
        read,
        instances: RefCell::default(),
        keys: RefCell::default(),
        acknowledged: Cell::new(0),
        step: Cell::new("start"),
        last_error: RefCell::default(),
        lost: RefCell::default(),
    };
    let running = async {
        let mut cluster = TestCluster::start_application(3, start).await?;
        let result = Box::pin(check.run(&mut cluster)).await;
        cluster.shutdown().await;
        result
    };
    let failure = Box::pin(running).await.err();
    let failure = failure.map(|error| {
        format!(
            "the step `{}` failed: {}",
            check.step.get(),
            describe(&*error)
        )
    });
    let lost = check.lost.take();
    if lost.is_empty() && failure.is_none() {
        Ok(())
    } else {
        Err(HookDefect { lost, failure })
    }
}

/// The defects that [`check_hooks`] has found. Both `Display` and `Debug` print a line for each
/// lost write.
#[non_exhaustive]
pub struct HookDefect {
    /// The lost writes, in the order of the steps.
    pub lost: Vec<LostWrite>,
    /// The reason why a step could not be completed. The later steps did not run.
    pub failure: Option<String>,
}

/// An acknowledged write that a later read did not return.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LostWrite {
    /// The step that lost the write: `join`, `drain`, `kill` or `restart`.
    pub step: &'static str,
    /// The key.
    pub key: String,
    /// The acknowledged value.
    pub value: String,
    /// What the read has returned.
    pub found: Option<String>,
}

impl Display for HookDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "acknowledged writes that were lost: {}", self.lost.len())?;
        for LostWrite {
            step,
            key,
            value,
            found,
        } in &self.lost
        {
            write!(
                f,
                "\n  {step}: {key} was set to {value:?}, but the read returned {found:?}"
            )?;
        }
        self.failure
            .iter()
            .try_for_each(|failure| write!(f, "\n{failure}"))
    }
}

impl fmt::Debug for HookDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl Error for HookDefect {}

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

struct Check<A, W, R> {
    write: W,
    read: R,
    /// The instances that get requests, each with a token that cancels its requests.
    instances: RefCell<BTreeMap<usize, (A, CancellationToken)>>,
    /// The versions of each key, indexed by the number of the key. The values of a key are numbered
    /// from 1.
    keys: RefCell<Vec<Versions>>,
    acknowledged: Cell<usize>,
    step: Cell<&'static str>,
    last_error: RefCell<Option<String>>,
    lost: RefCell<Vec<LostWrite>>,
}

/// The last acknowledged and the last sent version of a key. While they differ, a write may still
/// take effect, so the key gets no further write.
#[derive(Clone, Copy, Default)]
struct Versions {
    acknowledged: u32,
    sent: u32,
}

fn key(number: usize) -> String {
    format!("key-{number}")
}

fn value(number: usize, version: u32) -> String {
    format!("value-{number}-{version}")
}

impl<A, W, R> Check<A, W, R>
where
    A: Application + Clone,
    W: AsyncFn(&A, &str, &str) -> Outcome<()>,
    R: AsyncFn(&A, &str) -> Outcome<Option<String>>,
{
    async fn run(&self, cluster: &mut ApplicationCluster<A>) -> Outcome<()> {
        (1..=3).for_each(|number| self.attach(cluster, number));
        let joining = async {
            let number = cluster.add().await?;
            self.attach(cluster, number);
            settle(cluster).await
        };
        self.step("join", joining).await?;

        let draining = async {
            cluster.node(DRAINED).leave().await?;
            self.detach(DRAINED);
            cluster.stop(DRAINED).await;
            settle(cluster).await
        };
        self.step("drain", Box::pin(draining)).await?;

        let killing = async {
            let id = cluster.node(KILLED).node_id().clone();
            self.detach(KILLED);
            cluster.kill(KILLED).await;
            let is_live = || {
                cluster
                    .node(OPERATOR)
                    .nodes()
                    .iter()
                    .any(|node| node.id == id && node.status.is_live())
            };
            while is_live() {
                sleep(PAUSE).await;
            }
            // An application may refuse all writes meanwhile.
            drop(timeout(REQUEST_TIMEOUT, self.await_writes()).await);
            self.restart(cluster, &[KILLED]).await
        };
        self.step("kill", killing).await?;

        if cluster
            .node(OPERATOR)
            .inner
            .local
            .spec
            .store
            .is_some_and(|store| store.is_volatile())
        {
            return Ok(());
        }
        let restarting = async {
            let numbers = Vec::from_iter(self.instances.borrow().keys().copied());
            cluster.shutdown().await;
            for &number in &numbers {
                self.detach(number);
                drop(cluster.take(number));
            }
            // Give the writers time to drop their instances, which may have files open.
            sleep(PAUSE).await;
            self.restart(cluster, &numbers).await
        };
        self.step("restart", restarting).await
    }

    /// Starts the nodes `numbers` together, because a start waits for a quorum.
    async fn restart(&self, cluster: &mut ApplicationCluster<A>, numbers: &[usize]) -> Outcome<()> {
        let started =
            try_join_all(numbers.iter().map(|number| cluster.start_again(*number))).await?;
        for (&number, instance) in numbers.iter().zip(started) {
            cluster.nodes[number - 1].running = Some(instance);
            self.attach(cluster, number);
        }
        settle(cluster).await
    }

    fn attach(&self, cluster: &ApplicationCluster<A>, number: usize) {
        self.instances.borrow_mut().insert(
            number,
            (
                cluster.application(number).clone(),
                CancellationToken::new(),
            ),
        );
    }

    fn detach(&self, number: usize) {
        if let Some((_, stopped)) = self.instances.borrow_mut().remove(&number) {
            stopped.cancel();
        }
    }

    /// Runs `change` under writes, and then reads all keys.
    async fn step(
        &self,
        name: &'static str,
        change: impl Future<Output = Outcome<()>>,
    ) -> Outcome<()> {
        self.step.set(name);
        let is_done = Cell::new(false);
        let changing = async {
            self.await_writes().await;
            change.await?;
            self.await_writes().await;
            Outcome::Ok(())
        };
        let changing = async {
            let result = self.in_time(changing).await;
            is_done.set(true);
            result
        };
        let writers = (0..WRITERS).map(async |writer| {
            while !is_done.get() {
                self.write_once(writer % 4 == 0).await;
                sleep(PAUSE).await;
            }
        });
        join(changing, join_all(writers)).await.0??;
        let count = self.keys.borrow().len();
        let readers = (0..WRITERS).map(async |reader| {
            for number in (reader..count).step_by(WRITERS) {
                self.in_time(self.verify(number)).await?;
            }
            Ok(())
        });
        try_join_all(readers).await.map(drop)
    }

    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Outcome<T> {
        timeout(LIMIT, work).await.map_err(|_| {
            let status = self
                .instances
                .borrow()
                .get(&OPERATOR)
                .map(|(instance, _)| instance.node().status_document());
            let status = Vec::from_iter(
                status
                    .into_iter()
                    .flat_map(|status| [status.text].into_iter().chain(status.warnings)),
            );
            let error = self
                .last_error
                .take()
                .unwrap_or_else(|| String::from("none"));
            format!(
                "it did not end within {LIMIT:?}. The status: {}. The last error of a request: \
                 {error}",
                status.join("; ")
            )
            .into()
        })
    }

    async fn await_writes(&self) {
        let enough = self.acknowledged.get() + WRITES_MIN;
        while self.acknowledged.get() < enough {
            sleep(PAUSE).await;
        }
    }

    /// Calls `request` with the instance that believes itself to be the primary of `key`. Returns
    /// `None` unless the request succeeds.
    async fn send<T>(&self, key: &str, request: impl AsyncFnOnce(&A) -> Outcome<T>) -> Option<T> {
        let is_primary = |instance: &A| {
            instance
                .node()
                .is_primary(instance.node().partition(key.as_bytes()))
        };
        let (instance, stopped) = self
            .instances
            .borrow()
            .values()
            .find(|(instance, _)| is_primary(instance))?
            .clone();
        let result = stopped
            .run_until_cancelled(timeout(REQUEST_TIMEOUT, request(&instance)))
            .await?;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result
            .inspect_err(|error| drop(self.last_error.replace(Some(describe(&**error)))))
            .ok()
    }

    async fn write_once(&self, overwrites: bool) {
        let (number, version) = {
            let mut keys = self.keys.borrow_mut();
            let old = self.acknowledged.get() / 2;
            let is_free = keys
                .get(old)
                .is_some_and(|versions| versions.acknowledged == versions.sent);
            let number = if overwrites && is_free {
                old
            } else {
                keys.len()
            };
            if number == keys.len() {
                keys.push(Versions::default());
            }
            keys[number].sent += 1;
            (number, keys[number].sent)
        };
        let key = key(number);
        let value = value(number, version);
        if self
            .send(&key, async |instance| {
                (self.write)(instance, &key, &value).await
            })
            .await
            .is_some()
        {
            self.keys.borrow_mut()[number].acknowledged = version;
            self.acknowledged.update(|count| count + 1);
        }
    }

    async fn verify(&self, number: usize) {
        let Versions { acknowledged, sent } = self.keys.borrow()[number];
        let key = key(number);
        if acknowledged == 0 {
            return;
        }
        let found = loop {
            match self
                .send(&key, async |instance| (self.read)(instance, &key).await)
                .await
            {
                Some(found) => break found,
                None => sleep(PAUSE).await,
            }
        };
        if !(acknowledged..=sent).any(|version| found == Some(value(number, version))) {
            // Reset the key, so that later steps do not report the same loss again.
            self.keys.borrow_mut()[number].acknowledged = 0;
            let step = self.step.get();
            let value = value(number, acknowledged);
            self.lost.borrow_mut().push(LostWrite {
                step,
                key,
                value,
                found,
            });
        }
    }
}

/// Waits until all moves have ended on all nodes.
async fn settle(cluster: &TestCluster) -> Outcome<()> {
    for node in cluster.running() {
        node.wait_settled(LIMIT).await?;
    }
    Ok(())
}
