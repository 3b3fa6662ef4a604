//! [`HttpHooks`]: the hooks of the application, as HTTP calls. `partitions` decides when, and in
//! which order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, StatusCode};
use clusterkit::ClusterKit;
use clusterkit::cluster::Node;
use clusterkit::internal::{Impact, LocalFinding, NodeHandle, Notice};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::application::{HOOK, Run};
use crate::args::Args;
use crate::health;

/// The first and the longest delay before a retry, as for the hooks of a node.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// The status shows a failing hook once its backoff has grown to this value.
const SHOWN_FROM_BACKOFF: Duration = Duration::from_secs(1);

/// In this header of a hook's response, an application can say how many requests it serves at once.
const WORKERS: &str = "x-clusterkit-workers";

/// The timeout of a hook for which the cluster sets no deadline.
const HOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// How much of the body of an error is logged, in characters.
const LOGGED_MAX: usize = 300;

pub(crate) struct HttpHooks {
    node: ClusterKit,
    /// The path prefix of all hooks, if the application has any.
    pub(crate) prefix: Option<String>,
    /// The hooks that are required to keep the application's data correct. If there are any, a 404
    /// counts as a failure for every hook, because `--hooks` may be mistyped.
    required: &'static [&'static str],
    running: Semaphore,
    /// The hooks that have already been logged as missing.
    missing: Mutex<BTreeSet<&'static str>>,
    /// For each hook, the number of partitions in which it keeps failing.
    failing: Mutex<BTreeMap<&'static str, usize>>,
}

/// How the application has responded to a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The application does not have this hook.
    Missing,
}

/// When [`HttpHooks::retry`] gives up.
#[derive(Clone, Copy)]
pub(crate) enum GiveUp<'a> {
    Never,
    /// After an error of the hook itself, or [`HOOK_TIMEOUT`] without a response while this node is
    /// not down.
    WhenAlive(&'a ClusterKit),
    /// After an error of the hook itself, or [`HOOK_TIMEOUT`] without a response. Never if the hook
    /// is missing.
    WhenFound,
}

/// The error context for a hook call that has reached the application.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HookError {
    Failed,
    Missing,
    /// The process that received the call has declined it, to reserve its last workers for
    /// requests.
    Busy,
    /// The connection ended before the response, or an earlier call is stuck in a thread that
    /// cannot be stopped.
    Broken,
}

impl std::fmt::Display for HookError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Failed => "the hook has failed",
            Self::Missing => "the application lacks the hook",
            Self::Busy => "the application has no worker for the hook",
            Self::Broken => "the hook has not finished",
        })
    }
}

impl HttpHooks {
    pub(crate) fn new(node: &ClusterKit, args: &Args, at_once: usize) -> anyhow::Result<Self> {
        Ok(Self {
            node: node.clone(),
            prefix: args.hooks.clone(),
            required: args.required_hooks()?,
            running: Semaphore::new(at_once),
            missing: Mutex::default(),
            failing: Mutex::default(),
        })
    }

    pub(crate) fn is_required(&self, name: &str) -> bool {
        self.required.contains(&name)
    }

    /// Calls the hook `name` once.
    pub(crate) async fn call(
        &self,
        run: &Run,
        name: &'static str,
        body: &Value,
    ) -> anyhow::Result<Outcome> {
        let Some(prefix) = &self.prefix else {
            return Ok(Outcome::Missing);
        };
        let request = Request::post(format!("{prefix}/{name}"))
            .header(HOOK, name)
            .header(CONTENT_TYPE, "application/json")
            .body(Body::from(body.to_string()))?;
        let (head, text) = match run.send(request).await {
            Ok(response) => response.into_parts(),
            Err(problem) if problem.is_unknown() => {
                return Err(anyhow!(problem.message).context(HookError::Broken));
            }
            Err(problem) => bail!(problem.message),
        };
        if let Some(workers) = head
            .headers
            .get(WORKERS)
            .and_then(|value| value.to_str().ok()?.parse().ok())
        {
            let _ = run.workers.set(workers);
            // Returning without reading the body closes the connection, so the next attempt may
            // reach another process.
            ensure!(
                head.status != StatusCode::TOO_MANY_REQUESTS,
                HookError::Busy
            );
        }
        let text = to_bytes(text, 1 << 20).await;
        match head.status {
            status if status.is_success() => Ok(text.map(|_| Outcome::Done)?),
            status @ (StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED) => {
                let advice = if self.is_required(name) {
                    "the application needs this hook, unless the agent has --state or --stateless"
                } else if status == StatusCode::NOT_FOUND && !self.required.is_empty() {
                    "check --hooks, or respond with 501 to a hook that is not needed"
                } else {
                    let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
                    if missing.insert(name) {
                        tracing::info!(
                            "the application has no hook POST {prefix}/{name} ({status})"
                        );
                    }
                    return Ok(Outcome::Missing);
                };
                Err(anyhow!("POST {prefix}/{name}: {status}: {advice}").context(HookError::Missing))
            }
            status => {
                let text = text.unwrap_or_default();
                let text =
                    String::from_iter(String::from_utf8_lossy(&text).chars().take(LOGGED_MAX));
                let is_stuck = name == "alarm" && status == StatusCode::LOOP_DETECTED;
                let kind = if is_stuck {
                    HookError::Broken
                } else {
                    HookError::Failed
                };
                Err(anyhow!("POST {prefix}/{name}: {status}: {text:?}").context(kind))
            }
        }
    }

    /// Calls the hook `name` until it succeeds, or until it is time to `give_up`.
    pub(crate) async fn retry(
        &self,
        run: &Run,
        name: &'static str,
        body: &Value,
        give_up: GiveUp<'_>,
    ) -> Option<Outcome> {
        let mut backoff = BACKOFF.0;
        let mut failing = None;
        loop {
            let permit = self.running.acquire().await;
            let error = tokio::select! {
                called = self.call(run, name, body) => match called {
                    Ok(outcome) => return Some(outcome),
                    Err(error) => error,
                },
                () = give_up.overdue() => anyhow!("no response within \
                    {HOOK_TIMEOUT:?}").context(HookError::Failed),
            };
            drop(permit);
            if !run.has_ended() {
                tracing::warn!(hook = name, partition = %body["partition"], "{error:#}");
            }
            if let Some(kind @ (HookError::Failed | HookError::Missing)) = error.downcast_ref() {
                if let (GiveUp::WhenAlive(_), _) | (GiveUp::WhenFound, HookError::Failed) =
                    (give_up, kind)
                {
                    return None;
                }
                if backoff >= SHOWN_FROM_BACKOFF {
                    failing.get_or_insert_with(|| Failing::begin(self, name, &error));
                }
            }
            sleep(backoff.mul_f64(1.0 + fastrand::f64() / 2.0)).await;
            backoff = (backoff * 2).min(BACKOFF.1);
        }
    }
}

/// A guard that makes the status show that a hook keeps failing, for as long as any guard for that
/// hook exists.
struct Failing<'a> {
    hooks: &'a HttpHooks,
    name: &'static str,
}

impl<'a> Failing<'a> {
    fn begin(hooks: &'a HttpHooks, name: &'static str, error: &anyhow::Error) -> Self {
        let mut failing = hooks.failing.lock().unwrap_or_else(PoisonError::into_inner);
        let count = failing.entry(name).or_default();
        *count += 1;
        if *count == 1 {
            let notice = Notice::new(
                "hook",
                format!("partitions take no requests, because the hook `{name}` keeps failing"),
            )
            .with_impact(Impact::Degraded)
            .since(hooks.node.wall())
            .with_error(&error.root_cause())
            .with_next("add or repair the hook, and let the path in --hooks pass any login check");
            NodeHandle::new(hooks.node.clone()).report(name, [LocalFinding::Notice(notice)]);
        }
        Self { hooks, name }
    }
}

impl Drop for Failing<'_> {
    fn drop(&mut self) {
        let mut failing = self
            .hooks
            .failing
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let count = failing.entry(self.name).or_default();
        *count -= 1;
        if *count == 0 {
            NodeHandle::new(self.hooks.node.clone()).report(self.name, []);
        }
    }
}

impl GiveUp<'_> {
    async fn overdue(self) {
        if matches!(self, Self::Never) {
            return std::future::pending().await;
        }
        sleep(HOOK_TIMEOUT).await;
        while matches!(self, Self::WhenAlive(node) if health::has_failed(node)) {
            sleep(HOOK_TIMEOUT).await;
        }
    }
}

/// Returns what the application is told about a node.
pub(crate) fn describe(node: &Node) -> Value {
    json!({ "id": node.id, "zone": *node.zone, "services": *node.services })
}
