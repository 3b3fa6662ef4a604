//! Rotates the cluster's CA, and audits how many nodes hold its private key.
//!
//! `renewal.rs` distributes the key and renews certificates. A rotation does not affect members,
//! which know each other's keys from the Raft log. It matters to clients, and to joining nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, PeerError, RpcKind, Transport};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::Command;
use clusterkit_core::config::ConfigError;
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::id::{KeyId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::notice::Notice;
use clusterkit_core::security::{Authority, CaRotation};
use clusterkit_core::text::describe;
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_tls::{CaKey, KeyError, NodeKey};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::member::codec::{decode, encode, unavailable};
use crate::security::credentials::Credentials;
use crate::security::keygen::new_key;
use crate::security::manager::{REQUEST_TIMEOUT, SecurityManager};

/// How often the leader counts the holders of the CA key.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);

/// The timeout of a rotation that is forwarded to the leader.
const ROTATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader warns if fewer nodes than this hold the CA key, provided that the cluster has at
/// least this many voters and standbys.
const HOLDERS_WANTED: usize = 3;

const KEY_LOST: &str = "no reachable node holds the CA key, so no certificate is renewed and no \
                        node can join: start a node that has the key, or create a new CA with \
                        `clusterkit authority rotate`";

/// How long the previous CA stays trusted after a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "there is no third case")]
pub enum Overlap {
    /// No overlap. Use this if the key is compromised. Tokens for joining and for Rust clients must
    /// be recreated, and clients need the new `ca.pem`.
    None,
    /// Clients trust both CAs for this time, 1 second to 10 years.
    For(Duration),
}

impl Overlap {
    /// The default: 30 days.
    pub const DAYS_30: Self = Self::For(Duration::from_secs(30 * 86_400));

    const LONGEST: Duration = Duration::from_secs(3_650 * 86_400);

    fn check(self) -> Result<(), NodeError> {
        match self {
            Self::For(time) if !(Duration::from_secs(1)..=Self::LONGEST).contains(&time) => {
                let limit = format_args!("1 s to {} s", Self::LONGEST.as_secs());
                let given = format_args!("{time:?}");
                Err(NodeError::Invalid(ConfigError::new(
                    "overlap", given, limit,
                )))
            }
            _ => Ok(()),
        }
    }
}

/// A request between members about the CA. A request with an empty body fetches the CA key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AboutAuthority {
    /// Does the node hold the key? The response is a `bool`.
    Held,
    /// Rotate the CA, with this overlap. The response is a [`Replaced`] or an error.
    Replace { overlap_ms: Option<u64> },
    /// Store the key of a CA that is about to be proposed. The response says whether the node has
    /// stored it.
    Keep { secret: Vec<u8> },
}

/// The result of a rotation.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Replaced {
    pub(crate) key: KeyId,
    /// Until when the previous CA stays trusted.
    pub(crate) former_until: Option<UnixMillis>,
}

/// The state of the leader's periodic audit of the key holders.
#[derive(Debug, Default)]
pub(crate) struct KeyAudit {
    counted_at: Option<Instant>,
    /// Whether the last audit found too few key holders. A single such result is normal, because a
    /// new voter gets the key within a second.
    were_few: bool,
    is_warned: bool,
}

/// The nodes that should hold the CA key, grouped by whether they hold it.
#[derive(Debug, Default)]
struct KeyHolders {
    having: usize,
    lacking: usize,
    unreachable: Vec<String>,
}

impl SecurityManager {
    /// Rotates the CA. Returns the time until which the previous CA stays trusted.
    pub(crate) async fn rotate_authority(
        &self,
        overlap: Overlap,
    ) -> Result<Option<UnixMillis>, NodeError> {
        overlap.check()?;
        let credentials = self.credentials.as_ref().ok_or(NodeError::NotSecured)?;
        let control = self.raft.control();
        let replaced = if self.should_hold_ca_key(control.raft_id()) {
            self.rotate_locally(credentials, overlap).await?
        } else {
            self.rotate_on_leader(overlap).await?
        };
        // A token that this node creates next must name the new CA.
        let mut view = control.view();
        let is_known = |view: &View| {
            let security = view.state.security();
            security
                .authorities
                .iter()
                .any(|authority| authority.key == replaced.key)
                || security.is_former(&replaced.key)
        };
        while !is_known(&view) {
            tokio::select! {
                changed = control.changed(view.version) => view = changed,
                () = self.stop.cancelled() => break,
            }
        }
        if replaced.former_until.is_none() {
            // Clients no longer trust the old certificate of this node.
            if let Err(reason) = self.renew(credentials, &view).await {
                tracing::debug!(%reason, "the certificate of this node will be renewed later");
            }
        }
        Ok(replaced.former_until)
    }

    async fn rotate_locally(
        &self,
        credentials: &Credentials,
        overlap: Overlap,
    ) -> Result<Replaced, NodeError> {
        let failed = |error: KeyError| NodeError::Keys {
            reason: describe(&error),
        };
        let view = self.raft.view();
        let cluster = view.state.cluster().ok_or(NodeError::NoAuthority)?;
        let key = new_key(&*self.settings.environment.entropy);
        let new = CaKey::new(key.map_err(failed)?, cluster);
        let key = new.key().id();
        let former = match overlap {
            Overlap::None => None,
            Overlap::For(time) => {
                let found = self.current_ca(credentials, &view).await?;
                found.map(|former| (former, time))
            }
        };
        if former.is_some() {
            self.require_key_holders(credentials, &view).await?;
        }
        // Save the key first: the proposal may commit without this node learning of it.
        let secret = new.key().private_key();
        let kept = credentials.add_ca_secret(&secret);
        kept.map_err(|source| NodeError::Storage {
            source: Box::new(source),
        })?;
        // Send the key to the other holders now, because this node's disk may be lost before
        // another node has fetched the key.
        let keep = AboutAuthority::Keep {
            secret: secret.clone(),
        };
        let is_holder = |member| self.should_hold_ca_key(member);
        self.ask_members(&view, &keep, is_holder).await;
        let now = self.clock.wall();
        let authority = Authority {
            key,
            certificate: Arc::from(new.certificate(now).map_err(failed)?),
        };
        let succession = former.map(|((authority, former), time)| {
            Ok(CaRotation {
                former: authority.key,
                link: Arc::from(new.cross_sign(&former, now, time)?),
                back: Arc::from(former.cross_sign(&new, now, time)?),
                since: now,
                until: now + time,
            })
        });
        let succession = succession.transpose().map_err(failed)?;
        let former_until = succession.as_ref().map(|rotation| rotation.until);
        let command = Command::ReplaceAuthority {
            authority,
            succession,
            at: now,
            by: None,
        };
        match self.raft.propose(command).await {
            Ok(_) => Ok(Replaced { key, former_until }),
            Err(error) => {
                if !matches!(error, ProposeError::Unknown { .. }) {
                    credentials.remove_ca_secret(&secret);
                }
                Err(error.into())
            }
        }
    }

    /// Refuses a planned rotation whose key would be on a minority of the nodes. On etcd, a single
    /// node can commit a rotation. If that node then failed, the others would have no certificate
    /// that clients trust.
    async fn require_key_holders(
        &self,
        credentials: &Credentials,
        view: &View,
    ) -> Result<(), NodeError> {
        let holders = self.poll_key_holders(credentials, view).await;
        let down = view.state.nodes().filter(|node| !node.status.is_live());
        let absent = down.map(|node| node.id.to_string());
        let absent: BTreeSet<String> = absent.chain(holders.unreachable).collect_tree();
        let reachable = holders.having + holders.lacking;
        let needed = HOLDERS_WANTED.min(absent.len() + 1);
        if reachable >= needed {
            return Ok(());
        }
        let reason = format!(
            "only {reachable} of the nodes could store the new CA key: first start or remove {}",
            Vec::from_iter(absent).join(", ")
        );
        Err(NodeError::Authority { reason })
    }

    /// Returns the current CA with its key, or `None` if the key is lost on every node.
    async fn current_ca(
        &self,
        credentials: &Credentials,
        view: &View,
    ) -> Result<Option<(Authority, CaKey)>, NodeError> {
        if let Some(current) = credentials.authority() {
            return Ok(Some(current));
        }
        let refused = |reason| NodeError::Authority { reason };
        // Ask all members, because during a rollout the only nodes with the key may be ones that no
        // longer vote.
        let responses = self
            .ask_members(view, &AboutAuthority::Held, |_| true)
            .await;
        if responses.iter().any(|(_, is_held)| *is_held == Some(true)) {
            self.fetch_ca_key(credentials, view)
                .await
                .map_err(refused)?;
            let changed = || refused(String::from("the CA has just been rotated"));
            return credentials.authority().ok_or_else(changed).map(Some);
        }
        let may_hold = |(node, is_held): &&(&Node, Option<bool>)| {
            is_held.is_none() && self.should_hold_ca_key(node.raft_id)
        };
        match responses.iter().find(may_hold) {
            Some((node, _)) => Err(refused(format!(
                "no reachable node holds the current CA key, but {} may: start that node, or \
                 distrust the current CA",
                node.id
            ))),
            None => Ok(credentials.authority()),
        }
    }

    async fn rotate_on_leader(&self, overlap: Overlap) -> Result<Replaced, NodeError> {
        let view = self.raft.view();
        let kind = RpcKind::Authority;
        let leader = view
            .leadership
            .leader
            .and_then(|leader| view.state.node(leader));
        let leader = leader.ok_or_else(|| ProposeError::NoLeader {
            reason: String::from("this node cannot rotate the CA itself"),
        })?;
        let to = PeerAddress::member(leader.raft_id, leader.peer_address());
        let overlap_ms = match overlap {
            Overlap::None => None,
            Overlap::For(time) => Some(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
        };
        let request = encode(kind, &AboutAuthority::Replace { overlap_ms });
        let unknown = |reason: String| ProposeError::Unknown { reason };
        let sent = tokio::time::timeout(ROTATE_TIMEOUT, self.transport.send(&to, kind, request));
        let response = sent
            .await
            .map_err(|_| unknown(format!("{to} did not respond within {ROTATE_TIMEOUT:?}")))?
            .map_err(|error| unknown(describe(&error)))?;
        let response: Result<Replaced, String> =
            decode(kind, &response).map_err(|error| unknown(error.to_string()))?;
        response.map_err(|reason| NodeError::Authority { reason })
    }

    /// Handles an [`AboutAuthority`] request of a member.
    pub(crate) async fn handle_ca_request(
        &self,
        credentials: &Credentials,
        from: RaftId,
        body: &Bytes,
    ) -> Result<Bytes, PeerError> {
        let me = self.raft.control().raft_id();
        let kind = RpcKind::Authority;
        let overlap = match decode(kind, body)? {
            AboutAuthority::Held => return Ok(encode(kind, &credentials.authority().is_some())),
            AboutAuthority::Keep { secret } => {
                let is_kept = self.should_hold_ca_key(from)
                    && self.should_hold_ca_key(me)
                    && NodeKey::read(&secret).is_ok()
                    && credentials.add_ca_secret(&secret).is_ok();
                return Ok(encode(kind, &is_kept));
            }
            AboutAuthority::Replace { overlap_ms: None } => Overlap::None,
            AboutAuthority::Replace {
                overlap_ms: Some(time),
            } => Overlap::For(Duration::from_millis(time)),
        };
        if !self.should_hold_ca_key(me) {
            return Err(unavailable(
                "this node is neither a voter nor a standby, so it cannot rotate the CA",
            ));
        }
        let replaced = match overlap.check() {
            Ok(()) => self.rotate_locally(credentials, overlap).await,
            Err(error) => Err(error),
        };
        match replaced {
            Err(NodeError::Propose(error @ ProposeError::Unknown { .. })) => {
                Err(unavailable(&describe(&error)))
            }
            known => Ok(encode(kind, &known.map_err(|error| describe(&error)))),
        }
    }

    /// Drops the previous CA once the overlap has expired.
    pub(crate) async fn end_ca_overlap(&self, view: &View) -> Result<(), String> {
        let at = self.clock.wall();
        let Some(succession) = &view.state.security().succession else {
            return Ok(());
        };
        if !view.leadership.is_leader || at < succession.until {
            return Ok(());
        }
        let authority = succession.former;
        let dropped = self
            .raft
            .propose(Command::DropAuthority { authority, at })
            .await;
        dropped.map(|_| ()).map_err(|error| describe(&error))
    }

    /// Sends `request` to every other member for which `is_asked` returns true. Returns those
    /// members, each with its response if there was one.
    async fn ask_members<'a>(
        &self,
        view: &'a View,
        request: &AboutAuthority,
        is_asked: impl Fn(RaftId) -> bool,
    ) -> Vec<(&'a Node, Option<bool>)> {
        let me = self.raft.control().raft_id();
        let kind = RpcKind::Authority;
        let others = view.state.nodes();
        let others = others.filter(|node| node.raft_id != me && is_asked(node.raft_id));
        let sent = others.map(async |node| {
            let to = PeerAddress::member(node.raft_id, node.peer_address());
            let request = encode(kind, request);
            let sent =
                tokio::time::timeout(REQUEST_TIMEOUT, self.transport.send(&to, kind, request));
            let response = sent.await.ok().and_then(Result::ok);
            let response = response.and_then(|bytes| decode::<bool>(kind, &bytes).ok());
            (&**node, response)
        });
        join_all(sent).await
    }

    /// Polls every voter and standby for whether it holds the CA key.
    async fn poll_key_holders(&self, credentials: &Credentials, view: &View) -> KeyHolders {
        let is_holder = |member| self.should_hold_ca_key(member);
        let others = self
            .ask_members(view, &AboutAuthority::Held, is_holder)
            .await;
        let is_held_here = credentials.authority().is_some();
        let mut holders = KeyHolders {
            having: usize::from(is_held_here),
            lacking: usize::from(!is_held_here),
            unreachable: Vec::new(),
        };
        for (node, response) in others {
            match response {
                Some(true) => holders.having += 1,
                Some(false) => holders.lacking += 1,
                None => holders.unreachable.push(node.id.to_string()),
            }
        }
        holders
    }

    /// On the leader, warns if too few nodes hold the CA key.
    pub(crate) async fn audit_ca_key_holders(
        &self,
        credentials: &Credentials,
        view: &View,
        audit: &mut KeyAudit,
    ) {
        let now = self.clock.now();
        let is_recent = |at: Instant| now.saturating_since(at) < AUDIT_INTERVAL;
        if !view.leadership.is_leader || audit.counted_at.is_some_and(is_recent) {
            return;
        }
        audit.counted_at = Some(now);
        let found = self.poll_key_holders(credentials, view).await;
        match audit.evaluate(&found) {
            Some(Alert::Lost) => tracing::warn!("{KEY_LOST}"),
            Some(Alert::Few) => {
                tracing::warn!(copies = found.having, "too few nodes hold the CA key")
            }
            Some(Alert::Enough) => {
                tracing::info!(copies = found.having, "enough nodes hold the CA key again")
            }
            None => {}
        }
    }
}

/// A change in the number of key holders that is worth a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Alert {
    Lost,
    Few,
    Enough,
}

impl KeyAudit {
    /// Returns the notice for the status if the leader could not fetch the key from any node.
    pub(super) fn notice(&self, leader_lacks_key: bool) -> Option<Notice> {
        if self.is_warned && leader_lacks_key {
            Some(Notice::new("ca_key", KEY_LOST))
        } else {
            None
        }
    }

    /// Records the result of an audit, and returns what to log.
    fn evaluate(&mut self, found: &KeyHolders) -> Option<Alert> {
        let unreachable = found.unreachable.len();
        let all = found.having + found.lacking + unreachable;
        // A node that is down may return with the key.
        let are_few = found.having == 0 || found.having + unreachable < HOLDERS_WANTED.min(all);
        let alert = match (are_few, self.were_few, self.is_warned) {
            (true, true, false) if found.having == 0 => Some(Alert::Lost),
            (true, true, false) => Some(Alert::Few),
            (false, _, true) => Some(Alert::Enough),
            _ => None,
        };
        self.were_few = are_few;
        self.is_warned = are_few && (self.is_warned || alert.is_some());
        alert
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_shows_a_lost_key_until_the_leader_has_one() {
        let mut audit = KeyAudit::default();
        audit.evaluate(&KeyHolders::default());
        assert_eq!(audit.notice(true), None);
        audit.evaluate(&KeyHolders::default());
        assert!(audit.notice(true).is_some());
        assert_eq!(audit.notice(false), None);
    }

    #[test]
    fn two_counts_with_too_few_copies_are_worth_a_warning_and_a_silent_node_is_not() {
        let mut audit = KeyAudit::default();
        let mut evaluate = |having, lacking, unreachable: usize| {
            audit.evaluate(&KeyHolders {
                having,
                lacking,
                unreachable: vec![String::from("node-3"); unreachable],
            })
        };
        assert_eq!(evaluate(1, 2, 0), None, "the others get it within a second");
        assert_eq!(evaluate(3, 0, 0), None);
        assert_eq!(evaluate(2, 0, 1), None);
        assert_eq!(evaluate(2, 0, 1), None);
        assert_eq!(evaluate(1, 1, 1), None);
        assert_eq!(evaluate(1, 1, 1), Some(Alert::Few));
        assert_eq!(evaluate(1, 1, 1), None, "once");
        assert_eq!(evaluate(3, 0, 0), Some(Alert::Enough));
        assert_eq!(evaluate(0, 2, 1), None);
        assert_eq!(evaluate(0, 2, 1), Some(Alert::Lost));
        assert_eq!(
            evaluate(1, 0, 0),
            Some(Alert::Enough),
            "a cluster of one node"
        );
    }
}
