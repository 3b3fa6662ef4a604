//! The keys of this node, and whose keys it trusts.
//!
//! `clusterkit_core::security` decides who has a key, `clusterkit-tls` makes and reads certificates. `securing.rs` renews
//! them and shares the authority. Invariant: the private half of a key leaves the data directory only for the authority,
//! and only to voters and standbys.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use clusterkit_core::control::ControlPlane;
use clusterkit_core::id::{KeyId, RaftId, TokenId};
use clusterkit_core::security::{Authority, Grant, Permission, Security};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use clusterkit_http::net::Network;
use clusterkit_raft::RaftControlPlane;
use clusterkit_raft::codec;
use clusterkit_raft::disk::Directory;
use clusterkit_raft::storage::{Identity, Storage, StorageError, WriteOp};
use clusterkit_tls::{
    KeyError, Keyring, MEMBER_LIFETIME, NodeKey, Secured, Shown, Token, certified_key, introduce,
    needs_reissue, pem,
};
use serde::{Deserialize, Serialize};

use crate::config::environment::{Entropy, Environment};
use crate::config::options::{KEYS, Protection, Settings, has_keys};
use crate::error::StartError;
use crate::rt::clock::Clock;
use crate::security::keygen::{new_key, new_token};

mod authenticate;
mod ca_keys;
mod signing;

/// The keys of the members.
const MEMBERS: &str = "member-keys";

/// The private halves of the keys of authorities.
const AUTHORITY: &str = "authority";

/// The files in the data directory for people and programs on the same machine.
const TOKEN_FILE: &str = "join-token";
const OPERATOR_FILE: &str = "operator";
const AUTHORITY_FILE: &str = "ca.pem";

/// The age at which the first certificates are renewed: half of their life.
const RENEW_AFTER: Duration = Duration::from_secs(15 * 86_400);

/// How much later the last ones are renewed.
const RENEW_JITTER: Duration = Duration::from_secs(9 * 86_400);

/// The longest time until all nodes have a certificate of a new authority.
const ROTATION_JITTER: Duration = Duration::from_secs(3_600);

/// What the data directory keeps.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Debug))]
struct Kept {
    /// The private half of the node's key. Empty: the next start makes one.
    secret: Vec<u8>,
    /// The certificate of the node, once it is a member.
    certified: Option<Certified>,
    /// The authorities that the node knew last.
    authorities: Vec<Authority>,
    /// Builds before feature level 4 kept the authority's key here.
    #[serde(default)]
    authority_secret: Option<Vec<u8>>,
    /// The token with which the node joins, or lets others join.
    token: Option<String>,
    /// Whether the log has had the token. It is then never recorded again.
    #[serde(default)]
    is_recorded: bool,
}

/// A certificate, with the time at which it was signed. The last of the authorities has signed it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Certified {
    certificate: Vec<u8>,
    at: UnixMillis,
    authorities: Vec<Authority>,
}

/// What a node knows besides the log, ready for use.
struct Known {
    kept: Kept,
    token: Option<(Token, TokenId)>,
    authorities: Vec<KeyId>,
}

/// The keys of this node, and whose keys it trusts.
pub(crate) struct Credentials {
    key: NodeKey,
    keyring: Arc<Keyring>,
    /// The authorities and tokens in the log when the keyring was last updated.
    shown: ArcSwap<Security>,
    known: ArcSwap<Known>,
    /// The private halves of the keys of authorities: the newest, and those about which the log has not decided yet.
    ca_secrets: ArcSwap<Vec<Vec<u8>>>,
    /// The keys of the members when the node last ran. They count until it has opened its log.
    members: Vec<(RaftId, KeyId)>,
    /// Lets programs on this machine operate the cluster, if they can read the data directory.
    operator: Token,
    operator_id: TokenId,
    storage: Arc<dyn Storage>,
    directory: Arc<dyn Directory>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    control: OnceLock<Arc<RaftControlPlane>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// Why the keys of a node cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CredentialsError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl Known {
    fn new(kept: Kept) -> Self {
        let token = kept.token.as_ref().and_then(|text| text.parse().ok());
        let authorities = kept.authorities.iter().map(|it| it.key).collect();
        Self {
            token: token.map(|token: Token| (token.clone(), token.id())),
            authorities,
            kept,
        }
    }
}

impl Credentials {
    /// Returns the keys of a node whose cluster is secured.
    pub(crate) fn of(
        settings: &Settings,
        storage: &Arc<dyn Storage>,
        identity: Option<&Identity>,
    ) -> Result<Option<Arc<Self>>, StartError> {
        let path = || storage.location();
        let failed = |source: CredentialsError| StartError::Keys {
            source: Box::new(source),
        };
        let exist = has_keys(&**storage, identity).map_err(|source| failed(source.into()))?;
        let token = match &settings.protection {
            Protection::Guarded if exist => {
                return Err(StartError::OtherSecurity {
                    path: path(),
                    is_secured: true,
                    advice: "leave `insecure_network` out",
                });
            }
            Protection::Secured(_) if !exist && identity.is_some_and(|it| it.cluster.is_some()) => {
                return Err(StartError::OtherSecurity {
                    path: path(),
                    is_secured: false,
                    advice: "a running cluster cannot be secured yet, so form a new one",
                });
            }
            Protection::Secured(token) => token.as_ref(),
            Protection::Unset if exist => None,
            Protection::Unset | Protection::Guarded => {
                let is_exposed =
                    settings.environment.network.is_public() && !settings.listen.is_loopback();
                return match (&settings.protection, is_exposed) {
                    (Protection::Unset, true) => Err(StartError::Unsecured {
                        node: settings.id.clone(),
                        address: settings.listen.to_string(),
                    }),
                    _ => Ok(None),
                };
            }
        };
        let is_member = identity.is_some_and(|it| it.raft_id.is_some());
        let (directory, environment) = (&settings.directory, &settings.environment);
        let opened = Self::open(storage, directory, environment, token, is_member);
        opened.map(|it| Some(Arc::new(it))).map_err(failed)
    }

    /// Reads the keys from `storage`, or makes new ones. `token` replaces the one that is known. `is_member`: whether the
    /// directory belongs to a member; otherwise the node needs a token again.
    fn open(
        storage: &Arc<dyn Storage>,
        directory: &Arc<dyn Directory>,
        environment: &Environment,
        token: Option<&Token>,
        is_member: bool,
    ) -> Result<Self, CredentialsError> {
        let Environment { clock, entropy, .. } = environment;
        let mut kept = match storage.meta(KEYS)? {
            Some(bytes) => codec::decode::<Kept>(KEYS, &bytes)
                .map_err(|error| StorageError::damaged(&**storage, error))?,
            None => Kept::default(),
        };
        if kept.secret.is_empty() {
            kept.secret = new_key(&**entropy)?.secret();
        }
        if !is_member {
            // They belong to a cluster that this node has left.
            kept.certified = None;
            kept.authorities.clear();
            kept.authority_secret = None;
        }
        let mut secrets: Vec<Vec<u8>> = match storage.meta(AUTHORITY)? {
            Some(bytes) if is_member => codec::decode(AUTHORITY, &bytes)
                .map_err(|error| StorageError::damaged(&**storage, error))?,
            _ => Vec::new(),
        };
        secrets.extend(kept.authority_secret.take());
        let members = match storage.meta(MEMBERS)? {
            Some(bytes) if is_member => codec::decode(MEMBERS, &bytes)
                .map_err(|error| StorageError::damaged(&**storage, error))?,
            _ => Vec::new(),
        };
        // The log has the tokens of a member's cluster. Another one in its options may be that of another cluster.
        let token = match token.filter(|_| !is_member || kept.token.is_none()) {
            Some(token) => Some(token.to_string()),
            None if kept.token.is_none() => Some(new_token(&**entropy, Grant::Join)?.to_string()),
            None => None,
        };
        if token.is_some() && token != kept.token {
            (kept.token, kept.is_recorded) = (token, false);
        }
        let key = NodeKey::read(&kept.secret)?;
        let operator = new_token(&**entropy, Grant::Use(Permission::Operate))?;
        let known = Known::new(kept);
        let now = clock.wall();
        let keyring = Keyring::new(&key, &shown(&key, &known, &ClusterState::default(), now)?)?;
        let credentials = Self {
            key,
            keyring: Arc::new(keyring),
            shown: ArcSwap::default(),
            known: ArcSwap::from_pointee(known),
            ca_secrets: ArcSwap::from_pointee(secrets),
            members,
            operator_id: operator.id(),
            operator,
            storage: Arc::clone(storage),
            directory: Arc::clone(directory),
            clock: Arc::clone(clock),
            entropy: Arc::clone(entropy),
            control: OnceLock::new(),
        };
        credentials.save()?;
        credentials.save_ca_secrets()?;
        Ok(credentials)
    }

    /// Gives the node a new key at its next start, because its old one stays in the record of a member that it is no more.
    pub(crate) fn renew_key(storage: &dyn Storage) -> Result<(), CredentialsError> {
        let Some(bytes) = storage.meta(KEYS)? else {
            return Ok(());
        };
        let kept = codec::decode::<Kept>(KEYS, &bytes);
        let mut kept = kept.map_err(|error| StorageError::damaged(storage, error))?;
        kept.secret.clear();
        Ok(save(storage, KEYS, &kept)?)
    }

    /// Returns `network` with TLS over it.
    pub(crate) fn over(self: &Arc<Self>, network: &Arc<dyn Network>) -> Arc<dyn Network> {
        let (network, keyring) = (Arc::clone(network), Arc::clone(&self.keyring));
        Arc::new(Secured::over(network, keyring, Arc::<Self>::clone(self)))
    }

    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Judges callers by the log of this node from now on.
    pub(crate) fn follow(&self, control: Arc<RaftControlPlane>) {
        // A process opens its log once.
        let _ = self.control.set(control);
    }

    pub(crate) fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Returns the token of this node.
    pub(crate) fn token(&self) -> Option<Token> {
        let known = self.known.load();
        known.token.as_ref().map(|(token, _)| token.clone())
    }

    /// Returns the token with which other nodes can join now.
    pub(crate) fn join_token(&self) -> Option<Token> {
        let (token, now) = (self.token()?, self.clock.wall());
        let state = self.state();
        let security = state.security();
        let is_valid = security.token(&token.id()).is_none_or(|it| {
            let introduced = certified_key(&it.introduction);
            let is_former = |key: &KeyId| security.dropped.contains(key);
            it.flaw(now).is_none() && !introduced.as_ref().is_some_and(is_former)
        });
        is_valid.then_some(token)
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        let control = self.control.get();
        control.map_or_else(Arc::default, |control| Arc::clone(&control.view().state))
    }

    fn change(&self, change: impl FnOnce(&mut Kept)) -> Result<(), CredentialsError> {
        let mut kept = self.known.load().kept.clone();
        change(&mut kept);
        self.known.store(Arc::new(Known::new(kept)));
        self.save()?;
        self.update_keyring()
    }

    fn save(&self) -> Result<(), StorageError> {
        save(&*self.storage, KEYS, &self.known.load().kept)
    }

    /// Saves the keys of the members for the next process, which must recognise them before it has opened its log.
    pub(crate) fn remember_members(&self, state: &ClusterState) -> Result<(), StorageError> {
        let members = state.nodes().filter_map(|it| Some((it.raft_id, it.key?)));
        save(&*self.storage, MEMBERS, &members.collect::<Vec<_>>())
    }

    /// Returns the token of this node if the log has never had it.
    pub(crate) fn new_token(&self) -> Option<Token> {
        let known = self.known.load();
        let token = known.token.as_ref().filter(|_| !known.kept.is_recorded);
        token.map(|(token, _)| token.clone())
    }

    pub(crate) fn mark_token_recorded(&self) -> Result<(), CredentialsError> {
        self.change(|kept| kept.is_recorded = true)
    }

    /// Shows the present certificates from now on, also to holders of new tokens.
    fn update_keyring(&self) -> Result<(), CredentialsError> {
        let (state, now) = (self.state(), self.clock.wall());
        let known = self.known.load();
        let mut shown = shown(&self.key, &known, &state, now)?;
        let operator = introduction(&known, &state, &self.operator, now);
        let operator = operator.map(|introduction| (self.operator_id, introduction));
        shown.introductions.extend(operator);
        self.keyring.show(&shown);
        self.shown.store(Arc::new(state.security().clone()));
        Ok(())
    }

    /// Writes the files for people and programs on this machine.
    pub(crate) fn write_files(&self) -> std::io::Result<()> {
        match self.join_token() {
            Some(token) => self
                .directory
                .publish(TOKEN_FILE, token.to_string().as_bytes())?,
            None => drop(self.directory.remove(TOKEN_FILE)?),
        }
        let operator = (OPERATOR_FILE, self.operator.to_string());
        for (name, text) in [operator, (AUTHORITY_FILE, self.authorities())] {
            self.directory.publish(name, text.as_bytes())?;
        }
        Ok(())
    }

    /// Returns the certificates of the authorities in the form of PEM.
    pub(crate) fn authorities(&self) -> String {
        let (known, state) = (self.known.load(), self.state());
        let authorities = authorities(&known, &state).iter();
        authorities.map(|it| pem(&it.certificate)).collect()
    }

    pub(crate) fn store_certificate(&self, certified: Certified) -> Result<(), CredentialsError> {
        self.change(|kept| {
            kept.authorities.clone_from(&certified.authorities);
            kept.certified = Some(certified);
        })
    }

    fn is_certified(&self) -> bool {
        self.known.load().kept.certified.is_some()
    }

    /// Returns when the certificate of this node ends.
    pub(crate) fn certificate_expiry(&self) -> Option<UnixMillis> {
        let known = self.known.load();
        let certified = known.kept.certified.as_ref()?;
        Some(certified.at + MEMBER_LIFETIME)
    }

    /// Returns whether clients reject the certificate of this node although its renewal is not due.
    pub(crate) fn needs_reissue(&self, now: UnixMillis) -> bool {
        let known = self.known.load();
        let certified = known.kept.certified.as_ref();
        certified.is_some_and(|it| needs_reissue(&it.certificate, now))
    }

    /// Returns when this node should get a new certificate. The key decides, so that not all nodes do it at once.
    pub(crate) fn renews_at(&self) -> UnixMillis {
        let (known, state) = (self.known.load(), self.state());
        let Some(certified) = &known.kept.certified else {
            return UnixMillis(0);
        };
        let [first, second, ..] = *self.key.id().as_bytes();
        let jitter = |of: Duration| of * u32::from(u16::from_be_bytes([first, second])) / (1 << 16);
        let signer = certified.authorities.last().map(|it| it.key);
        let newest = authorities(&known, &state).last().map(|it| it.key);
        if signer == newest {
            return certified.at + RENEW_AFTER + jitter(RENEW_JITTER);
        }
        match &state.security().succession {
            Some(succession) if signer == Some(succession.former) => {
                let overlap = succession.until.saturating_since(succession.since);
                succession.since + jitter(ROTATION_JITTER.min(overlap / 4))
            }
            _ => UnixMillis(0),
        }
    }

    /// Returns the introduction of this node's token by the newest authority, if the token is still introduced by the former one.
    pub(crate) fn outdated_introduction(&self) -> Option<(TokenId, Authority, Vec<u8>)> {
        let (known, state, now) = (self.known.load(), self.state(), self.clock.wall());
        let former = state.security().succession.as_ref()?.former;
        let (token, id) = known.token.as_ref()?;
        let record = state.security().token(id)?;
        let is_outdated = certified_key(&record.introduction) == Some(former);
        if !is_outdated || record.flaw(now).is_some() {
            return None;
        }
        let newest = state.security().authority()?.clone();
        let introduction = introduce(&newest, token, now).ok()?;
        Some((*id, newest, introduction))
    }

    /// Returns the certificate of the authority, signed with `token`.
    pub(crate) fn introduce(&self, token: &Token) -> Option<Vec<u8>> {
        introduction(&self.known.load(), &self.state(), token, self.clock.wall())
    }
}

fn save<T: Serialize>(
    storage: &dyn Storage,
    key: &'static str,
    of: &T,
) -> Result<(), StorageError> {
    let value = codec::encode(key, of);
    let value = value.expect("invariant: keys are plain data and always encode");
    storage.write(&[WriteOp::SetMeta {
        key,
        value: Bytes::from(value),
    }])
}

/// Returns what the node shows to others.
fn shown(
    key: &NodeKey,
    known: &Known,
    state: &ClusterState,
    now: UnixMillis,
) -> Result<Shown, KeyError> {
    let Some(certified) = &known.kept.certified else {
        let (token, id) = known.token.as_ref().ok_or_else(|| {
            KeyError::Damaged(String::from(
                "the directory has neither a token nor a certificate",
            ))
        })?;
        return Ok(Shown {
            certificate: key.certificate_by(token, now)?,
            token: Some(*id),
            ..Shown::default()
        });
    };
    let tokens = state.security().tokens.iter();
    let succession = state.security().succession.as_ref();
    let links = succession.map(|it| vec![it.link.to_vec(), it.back.to_vec()]);
    Ok(Shown {
        certificate: certified.certificate.clone(),
        more: links.unwrap_or_default(),
        introductions: tokens.map(|it| (it.id, it.introduction.to_vec())).collect(),
        ..Shown::default()
    })
}

/// Returns the certificate of the authority, signed with `token`.
fn introduction(
    known: &Known,
    state: &ClusterState,
    token: &Token,
    now: UnixMillis,
) -> Option<Vec<u8>> {
    introduce(authorities(known, state).last()?, token, now).ok()
}

/// Returns the authorities of the cluster, the newest last.
fn authorities<'a>(known: &'a Known, state: &'a ClusterState) -> &'a [Authority] {
    let (security, learned) = (state.security(), &known.kept.authorities);
    // After a restart, the log may be behind what the node knew when it last ran.
    let is_newer = |it: &Authority| {
        !security.authorities.iter().any(|known| known.key == it.key)
            && !security.is_former(&it.key)
    };
    match learned.last().is_some_and(is_newer) {
        true => learned,
        false => &security.authorities,
    }
}

#[cfg(test)]
mod tests;
