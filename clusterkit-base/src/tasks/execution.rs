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
    /// Returns the execution of the enclosing [`Self::scope`], or the default. It is for code that
    /// runs outside a node, and so has no settings that name one.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(|current| *current).unwrap_or_default()
    }

    /// Runs `work` with `self` as the [current](Self::current) execution.
    pub async fn scope<T>(self, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self, work).await
    }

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

tokio::task_local! {
    static CURRENT: Execution;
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

    #[tokio::test]
    async fn a_scope_sets_the_execution_only_for_its_work() {
        let inside = Execution::Inline.scope(async { Execution::current() });
        assert_eq!(inside.await, Execution::Inline);
        assert_eq!(Execution::current(), Execution::Threads);
    }
}
