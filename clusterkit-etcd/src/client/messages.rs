//! The messages of etcd's v3 API that this crate uses, declared by hand so that no build needs
//! `protoc`.
//!
//! Names and tags are those of etcd's `rpc.proto` and `kv.proto`. Unused fields are left out.
#![cfg_attr(
    not(feature = "engine"),
    allow(dead_code, reason = "only the engine writes")
)]

use std::fmt;
use std::num::NonZeroU64;

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};

fn bytes(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

/// Returns the end of the range of all keys that begin with `prefix`, which must not be empty.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    // UTF-8 has no byte 0xff.
    *end.last_mut().expect("invariant: a prefix is not empty") += 1;
    end.into()
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ResponseHeader {
    #[prost(uint64, tag = "1")]
    cluster_id: u64,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
}

impl ResponseHeader {
    /// Returns the cluster that has responded. etcd's gRPC proxy leaves it out of some responses.
    pub(crate) fn etcd(self) -> Option<EtcdId> {
        clusterkit_core::planted!(IgnoreEtcdId => return None);
        EtcdId::new(self.cluster_id)
    }
}

/// etcd's own cluster id. It is a hash of the first members' peer URLs and of
/// `--initial-cluster-token`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EtcdId(NonZeroU64);

impl EtcdId {
    pub(super) fn new(id: u64) -> Option<Self> {
        NonZeroU64::new(id).map(Self)
    }

    pub(super) const fn get(self) -> u64 {
        self.0.get()
    }

    /// Reads the text that `Display` writes.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        Self::new(u64::from_str_radix(str::from_utf8(text).ok()?.trim(), 16).ok()?)
    }
}

/// Hexadecimal, as in etcd's log.
impl fmt::Display for EtcdId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub(crate) version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) success: Vec<RequestOp>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) failure: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<ResponseHeader>,
    #[prost(bool, tag = "2")]
    pub(crate) succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    pub(crate) responses: Vec<ResponseOp>,
}

impl TxnResponse {
    /// Returns etcd's revision after the transaction.
    pub(crate) fn revision(&self) -> i64 {
        self.header.map_or(0, |header| header.revision)
    }

    /// Returns the keys that the operation at `position` has read, or has deleted with `prev_kv`.
    pub(crate) fn kvs(&self, position: usize) -> &[KeyValue] {
        match self
            .responses
            .get(position)
            .and_then(|operation| operation.response.as_ref())
        {
            Some(Response::Range(range)) => &range.kvs,
            Some(Response::DeleteRange(deleted)) => &deleted.prev_kvs,
            None => &[],
        }
    }
}

/// A condition of a transaction. A missing key has version and revisions 0, and fails every
/// comparison of its value.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Compare {
    #[prost(enumeration = "CompareResult", tag = "1")]
    result: i32,
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(oneof = "Target", tags = "6, 7")]
    target_union: Option<Target>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum CompareResult {
    Equal = 0,
    Greater = 1,
    Less = 2,
    NotEqual = 3,
}

/// The property of a key that is compared, and the operand.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Target {
    #[prost(int64, tag = "6")]
    ModRevision(i64),
    #[prost(bytes = "bytes", tag = "7")]
    Value(Bytes),
}

impl Compare {
    pub(crate) fn new(key: &str, result: CompareResult, target: Target) -> Self {
        Self {
            result: result.into(),
            target: match target {
                Target::ModRevision(_) => 2,
                Target::Value(_) => 3,
            },
            key: bytes(key),
            target_union: Some(target),
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RequestOp {
    #[prost(oneof = "Request", tags = "1, 2, 3")]
    request: Option<Request>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Request {
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    #[prost(message, tag = "2")]
    Put(PutRequest),
    #[prost(message, tag = "3")]
    DeleteRange(DeleteRangeRequest),
}

impl RequestOp {
    pub(crate) fn get(key: &str) -> Self {
        Self::range(RangeRequest {
            key: bytes(key),
            ..RangeRequest::default()
        })
    }

    pub(crate) const fn range(range: RangeRequest) -> Self {
        let request = Some(Request::Range(range));
        Self { request }
    }

    pub(crate) fn put(key: &str, value: impl Into<Bytes>) -> Self {
        let key = bytes(key);
        let value = value.into();
        let request = Some(Request::Put(PutRequest { key, value }));
        Self { request }
    }

    pub(crate) fn delete(key: &str) -> Self {
        Self::delete_range(DeleteRangeRequest {
            key: bytes(key),
            ..DeleteRangeRequest::default()
        })
    }

    pub(crate) const fn delete_range(range: DeleteRangeRequest) -> Self {
        let request = Some(Request::DeleteRange(range));
        Self { request }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) limit: i64,
    #[prost(int32, tag = "5")]
    pub(crate) sort_order: i32,
    #[prost(int32, tag = "6")]
    pub(crate) sort_target: i32,
    #[prost(int64, tag = "10")]
    pub(crate) min_mod_revision: i64,
}

impl RangeRequest {
    /// Returns the request for all keys that begin with `prefix`, in the order of the keys.
    pub(crate) fn prefix(prefix: &str) -> Self {
        Self {
            key: bytes(prefix),
            range_end: prefix_end(prefix),
            ..Self::default()
        }
    }

    /// Selects the first `limit` keys that were written at `revision` or later, in the order of
    /// their revisions.
    pub(crate) fn since(self, revision: i64, limit: i64) -> Self {
        const ASCEND: i32 = 1;
        const MOD: i32 = 3;
        Self {
            limit,
            sort_order: ASCEND,
            sort_target: MOD,
            min_mod_revision: revision,
            ..self
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeleteRangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(bool, tag = "3")]
    pub(crate) prev_kv: bool,
}

impl DeleteRangeRequest {
    /// Returns the request for the keys from `start` up to, but not including, `end`.
    pub(crate) fn between(start: &str, end: &str) -> Self {
        Self {
            key: bytes(start),
            range_end: bytes(end),
            prev_kv: false,
        }
    }

    /// Returns the request for all keys that begin with `prefix`.
    pub(crate) fn prefix(prefix: &str) -> Self {
        Self {
            key: bytes(prefix),
            range_end: prefix_end(prefix),
            prev_kv: false,
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ResponseOp {
    /// `None` for a put.
    #[prost(oneof = "Response", tags = "1, 3")]
    pub(crate) response: Option<Response>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Response {
    #[prost(message, tag = "1")]
    Range(RangeResponse),
    #[prost(message, tag = "3")]
    DeleteRange(DeleteRangeResponse),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub(crate) kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeleteRangeResponse {
    #[prost(message, repeated, tag = "3")]
    pub(crate) prev_kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) create_request: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchCreateRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    start_revision: i64,
    #[prost(int32, repeated, tag = "5")]
    filters: Vec<i32>,
}

impl WatchCreateRequest {
    /// Returns the request for the changes of `key` from now on.
    pub(crate) fn key(key: &str) -> Self {
        Self {
            key: bytes(key),
            ..Self::default()
        }
    }

    /// Returns the request for the puts of keys that begin with `prefix`, from `start_revision` on.
    pub(crate) fn puts(prefix: &str, start_revision: i64) -> Self {
        const NODELETE: i32 = 1;
        Self {
            key: bytes(prefix),
            range_end: prefix_end(prefix),
            start_revision,
            filters: vec![NODELETE],
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<ResponseHeader>,
    #[prost(bool, tag = "4")]
    pub(super) canceled: bool,
    #[prost(int64, tag = "5")]
    pub(super) compact_revision: i64,
    #[prost(string, tag = "6")]
    pub(super) cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    pub(super) events: Vec<Event>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Event {
    /// The changed key. After a delete, its version is 0.
    #[prost(message, optional, tag = "2")]
    pub(super) kv: Option<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub(super) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) password: String,
}

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub(super) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub(super) token: String,
}
