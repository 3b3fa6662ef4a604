//! [`Movement`]: the replicas that a cluster copied between two moments, and the number that its
//! plans needed.
//!
//! It compares the responses of all running nodes, which must be equal. `convergence` checks
//! whether the number of copied replicas was the minimum.

use anyhow::{Context, ensure};
use clusterkit_core::event::{ChangeStage, EventKind, PartitionChanged};
use clusterkit_http::api::v1::{EventsDocument, PlanDocument, PlansDocument};
use clusterkit_http::client::HttpRequest;

use super::observe::REQUEST_TIMEOUT;
use super::{Cluster, View};

/// Number of events in one request.
const PAGE: usize = 1_000;

/// An event as the HTTP API returns it.
type Event = EventKind<String, String>;

/// A moment from which transfers are counted.
#[derive(Clone, Debug)]
pub struct Mark {
    /// The view of the cluster at that moment.
    pub view: View,
    event: u64,
    plan: u64,
}

/// The transfers and plans since a [`Mark`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Movement {
    /// Transfers started to nodes that did not have the partition before, including cancelled ones.
    pub copied: usize,
    /// The plans since then.
    pub plans: Vec<PlanDocument>,
}

impl Movement {
    /// Returns the smallest number of transfers that the plans needed, as their certificates prove.
    pub fn minimum(&self) -> anyhow::Result<usize> {
        let proven = self.plans.iter().map(|plan| {
            plan.minimum
                .with_context(|| format!("the minimum of plan {:?} is not proven", plan.plan))
        });
        proven.sum()
    }
}

impl Cluster {
    /// Returns the current moment as a [`Mark`].
    pub async fn mark(&self) -> anyhow::Result<Mark> {
        let id = self.up().into_iter().next().context("no node runs")?;
        let end: EventsDocument = self.read(&id, &events_after(u64::MAX)).await?;
        let plans: PlansDocument = self.read(&id, "/v1/plans").await?;
        let newest = plans.plans.first().and_then(|plan| plan.plan);
        Ok(Mark {
            view: self.newest_view().await?,
            event: end.next_after.0,
            plan: newest.map_or(plans.after.0, |plan| plan.0),
        })
    }

    /// Returns the transfers and plans since `mark`. All running nodes must agree on the transfers,
    /// and on the plans that they still remember.
    pub async fn moved_since(&self, mark: &Mark) -> anyhow::Result<Movement> {
        let mut seen = Vec::new();
        for id in self.up() {
            let (after, plans) = self.plans_since(&id, mark).await?;
            let copied = self.copied_since(&id, mark).await?;
            seen.push((after, id, Movement { copied, plans }));
        }
        let longest = seen.iter().min_by_key(|(after, ..)| *after);
        let (_, first, whole) = longest.context("no node runs")?;
        for (after, id, movement) in &seen {
            let mut expected = whole.clone();
            expected.plans.retain(|plan| is_after(plan, *after));
            ensure!(
                *movement == expected,
                "{first} and {id} report different transfers or plans: {expected:?}, {movement:?}"
            );
        }
        Ok(whole.clone())
    }

    /// Checks that no running node has an event since `mark` which says that a node other than
    /// `absent` left or was marked down.
    pub async fn no_node_left_since(
        &self,
        mark: &Mark,
        absent: Option<&str>,
    ) -> anyhow::Result<()> {
        for id in self.up() {
            let left = |event: &Event| match event {
                EventKind::NodeLeft(left) => usize::from(Some(left.node.as_str()) != absent),
                _ => 0,
            };
            let left = self.count_events_since(&id, mark, left).await?;
            ensure!(
                left == 0,
                "{id} has {left} events about nodes that left, although other nodes reached them"
            );
        }
        Ok(())
    }

    /// Checks that no event since `mark` asks a node to copy a partition that it did not have.
    pub async fn nothing_copied_since(&self, mark: &Mark) -> anyhow::Result<()> {
        for id in self.up() {
            let copied = self.copied_since(&id, mark).await?;
            ensure!(copied == 0, "{id} has events about {copied} new replicas");
        }
        Ok(())
    }

    /// Returns the number of new replicas whose transfer has begun since `mark`, by the events of
    /// the node `id`.
    pub async fn copied_since(&self, id: &str, mark: &Mark) -> anyhow::Result<usize> {
        let copied = |event: &Event| new_copies(event, &mark.view);
        self.count_events_since(id, mark, copied).await
    }

    /// Adds up `count` over the events that the node `id` has since `mark`.
    async fn count_events_since(
        &self,
        id: &str,
        mark: &Mark,
        count: impl Fn(&Event) -> usize,
    ) -> anyhow::Result<usize> {
        let mut after = mark.event;
        let mut total = 0;
        loop {
            let page: EventsDocument = self.read(id, &events_after(after)).await?;
            total += page
                .events
                .iter()
                .filter_map(|event| event.kind.as_ref())
                .map(&count)
                .sum::<usize>();
            after = page.next_after.0;
            if !page.has_more {
                return Ok(total);
            }
        }
    }

    /// Returns the log index after which `id` has every plan since `mark`, and those plans.
    async fn plans_since(&self, id: &str, mark: &Mark) -> anyhow::Result<(u64, Vec<PlanDocument>)> {
        let mut known: PlansDocument = self.read(id, "/v1/plans").await?;
        // On etcd, a node restarts from a checkpoint, which has no plans. A plan that no node
        // remembers justifies no transfer.
        ensure!(
            known.after.0 <= mark.plan || self.etcd.is_some(),
            "{id} has dropped the plans up to log index {}, but those after {} are needed",
            known.after,
            mark.plan
        );
        let after = known.after.0.max(mark.plan);
        known.plans.retain(|plan| is_after(plan, after));
        Ok((after, known.plans))
    }

    async fn read<T: serde::de::DeserializeOwned>(
        &self,
        id: &str,
        path: &str,
    ) -> anyhow::Result<T> {
        let address = self.member(id)?.address();
        let request = HttpRequest::get(path).timeout(REQUEST_TIMEOUT);
        let response = self.http.json(&address, request).await;
        response.with_context(|| format!("{id} does not respond to {path}"))
    }
}

fn is_after(plan: &PlanDocument, index: u64) -> bool {
    plan.plan.is_some_and(|plan| plan.0 > index)
}

fn events_after(cursor: u64) -> String {
    format!("/v1/events?limit={PAGE}&after={cursor}")
}

/// Returns the number of nodes that `event` tells to copy a partition which they did not have in
/// `before`. A replica that only catches up after it was unreachable does not count.
fn new_copies(event: &Event, before: &View) -> usize {
    let is_new = |change: &&PartitionChanged<String>| {
        let row = before.partitions.get(change.partition.index());
        let mut holders = row.into_iter().flat_map(|row| row.holders());
        let is_whole = change.stage == ChangeStage::Syncing && change.behind_since.is_none();
        is_whole && !holders.any(|holder| *holder == change.target)
    };
    event.changes().iter().filter(is_new).count()
}
