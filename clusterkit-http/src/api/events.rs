//! `/v1/events`: cluster events, with Raft ids resolved to node ids.
//!
//! `clusterkit_core::event` defines the events and their serialisation.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::input;
use clusterkit_core::config::ConfigChange;
use clusterkit_core::config::ConfigError;
use clusterkit_core::event::{Event, EventKind, LeaveReason, PartitionLost, PlanTrigger};
use clusterkit_core::id::{Epoch, EventSeq, LogIndex, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::counted;
use serde::{Deserialize, Serialize};

use super::text::rfc3339;

/// `GET /v1/events`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsDocument {
    /// The events on this page, oldest first.
    pub events: Vec<EventDocument>,
    /// The value of `after` for the next page.
    pub next_after: EventSeq,
    /// Whether there are already more events.
    pub has_more: bool,
}

/// One event.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EventDocument {
    /// The sequence number. There are no gaps, except that each element of `lost` takes one number.
    pub seq: EventSeq,
    /// The Raft log index of the command that caused the event.
    pub index: LogIndex,
    /// The epoch after this command.
    pub epoch: Epoch,
    /// Time of the command, RFC 3339.
    pub at: String,
    /// The operator who requested the command, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The event as a sentence.
    #[serde(default)]
    pub text: String,
    /// With `partition_lost`: all partitions that this log entry marks as lost. `data` repeats the
    /// last of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<Details>"))]
    pub lost: Vec<PartitionLost<String>>,
    /// The kind of the event (`type` in JSON) and its details (`data`), with the ids of nodes.
    /// `None` for a kind that this build does not know.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<KindSchema>"))]
    pub kind: Option<EventKind<String, String>>,
}

/// The JSON schema of an [`EventKind`].
#[cfg(feature = "openapi")]
#[derive(schemars::JsonSchema)]
#[allow(dead_code, reason = "only its schema is used")]
struct KindSchema {
    /// The kind of the event.
    r#type: String,
    /// Its details.
    data: Details,
}

#[cfg(feature = "openapi")]
type Details = std::collections::BTreeMap<String, serde_json::Value>;

impl EventDocument {
    /// Splits `events` into groups that share a document. The losses of one log entry form one
    /// group, and every other event is a group of its own.
    pub fn groups(events: &[Arc<Event>]) -> impl DoubleEndedIterator<Item = &[Arc<Event>]> {
        let is_loss = |event: &Event| matches!(event.kind, EventKind::PartitionLost(_));
        events.chunk_by(move |a, b| a.index == b.index && is_loss(a) && is_loss(b))
    }

    /// Creates the document for one of [`Self::groups`], with the ids of the nodes from `state`.
    /// Returns `None` for an empty group.
    #[must_use]
    pub fn new(group: &[Arc<Event>], state: &ClusterState) -> Option<Self> {
        let event = group.last()?;
        let name = |node| Some(state.name_of(node));
        let lost = group.iter().filter_map(|event| match &event.kind {
            EventKind::PartitionLost(details) => Some(PartitionLost {
                partition: details.partition,
                recovered_from: details.recovered_from.and_then(name),
            }),
            _ => None,
        });
        Some(Self {
            seq: event.seq,
            index: event.index,
            epoch: event.epoch,
            at: rfc3339(event.at),
            by: event.by.as_deref().map(String::from),
            text: match group.len() {
                1 => sentence(event, state),
                lost => format!("the last in-sync replicas of {lost} partitions are lost"),
            },
            lost: lost.collect(),
            kind: event.kind.clone().resolve(name, rfc3339),
        })
    }
}

/// Parses the filter `type`, a list of kinds of events.
///
/// # Errors
/// The list is empty, or has an unknown kind.
pub fn event_kinds(list: &str) -> Result<Vec<&'static str>, ConfigError> {
    let known = <EventKind>::NAMES;
    let refuse = |typed| ConfigError::new("type", typed, known.join(", "));
    let words = input::words(list).map_err(|limit| ConfigError::new("type", list, limit))?;
    let kinds = words.into_iter().map(|typed| {
        let found = known.iter().find(|name| input::is_keyword(typed, name));
        found.copied().ok_or_else(|| refuse(typed))
    });
    let kinds: Vec<_> = kinds.collect::<Result<_, _>>()?;
    if kinds.is_empty() {
        Err(refuse(list))
    } else {
        Ok(kinds)
    }
}

fn in_seconds(duration: Duration) -> String {
    match duration.as_secs() {
        0 => String::from("less than 1 s"),
        seconds => format!("{seconds} s"),
    }
}

fn sentence(event: &Event, state: &ClusterState) -> String {
    let name = |node: RaftId| state.name_of(node);
    let because = |trigger: PlanTrigger, node: Option<RaftId>| {
        let node = node.map_or_else(|| String::from("a node"), name);
        match trigger {
            PlanTrigger::Bootstrap => String::from("the cluster was bootstrapped"),
            PlanTrigger::NodeJoin => format!("{node} joined"),
            PlanTrigger::NodeLeave => format!("{node} is draining"),
            PlanTrigger::Repair => format!("{node} stayed down"),
            PlanTrigger::Manual => String::from("an operator requested it"),
            _ => String::from("the balance had changed"),
        }
    };
    let partitions = |number: u32| counted(number as usize, "partition");
    match &event.kind {
        EventKind::PartitionsChanged(changed) => match changed.failovers() {
            0 => format!("{} changed", partitions(changed.partitions)),
            failovers => {
                let failed = counted(failovers, "partition");
                format!("{failed} failed over to a new primary")
            }
        },
        EventKind::NodeJoined(details) if details.is_bootstrap => {
            format!("{} formed the cluster", name(details.node))
        }
        EventKind::NodeJoined(details) => {
            let nodes = counted(details.cluster_size as usize, "node");
            format!("{} joined: {nodes} now", name(details.node))
        }
        EventKind::NodeRejoined(details) => {
            let away = in_seconds(event.at.saturating_since(details.last_seen_at));
            format!("{} is back after {away}", name(details.node))
        }
        EventKind::NodeLeft(details) => match details.reason {
            LeaveReason::Failed => format!("{} went down", name(details.node)),
            LeaveReason::Stopped => format!("{} stopped and is expected back", name(details.node)),
            _ => format!("{} left the cluster", name(details.node)),
        },
        EventKind::RebalanceStarted(details) => {
            let because = because(details.trigger, details.trigger_node);
            let moving = partitions(details.partitions_to_move);
            format!("{moving} began to move, because {because}")
        }
        EventKind::RebalanceCompleted(details) => {
            let took = in_seconds(event.at.saturating_since(details.started_at));
            format!("{} moved in {took}", partitions(details.partitions_moved))
        }
        EventKind::ClusterHealthChanged(details) => {
            format!("{} of {} nodes are healthy", details.healthy, details.total)
        }
        EventKind::LeaderChanged(details) => format!("{} is the leader", name(details.node)),
        EventKind::PartitionLost(details) => {
            format!(
                "the last in-sync replica of partition {} is lost",
                details.partition
            )
        }
        EventKind::NodeChanged(details) => {
            let weight = details.weight.map(|weight| format!("weight {weight}"));
            let zone = details.zone.as_deref().map(|zone| match zone {
                "" => String::from("no zone"),
                zone => format!("zone {zone}"),
            });
            let changed: Vec<_> = weight.into_iter().chain(zone).collect();
            format!("{} has {} now", name(details.node), changed.join(" and "))
        }
        EventKind::DrainStarted(details) => {
            let leaves = if details.leave {
                " and will leave the cluster"
            } else {
                ""
            };
            format!("{} is draining{leaves}", name(details.node))
        }
        EventKind::DrainCancelled(details) => format!("{} accepts data again", name(details.node)),
        EventKind::ConfigChanged(change) if *change == ConfigChange::default() => String::from(
            "settings changed: ack, primary_zones, bypass_slow_nodes or move_bytes_per_second",
        ),
        EventKind::ConfigChanged(details) => format!("settings changed: {details}"),
        EventKind::WorkPaused(details) => match &*details.reason {
            "" => format!("{} was paused", details.work),
            reason => format!("{} was paused: {reason}", details.work),
        },
        EventKind::WorkResumed(details) => format!("{} was resumed", details.work),
        EventKind::NodeUnhealthy(details) => match &*details.reason {
            "" => format!("{} is unhealthy", name(details.node)),
            reason => format!("{} is unhealthy: {reason}", name(details.node)),
        },
        other => other.name().replace('_', " "),
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_core::event::NodeJoined;
    use clusterkit_core::id::RaftId;

    use super::*;

    #[test]
    fn events_have_a_type_and_its_data() {
        let event = Event {
            seq: EventSeq(4),
            index: LogIndex(9),
            epoch: Epoch(2),
            at: clusterkit_core::time::UnixMillis(1_500),
            by: None,
            kind: EventKind::NodeJoined(NodeJoined {
                node: RaftId(7),
                cluster_size: 2,
                is_bootstrap: false,
            }),
        };
        let document = EventDocument::new(&[event.into()], &ClusterState::new()).unwrap();
        let text = serde_json::to_string(&document).unwrap();
        assert_eq!(
            text,
            r##"{"seq":4,"index":9,"epoch":2,"at":"1970-01-01T00:00:01.5Z","text":"#7 joined: 2 nodes now","type":"node_joined","data":{"node":"#7","cluster_size":2,"is_bootstrap":false}}"##
        );
        assert_eq!(
            serde_json::from_str::<EventDocument>(&text).unwrap(),
            document
        );
    }

    #[test]
    fn an_event_of_a_newer_release_can_be_read() {
        let newer = r#"{"seq":1,"index":1,"epoch":1,"at":"x","type":"moon_landed","data":{"a":1}}"#;
        let read: EventDocument = serde_json::from_str(newer).unwrap();
        assert_eq!((read.seq, read.kind), (EventSeq(1), None));
    }
}
