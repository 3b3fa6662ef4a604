//! Runs blocking or CPU-bound work: on other threads, or in the calling task.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::panic_message;

/// Where blocking or CPU-bound work runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Execution {
    /// On separate threads, so that the work does not delay the tasks of the async runtime.
    #[default]
    Threads,
    /// In the calling task. Only for simulations: their disks do not block, and threads would make
    /// runs nondeterministic. With a real disk, the whole node would wait for each operation.
    Inline,
}

impl Execution {
    /// Starts `work` at once and returns a future with its result. Dropping the future does not
    /// stop the work. Must be called within a tokio runtime. If `work` panics, the error is the
    /// message of the panic.
    pub fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, String>> + Send {
        let begun = match self {
            Self::Threads => {
                // Boxed, so that tokio's task is compiled once for each type of result.
                let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
                Begun::Elsewhere(tokio::task::spawn_blocking(work))
            }
            Self::Inline => {
                let done = catch_unwind(AssertUnwindSafe(work));
                Begun::Done(done.map_err(|panic| panic_message(panic.as_ref())))
            }
        };
        async move {
            match begun {
                Begun::Done(done) => done,
                Begun::Elsewhere(task) => match task.await {
                    Ok(value) => Ok(value),
                    Err(error) => Err(match error.try_into_panic() {
                        Ok(panic) => panic_message(panic.as_ref()),
                        Err(_) => String::from("the runtime is shutting down"),
                    }),
                },
            }
        }
    }
}

enum Begun<T> {
    Done(Result<T, String>),
    Elsewhere(tokio::task::JoinHandle<T>),
}

/// Runs `work` on a thread that may block. Dropping the future does not stop it.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    match INLINE.try_with(|()| ()) {
        Ok(()) => work(),
        Err(_) => tokio::task::spawn_blocking(work).await?,
    }
}

tokio::task_local! {
    static INLINE: ();
}

/// Runs `work` so that its file access blocks the calling task instead of using another thread.
/// This is for simulations, which have no other threads.
pub async fn without_threads<T>(work: impl Future<Output = T>) -> T {
    INLINE.scope((), work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn threads_and_inline_return_the_same_results() {
        for execution in [Execution::Threads, Execution::Inline] {
            assert_eq!(execution.run(|| 7).await, Ok(7));
            let panicked = execution.run(|| panic!("seven")).await;
            assert_eq!(panicked, Err::<(), _>(String::from("seven")));
        }
        let here = std::thread::current().id();
        let there = |execution: Execution| execution.run(|| std::thread::current().id());
        assert_eq!(there(Execution::Inline).await, Ok(here));
        assert_ne!(there(Execution::Threads).await, Ok(here));
    }
}
