//! Custom data: small values of the application in the replicated state.
//!
//! The `ETag` of a value is the Raft log index of its last write. With `If-Match`, a write succeeds
//! only if the value still has this `ETag`. With `If-None-Match: *`, it succeeds only if there is
//! no value. All nodes accept writes.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit_core::command::{Applied, Expected};
use clusterkit_core::config::{DATA_KEY_MAX_BYTES, DATA_KEYS_MAX};
use clusterkit_core::control::View;
use clusterkit_core::id::LogIndex;
use clusterkit_core::state::DataEntry;
use clusterkit_http::Method;
use clusterkit_http::api::v1::{ChangedDocument, DataKeyDocument, DataListDocument};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::headers;
use clusterkit_http::server::{Request, Response};

use crate::endpoints::endpoint::Endpoint;
use crate::endpoints::{ClusterApi, RouteResult, params};

/// The default number of keys on a page.
pub(crate) const PAGE_DEFAULT: usize = 100;
/// The numbers of keys that a page may have.
pub(crate) const PAGE_SIZES: RangeInclusive<usize> = 1..=DATA_KEYS_MAX;

impl ClusterApi {
    pub(crate) async fn data(&self, request: &Request, key: String) -> RouteResult {
        let value = match request.method() {
            // RFC 9110, section 14.5: partial content must not be mistaken for the whole value.
            Method::Put if let Some(range) = request.header("content-range") => {
                let limit = "left out, because a PUT replaces the whole value";
                return Err(Problem::invalid("content-range", range, limit));
            }
            Method::Put => Some(Arc::from(&request.body()[..])),
            Method::Delete => None,
            _ => return self.data_value(request, &key).await,
        };
        let written = self.write_data(request, key, value, expected(request)?);
        let applied = written.await?;
        let response = Response::json(200, &ChangedDocument::from(&applied));
        Ok(if request.method() == Method::Put {
            response.header("etag", format!("\"{}\"", applied.index))
        } else {
            response
        })
    }

    async fn data_value(&self, request: &Request, key: &str) -> RouteResult {
        let is_consistent = params::flag(request, "consistent")?;
        let entry = self.read_data(key, is_consistent).await?;
        let etag = format!("\"{}\"", entry.version);
        if params::none_match(request, &etag) {
            return Ok(params::not_modified(&etag));
        }
        Ok(Response::binary(200, Bytes::from_owner(entry.value))
            .header("etag", etag)
            .header(headers::REVISION, entry.version.to_string()))
    }

    pub(crate) async fn data_list(&self, request: &Request) -> RouteResult {
        let limit = params::number(request, "limit", PAGE_DEFAULT, &PAGE_SIZES)?;
        let prefix = params::key(request, "prefix")?.unwrap_or_default();
        let after = params::key(request, "after")?.unwrap_or_default();
        Ok(Response::json(
            200,
            &self.list_data(&prefix, &after, limit).await?,
        ))
    }

    /// Writes `value` for the sender of `head`; `None` deletes the key. Returns after this node has
    /// applied the change.
    pub(crate) async fn write_data(
        &self,
        head: &Request,
        key: String,
        value: Option<Arc<[u8]>>,
        expected: Expected,
    ) -> Result<Applied, Problem> {
        check_key(&key)?;
        if key.starts_with("clusterkit:") {
            // These keys can stop all replicated partitions, or all agents, so they need the same
            // role as a restore.
            self.check_access(head, Some(&Endpoint::Manifest))?;
        }
        let formed = self.formed()?;
        let needs_key = value.is_none() && !matches!(expected, Expected::Version(_));
        if needs_key && formed.view.state.data(&key).is_none() {
            return Err(unknown(&key));
        }
        let operator = self.operator(head)?;
        let written = self
            .node
            .raft
            .write_data(key, value, expected, operator.as_deref());
        let applied = written.await?;
        self.wait_applied(&*formed.control, applied.index).await;
        Ok(applied)
    }

    /// Returns the entry of `key`. With `is_consistent`, it includes all writes that were committed
    /// before the call.
    pub(crate) async fn read_data(
        &self,
        key: &str,
        is_consistent: bool,
    ) -> Result<DataEntry, Problem> {
        check_key(key)?;
        let view = self.data_view(is_consistent).await?;
        view.state.data(key).cloned().ok_or_else(|| unknown(key))
    }

    /// Returns the view from which custom data is read. A restarted node applies its last entries
    /// only when a leader confirms them. Until then it reads consistently, so that it never serves
    /// older data than before the restart.
    async fn data_view(&self, is_consistent: bool) -> Result<Arc<View>, Problem> {
        if is_consistent || !self.node.ownership.has_had_lease() {
            self.consistent_view().await
        } else {
            Ok(self.formed()?.view)
        }
    }

    /// Returns up to `limit` keys that have `prefix` and sort after `after`.
    pub(crate) async fn list_data(
        &self,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<DataListDocument, Problem> {
        let view = self.data_view(false).await?;
        let mut entries = view
            .state
            .data_with_prefix(prefix)
            .filter(|(key, _)| *key > after);
        let page = entries
            .by_ref()
            .take(limit)
            .map(|(key, entry)| DataKeyDocument {
                key: key.to_owned(),
                version: entry.version,
                value_bytes: entry.value.len(),
            })
            .collect();
        Ok(DataListDocument {
            entries: page,
            has_more: entries.next().is_some(),
        })
    }
}

fn check_key(key: &str) -> Result<(), Problem> {
    if key.is_empty() || key.len() > DATA_KEY_MAX_BYTES {
        let limit = format!("1 to {DATA_KEY_MAX_BYTES} bytes");
        return Err(Problem::invalid("key", key, limit));
    }
    Ok(())
}

fn expected(request: &Request) -> Result<Expected, Problem> {
    if let Some(condition) = request.header("if-none-match") {
        return match condition.trim() {
            "*" => Ok(Expected::Absent),
            other => Err(Problem::invalid("if-none-match", other, "*")),
        };
    }
    let Some(condition) = request.header("if-match") else {
        return Ok(Expected::Any);
    };
    let version = condition.trim().trim_matches('"').parse();
    version
        .map(|version| Expected::Version(LogIndex(version)))
        .map_err(|_| Problem::invalid("if-match", condition, "the quoted version of a value"))
}

fn unknown(key: &str) -> Problem {
    Problem::new(
        ProblemCode::UnknownKey,
        format!("there is no value under `{key}`"),
    )
}
