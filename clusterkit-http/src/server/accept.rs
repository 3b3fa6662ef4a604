//! The accept loop of a server. It owns the tasks of its connections, and the server owns the loop.

use std::pin::pin;
use std::time::Duration;

use clusterkit_base::net::{Listener, site};
use clusterkit_base::tasks::Task;
use tokio::time::{sleep, timeout};

use super::service::Service;
use super::slots::{Slot, Slots};
use crate::limit::ProcessLimit;

/// Backoff after a failed accept, for example because no file descriptor is free.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Accepts and serves connections until the service closes, then waits until the last connection
/// has ended.
pub(super) fn accept(listener: Box<dyn Listener>, service: Service) -> Task {
    Task::spawn(accept_loop(listener, service))
}

async fn accept_loop(listener: Box<dyn Listener>, service: Service) {
    // Signals closing when this loop ends, so that the owner of the server also notices a panic.
    let _closed = service.closing().clone().drop_guard();
    let mut slots = Slots::new(service.clone());
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            () = service.closing().cancelled() => break,
        };
        let arrival = match accepted {
            Ok(arrival) => arrival,
            Err(error) => {
                if ProcessLimit::report_if_out_of_files(&error) {
                    slots.shed();
                } else {
                    tracing::warn!(%error, "a connection could not be accepted");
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
