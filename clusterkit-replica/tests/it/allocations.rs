//! Counts the allocations of calls. Three nodes and their client run on the thread of the test, so
//! a count includes all of them.

use std::hint::black_box;
use std::sync::{Arc, OnceLock};

use allocation_counter::measure;
use clusterkit::client::Client;
use clusterkit::cluster::{Instant, UnixMillis};
use clusterkit::options::{Clock, Environment, Execution, Profile, SystemClock};
use clusterkit::testing::{ApplicationCluster, TestCluster};
use clusterkit_replica::typed::{TypedAnswer, TypedCommand, TypedQuery, answer};
use clusterkit_replica::{InMemory, Options, PartitionId, Replica, State, Write};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Runtime};

/// The number of concurrent calls. Each has a partition of its own.
const CALLERS: u32 = 64;

const WARM_UP_ROUNDS: u64 = 20;
const COUNTED_ROUNDS: u64 = 4;

/// The allocations of one call. Lower them when a change saves some.
const WRITE_MAX: u64 = 30;
const READ_MAX: u64 = 5;

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl TypedCommand for Add {
    const NAME: &str = "add";
    type Answer = ();
}

#[derive(Serialize, Deserialize)]
struct Read;

impl TypedQuery for Read {
    const NAME: &str = "read";
    type Answer = u64;
}

/// A state that allocates nothing itself.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

impl State for Sum {
    type Op = Add;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Add>) -> TypedAnswer {
        answer(write.op, |Add(amount)| self.0 += amount)
    }
}

#[derive(Debug, Default)]
struct StoppableClock {
    system: SystemClock,
    stopped_at: OnceLock<Instant>,
}

impl Clock for StoppableClock {
    fn now(&self) -> Instant {
        let stopped_at = self.stopped_at.get().copied();
        stopped_at.unwrap_or_else(|| self.system.now())
    }

    fn wall(&self) -> UnixMillis {
        self.system.wall()
    }
}

fn start(
    runtime: &Runtime,
    clock: Arc<dyn Clock>,
) -> (ApplicationCluster<Replica<InMemory<Sum>>>, Client) {
    let start = move |_, options: Options| {
        let mut environment = Environment::default();
        environment.clock = Arc::clone(&clock);
        environment.execution = Execution::Inline;
        let options = options
            .environment(environment)
            .partitions(CALLERS)
            .profile(Profile::Wan)
            .check_every_write(false);
        Replica::builder(options, InMemory::<Sum>::default())
            .calls(|calls| calls.command(|add: Add| add).query(|sum, Read| sum.0))
            .start_in_memory()
    };
    runtime.block_on(async {
        let cluster = TestCluster::start_application(3, start).await.unwrap();
        let client = Client::connect([cluster.node(1).address()]).await.unwrap();
        (cluster, client)
    })
}

/// Returns the allocations of one call, in a round of concurrent calls.
fn allocations(runtime: &Runtime, call: impl AsyncFn(PartitionId)) -> u64 {
    let round = |_| {
        let calls =
            FuturesUnordered::from_iter((0..CALLERS).map(|number| call(PartitionId(number))));
        measure(|| runtime.block_on(calls.collect::<()>())).count_total
    };
    (0..WARM_UP_ROUNDS).map(round).for_each(drop);
    // Heartbeats and timers would add to the count on a slow machine, so the runtime's clock stops.
    // A blocking task keeps it from advancing by itself.
    let _context = runtime.enter();
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || ended.recv());
    tokio::time::pause();
    // The first round still has the work of timers that were due, and some let a buffer grow.
    let lowest = (0..COUNTED_ROUNDS).map(round).min();
    tokio::time::resume();
    lowest.unwrap().div_ceil(CALLERS.into())
}

#[test]
fn calls_and_lookups_stay_within_their_allocations() {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let clock = Arc::<StoppableClock>::default();
    let (cluster, client) = start(&runtime, Arc::clone(&clock) as _);
    let write = allocations(&runtime, async |partition| {
        let call = client.typed().partition(partition);
        call.write(&Add(1)).await.unwrap();
    });
    // On a busy machine, the query would count as slow, and take the path through the pool.
    clock.stopped_at.set(clock.now()).unwrap();
    let read = allocations(&runtime, async |partition| {
        let call = client.typed().partition(partition);
        assert_eq!(call.read(&Read).await, Ok(WARM_UP_ROUNDS + COUNTED_ROUNDS));
    });
    assert!((1..=WRITE_MAX).contains(&write), "a write takes {write}");
    assert!((1..=READ_MAX).contains(&read), "a read takes {read}");

    let node = cluster.node(1);
    let lookups = measure(|| {
        for key in 0..=u8::MAX {
            let found = node.locate(&[key]).unwrap();
            assert_eq!(found.replicas().count(), 2);
            black_box(node.is_primary(found.partition));
            black_box(client.locate(&[key]).unwrap());
        }
    });
    assert_eq!(lookups.count_total, 0);
    runtime.block_on(cluster.shutdown());
}
