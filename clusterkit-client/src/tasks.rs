//! The background tasks of a client: the follower and the connections for typed calls, which end with their handles, and the renewals of locks.

use std::future::Future;

use tokio_util::task::AbortOnDropHandle;

/// A task that ends with its owner.
#[derive(Debug)]
pub(crate) struct OwnedTask {
    _task: AbortOnDropHandle<()>,
}

impl OwnedTask {
    /// Runs `task` until this handle is dropped.
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the file that spawns; the handle aborts the task when it is dropped"
    )]
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            _task: AbortOnDropHandle::new(tokio::spawn(task)),
        }
    }
}

/// Runs `work`, which must end by itself soon after its owner is dropped.
#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that spawns; a guard cannot wait for the release when it is dropped"
)]
pub(crate) fn spawn_detached(work: impl Future<Output = ()> + Send + 'static) {
    drop(tokio::spawn(work));
}

/// Runs `work` on a thread that may block. Dropping the future does not stop it.
pub(crate) async fn run_blocking<T: Send + 'static>(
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

/// Runs `work`, whose access to files then blocks the calling task. A simulation has no other threads.
pub async fn without_threads<T>(work: impl Future<Output = T>) -> T {
    INLINE.scope((), work).await
}
