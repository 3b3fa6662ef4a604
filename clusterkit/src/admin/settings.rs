//! The options of this node that a running cluster does not adopt automatically. An operator may
//! have changed those settings on purpose, so the node applies its zone only if it has none in the
//! cluster yet, and warns about the other options.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::config::ConfigChange;
use clusterkit_core::event::EventKind;
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::canonical_name;

use crate::config::options::Protection;
use crate::member::local::Phase;
use crate::node::inner::Inner;

/// The pause before the proposal of the zone is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Inner {
    /// Applies the zone from this node's options if the node has none in the cluster yet, and logs
    /// the options that have no effect. Never returns.
    pub(crate) async fn apply_options(&self) {
        let mut phase = self.local.phase.subscribe();
        // The sender lives as long as `self`.
        drop(phase.wait_for(|phase| *phase >= Phase::Member).await);
        while self.lacks_zone(&self.view().state) {
            let adjustment = Adjustment::Node {
                node: self.local.spec.id.clone(),
                weight: None,
                zone: Some(Arc::clone(&self.local.spec.zone)),
            };
            if let Err(error) = self.planner.adjust(&adjustment, None).await {
                tracing::debug!(%error, "could not commit the zone of this node yet");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        for warning in self.ignored_options(&self.view().state) {
            tracing::warn!("{warning}");
        }
        std::future::pending().await
    }

    /// Returns whether this node has a zone only in its options, and no operator is known to have
    /// removed it.
    fn lacks_zone(&self, state: &ClusterState) -> bool {
        let Some(me) = self.local.raft_id().and_then(|me| state.node(me)) else {
            return false;
        };
        let was_changed = state.events().any(|event| {
            matches!(&event.kind, EventKind::NodeChanged(changed)
                if changed.node == me.raft_id && changed.zone.is_some())
        });
        me.zone.is_empty() && !self.local.spec.zone.is_empty() && !was_changed
    }

    /// Returns a warning for each option of this node that differs from the setting of the cluster.
    pub(crate) fn ignored_options(&self, state: &ClusterState) -> Vec<String> {
        let Some(me) = self.local.raft_id().and_then(|me| state.node(me)) else {
            return Vec::new();
        };
        let id = &me.id;
        let requested = &self.settings.requested;
        let config = state.config();
        let mut warnings = Vec::new();
        let mut warn = |options: &str, command: Option<String>| {
            let advice = command.map_or_else(
                || String::from("it is fixed for the life of a cluster"),
                |command| format!("run `clusterkit {command}`, or change the options"),
            );
            warnings.push(format!(
                "{id} is configured with {options}, which the cluster does not use: {advice}"
            ));
        };
        let mut change = requested.config;
        // The default of `min_in_sync` depends on the replication factor.
        let derived = change
            .replication_factor
            .map(|_| self.settings.config.min_in_sync);
        change.min_in_sync = change
            .min_in_sync
            .or_else(|| derived.filter(|derived| *derived > config.min_in_sync));
        let change = change.differing_from(config);
        if change != ConfigChange::default() {
            let options = change.to_string();
            warn(
                &options,
                Some(format!(
                    "config {}",
                    options.replace(" = ", "=").replace(',', "")
                )),
            );
        }
        let policy = &requested.policy;
        let ack = policy.ack.filter(|ack| *ack != state.ack_mode());
        let zones = policy
            .primary_zones
            .as_deref()
            .filter(|zones| *zones != state.primary_zones());
        let bypass = policy
            .bypass_slow_nodes
            .filter(|bypass| *bypass != state.bypasses_slow_nodes());
        let settings = [
            ack.map(|ack| format!("ack={}", ack.as_str())),
            zones.map(|zones| format!("primary_zones={:?}", zones.join(","))),
            bypass.map(|bypass| format!("bypass_slow_nodes={bypass}")),
        ];
        for setting in settings.into_iter().flatten() {
            warn(&setting, Some(format!("config {setting}")));
        }
        let zone = &self.local.spec.zone;
        if !zone.is_empty() && **zone != *canonical_name(&me.zone) && !self.lacks_zone(state) {
            warn(
                &format!("the zone {zone:?}"),
                Some(format!("set {id} --zone {zone:?}")),
            );
        }
        if let Some(weight) = requested.weight.filter(|weight| *weight != me.weight) {
            warn(
                &format!("the weight {weight}"),
                Some(format!("set {id} --weight {weight}")),
            );
        }
        if let Some(strict) = requested
            .strict_lease
            .filter(|strict| *strict != config.strict_lease)
        {
            warn(&format!("strict_lease = {strict}"), None);
        }
        if let Some(kept) = requested
            .events_kept
            .filter(|kept| *kept != config.events_kept)
        {
            warn(&format!("events_kept = {kept}"), None);
        }
        if self.has_unknown_token(state) {
            warnings.push(String::from(
                "the cluster does not know the configured TOKEN, so no new node can join with it: \
                 put the earlier one back, or one from `clusterkit token create --role join \
                 --name next --for 8760h`",
            ));
        }
        warnings
    }

    /// Returns whether the options name a token that is neither this member's nor known to the
    /// cluster. A member keeps the token with which it has joined, and ignores a different token in
    /// its options.
    fn has_unknown_token(&self, state: &ClusterState) -> bool {
        let (Protection::Secured(Some(token)), Some(credentials)) =
            (&self.settings.protection, &self.security.credentials)
        else {
            return false;
        };
        credentials.token().as_ref() != Some(token) && state.security().token(&token.id()).is_none()
    }
}
