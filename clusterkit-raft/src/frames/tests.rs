//! Checks that this build reads the frames of every feature level, and that frames keep all values.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;

use clusterkit_base::testing::compare;
use clusterkit_core::id::{Epoch, LogIndex, RaftId};

use super::*;

fn check<T: Framed>(name: &str, value: &T)
where
    T::Frame: Debug + PartialEq,
{
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let written = encode("frame", value).unwrap();
    let read = |bytes: &[u8]| {
        let frame: T::Frame = codec::decode_frame("frame", bytes)?;
        Ok(format!("{frame:#?}\n"))
    };
    if let Err(violation) = compare(&directory, &format!("frame-{name}"), &written, read) {
        panic!("{name}: {violation}");
    }
    let again: T = decode("frame", &written).unwrap();
    assert_eq!(again.to_frame(), value.to_frame(), "{name}");
}

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(3, index)
}

fn vote(committed: bool) -> Vote {
    let leader_id = LeaderId {
        term: 3,
        voted_for: 700,
    };
    Vote {
        leader_id,
        committed,
    }
}

/// Returns a membership in joint consensus, between the two steps of a change of voters.
fn members() -> Membership {
    let nodes = [1, 7, 700].map(|id| (id, BasicNode::new(format!("10.0.0.1:{id}"))));
    let voters = vec![BTreeSet::from([1, 7]), BTreeSet::from([7, 700])];
    Membership::new(voters, BTreeMap::from(nodes)).unwrap()
}

fn entries() -> Vec<Entry> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(CommandBytes(Bytes::from_static(b"\x02command"))),
        EntryPayload::Membership(members()),
    ];
    let numbered = (300..).zip(payloads);
    let entries = numbered.map(|(index, payload)| Entry {
        log_id: log_id(index),
        payload,
    });
    entries.collect()
}

fn snapshot() -> Snapshot {
    Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(log_id(299)),
            last_membership: StoredMembership::new(Some(log_id(5)), members()),
        },
        snapshot: Bytes::from_static(b"\x02state"),
    }
}

#[test]
fn stored_frames_stay_readable() {
    check("log-id", &log_id(300));
    check("vote", &vote(false));
    check("entries", &entries());
    check("snapshot", &snapshot());
    check("no-snapshot", &SnapshotMeta::default());
}

#[test]
fn requests_between_members_stay_readable() {
    let last = Some(log_id(299));
    let vote = vote(true);
    check(
        "append",
        &AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: last,
            entries: entries(),
            leader_commit: None,
        },
    );
    let request = VoteMessage {
        vote,
        last_log_id: last,
        is_transfer: true,
    };
    check("vote-request", &request);
    let snapshot = snapshot();
    check("send-snapshot", &SnapshotMessage { vote, snapshot });
    let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, 700, last);
    check("transfer", &transfer);
    check("propose", &CommandBytes(Bytes::from_static(b"\x02command")));
    check(
        "follow",
        &FollowRequest {
            after: last,
            vote,
            wait_millis: 1_000,
        },
    );
}

#[test]
fn answers_between_members_stay_readable() {
    let last = Some(log_id(299));
    let vote = vote(true);
    check(
        "append-answer",
        &vec![
            AppendResponse::Success,
            AppendResponse::PartialSuccess(last),
            AppendResponse::Conflict,
            AppendResponse::HigherVote(vote),
        ],
    );
    check(
        "vote-answer",
        &VoteResponse::<TypeConfig>::new(vote, last, true),
    );
    check(
        "snapshot-answer",
        &SnapshotResponse::<TypeConfig>::new(vote),
    );
    let refusals: Vec<TransferLeaderResponse<TypeConfig>> = vec![
        Ok(()),
        Err(TransferLeaderError::VoteChanged {
            expected: vote,
            actual: vote,
        }),
        Err(TransferLeaderError::LogNotFlushed {
            expected: last,
            actual: None,
        }),
    ];
    check("transfer-answer", &refusals);
    let done = Applied {
        index: LogIndex(300),
        epoch: Epoch(12),
        node: Some(RaftId(7)),
        ..Applied::default()
    };
    let unknown = ProposeAnswer::Unknown(String::from("not committed within 5s"));
    check(
        "propose-answer",
        &vec![
            ProposeAnswer::Done(Ok(done)),
            ProposeAnswer::Done(Err(Rejected::NotFormed)),
            ProposeAnswer::NotLeader,
            unknown,
        ],
    );
    let elsewhere = ReadAnswer::NotLeader(String::from("no leader is known"));
    check("read-answer", &vec![ReadAnswer::Index(300), elsewhere]);
    let answer = |news| FollowAnswer {
        vote: Some(vote),
        committed: last,
        news,
    };
    let answers = [News::Entries(entries()), News::Purged].map(answer);
    check("follow-answer", &Vec::from(answers));
}

#[test]
fn an_envelope_stays_readable() {
    let envelope = EnvelopeV1 {
        cluster: [5; 16],
        from: RaftId(7),
        from_disk: [2; 16],
        to: RaftId(1),
        to_disk: Some([1; 16]),
        body: log_id(300).to_frame(),
    };
    let bytes = codec::encode_frame("envelope", &envelope).unwrap();
    let mut expected = vec![1];
    expected.extend([5; 16]);
    expected.push(7);
    expected.extend([2; 16]);
    expected.extend([1, 1]);
    expected.extend([1; 16]);
    // Numbers above 250 are written as the marker 251 and two bytes.
    expected.extend([3, 251, 44, 1]);
    assert_eq!(bytes, expected);
}

#[test]
fn a_membership_without_an_address_is_refused() {
    let mut frame = members().to_frame();
    frame.nodes.clear();
    let bytes = codec::encode_frame("members", &frame).unwrap();
    let error = decode::<Membership>("members", &bytes).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("members is malformed ({} bytes)", bytes.len())
    );
}
