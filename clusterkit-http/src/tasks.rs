//! The tasks of this crate: the accept loop of a server, one task for each connection that it accepts, and those of
//! connections that outlive a request.
//!
//! The loop owns its connections and the server owns the loop, so each task ends with its owner.

use tokio_util::task::AbortOnDropHandle;

#[cfg(feature = "server")]
pub(crate) use server::accept;

/// A task that ends with its owner.
#[derive(Debug)]
pub(crate) struct OwnedTask<T = ()>(
    #[cfg_attr(
        not(feature = "server"),
        allow(dead_code, reason = "dropping it aborts the task")
    )]
    AbortOnDropHandle<T>,
);

impl<T: Send + 'static> OwnedTask<T> {
    #[allow(
        clippy::disallowed_methods,
        reason = "this is the file that spawns, and the handle is owned by the caller"
    )]
    pub(crate) fn spawn(task: impl Future<Output = T> + Send + 'static) -> Self {
        Self(AbortOnDropHandle::new(tokio::spawn(task)))
    }

    /// Spawns `task` on another runtime.
    #[cfg(feature = "tower")]
    pub(crate) fn spawn_on(
        runtime: &tokio::runtime::Handle,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Self {
        Self(AbortOnDropHandle::new(runtime.spawn(task)))
    }

    #[cfg(feature = "server")]
    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits for the output. Returns `None` if the task has panicked, or its runtime has ended.
    #[cfg(feature = "server")]
    pub(crate) async fn join(self) -> Option<T> {
        self.0.await.ok()
    }
}

#[cfg(feature = "server")]
mod server {
    use std::pin::pin;
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{sleep, timeout};

    use super::OwnedTask;
    use crate::net::{Listener, site};
    use crate::server::{Service, Slot, Slots};

    /// Backoff after a failed accept, for example because no file descriptor is free.
    const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

    /// `ENFILE` and `EMFILE`, which have no `ErrorKind`.
    const OUT_OF_FILES: [i32; 2] = [23, 24];

    impl OwnedTask {
        /// Waits for the end of the task. Aborts it after `limit`. Returns whether it ended by itself.
        pub(crate) async fn join_within(self, limit: Duration) -> bool {
            let mut handle = self.0;
            if timeout(limit, &mut handle).await.is_ok() {
                return true;
            }
            handle.abort();
            let _ = handle.await;
            false
        }
    }

    /// Accepts and serves connections until the service closes, then waits until the last connection has ended.
    pub(crate) fn accept(listener: Box<dyn Listener>, service: Service) -> OwnedTask {
        OwnedTask::spawn(accept_loop(listener, service))
    }

    async fn accept_loop(listener: Box<dyn Listener>, service: Service) {
        let mut slots = Slots::new(service.clone());
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(_) = connections.join_next() => continue,
                () = service.closing().cancelled() => break,
            };
            let arrival = match accepted {
                Ok(arrival) => arrival,
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    if error
                        .raw_os_error()
                        .is_some_and(|code| OUT_OF_FILES.contains(&code))
                    {
                        slots.shed();
                    }
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let Some(Slot {
                usage,
                lifetime,
                permit,
            }) = slots.acquire(site(arrival.address.ip())).await
            else {
                Service::reject(arrival);
                continue;
            };
            let service = service.clone();
            connections.spawn(async move {
                let mut served = pin!(service.connection(arrival, usage.clone()));
                if let Some(lifetime) = lifetime
                    && timeout(lifetime, &mut served).await.is_err()
                {
                    // A request in progress gets some more time.
                    let has_finished =
                        usage.has_request() && timeout(2 * lifetime, &mut served).await.is_ok();
                    if !has_finished {
                        usage.end();
                        let _ = timeout(lifetime, served).await;
                    }
                } else if lifetime.is_none() {
                    served.await;
                }
                drop(permit);
            });
        }
        drop(listener);
        while connections.join_next().await.is_some() {}
    }
}
