//! Checks that this build reads the messages and WAL records of every feature level.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit_base::testing::check_own_golden;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::checks::Hashes;
use super::log::Entry;
use super::{Append, Checkpoint, NotFollowed, Quorum, Reply};
use crate::machine::bases::{BaseKey, Segment};
use crate::machine::halts::Outcomes;
use crate::machine::history::{Found, Record, Slice};
use crate::machine::ids::Remembered;
use crate::machine::results::Results;
use crate::net::envelope::{Request, Response};
use crate::net::queries::{Query, QueryReply};
use crate::persist::record::{Change, Layout, Owner};
use crate::position::Position;

const P: PartitionId = PartitionId(3);
const STAGE: StageId = StageId(40);
const AT: Position = Position {
    epoch: Epoch(11),
    seq: 500,
};
const QUORUM: Quorum = Quorum {
    epoch: Epoch(11),
    version: 2,
    may_lack: 1,
};

fn check<T: Serialize + DeserializeOwned + Debug>(name: &str, samples: &[T]) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    if let Err(violation) = check_own_golden(&directory, &format!("replica-{name}"), samples) {
        panic!("{name}: {violation}");
    }
}

fn entries() -> Vec<Entry> {
    let epoch = Epoch(11);
    let at = UnixMillis(1_767_607_200_000);
    let op = Bytes::from_static(b"\x02\xa1a");
    vec![Entry(epoch, at, None), Entry(epoch, at, Some(op))]
}

#[test]
fn requests_of_every_level_are_read() {
    let append = Append {
        partition: P,
        epoch: Epoch(11),
        after: AT,
        entries: entries(),
        commit: 499,
        admitted: Some(STAGE),
        quorum: None,
        hashes: Vec::new(),
        hashed_seq: 0,
        follows: None,
        is_pipelined: false,
    };
    let with_quorum = Append {
        quorum: Some(QUORUM),
        ..append.clone()
    };
    let with_hashes = Append {
        hashes: vec![Hashes(499, 1, 2)],
        ..append.clone()
    };
    let requests = [
        Request::Append(vec![append]),
        Request::Follow {
            partition: P,
            stage: STAGE,
            applied: AT,
            last: AT,
        },
        Request::Copy {
            partition: P,
            stage: Some(STAGE),
            part: 2,
            is_for_comparison: false,
        },
        Request::Compare(vec![(P, Epoch(11))]),
        Request::After(P, AT),
        Request::Newest(P),
        Request::Append(vec![with_quorum]),
        Request::Intact(vec![P]),
        Request::Relay {
            to: RaftId(7),
            request: Bytes::from_static(b"request"),
        },
        Request::Relayed {
            from: RaftId(9),
            request: Bytes::from_static(b"request"),
        },
        Request::Stranded(vec![(P, Epoch(11), AT)]),
        Request::FollowAll(vec![(P, STAGE, (AT, AT))]),
        Request::Append(vec![with_hashes]),
        Request::Copy {
            partition: P,
            stage: None,
            part: 0,
            is_for_comparison: true,
        },
    ];
    check("request", &requests);
    check(
        "has-passed",
        &[(
            Request::HasPassed(P, Epoch(11), AT),
            Response::HasPassed(Some(false)),
        )],
    );
}

#[test]
fn answers_of_every_level_are_read() {
    let replies = [
        Reply::Held(501),
        Reply::Differs(AT),
        Reply::Useless,
        Reply::Refused,
        Reply::Later,
    ];
    let answers = [
        Response::Appended(replies.into()),
        Response::Following(Epoch(11)),
        Response::Part {
            position: AT,
            time: UnixMillis(1_767_607_200_000),
            bytes: Bytes::from_static(b"page"),
            ends_page: true,
            is_last: false,
        },
        Response::Newest(AT),
        Response::Compared(vec![Some(AT), None]),
        Response::Entries(Some(entries())),
        Response::NotFollowed(NotFollowed::NotPrimary),
        Response::NotFollowed(NotFollowed::UnknownStage),
        Response::NotFollowed(NotFollowed::NeedsData),
        Response::Busy,
        Response::Appended(vec![Reply::Keeps(501)]),
        Response::Intact(vec![P]),
        Response::GivenUp(vec![P]),
        Response::FollowingAll(vec![Ok(Epoch(11)), Err(NotFollowed::NeedsData)]),
    ];
    check("response", &answers);
}

#[test]
fn files_of_every_level_are_read() {
    let changes = [
        Change::Log(P, 499, entries()),
        Change::Data(P, AT, UnixMillis(7), vec![Bytes::from_static(b"page")]),
        Change::Again(P, AT, UnixMillis(7), vec![Bytes::from_static(b"page")]),
        Change::Owner(Owner {
            cluster: Some("prod".into()),
            label: Some("n1".into()),
        }),
        Change::Kept(P, AT, UnixMillis(7)),
        Change::Quorum(P, Some(QUORUM)),
        Change::Checkpoint(
            P,
            Checkpoint {
                committed: AT,
                held_back: Some(AT),
            },
        ),
        Change::Mixed(
            P,
            AT,
            UnixMillis(7),
            Layout {
                pages_at: AT,
                kept: vec![("accounts".into(), AT)],
            },
            vec![Bytes::from_static(b"page")],
        ),
        Change::Answer(P, AT, Bytes::from_static(b"answer")),
        Change::Results(
            P,
            Results {
                first: 1,
                last: AT,
                checksum: 2,
                shape: 0,
            },
        ),
        Change::LastWrite(P, AT),
        Change::Results(
            P,
            Results {
                first: 1,
                last: AT,
                checksum: 2,
                shape: 3,
            },
        ),
    ];
    check("change", &changes);
}

#[test]
fn queries_and_pages_of_every_level_are_read() {
    let name = || String::from("accounts");
    let answer = Bytes::from_static(b"answer");
    let record = Record::new(AT, UnixMillis(7), "op".into(), answer.clone());
    let write = Remembered {
        id: [1, 2],
        op: 3,
        at: AT,
        time: UnixMillis(7),
        answer: Some(answer),
        is_sequenced: false,
        has_input: false,
        is_pending: false,
    };
    let key = BaseKey {
        stamp: 7,
        home: P,
        hash: 2,
    };
    let segment = Arc::new(Segment {
        key,
        parent: Some(BaseKey { hash: 1, ..key }),
        text: "cursor".into(),
    });
    let queries = [
        Query::State(name()),
        Query::Changes(name(), vec![(P, Some(AT)), (P, None)]),
        Query::Version(name(), 9),
        Query::Write(P, [1, 2]),
        Query::Outcomes(P, Some("op".into())),
        Query::Older(name(), [(P, AT)].into()),
        Query::KeepBases(vec![Arc::clone(&segment)]),
        Query::Base(key),
    ];
    check("query", &queries);
    let changes = Found::Changes(AT, vec![record.clone()]);
    let found = [changes, Found::Behind, Found::Evicted, Found::Foreign];
    let replies = [
        QueryReply::State(true),
        QueryReply::Changes((0..).map(PartitionId).zip(found).collect(), false),
        QueryReply::Version(9),
        QueryReply::Write(write.clone()),
        QueryReply::Missing,
        QueryReply::Outcomes(Outcomes::default(), true),
        QueryReply::Older(vec![(P, Slice::default())]),
        QueryReply::Kept(true),
        QueryReply::Base(vec![segment]),
    ];
    check("query-reply", &replies);
    check("ids", &[vec![write]]);
    let slice = Slice {
        arrivals: [].into(),
        base: Position::START,
        head: AT,
        ends: vec![Position::START],
        records: [record].into(),
    };
    check("history", &[slice]);
}
