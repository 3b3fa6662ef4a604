//! Encodes the messages between nodes as records, for the transport.
//!
//! `clusterkit_core::member` defines them. Raft's own messages are in `clusterkit-raft`.

use bytes::Bytes;
use clusterkit_base::codec;
use clusterkit_base::transport::{PeerError, RpcKind};
use clusterkit_core::id::RaftId;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes a message of this crate.
pub(crate) fn encode<T: Serialize>(kind: RpcKind, message: &T) -> Bytes {
    let bytes = codec::encode(kind.as_str(), message);
    Bytes::from(bytes.expect("invariant: messages are plain data and always encode"))
}

/// Decodes a message of this crate.
pub(crate) fn decode<T: DeserializeOwned>(kind: RpcKind, bytes: &[u8]) -> Result<T, PeerError> {
    codec::decode_own(kind.as_str(), bytes).map_err(|error| PeerError::Malformed {
        kind,
        detail: error.to_string(),
    })
}

/// Returns the error for a request that this node cannot serve now.
pub(crate) fn unavailable(detail: &str) -> PeerError {
    PeerError::Unavailable {
        detail: detail.to_owned(),
    }
}

/// Encodes a message of `protocol`. The name of the protocol must have at most 255 bytes.
pub(crate) fn write_message(from: RaftId, protocol: &str, content: &[u8]) -> Bytes {
    let length = u8::try_from(protocol.len()).expect("invariant: the caller has checked it");
    let parts = [
        &from.0.to_be_bytes()[..],
        &[length],
        protocol.as_bytes(),
        content,
    ];
    parts.concat().into()
}

/// Returns the sender, the protocol and the content of a message.
pub(crate) fn read_message(body: &Bytes) -> Result<(RaftId, &str, Bytes), PeerError> {
    let malformed = |detail: &str| PeerError::Malformed {
        kind: RpcKind::Program,
        detail: detail.to_owned(),
    };
    let (from, rest) = body
        .split_first_chunk::<8>()
        .ok_or_else(|| malformed("too short"))?;
    let (&length, rest) = rest.split_first().ok_or_else(|| malformed("too short"))?;
    let protocol = rest
        .get(..usize::from(length))
        .ok_or_else(|| malformed("too short"))?;
    let protocol = std::str::from_utf8(protocol).map_err(|_| malformed("no protocol"))?;
    let message = body.slice(9 + usize::from(length)..);
    Ok((RaftId(u64::from_be_bytes(*from)), protocol, message))
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use clusterkit_base::testing::{check_own_golden, damaged};
    use clusterkit_core::copying::{CopyProgress, CopyReport};
    use clusterkit_core::hash::HashAlgorithm;
    use clusterkit_core::health::{Health, HealthReport};
    use clusterkit_core::id::{
        ClusterId, DiskId, Epoch, Incarnation, KeyId, LogIndex, NodeId, PartitionId, StageId,
    };
    use clusterkit_core::lease::{Farewell, LeaseGrant, LeaseRequest};
    use clusterkit_core::member::joining::{Greeting, Peer, SearchState};
    use clusterkit_core::member::message::{
        CopiesSeen, CopyNews, Heartbeat, HeartbeatReply, JoinReply, JoinRequest, Probe, ProbeReply,
        Refusal, Sighting, Wanted,
    };
    use clusterkit_core::node::NodeSpec;
    use clusterkit_core::time::UnixMillis;

    use super::*;
    use crate::member::versions::VersionedJoin;
    use crate::security::ca::{AboutAuthority, Replaced};

    fn check<T: Serialize + DeserializeOwned + Debug>(name: &str, samples: &[T]) {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
        if let Err(violation) = check_own_golden(&directory, &format!("peer-{name}"), samples) {
            panic!("{name}: {violation}");
        }
    }

    fn copy() -> CopyReport {
        let progress = CopyProgress::new(120, Some(400), "rows").unwrap();
        CopyReport::new(RaftId(7), PartitionId(3), StageId(40), progress)
    }

    #[test]
    fn no_damaged_message_of_a_program_breaks_the_reader() {
        let message = Bytes::from_static(b"\0\0\0\0\0\0\0\x07\x06replicmessage");
        let (from, protocol, content) = read_message(&message).unwrap();
        assert_eq!((from, protocol), (RaftId(7), "replic"));
        assert_eq!(content, "message");
        for message in damaged(&message) {
            let _ = read_message(&message.into());
        }
    }

    #[test]
    fn requests_of_every_feature_level_can_be_read() {
        let id = NodeId::new("node-2").unwrap();
        let disk = DiskId::from_bytes([2; 16]);
        let node = RaftId(7);
        let incarnation = Incarnation::first(8);
        let cluster = Some(ClusterId::from_bytes([5; 16]));
        let join = JoinRequest {
            spec: NodeSpec::new(id.clone(), disk, "10.0.0.2:8080"),
            member: Some(node),
            farewell: Some(Farewell {
                incarnation,
                fence: Epoch(9),
            }),
            wanted: Wanted {
                cluster,
                cluster_name: Some(String::from("orders")),
                partition_count: Some(256),
                hash: Some(HashAlgorithm::Md5),
                key_groups: false,
            },
            catches_up: false,
        };
        let versioned = |versions: &[(&str, u32)]| {
            let versions = &versions
                .iter()
                .map(|&(name, version)| (name.to_owned(), version))
                .collect();
            encode(
                RpcKind::Join,
                &VersionedJoin {
                    request: &join,
                    versions,
                },
            )
        };
        let plain = encode(RpcKind::Join, &join);
        assert_eq!(versioned(&[]), plain);
        let read: JoinRequest = decode(RpcKind::Join, &versioned(&[("default", 1)])).unwrap();
        assert_eq!(encode(RpcKind::Join, &read), plain);
        check("join", &[join]);
        let heartbeat = Heartbeat {
            node,
            incarnation,
            applied: LogIndex(300),
            lease: LeaseRequest {
                node,
                incarnation,
                number: 12,
                released: Epoch(9),
            },
            health: HealthReport::new(Health::Unhealthy, "the disk is slow").unwrap(),
            late: true,
            copies: vec![copy()],
            copies_seen: CopiesSeen::default(),
            sightings: vec![Sighting {
                node: RaftId(1),
                incarnation,
                age: Duration::from_millis(120),
            }],
        };
        check("pulse", &[heartbeat]);
        check("probe", &[Probe { target: node }]);
        let replace = |overlap_ms| AboutAuthority::Replace { overlap_ms };
        let about = [AboutAuthority::Held, replace(None), replace(Some(20_000))];
        check("authority", &about);
        let secret = vec![1, 200, 3];
        check("authority-key", &[AboutAuthority::Keep { secret }]);
        let from = Peer {
            node: id,
            disk,
            incarnation,
            raft_id: None,
            address: Arc::from("10.0.0.2:8080"),
        };
        let standings = [
            SearchState::Looking {
                backs: disk,
                may_form: true,
                insists: false,
            },
            SearchState::Returning,
            SearchState::Member { settled: true },
        ];
        let greetings = standings.map(|standing| Greeting {
            from: from.clone(),
            number: 4,
            cluster,
            cluster_name: Some(String::from("orders")),
            standing,
            is_seed: true,
            is_stopping: false,
            knows: vec![from.clone()],
            disowns: false,
            generation: 0,
            oldest_join: Some(UnixMillis(1_700_000_000_000)),
            build_level: 13,
            cluster_level: 12,
        });
        check("greeting", &greetings);
    }

    #[test]
    fn answers_of_every_feature_level_can_be_read() {
        let node = RaftId(7);
        let incarnation = Incarnation::first(8);
        let reason = String::from("node id `node-2` is in use");
        let joins = [
            JoinReply::Admitted {
                cluster: ClusterId::from_bytes([5; 16]),
                raft_id: node,
                at: LogIndex(0),
            },
            JoinReply::NotLeader {
                leader: Some(String::from("10.0.0.1:8080")),
            },
            JoinReply::Later {
                reason: reason.clone(),
            },
            JoinReply::Refused {
                refusal: Refusal::NodeIdInUse,
                reason,
            },
        ];
        check("join-reply", &joins);
        let grant = LeaseGrant {
            incarnation,
            number: 12,
            fence: Epoch(9),
        };
        let reports = [
            HeartbeatReply::Counted {
                grant: Some(grant),
                copies: CopyNews {
                    upto: CopiesSeen { term: 3, seen: 41 },
                    reports: vec![copy()],
                },
            },
            HeartbeatReply::NotLeader,
            HeartbeatReply::Superseded,
            HeartbeatReply::Removed,
            HeartbeatReply::Unknown,
        ];
        check("pulse-reply", &reports);
        let replaced = Replaced {
            key: KeyId::from_bytes([8; 32]),
            former_until: Some(UnixMillis(1_800_000_000_000)),
        };
        let failed = Err(String::from("the former authority still counts"));
        check("authority-reply", &[Ok(replaced), failed]);
        check("probe-reply", &[ProbeReply { node, incarnation }]);
    }

    #[test]
    fn an_unknown_refusal_is_read_as_another_reason() {
        let newer = codec::encode("refusal", "TooManyNodesInZone").unwrap();
        let read: Refusal = codec::decode_own("refusal", &newer).unwrap();
        assert_eq!(read, Refusal::Other);
    }
}
