//! [`Application`]: the process at `--upstream`, as a sequence of [`Run`]s. The module `health`
//! switches from one run to the next.

mod listener;
mod pool;
mod run;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::bail;
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Request, StatusCode};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::problem::Problem;
pub(crate) use run::{FENCING_TOKEN, HOOK, PARTITION, Run};

/// The default path of the health check. Even a 404 shows that the application is alive.
const PROBE_PATH: &str = "/clusterkit-health";

/// The header that marks the default health check, so that a middleware can respond before the
/// framework logs an error.
const PROBE: &str = "x-clusterkit-probe";

/// The delay between attempts to reach an application that is starting.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// How long an application may take to start before the log says so.
const START_NOTICE: Duration = Duration::from_secs(2);

pub(crate) struct HealthCheck {
    /// A path that must respond with 2xx.
    pub(crate) path: Option<String>,
    pub(crate) timeout: Duration,
    /// How long the application may be silent before it is no longer expected to recover.
    pub(crate) hung_after: Duration,
}

pub(crate) struct Application {
    address: Authority,
    pub(crate) check: HealthCheck,
    pub(crate) hook_token: Option<HeaderValue>,
    /// Notified repeatedly once the application has been silent for [`HealthCheck::hung_after`].
    pub(crate) hung: Notify,
    /// The latest run that the cluster may rely on.
    run: watch::Sender<Option<Arc<Run>>>,
    exited: CancellationToken,
    /// Whether the application speaks no HTTP/1.1, so that the check must be a gRPC call.
    is_grpc_only: AtomicBool,
}

impl Application {
    pub(crate) fn new(
        address: Authority,
        check: HealthCheck,
        hook_token: Option<HeaderValue>,
    ) -> Self {
        Self {
            address,
            check,
            hook_token,
            hung: Notify::new(),
            run: watch::Sender::new(None),
            exited: CancellationToken::new(),
            is_grpc_only: AtomicBool::new(false),
        }
    }

    pub(crate) fn address(&self) -> &str {
        self.address.as_str()
    }

    /// Returns the current run.
    pub(crate) fn current(&self) -> Result<Arc<Run>, Problem> {
        let run = self.run.borrow().clone().filter(|run| !run.has_ended());
        run.ok_or_else(|| {
            Problem::unavailable(format!("the application at {} is down", self.address))
        })
    }

    /// Waits until there is a current run.
    pub(crate) async fn running(&self) {
        let mut runs = self.run.subscribe();
        let _ = runs
            .wait_for(|run| run.as_ref().is_some_and(|run| !run.has_ended()))
            .await;
    }

    /// Makes `run` the current one.
    pub(crate) fn adopt(&self, run: Arc<Run>) {
        self.run.send_replace(Some(run));
    }

    /// Records that the current process has ended.
    pub(crate) fn end_run(&self) {
        if let Ok(run) = self.current() {
            run.end();
        }
    }

    /// Records that all processes of the application are dead, and that none will follow.
    pub(crate) fn set_exited(&self) {
        self.exited.cancel();
    }

    pub(crate) async fn exited(&self) {
        self.exited.cancelled().await;
    }

    /// Waits until a process responds at the address, and returns its run.
    pub(crate) async fn wait_for_start(&self, limit: Duration) -> anyhow::Result<Arc<Run>> {
        let address = &self.address;
        let mut cause = String::from("it does not respond");
        let starting = async {
            loop {
                let run = Run::new(
                    address.clone(),
                    self.hook_token.clone(),
                    self.exited.child_token(),
                );
                self.is_grpc_only.store(false, Ordering::Relaxed);
                match self.probe(&run).await {
                    Ok(_) => return run,
                    Err(problem) => cause = problem.message,
                }
                self.is_grpc_only.store(true, Ordering::Relaxed);
                if self.check.path.is_none() && self.probe(&run).await.is_ok() {
                    return run;
                }
                sleep(START_INTERVAL).await;
            }
        };
        let notice = async {
            sleep(START_NOTICE).await;
            tracing::warn!("waiting for the application at --upstream {address}");
            std::future::pending().await
        };
        tokio::select! {
            run = starting => return Ok(Arc::new(run)),
            run = notice => return Ok(run),
            () = sleep(limit) => {}
        }
        bail!("no application at --upstream {address} within --start-timeout {limit:?}: {cause}")
    }

    /// Requests the path of the health check.
    pub(crate) async fn probe(&self, run: &Run) -> Result<StatusCode, Problem> {
        let path = self.check.path.as_deref().unwrap_or(PROBE_PATH);
        let request = if self.is_grpc_only.load(Ordering::Relaxed) {
            Request::post(path).header(CONTENT_TYPE, "application/grpc")
        } else if self.check.path.is_none() {
            Request::get(path).header(PROBE, "1")
        } else {
            Request::get(path)
        };
        let request = request.body(Body::empty());
        let response = run.send(request.map_err(Problem::invalid)?).await?;
        let (head, body) = response.into_parts();
        // The connection can be reused only after the body has been read.
        let _ = to_bytes(body, 1 << 20).await;
        Ok(head.status)
    }
}
