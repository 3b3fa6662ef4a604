//! The encoding of [`Append`]s and their replies on the stream between two nodes. The manual's page
//! "Storage and wire formats" specifies it. An RPC carries the same values as a record: see
//! `net::envelope`.

use bytes::{Buf as _, BufMut as _, Bytes};
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId, StageId};

use super::checks::Hashes;
use super::log::{Entry, SMALL_OPERATION_BYTES};
use super::messages::{Append, Reply};
use super::metadata::Quorum;
use crate::position::Position;

/// The kinds of messages.
const APPENDS: u8 = 1;
const REPLIES: u8 = 2;

/// The flags of an append.
const HAS_ADMISSION: u8 = 1;
const HAS_QUORUM: u8 = 2;

/// The length of the operation of a no-op entry.
const NO_OPERATION: u32 = u32::MAX;

/// The size of an append without entries, hashes and options, and the size of a reply.
const APPEND_MIN_BYTES: usize = 45;
const REPLY_BYTES: usize = 17;

#[derive(Debug)]
pub(crate) enum Message {
    Appends(Vec<Append>),
    /// The response to the oldest open request. It is empty if the follower was busy.
    Replies(Vec<Reply>),
}

impl Message {
    /// Returns `None` if `message` is malformed.
    pub(crate) fn decode(message: &Bytes) -> Option<Self> {
        let (kind, mut rest) = message.split_first()?;
        match *kind {
            APPENDS => {
                let count = take_count(&mut rest, APPEND_MIN_BYTES)?;
                let mut appends = Vec::with_capacity(count);
                for _ in 0..count {
                    appends.push(take_append(&mut rest, message)?);
                }
                rest.is_empty().then_some(Self::Appends(appends))
            }
            REPLIES => {
                let mut replies = Vec::with_capacity(rest.len() / REPLY_BYTES);
                while !rest.is_empty() {
                    replies.push(take_reply(&mut rest)?);
                }
                Some(Self::Replies(replies))
            }
            _ => None,
        }
    }
}

pub(crate) fn put_appends(message: &mut Vec<u8>, appends: &[Append]) {
    message.put_u8(APPENDS);
    put_length(message, appends.len());
    for append in appends {
        message.put_u32(append.partition.0);
        message.put_u64(append.epoch.0);
        put_position(message, append.after);
        message.put_u64(append.commit);
        message.put_u8(
            append.admitted.map_or(0, |_| HAS_ADMISSION) | append.quorum.map_or(0, |_| HAS_QUORUM),
        );
        if let Some(stage) = append.admitted {
            message.put_u64(stage.0);
        }
        if let Some(quorum) = append.quorum {
            message.put_u64(quorum.epoch.0);
            message.put_u64(quorum.version);
            put_length(message, quorum.may_lack);
        }
        put_length(message, append.entries.len());
        for Entry(epoch, time, op) in &append.entries {
            message.put_u64(epoch.0);
            message.put_u64(time.0);
            match op {
                Some(op) => {
                    put_length(message, op.len());
                    message.put_slice(op);
                }
                None => message.put_u32(NO_OPERATION),
            }
        }
        put_length(message, append.hashes.len());
        for &Hashes(seq, answer, effect) in &append.hashes {
            message.put_u64(seq);
            message.put_u32(answer);
            message.put_u32(effect);
        }
    }
}

fn take_append(rest: &mut &[u8], message: &Bytes) -> Option<Append> {
    let partition = PartitionId(rest.try_get_u32().ok()?);
    let epoch = Epoch(rest.try_get_u64().ok()?);
    let after = take_position(rest)?;
    let commit = rest.try_get_u64().ok()?;
    let flags = rest.try_get_u8().ok()?;
    if flags > HAS_ADMISSION | HAS_QUORUM {
        return None;
    }
    let admitted = match flags & HAS_ADMISSION {
        0 => None,
        _ => Some(StageId(rest.try_get_u64().ok()?)),
    };
    let quorum = match flags & HAS_QUORUM {
        0 => None,
        _ => Some(Quorum {
            epoch: Epoch(rest.try_get_u64().ok()?),
            version: rest.try_get_u64().ok()?,
            may_lack: rest.try_get_u32().ok()? as usize,
        }),
    };
    let count = take_count(rest, 2 * size_of::<u64>())?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        entries.push(take_entry(rest, message)?);
    }
    let count = take_count(rest, size_of::<Hashes>())?;
    let hashes = (0..count).map(|_| Hashes(rest.get_u64(), rest.get_u32(), rest.get_u32()));
    Some(Append {
        partition,
        epoch,
        after,
        entries,
        commit,
        admitted,
        quorum,
        hashes: hashes.collect(),
        hashed_seq: 0,
        follows: None,
        is_pipelined: false,
    })
}

fn take_entry(rest: &mut &[u8], message: &Bytes) -> Option<Entry> {
    let epoch = Epoch(rest.try_get_u64().ok()?);
    let time = UnixMillis(rest.try_get_u64().ok()?);
    let op = match rest.try_get_u32().ok()? {
        NO_OPERATION => return Some(Entry(epoch, time, None)),
        length => rest.split_off(..length as usize)?,
    };
    // No entry may keep the whole message alive. The log copies the small operations.
    let op = if op.len() <= SMALL_OPERATION_BYTES {
        message.slice_ref(op)
    } else {
        Bytes::copy_from_slice(op)
    };
    Some(Entry(epoch, time, Some(op)))
}

pub(crate) fn put_replies(message: &mut Vec<u8>, replies: &[Reply]) {
    message.put_u8(REPLIES);
    for reply in replies {
        let at = |seq| Position {
            seq,
            ..Position::START
        };
        let (kind, position) = match *reply {
            Reply::Held(seq) => (0, at(seq)),
            Reply::Keeps(seq) => (1, at(seq)),
            Reply::Differs(hint) => (2, hint),
            Reply::Useless => (3, at(0)),
            Reply::Refused => (4, at(0)),
            Reply::Later => (5, at(0)),
        };
        message.put_u8(kind);
        put_position(message, position);
    }
}

fn take_reply(rest: &mut &[u8]) -> Option<Reply> {
    let kind = rest.try_get_u8().ok()?;
    let position = take_position(rest)?;
    Some(match kind {
        0 => Reply::Held(position.seq),
        1 => Reply::Keeps(position.seq),
        2 => Reply::Differs(position),
        3 => Reply::Useless,
        4 => Reply::Refused,
        5 => Reply::Later,
        _ => return None,
    })
}

fn put_position(message: &mut Vec<u8>, position: Position) {
    message.put_u64(position.epoch.0);
    message.put_u64(position.seq);
}

fn take_position(rest: &mut &[u8]) -> Option<Position> {
    Some(Position {
        epoch: Epoch(rest.try_get_u64().ok()?),
        seq: rest.try_get_u64().ok()?,
    })
}

fn put_length(message: &mut Vec<u8>, length: usize) {
    message.put_u32(u32::try_from(length).expect("invariant: the window limits a request"));
}

/// Takes the number of the following items, if `rest` has at least `item_bytes` for each.
fn take_count(rest: &mut &[u8], item_bytes: usize) -> Option<usize> {
    let count = rest.try_get_u32().ok()? as usize;
    (count.checked_mul(item_bytes)? <= rest.len()).then_some(count)
}

#[cfg(test)]
mod tests {
    use clusterkit_base::testing::damaged;

    use super::*;

    const AFTER: Position = Position {
        epoch: Epoch(3),
        seq: 4,
    };

    fn decode(message: &[u8]) -> Option<Message> {
        Message::decode(&Bytes::copy_from_slice(message))
    }

    fn hex(parts: &[&str]) -> Vec<u8> {
        let digits = parts.concat().replace(' ', "");
        data_encoding::HEXLOWER.decode(digits.as_bytes()).unwrap()
    }

    /// Nodes of different releases exchange these bytes.
    #[test]
    fn the_bytes_of_appends_do_not_change() {
        let bare = Append {
            partition: PartitionId(1),
            epoch: Epoch(2),
            after: AFTER,
            entries: Vec::new(),
            commit: 5,
            admitted: None,
            quorum: None,
            hashes: Vec::new(),
            hashed_seq: 0,
            follows: None,
            is_pipelined: false,
        };
        let full = Append {
            entries: vec![
                Entry(Epoch(10), UnixMillis(11), Some("op".into())),
                Entry(Epoch(12), UnixMillis(13), None),
            ],
            admitted: Some(StageId(6)),
            quorum: Some(Quorum {
                epoch: Epoch(7),
                version: 8,
                may_lack: 9,
            }),
            hashes: vec![Hashes(14, 15, 16)],
            ..bare.clone()
        };
        let head = "00000001 0000000000000002 0000000000000003 0000000000000004 0000000000000005";
        let golden = hex(&[
            "01 00000002",
            head,
            "00 00000000 00000000",
            head,
            "03 0000000000000006 0000000000000007 0000000000000008 00000009",
            "00000002 000000000000000a 000000000000000b 00000002 6f70",
            "000000000000000c 000000000000000d ffffffff",
            "00000001 000000000000000e 0000000f 00000010",
        ]);
        let appends = vec![bare, full];
        let mut message = Vec::new();
        put_appends(&mut message, &appends);
        assert_eq!(message, golden);
        assert_eq!(
            format!("{:?}", decode(&golden).unwrap()),
            format!("{:?}", Message::Appends(appends))
        );
        assert!((0..golden.len()).all(|length| decode(&golden[..length]).is_none()));
        for message in damaged(&golden) {
            if let Some(Message::Appends(appends)) = decode(&message) {
                let mut again = Vec::new();
                put_appends(&mut again, &appends);
                assert_eq!(again, message);
            }
        }
    }

    #[test]
    fn the_bytes_of_replies_do_not_change() {
        let replies = [
            Reply::Held(1),
            Reply::Keeps(2),
            Reply::Differs(AFTER),
            Reply::Useless,
            Reply::Refused,
            Reply::Later,
        ];
        let golden = hex(&[
            "02",
            "00 0000000000000000 0000000000000001",
            "01 0000000000000000 0000000000000002",
            "02 0000000000000003 0000000000000004",
            "03 0000000000000000 0000000000000000",
            "04 0000000000000000 0000000000000000",
            "05 0000000000000000 0000000000000000",
        ]);
        let mut message = Vec::new();
        put_replies(&mut message, &replies);
        assert_eq!(message, golden);
        assert!(matches!(decode(&golden), Some(Message::Replies(read)) if read == replies));
        assert!(decode(&golden[..golden.len() - 1]).is_none());
    }
}
