//! [`Nodes`]: sends the requests of a backup or a restore, and retries its steps.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_http::api::ProblemCode;
use clusterkit_http::api::backup::{ManifestDocument, decode_custom_data};
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest, HttpResponse};
use clusterkit_http::headers::OPERATOR;

use super::error::BackupError;

/// How many partitions are transferred at the same time.
pub(super) const CONCURRENCY: usize = 4;

/// The timeout of one request. It is longer than the timeout that a node applies when it relays the
/// request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

/// At most this much of a failed attempt counts towards the retry timeout, so that a long transfer
/// can start over.
const ATTEMPT_COST_MAX: Duration = Duration::from_secs(20);

const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The limit for all custom data with its keys, in bytes.
const CUSTOM_DATA_MAX_BYTES: usize = 1 << 30;

/// The nodes that the user has named.
pub(super) struct Nodes<'a> {
    http: &'a HttpClient,
    addresses: &'a [String],
    operator: Option<&'a str>,
    retry_timeout: Duration,
    /// The number of failovers to another node so far. It selects the current node.
    failovers: AtomicUsize,
    has_responded: AtomicBool,
}

/// Returns the path of the snapshot of `partition`.
pub(super) fn snapshot_path(partition: u32) -> String {
    format!("/v1/backup/partitions/{partition}")
}

/// Returns the path of the chunk at `offset` of one transfer.
pub(super) fn chunk_path(partition: u32, transfer: u64, offset: u64) -> String {
    let path = snapshot_path(partition);
    format!("{path}?transfer={transfer}&offset={offset}")
}

/// Returns the code with which a node has refused a request.
pub(super) fn problem_code(error: &BackupError) -> Option<ProblemCode> {
    match error {
        BackupError::Request(error) => error.problem().map(|problem| problem.code),
        _ => None,
    }
}

/// Returns whether a step that failed with `error` may succeed when it starts over. All steps are
/// idempotent.
fn is_transient(error: &HttpError) -> bool {
    let is_timeout_or_conflict = matches!(
        error,
        HttpError::Status {
            status: 408 | 412 | 502 | 504,
            ..
        }
    );
    error.is_retryable() || error.is_outcome_unknown() || is_timeout_or_conflict
}

impl<'a> Nodes<'a> {
    pub(super) const fn new(
        http: &'a HttpClient,
        addresses: &'a [String],
        operator: Option<&'a str>,
        retry_timeout: Duration,
    ) -> Self {
        Self {
            http,
            addresses,
            operator,
            retry_timeout,
            failovers: AtomicUsize::new(0),
            has_responded: AtomicBool::new(false),
        }
    }

    /// Sends `request` once, and decodes a successful response. After a failure of the node, later
    /// requests go to the next one.
    pub(super) async fn send<T>(
        &self,
        request: HttpRequest,
        decode: fn(&HttpResponse, &str) -> Result<T, HttpError>,
    ) -> Result<T, BackupError> {
        let turn = self.failovers.load(Ordering::Relaxed);
        let index = turn.checked_rem(self.addresses.len());
        let address = &self.addresses[index.ok_or_else(|| HttpError::Invalid {
            field: "addresses",
            value: String::new(),
            limit: "at least one node",
        })?];
        let mut request = request.timeout(REQUEST_TIMEOUT);
        if let Some(operator) = self.operator {
            request = request.header(OPERATOR, operator);
        }
        let response = self.http.send(address, request).await;
        self.has_responded
            .fetch_or(response.is_ok(), Ordering::Relaxed);
        let response = response.and_then(|response| response.require_success(address));
        if response.as_ref().is_err_and(|error| {
            is_transient(error) && !matches!(error, HttpError::Status { status: ..500, .. })
        }) {
            self.failovers.fetch_max(turn + 1, Ordering::Relaxed);
        }
        Ok(decode(&response?, address)?)
    }

    /// Repeats `step` after transient failures, for the retry timeout. Fails at once if no node has
    /// ever responded.
    pub(super) async fn retry<T, F: Future<Output = Result<T, BackupError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, BackupError> {
        let mut spent = Duration::ZERO;
        loop {
            let begun = clock::now();
            let error = match step().await {
                Err(BackupError::Request(error)) if is_transient(&error) => error,
                done => return done,
            };
            spent += (clock::now() - begun).min(ATTEMPT_COST_MAX) + RETRY_BACKOFF;
            let is_absent = !self.has_responded.load(Ordering::Relaxed)
                && self.failovers.load(Ordering::Relaxed) >= self.addresses.len();
            if is_absent || spent >= self.retry_timeout {
                return Err(error.into());
            }
            tracing::debug!(%error, "retrying a step of a backup or restore");
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Sends the idempotent `request`, with retries.
    pub(super) async fn call<T>(
        &self,
        request: HttpRequest,
        decode: fn(&HttpResponse, &str) -> Result<T, HttpError>,
    ) -> Result<T, BackupError> {
        self.retry(|| self.send(request.clone(), decode)).await
    }

    /// Returns the manifest of the cluster, and its JSON.
    pub(super) async fn manifest(&self) -> Result<(ManifestDocument, Bytes), BackupError> {
        let fetching = self.call(HttpRequest::get("/v1/backup"), |response, address| {
            Ok((response.json(address)?, response.body().clone()))
        });
        fetching.await.map_err(|error| match problem_code(&error) {
            Some(ProblemCode::NotFound) => BackupError::Incompatible {
                reason: String::from("the node's build has no backups: upgrade all nodes"),
            },
            _ => error,
        })
    }

    /// Returns all custom data, and its encoding.
    pub(super) async fn custom_data(
        &self,
    ) -> Result<(BTreeMap<String, Bytes>, Bytes), BackupError> {
        let request = HttpRequest::get("/v1/backup/data");
        let request = request.response_limit_bytes(CUSTOM_DATA_MAX_BYTES);
        let fetching = self.call(request, |response, address| {
            let entries = decode_custom_data(response.body().clone());
            let entries = entries.ok_or_else(|| HttpError::Protocol {
                address: address.to_owned(),
                message: String::from("the custom data is malformed"),
            })?;
            Ok((entries, response.body().clone()))
        });
        fetching.await
    }
}
