//! [`Relays`]: the third member through which this node reaches another one while their link is broken. Forwarding,
//! replication and the messages of the agent share this table. `node/relays.rs` maintains it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_core::time::UnixMillis;
use tokio::sync::watch;
use tokio::time::sleep;

/// How long a request may take before its route is probed.
pub(crate) const SUSPECT_AFTER: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
pub(crate) struct Relays {
    /// The route to each member that is not reached directly.
    pub(crate) routes: watch::Sender<BTreeMap<RaftId, Route>>,
    /// The members whose routes are to be probed.
    pub(crate) suspected: watch::Sender<BTreeSet<RaftId>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) through: RaftId,
    pub(crate) since: UnixMillis,
}

impl Relays {
    /// Returns the relay for `to`, `None` for the direct link.
    pub(crate) fn get(&self, to: RaftId) -> Option<RaftId> {
        Some(self.routes.borrow().get(&to)?.through)
    }

    pub(crate) fn suspect(&self, member: RaftId) {
        self.suspected
            .send_if_modified(|suspected| suspected.insert(member));
    }

    /// Runs beside a request to `to` over `relay`. Completes when that route has proven broken, and another one works.
    pub(crate) async fn bypassed(&self, to: RaftId, relay: Option<RaftId>) {
        sleep(SUSPECT_AFTER).await;
        self.suspect(to);
        let mut routes = self.routes.subscribe();
        // A relay keeps working when the direct link is repaired. The sender lives as long as `self`.
        drop(
            routes
                .wait_for(|routes| {
                    routes
                        .get(&to)
                        .is_some_and(|route| Some(route.through) != relay)
                })
                .await,
        );
    }
}
