//! The encoding of requests and replies. A request is a [`CallHead`] and some calls of one name.

use std::time::Duration;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use clusterkit_core::id::{Epoch, PartitionId};

/// The largest encoded command or query: a value of 8 MiB, with room for its key.
pub const INPUT_MAX_BYTES: usize = (8 << 20) + (64 << 10);

/// The maximum total size of the answers in one reply.
pub const ANSWERS_MAX_BYTES: usize = 64 << 20;

/// The maximum number of calls in one request.
pub const CALLS_MAX: usize = 1_024;

/// The longest name of a call.
pub const NAME_MAX_BYTES: usize = 64;

/// The largest request, whose head may list all partitions.
#[cfg(feature = "server")]
pub(crate) const REQUEST_MAX_BYTES: usize = INPUT_MAX_BYTES + (512 << 10);

/// The largest reply, in which each call may have a reason.
pub const REPLY_MAX_BYTES: usize = ANSWERS_MAX_BYTES + CALLS_MAX * (REASON_MAX_BYTES + 6) + 2;

/// The longest reason; a longer one is truncated. An error message from serde may quote a whole
/// value.
const REASON_MAX_BYTES: usize = 1_000;

const OK: u16 = 200;

/// The modes of a request.
const COMMAND: u8 = 1;
const LINEARIZABLE: u8 = 2;
const STALE: u8 = 3;

/// The identity of a command, as with Kafka's idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "internal")]
pub struct SequenceNumber {
    /// The random id of the client.
    pub client: u64,
    /// Counts the commands of this client in this partition, starting at 1. The further calls of a
    /// request have the following numbers.
    pub number: u64,
    /// The client no longer waits for any command with a lower number.
    pub floor: u64,
}

/// What the calls of a request do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "internal")]
pub enum CallMode {
    /// The calls write.
    Command(SequenceNumber),
    /// The calls read. With `None`, they read on the primary. With a duration, they read on any
    /// replica that is at most that stale.
    Query(Option<Duration>),
}

/// What comes before the calls of a request.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_structs, reason = "internal")]
pub struct CallHead<'a> {
    /// The name of the calls, of at most [`NAME_MAX_BYTES`].
    pub name: &'a str,
    /// What the calls do.
    pub mode: CallMode,
    /// The partitions; only a query can have several. Each partition gets its own reply, and the
    /// ids of the replies count up from the id of the request.
    pub partitions: &'a [PartitionId],
}

impl CallHead<'_> {
    /// Appends this head to `message`, with the context of the current trace.
    pub fn encode(&self, message: &mut BytesMut) {
        match self.mode {
            CallMode::Command(sequence) => {
                message.put_u8(COMMAND);
                message.put_u64(sequence.client);
                message.put_u64(sequence.number);
                message.put_u64(sequence.floor);
            }
            CallMode::Query(None) => message.put_u8(LINEARIZABLE),
            CallMode::Query(Some(max_age)) => {
                message.put_u8(STALE);
                message.put_u32(max_age.as_millis().try_into().unwrap_or(u32::MAX));
            }
        }
        message.put_u32(length(self.partitions));
        for partition in self.partitions {
            message.put_u32(partition.value());
        }
        put_field(message, self.name.as_bytes());
        put_field(message, &crate::trace::context_as_text());
    }
}

/// Appends one call of a request: the caller's request id, which may be empty, and the encoded
/// input that `put_input` appends. Returns the length of that input.
///
/// # Errors
/// The error of `put_input`.
pub fn put_call<E>(
    calls: &mut Vec<u8>,
    request_id: &str,
    put_input: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
) -> Result<usize, E> {
    put_field(calls, request_id.as_bytes());
    let length_at = calls.len();
    calls.put_u32(0);
    let input_at = calls.len();
    put_input(calls)?;
    let length = length(&calls[input_at..]);
    calls[length_at..input_at].copy_from_slice(&length.to_be_bytes());
    Ok(calls.len() - input_at)
}

fn length<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).unwrap_or(u32::MAX)
}

fn put_field(message: &mut impl BufMut, field: &[u8]) {
    message.put_u32(length(field));
    message.put_slice(field);
}

pub(super) fn take_field<'a>(message: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = message.try_get_u32().ok()? as usize;
    message.split_off(..length)
}

/// Takes the mode and the encoded partitions from the beginning of a request.
#[cfg(feature = "server")]
pub(super) fn take_route<'a>(message: &mut &'a [u8]) -> Option<(CallMode, &'a [[u8; 4]])> {
    let mode = match message.try_get_u8().ok()? {
        COMMAND => {
            let sequence = SequenceNumber {
                client: message.try_get_u64().ok()?,
                number: message.try_get_u64().ok()?,
                floor: message.try_get_u64().ok()?,
            };
            let is_valid = (1..=sequence.number).contains(&sequence.floor)
                && i64::try_from(sequence.number).is_ok();
            is_valid.then_some(CallMode::Command(sequence))?
        }
        LINEARIZABLE => CallMode::Query(None),
        STALE => {
            let max_age = Duration::from_millis(message.try_get_u32().ok()?.into());
            CallMode::Query(Some(max_age))
        }
        _ => return None,
    };
    let count = message.try_get_u32().ok()? as usize;
    let is_valid = count == 1 || (count > 1 && matches!(mode, CallMode::Query(_)));
    let partitions = message.split_off(..count.checked_mul(4)?)?;
    is_valid.then_some((mode, partitions.as_chunks().0))
}

/// The reason why a request or a call has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "internal")]
pub struct CallRefusal {
    /// The status, as in HTTP. A command may have been applied only if the status is 500 or 504.
    pub status: u16,
    /// A human-readable description.
    pub reason: String,
}

impl CallRefusal {
    /// The status of a call that the application has run and rejected. It is the final result of
    /// that call, and affects no other call.
    pub const REJECTED: u16 = 409;

    /// Returns the refusal with this status.
    pub fn new(status: u16, reason: impl std::fmt::Display) -> Self {
        let mut reason = reason.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_MAX_BYTES));
        Self { status, reason }
    }

    /// Returns the refusal of a command that would otherwise overtake an earlier one of its list.
    #[must_use]
    pub fn after_failure() -> Self {
        Self::new(
            503,
            "an earlier command of the list has failed in the same partition",
        )
    }

    fn decode(status: u16, reason: &[u8]) -> Self {
        Self::new(status, String::from_utf8_lossy(reason))
    }
}

/// The results of the calls of a request, in their order.
#[derive(Debug)]
pub struct CallReply(Bytes);

impl CallReply {
    /// Decodes a reply.
    ///
    /// # Errors
    /// The whole request has failed. The error includes the topology epoch that the responding node
    /// knows.
    pub fn decode(mut message: Bytes) -> Result<Self, (CallRefusal, Epoch)> {
        let status = message.try_get_u16().unwrap_or(500);
        if status == OK {
            return Ok(Self(message));
        }
        let epoch = Epoch(message.try_get_u64().unwrap_or(0));
        Err((CallRefusal::decode(status, &message), epoch))
    }

    /// Returns the encoded answer of each call. After the last answer, the iterator yields errors
    /// without end.
    pub fn results(&self) -> impl Iterator<Item = Result<&[u8], CallRefusal>> {
        let mut rest = &self.0[..];
        std::iter::repeat_with(
            move || match rest.try_get_u16().ok().zip(take_field(&mut rest)) {
                Some((OK, answer)) => Ok(answer),
                Some((status, reason)) => Err(CallRefusal::decode(status, reason)),
                None => Err(CallRefusal::new(500, "the reply lacks an answer")),
            },
        )
    }

    #[cfg(feature = "server")]
    pub(super) fn encode(results: &[Result<Bytes, CallRefusal>], message: &mut BytesMut) {
        message.put_u16(OK);
        let mut bytes = 0;
        for result in results {
            bytes += result.as_ref().map_or(0, Bytes::len);
            let too_large;
            let (status, body) = match result {
                Ok(_) if bytes > ANSWERS_MAX_BYTES => {
                    too_large = format!(
                        "the answer has {bytes} bytes, must be at most {ANSWERS_MAX_BYTES}"
                    );
                    (500, too_large.as_bytes())
                }
                Ok(answer) => (OK, &answer[..]),
                Err(refusal) => (refusal.status, refusal.reason.as_bytes()),
            };
            message.put_u16(status);
            put_field(message, body);
        }
    }

    #[cfg(feature = "server")]
    pub(super) fn encode_refusal(refusal: &CallRefusal, epoch: Epoch, message: &mut BytesMut) {
        message.put_u16(refusal.status);
        message.put_u64(epoch.value());
        message.put_slice(refusal.reason.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use clusterkit_base::testing::damaged;

    use super::*;
    use crate::calls::CallRequest;

    /// Clients and nodes of different releases exchange these messages.
    #[test]
    fn the_bytes_of_a_request_do_not_change() {
        let mode = CallMode::Command(SequenceNumber {
            client: 1,
            number: 3,
            floor: 2,
        });
        let mut message = BytesMut::new();
        let mut calls = Vec::new();
        let name = "set";
        let partitions = &[PartitionId(9)][..];
        CallHead {
            name,
            mode,
            partitions,
        }
        .encode(&mut message);
        put_call(&mut calls, "id", |call| call.write_all(b"input")).unwrap();
        message.put_slice(&calls);
        let golden = b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\
            \0\0\0\x01\0\0\0\x09\0\0\0\x03set\0\0\0\0\0\0\0\x02id\0\0\0\x05input";
        assert_eq!(message, golden[..]);

        let decode = |message: Bytes| {
            let mut requests = Vec::new();
            CallRequest::decode(5, &message, &mut requests).map(|()| requests)
        };
        let request = decode(message.freeze()).unwrap().remove(0);
        assert_eq!(
            (request.id, request.partition, request.mode),
            (5, partitions[0], mode)
        );
        assert_eq!(request.name(), b"set");
        assert_eq!(
            Vec::from_iter(request.calls()),
            [(&b"id"[..], &b"input"[..])]
        );
        for requests in damaged(golden).filter_map(|message| decode(message.into())) {
            assert!(requests.iter().all(|request| request.calls().count() > 0));
        }
    }

    #[test]
    fn the_bytes_of_a_reply_do_not_change() {
        let mut message = BytesMut::new();
        let refusal = CallRefusal::new(421, "no");
        CallReply::encode(&[Ok("a".into()), Err(refusal.clone())], &mut message);
        assert_eq!(message, b"\0\xc8\0\xc8\0\0\0\x01a\x01\xa5\0\0\0\x02no"[..]);
        let reply = CallReply::decode(message.split().freeze()).unwrap();
        let results = Vec::from_iter(reply.results().take(3));
        assert_eq!(results[..2], [Ok(&b"a"[..]), Err(refusal.clone())]);
        assert_eq!(results[2].as_ref().unwrap_err().status, 500);

        CallReply::encode_refusal(&refusal, Epoch(4), &mut message);
        assert_eq!(message, b"\x01\xa5\0\0\0\0\0\0\0\x04no"[..]);
        assert_eq!(
            CallReply::decode(message.freeze()).unwrap_err(),
            (refusal, Epoch(4))
        );
    }
}
