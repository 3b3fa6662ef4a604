//! The threads that serve clients. Each has a runtime of its own, and its own connections to the
//! application.
//!
//! A request thus stays on one thread. On a shared runtime, the wake-ups between threads cost a
//! good part of the throughput.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem::replace;
use std::task::Poll;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::sleep;

/// The maximum number of workers. They all share the node's table of guarded work, so more workers
/// would gain little.
pub(crate) const WORKERS_MAX: usize = 8;

/// The minimum number of connections for each worker. A worker takes four file descriptors, which a
/// small `ulimit -n` cannot spare.
const CONNECTIONS_PER_WORKER_MIN: usize = 64;

thread_local! {
    static NUMBER: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of this worker, from 1. Other threads have 0.
pub(crate) fn current() -> usize {
    NUMBER.get()
}

/// Returns the runtime for everything except client connections. With `--state` it uses only half
/// of the cores, because the store, the WAL and the followers have threads of their own.
pub(crate) fn main_runtime(has_state: bool) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    if has_state && std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        builder.worker_threads(
            thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2)),
        );
    }
    builder.enable_all().build()
}

/// Starts a worker for each thread of the main runtime, to serve up to `connections`. They end with
/// the process.
pub(crate) fn start(connections: usize) -> io::Result<Vec<Handle>> {
    let start = |number| {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = thread::Builder::new().name(String::from("agent-worker"));
        thread.spawn(move || {
            NUMBER.set(number);
            runtime.block_on(keep_a_timer());
        })?;
        Ok(handle)
    };
    let threads = Handle::current().metrics().num_workers();
    let count = threads.min(connections / CONNECTIONS_PER_WORKER_MIN);
    (1..=count.clamp(1, WORKERS_MAX)).map(start).collect()
}

/// Keeps a short timer pending at all times. A new timer costs a system call if it is the earliest
/// one in its runtime, and each request starts two timers.
async fn keep_a_timer() {
    loop {
        sleep(Duration::from_millis(500)).await;
    }
}

/// Yields before a write, so that the other requests on this thread can reach their writes too.
///
/// The writes then happen back to back: the peer is woken once for all of them, and system calls do
/// not evict the proxy's code from the CPU caches between requests.
pub(crate) async fn batch_writes() {
    // `yield_now` would also poll for I/O.
    let mut has_yielded = false;
    poll_fn(|context| {
        if replace(&mut has_yielded, true) {
            Poll::Ready(())
        } else {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await;
}
