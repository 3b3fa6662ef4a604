//! `clusterkit events`: lists the events of the cluster, or follows them.

use std::time::Duration;

use clusterkit_base::input::escaped;
use clusterkit_core::event::EventKind;
use clusterkit_core::id::EventSeq;
use clusterkit_core::text::canonical_name;
use clusterkit_http::api::v1::{EventDocument, EventsDocument};
use tokio::time::sleep;

use crate::args::EventsArgs;
use crate::args::common::Format;
use crate::cluster::{Cluster, Document};
use crate::failure::{Answer, Failure};
use crate::output::{is_closed, say, say_json, tell};
use crate::times::{POLL, local, since};

fn say_event(event: &EventDocument) {
    let by = event.by.as_ref().map(|by| format!(" ({by})"));
    let at = local(&event.at);
    let by = by.unwrap_or_default();
    say(escaped(&format!("{at}  {}{by}", event.text)));
}

pub(crate) async fn events(cluster: &Cluster, args: &EventsArgs) -> Result<Answer, Failure> {
    let kinds = args.kinds.concat();
    let is_wanted = |event: &EventDocument| {
        let kind = event.kind.as_ref().map(|kind| kind.name());
        let is_kind = |wanted: &&str| kind == Some(*wanted);
        let is_recent = |limit: Duration| since(&event.at).is_some_and(|ago| ago <= limit);
        let names = |node: &String| {
            let mut words = event
                .text
                .split(|character: char| character.is_whitespace() || ",:;".contains(character));
            words.any(|word| canonical_name(word) == canonical_name(node))
        };
        // One plan causes many of these events, so they are hidden by default, unless they report a
        // failover.
        let is_detail = matches!(
            &event.kind,
            Some(EventKind::PartitionsChanged(changed)) if changed.failovers() == 0
        );
        (kinds.is_empty() && !is_detail || kinds.iter().any(is_kind))
            && args.since.is_none_or(is_recent)
            && args.node.as_ref().is_none_or(names)
    };
    let is_filtered = !args.kinds.is_empty() || args.since.is_some() || args.node.is_some();
    // Without a filter, the newest events are enough.
    let mut path = String::from(if is_filtered {
        "/v1/events?limit=1000"
    } else {
        "/v1/events?last=100"
    });
    let mut after;
    loop {
        let found: Document<EventsDocument> = cluster.get(&path).await?;
        after = found.read.next_after;
        let has_more = found.read.has_more;
        match cluster.format {
            Format::Json if !is_filtered && !args.follow => cluster.show(&found, |_| String::new()),
            Format::Json => {
                let wanted = found.read.events.iter().filter(|event| is_wanted(event));
                let written = wanted.filter_map(|event| serde_json::to_string(event).ok());
                written.for_each(say_json);
            }
            Format::Table | Format::Wide => {
                let wanted = found.read.events.iter().filter(|event| is_wanted(event));
                wanted.for_each(say_event);
            }
        }
        if !is_filtered || !has_more {
            break;
        }
        path = format!("/v1/events?limit=1000&after={after}");
    }
    if !args.follow || is_closed() {
        return Ok(Answer::Yes);
    }
    loop {
        let mut stream = match cluster.events(&format!("/v1/events?after={after}")).await {
            Ok(Some(stream)) => stream,
            Ok(None) => {
                after = skip_expired(cluster).await?;
                continue;
            }
            Err(Failure::Unreachable(text)) => {
                tell(text);
                sleep(POLL * 4).await;
                continue;
            }
            Err(failure) => return Err(failure),
        };
        // A stream ends when its node stops, or loses the quorum. The next stream resumes after the
        // last event.
        while let Ok(Some(event)) = stream.next().await {
            if event.kind == "expired" {
                after = skip_expired(cluster).await?;
                break;
            }
            let read: EventDocument = match serde_json::from_str(&event.data) {
                Ok(read) => read,
                Err(error) => {
                    return Err(Failure::Refused(format!("cannot read an event: {error}")));
                }
            };
            after = read.seq;
            if is_wanted(&read) {
                match cluster.format {
                    Format::Json => say_json(&event.data),
                    Format::Table | Format::Wide => say_event(&read),
                }
            }
            if is_closed() {
                return Ok(Answer::Yes);
            }
        }
    }
}

/// Returns the cursor of the newest event.
async fn skip_expired(cluster: &Cluster) -> Result<EventSeq, Failure> {
    tell("some events expired before they were received, or the cluster was replaced");
    let newest: Document<EventsDocument> = cluster.get("/v1/events?last=1").await?;
    Ok(newest.read.next_after)
}
