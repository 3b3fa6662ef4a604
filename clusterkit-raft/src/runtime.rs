//! openraft's async runtime: tokio, with another random generator and longer timeouts.
//!
//! openraft randomises the election timeout. The numbers need not be secret, so they come from the
//! thread's `fastrand` generator, which a simulation can seed.
//!
//! openraft counts a heartbeat as failed after one heartbeat interval, which is too short on a busy
//! machine. So its timeouts are raised here, and `rpc/network.rs` sets the timeout of each request.

use std::future::Future;
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::OptionalSend;
use openraft::impls::TokioRuntime;
use rand_core::TryRng;

use crate::options::DURABLE_TIMEOUT;

/// The same as [`TokioRuntime`], except for the random generator and [`AsyncRuntime::timeout`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

/// The `fastrand` generator of the current thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadRng;

impl TryRng for ThreadRng {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok(fastrand::u32(..))
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(fastrand::u64(..))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        fastrand::fill(bytes);
        Ok(())
    }
}

type Tokio<T> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = Tokio<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ThreadRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(DURABLE_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> ThreadRng {
        ThreadRng
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_random_numbers() {
        let draw = || {
            fastrand::seed(7);
            let mut rng = Runtime::thread_rng();
            let mut bytes = [0; 5];
            let Ok(()) = rng.try_fill_bytes(&mut bytes);
            (rng.try_next_u64(), rng.try_next_u32(), bytes)
        };
        assert_eq!(draw(), draw());
    }
}
