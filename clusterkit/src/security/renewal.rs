//! The background loop of a secured node: renews its certificate, fetches the CA key, and records
//! its token.
//!
//! This file also serves other nodes' requests for certificates and for the CA key, and
//! authenticates joining nodes. `ca.rs` rotates the CA.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, PeerError, RpcKind};
use clusterkit_core::command::Command;
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::id::RaftId;
use clusterkit_core::node::NodeSpec;
use clusterkit_core::security::{Issuer, Principal, Proof, Security};
use clusterkit_core::text::describe;
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_tls::{MEMBER_LIFETIME, key_id};

use crate::member::codec::{decode, encode, unavailable};
use crate::security::ca::KeyAudit;
use crate::security::credentials::{Certified, Credentials};
use crate::security::manager::SecurityManager;
use crate::security::tokens::JOIN_LIFETIME;

/// How often the loop runs while the Raft state does not change.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How often the node checks whether its wall clock was stepped.
const CLOCK_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The initial backoff after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Keeps the certificate and the CA key of this node current until it stops.
pub(crate) async fn run(manager: Arc<SecurityManager>) {
    let Some(credentials) = manager.credentials.clone() else {
        return;
    };
    let control = manager.raft.control().clone();
    let mut view = control.view();
    let mut written = None;
    let mut failures = 0_u32;
    let mut audit = KeyAudit::default();
    loop {
        let checked_at = manager.clock.wall();
        let pause = match manager.reconcile(&credentials, &view, &mut audit).await {
            Ok(()) => {
                failures = 0;
                manager.next_check(&credentials)
            }
            Err(reason) => {
                tracing::debug!(%reason, "certificate or CA maintenance failed; retrying");
                failures += 1;
                CHECK_INTERVAL.min(RETRY_DELAY * (1 << failures.min(8)) / 2)
            }
        };
        let security = view.state.security();
        if view.state.is_secured() && written.as_ref() != Some(security) {
            let former = written.replace(security.clone());
            log_authority(former.as_ref(), security);
            write_files(&credentials);
        }
        let changed = async {
            // Most entries of the Raft log do not concern the keys.
            let known = view.state.security().clone();
            let led = view.leadership.is_leader;
            // A new standby must get the CA key before the nodes that it replaces have left.
            let lacks_key = || {
                credentials.authority().is_none() && manager.should_hold_ca_key(control.raft_id())
            };
            loop {
                view = control.changed_for(view.version, None).await;
                if *view.state.security() != known
                    || view.leadership.is_leader != led
                    || (failures == 0 && view.state.is_secured() && lacks_key())
                {
                    return;
                }
            }
        };
        tokio::select! {
            () = changed => {}
            () = tokio::time::sleep(pause) => view = control.view(),
            () = manager.clock_step(checked_at) => view = control.view(),
            () = manager.stop.cancelled() => return,
        }
    }
}

/// Writes the token files and `ca.pem` for operators and local tools.
pub(crate) fn write_files(credentials: &Credentials) {
    if let Err(error) = credentials.write_files() {
        tracing::warn!(%error, "could not write the token files to the data directory");
    }
}

/// Logs a CA rotation, and the end of its overlap.
fn log_authority(former: Option<&Security>, now: &Security) {
    let Some(former) = former else {
        return;
    };
    if former.authority() != now.authority() {
        let overlaps = now.succession.is_some();
        tracing::info!(overlaps, "the cluster's CA was rotated");
    } else if former.authorities != now.authorities {
        tracing::info!("previous CA is no longer trusted");
    }
}

fn store_certificate(credentials: &Credentials, response: &Bytes) -> Result<(), String> {
    let certified: Result<Certified, _> = decode(RpcKind::Certificate, response);
    let certified = certified.map_err(|error| error.to_string())?;
    let kept = credentials.store_certificate(&certified);
    kept.map_err(|error| describe(&error))
}

impl SecurityManager {
    /// Waits until the wall clock, which showed `last`, has jumped in either direction.
    async fn clock_step(&self, mut last: UnixMillis) {
        loop {
            tokio::time::sleep(CLOCK_CHECK_EVERY).await;
            let now = self.clock.wall();
            if now.saturating_since(last).max(last.saturating_since(now)) > CHECK_INTERVAL {
                return;
            }
            last = now;
        }
    }

    /// Returns the delay until the next run, if the Raft state does not change before.
    fn next_check(&self, credentials: &Credentials) -> Duration {
        let now = self.clock.wall();
        let view = self.raft.view();
        let succession = view.state.security().succession.as_ref();
        let ends = succession.map(|rotation| rotation.until).into_iter();
        let next = ends.chain([credentials.renews_at()]).min();
        let left = next.map_or(CHECK_INTERVAL, |next| next.saturating_since(now));
        left.clamp(RETRY_DELAY, CHECK_INTERVAL)
    }

    /// Runs every step that is due.
    async fn reconcile(
        &self,
        credentials: &Credentials,
        view: &View,
        audit: &mut KeyAudit,
    ) -> Result<(), String> {
        if !self.record(credentials, view).await? {
            return Ok(());
        }
        // One of these steps can fail for a long time, and must not block the others.
        let renewed = self.renew(credentials, view).await;
        let shared = self.sync_ca_key(credentials, view).await;
        let ended = self.end_ca_overlap(view).await;
        self.audit_ca_key_holders(credentials, view, audit).await;
        let lacks_key = view.leadership.is_leader && credentials.authority().is_none();
        self.notices.set("ca_key", audit.notice(lacks_key));
        renewed.and(shared).and(ended)
    }

    /// Records the CA and the token of this node in the Raft log, if they are new. Returns whether
    /// the cluster is secured.
    async fn record(&self, credentials: &Credentials, view: &View) -> Result<bool, String> {
        let to_text = |error: ProposeError| describe(&error);
        let at = self.clock.wall();
        if !view.state.is_secured() {
            let Some((authority, _)) = credentials.authority() else {
                return Ok(false);
            };
            let command = Command::AddAuthority { authority, at };
            self.raft.propose(command).await.map_err(to_text)?;
        }
        if let Some(token) = credentials.new_token()
            && credentials.authority().is_some()
        {
            if view.state.security().token(&token.id()).is_none() {
                let name = format!("join-{}", &token.id().to_string()[..8]);
                let ends = (!self.settings.has_token()).then_some(JOIN_LIFETIME);
                let added = self.add_token(&token, &name, ends, None, None).await;
                added.map_err(|error| describe(&error))?;
            }
            let recorded = credentials.mark_token_recorded();
            recorded.map_err(|error| describe(&error))?;
        }
        Ok(true)
    }

    /// Renews the certificate of this node, and then the introduction of its token.
    pub(crate) async fn renew(&self, credentials: &Credentials, view: &View) -> Result<(), String> {
        let at = self.clock.wall();
        // An issuer with a wrong clock would issue another defective certificate. So
        // `needs_reissue` is not part of `renews_at`, and the reissue is retried only at the next
        // regular check.
        if credentials.renews_at() <= at || credentials.needs_reissue(at) {
            let kind = RpcKind::Certificate;
            let public = credentials.key().public();
            if credentials.authority().is_some() {
                let kept = credentials.store_certificate(&credentials.certify(&public)?);
                kept.map_err(|error| describe(&error))?;
            } else {
                let response = self.send_to_any_member(view, kind, public.into()).await?;
                store_certificate(credentials, &response)?;
            }
        }
        if credentials.renews_at() > at
            && let Some((token, authority, introduction)) = credentials.outdated_introduction()
        {
            let command = Command::Introduce {
                token,
                authority: authority.key,
                introduction: Arc::from(introduction),
                at,
            };
            let introduced = self.raft.propose(command).await;
            introduced.map_err(|error| describe(&error))?;
        }
        Ok(())
    }

    /// Fetches the CA key if this node should hold it, and deletes the keys of retired CAs.
    async fn sync_ca_key(&self, credentials: &Credentials, view: &View) -> Result<(), String> {
        let keeps = self.should_hold_ca_key(self.raft.control().raft_id());
        if keeps && credentials.authority().is_none() {
            self.fetch_ca_key(credentials, view).await?;
        }
        let forgotten = credentials.remove_retired_ca_keys();
        forgotten.map_err(|error| describe(&error))
    }

    /// Gets the key of the newest CA from another member.
    pub(crate) async fn fetch_ca_key(
        &self,
        credentials: &Credentials,
        view: &View,
    ) -> Result<(), String> {
        let kind = RpcKind::Authority;
        let secret = self.send_to_any_member(view, kind, Bytes::new()).await?;
        let kept = credentials.store_ca_key(&secret);
        kept.map_err(|error| describe(&error))
    }

    /// Gets the first certificate of a node that was just admitted, from one of the members at
    /// `addresses`.
    pub(crate) async fn first_certificate(&self, addresses: &[Arc<str>]) -> Result<(), String> {
        let Some(credentials) = &self.credentials else {
            return Ok(());
        };
        let peers = addresses
            .iter()
            .map(|address| PeerAddress::seed(&**address));
        let kind = RpcKind::Certificate;
        let public = credentials.key().public();
        let response = self.send_to_any(peers.collect(), kind, public.into());
        store_certificate(credentials, &response.await?)?;
        self.transport.reconnect();
        Ok(())
    }

    /// Handles a request for a certificate, or about the CA. `last_contact` is when this node last
    /// had contact with the leader.
    pub(crate) async fn handle_request(
        &self,
        proof: &Proof,
        kind: RpcKind,
        body: &Bytes,
        last_contact: Instant,
    ) -> Result<Bytes, PeerError> {
        let refused = |reason: &str| PeerError::Refused {
            reason: reason.to_owned(),
        };
        let (Some(credentials), Proof::Key(proof)) = (&self.credentials, proof) else {
            return Err(refused("this cluster is not secured"));
        };
        // Requests can arrive while this node starts.
        let control = || {
            self.raft
                .try_control()
                .ok_or_else(|| unavailable("not a member yet"))
        };
        if kind == RpcKind::Certificate {
            // A certificate is useless without its private key, so any node may request it.
            let is_forwarded = proof.key != key_id(body);
            if credentials.authority().is_none() && !is_forwarded {
                let view = control()?.view();
                let response = self.send_to_any_member(&view, kind, body.clone()).await;
                return response.map_err(|reason| unavailable(&reason));
            }
            let since_contact = self.clock.now().saturating_since(last_contact);
            if since_contact > MEMBER_LIFETIME {
                return Err(unavailable(
                    "this node has not heard from a leader for 30 days",
                ));
            }
            let certified = credentials.certify(body);
            let certified = certified.map_err(|reason| unavailable(&reason))?;
            return Ok(encode(kind, &certified));
        }
        let Ok(Principal::Member(member)) = credentials.authenticate(proof) else {
            return Err(refused("only members may send requests about the CA"));
        };
        control()?;
        if !body.is_empty() {
            return self.handle_ca_request(credentials, member, body).await;
        }
        if !self.should_hold_ca_key(member) {
            let reason = "only voters and standbys may hold the CA key";
            return Err(refused(reason));
        }
        let authority = credentials.authority();
        let (_, key) =
            authority.ok_or_else(|| unavailable("this node does not hold the CA key"))?;
        Ok(key.key().private_key().into())
    }

    /// Records the CA and the token of the cluster that this node has just bootstrapped. Only then
    /// can other nodes join.
    pub(crate) async fn record_bootstrap(&self) -> Result<(), String> {
        let Some(credentials) = &self.credentials else {
            return Ok(());
        };
        let control = self.raft.control();
        let mut view = control.view();
        self.record(credentials, &view).await?;
        while !view.state.is_secured() || view.state.security().tokens.is_empty() {
            view = control.changed_for(view.version, None).await;
        }
        Ok(())
    }

    /// Authenticates a joining node, and adds its key and token to `spec`.
    pub(crate) fn check_candidate(
        &self,
        proof: &Proof,
        spec: &mut NodeSpec,
        member: Option<RaftId>,
    ) -> Result<(), PeerError> {
        let Some(credentials) = &self.credentials else {
            return Ok(());
        };
        let refused = |reason: String| PeerError::Refused { reason };
        let Proof::Key(proof) = proof else {
            return Err(refused(String::from("a node must have a key")));
        };
        let known = match credentials.authenticate(proof) {
            Ok(Principal::Member(known) | Principal::Former(known)) => Some(known),
            Ok(Principal::Joining(_)) => None,
            Ok(_) => return Err(refused(String::from("this key is not for joining"))),
            Err(error) => return Err(refused(error.to_string())),
        };
        if member.is_some() && member != known {
            return Err(refused(String::from(
                "the node has the key of another member",
            )));
        }
        spec.key = Some(proof.key);
        spec.token = match proof.issuer {
            Some(Issuer::Token(token)) => Some(token),
            _ => None,
        };
        Ok(())
    }
}
