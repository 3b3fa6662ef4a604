//! The status of the cluster as this node sees it: core's `Status`, and what only this process knows.

use clusterkit_core::control::View;
use clusterkit_core::health::Health;
use clusterkit_core::member::joining::HOLD;
use clusterkit_core::status::{LocalFacts, Status, Verdict, Votes};
use clusterkit_core::time::UnixMillis;
use clusterkit_http::api::backup::RestoreMarker;
use clusterkit_http::api::v1::StatusDocument;
use clusterkit_raft::engine::ExternalLog;

use crate::member::control::Control;
use crate::node::ClusterKit;
use crate::node::inner::Inner;
use crate::telemetry::notices::earlier;

pub(super) const RESTORING: &str =
    "a restore is unfinished: replicated partitions serve no requests";

impl ClusterKit {
    /// Returns the response to `GET /v1/status`.
    ///
    /// Unstable: only for the crates of ClusterKit.
    #[doc(hidden)]
    #[must_use]
    pub fn status_document(&self) -> StatusDocument {
        self.inner.status(&self.inner.view())
    }
}

impl Inner {
    /// Returns when this node last heard from a leader.
    pub(super) fn last_sync(&self) -> UnixMillis {
        earlier(
            self.clock.wall(),
            self.clock
                .now()
                .saturating_since(self.ownership.last_contact()),
        )
    }

    /// Returns the command that continues without the members that do not respond, if they have the quorum.
    fn recovery_advice(&self, view: &View, votes: &Votes) -> Option<String> {
        let (me, now) = (self.local.raft_id()?, self.clock.now());
        let is_silent = |node| node != me && !self.discovery.search().has_met(node, now);
        let silent_voters = votes
            .voters
            .iter()
            .filter(|voter| is_silent(**voter))
            .count();
        let is_lasting = now.saturating_since(self.ownership.last_contact()) > HOLD;
        let silent = view.state.nodes().filter(|node| is_silent(node.raft_id));
        let names = Vec::from_iter(silent.map(|node| node.id.as_str())).join(" ");
        (is_lasting && !names.is_empty() && !votes.voters.is_empty() && silent_voters * 2 >= votes.voters.len())
            .then(|| format!(". Only if those nodes and their disks are gone for good, run `clusterkit recover {names}` on this node"))
    }

    pub(super) fn status(&self, view: &View) -> StatusDocument {
        let stats = self.raft.try_control().map(|control| control.stats());
        let stats = stats.map(|stats| (stats.voters, stats.learners));
        let (voters, standbys) = stats.unwrap_or_default();
        let external = self.raft.try_control().and_then(Control::external);
        let mut votes = Votes {
            voters,
            have_majority: self.ownership.has_lease(),
            // The standbys of an external log do not limit the failures: any member can lead.
            standbys: external.map_or_else(|| standbys.clone(), |_| Vec::new()),
        };
        let mut notices = self.own_notices(&view.state);
        notices.extend(self.alarms.uncommitted(&view.state));
        let local = LocalFacts {
            node: Some(self.local.spec.id.clone()),
            notices,
            operations: self.operations(),
            max_voters: self.settings.max_voters as usize,
        };
        let mut status = Status::on_node(&view.state, &votes, &local, self.clock.wall());
        votes.standbys = standbys;
        votes
            .standbys
            .retain(|standby| view.state.is_live(*standby));
        if !votes.have_majority {
            status.since = Some(self.last_sync());
            if let Some((next, advice)) =
                status.next.as_mut().zip(self.recovery_advice(view, &votes))
            {
                next.push_str(&advice);
            }
            // Such a node asks for no lease, so it cannot tell whether there is a quorum.
            let own = self.health.borrow().reported.clone();
            if own.health == Health::Down {
                status.text = format!("this node reports itself as down: {}", own.reason);
                status.next = Some(
                    "mend its application; another node knows the state of the cluster".into(),
                );
            }
        }
        if RestoreMarker::of(&view.state).is_some() && status.verdict != Verdict::Unavailable {
            status.verdict = Verdict::Degraded;
            status.text = RESTORING.into();
            status.next = Some("if `clusterkit restore` has ended, run it again".into());
        }
        let outage = external.and_then(ExternalLog::outage);
        let name = self.settings.control_plane_name();
        if let Some(outage) = &outage {
            if votes.have_majority && status.verdict != Verdict::Unavailable {
                status.verdict = Verdict::Degraded;
            }
            status.text.clone_from(outage);
            status.next = Some(match external.is_some_and(ExternalLog::is_halted) {
                true => String::from("run `clusterkit recover --connect` with all running nodes"),
                false => format!("repair {name}: the nodes then continue by themselves"),
            });
        }
        StatusDocument::new(status, &votes, view).on_control_plane(name, outage)
    }
}
