//! Starts the tasks of the client. No other module of the client may do this.

use futures_util::FutureExt as _;
use tokio_util::task::AbortOnDropHandle;

/// Starts `task` on the current runtime. It ends when the handle is dropped.
#[allow(
    clippy::disallowed_methods,
    reason = "this is the file that starts tasks"
)]
pub(super) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(task.boxed()))
}
