//! Writes that are applied once, however often a client repeats them: see
//! [`Replica::write_once`](crate::Replica::write_once) and the manual's page "Writes and reads".

use std::str::FromStr;

use clusterkit::id::PartitionId;
use xxhash_rust::xxh3::xxh3_128;

use crate::engine::Engine;
use crate::error::Error;
use crate::machine::ids::IdHash;
use crate::machine::operation::InputHash;

const ID_MAX_BYTES: usize = 255;

/// The id that a client has chosen for a write, such as a UUID. [`FromStr`] accepts 1 to 255
/// printable ASCII characters, and ignores spaces and one pair of double quotes around them.
///
/// With the feature `axum`, a handler takes the header `Idempotency-Key` as an argument of type
/// `Option<IdempotencyKey>`, or `IdempotencyKey` if the header is required. A request with an
/// invalid key gets status 400. On the port of a secured cluster, the id is scoped to the name of
/// the caller's token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[doc(alias = "Idempotency-Key")]
pub struct IdempotencyKey {
    pub(crate) id: IdHash,
    /// The id before it was scoped to the name of the caller's token, if `id` is scoped in that
    /// way.
    pub(crate) without_caller: Option<IdHash>,
    /// The hash of the bytes of [`Self::with_input`].
    pub(crate) sent: Option<u32>,
}

impl IdempotencyKey {
    pub(crate) fn parse(field: &str, text: &[u8]) -> Result<Self, Error> {
        let id = text.trim_ascii();
        let unquoted = id.strip_circumfix(b"\"", b"\"");
        let id = unquoted.unwrap_or(id);
        if !(1..=ID_MAX_BYTES).contains(&id.len())
            || !id.iter().all(|byte| matches!(byte, b' '..=b'~'))
        {
            let limit = format_args!("1 to {ID_MAX_BYTES} printable ASCII characters");
            return Err(Error::invalid(field, String::from_utf8_lossy(text), limit));
        }
        Ok(Self {
            id: hash(id),
            without_caller: None,
            sent: None,
        })
    }

    /// Returns this id within the scope of `client`, such as the name of the authenticated user.
    /// Equal ids of two clients then stand for two writes.
    #[must_use]
    pub fn scoped(self, client: impl AsRef<[u8]>) -> Self {
        let scoped = |id| within(id, 0, client.as_ref());
        Self {
            id: scoped(self.id),
            without_caller: self.without_caller.map(scoped),
            ..self
        }
    }

    /// Returns the id under which `partition` knows this write. Below feature level 13, all callers
    /// share their ids, and a retry may span the upgrade.
    pub(crate) fn id_in(self, engine: &Engine, partition: PartitionId) -> IdHash {
        let is_shared = |id: &IdHash| {
            let first = || engine.machine().ids.get(partition, *id);
            !engine.host().has_atomic_entries() || first().is_some_and(|first| !first.has_input)
        };
        self.without_caller.filter(is_shared).unwrap_or(self.id)
    }

    /// Returns this id scoped to the holder of the token `name`. An empty name leaves the id
    /// unchanged.
    pub(crate) fn of_caller(self, name: &[u8]) -> Self {
        if name.is_empty() {
            return self;
        }
        Self {
            id: within(self.id, 1, name),
            without_caller: Some(self.id),
            ..self
        }
    }

    /// Adds what the client has sent, such as the body of its request. A retry with the same
    /// `input` is then recognised even if the handler turns it into a different operation, for
    /// example in a new build or because it uses the current time.
    #[must_use]
    pub fn with_input(self, input: impl AsRef<[u8]>) -> Self {
        let sent = Some(InputHash::of_bytes("", input.as_ref()));
        Self { sent, ..self }
    }
}

/// Returns `id` within `scope`. The result cannot collide with an unscoped id, because none begins
/// with the control character `kind`.
fn within(id: IdHash, kind: u8, scope: &[u8]) -> IdHash {
    hash(&[&[kind], id.map(u64::to_be_bytes).as_flattened(), scope].concat())
}

#[allow(clippy::cast_possible_truncation, reason = "it is split in halves")]
fn hash(bytes: &[u8]) -> IdHash {
    let hash = xxh3_128(bytes);
    [(hash >> 64) as u64, hash as u64]
}

impl FromStr for IdempotencyKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse("request id", text.as_bytes())
    }
}

#[cfg(feature = "axum")]
mod of_axum {
    use axum::extract::{FromRequestParts, OptionalFromRequestParts};
    use axum::http::request::Parts;
    use clusterkit_http::headers::{CALLER, IDEMPOTENCY_KEY};

    use super::{Error, IdempotencyKey};

    const FIELD: &str = "Idempotency-Key";

    fn from_header(head: &Parts) -> Result<Option<IdempotencyKey>, Error> {
        let mut values = head.headers.get_all(IDEMPOTENCY_KEY).iter();
        let Some(first) = values.next() else {
            return Ok(None);
        };
        match values.find(|header| *header != first) {
            Some(other) => {
                let other = String::from_utf8_lossy(other.as_bytes());
                Err(Error::invalid(FIELD, other, "given only once"))
            }
            None => {
                let caller = head
                    .headers
                    .get(CALLER)
                    .map_or(&[][..], |name| name.as_bytes());
                Ok(Some(
                    IdempotencyKey::parse(FIELD, first.as_bytes())?.of_caller(caller),
                ))
            }
        }
    }

    impl<S: Sync> OptionalFromRequestParts<S> for IdempotencyKey {
        type Rejection = Error;

        async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Option<Self>, Error> {
            from_header(head)
        }
    }

    impl<S: Sync> FromRequestParts<S> for IdempotencyKey {
        type Rejection = Error;

        async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Error> {
            from_header(head)?.map_or_else(|| Self::parse(FIELD, b""), Ok)
        }
    }
}
