//! [`Credentials`]: the keys, certificate and tokens of this node, in memory and in the data
//! directory.
//!
//! `authenticate.rs` checks callers against them, `ca_keys.rs` holds CA keys, `signing.rs` issues
//! certificates, and `renewal.rs` keeps everything current. Invariant: the only private key that
//! leaves the data directory is the CA's, and it goes only to voters and standbys.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use clusterkit_base::clock::Clock;
use clusterkit_base::codec;
use clusterkit_base::disk::Directory;
use clusterkit_base::net::Network;
use clusterkit_base::storage::{Identity, Storage, StorageError, WriteOp};
use clusterkit_core::control::ControlPlane;
use clusterkit_core::id::{KeyId, RaftId, TokenId};
use clusterkit_core::security::{Authority, Grant, Permission, Security};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use clusterkit_tls::{
    CertificateChain, KeyError, Keyring, MEMBER_LIFETIME, NodeKey, TlsNetwork, Token,
    certified_key, introduce, needs_reissue, pem,
};
use non_structural_derive::non_structural_derive;
use serde::{Deserialize, Serialize};

use crate::config::environment::{Entropy, Environment};
use crate::config::options::{KEYS, Protection, Settings, has_keys};
use crate::error::StartError;
use crate::security::keygen::{new_key, new_token};

mod authenticate;
mod ca_keys;
mod signing;

/// The storage key for the key ids of the members.
const MEMBERS: &str = "member-keys";

/// The storage key for the private keys of CAs.
const AUTHORITY: &str = "authority";

/// Files in the data directory for operators and local tools.
const TOKEN_FILE: &str = "join-token";
const OPERATOR_FILE: &str = "operator";
const AUTHORITY_FILE: &str = "ca.pem";

/// The earliest age at which a certificate is renewed: half of its lifetime.
const RENEW_AFTER: Duration = Duration::from_secs(15 * 86_400);

/// The maximum jitter that is added to [`RENEW_AFTER`].
const RENEW_JITTER: Duration = Duration::from_secs(9 * 86_400);

/// After a CA rotation, all nodes renew their certificates within this time.
const ROTATION_JITTER: Duration = Duration::from_secs(3_600);

/// The persisted credentials.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Debug))]
struct Kept {
    /// The node's private key. If empty, the next start generates one.
    secret: Vec<u8>,
    /// The certificate of the node, once it is a member.
    certified: Option<Certified>,
    /// The CAs that the node knew last.
    authorities: Vec<Authority>,
    /// The CA key in records below feature level 4. Opening them moves it to [`AUTHORITY`].
    #[serde(default)]
    authority_secret: Option<Vec<u8>>,
    /// The token with which the node joins, or lets others join.
    token: Option<String>,
    /// Whether the token has been recorded in the Raft log. A token is never recorded twice.
    #[serde(default)]
    is_recorded: bool,
}

/// A certificate and its time of issue. The last of `authorities` has signed it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Certified {
    certificate: Vec<u8>,
    at: UnixMillis,
    authorities: Vec<Authority>,
}

/// The persisted credentials, parsed.
struct Known {
    kept: Kept,
    token: Option<(Token, TokenId)>,
    authorities: Vec<KeyId>,
}

/// The keys of this node, and the keys of others that it trusts.
#[non_structural_derive(Send, Sync)]
pub(crate) struct Credentials {
    key: NodeKey,
    keyring: Arc<Keyring>,
    /// The CAs and tokens in the Raft state when the keyring was last updated.
    shown: ArcSwap<Security>,
    known: ArcSwap<Known>,
    /// The private keys of CAs: the newest, and those whose proposal is still undecided.
    ca_secrets: ArcSwap<Vec<Vec<u8>>>,
    /// Held from the time that `known` or `ca_secrets` is read until it is saved, so that the
    /// newest value is saved last.
    saving: Mutex<()>,
    /// Orders the updates of the keyring in the same way. It is a separate lock because a TLS
    /// handshake takes it, and must not wait for the disk.
    showing: Mutex<()>,
    /// The keys of the members when the node last ran. They are trusted until it has opened its
    /// Raft log.
    members: Vec<(RaftId, KeyId)>,
    /// Lets local tools operate the cluster, if they can read the data directory.
    operator: Token,
    operator_id: TokenId,
    storage: Arc<dyn Storage>,
    directory: Arc<dyn Directory>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    control: OnceLock<Arc<dyn ControlPlane>>,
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
        let authorities = kept
            .authorities
            .iter()
            .map(|authority| authority.key)
            .collect();
        Self {
            token: token.map(|token: Token| (token.clone(), token.id())),
            authorities,
            kept,
        }
    }
}

impl Credentials {
    /// Loads the credentials of the node. Returns `None` if its cluster is not secured.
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
            Protection::Secured(_)
                if !exist && identity.is_some_and(|identity| identity.cluster.is_some()) =>
            {
                return Err(StartError::OtherSecurity {
                    path: path(),
                    is_secured: false,
                    advice: "a running cluster cannot be secured, so start it as before, run \
                             `clusterkit backup`, start a new cluster with a TOKEN from \
                             `clusterkit token generate` on empty directories, and run \
                             `clusterkit restore` there",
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
        let is_member = identity.is_some_and(|identity| identity.raft_id.is_some());
        let directory = &settings.directory;
        let environment = &settings.environment;
        let opened = Self::open(storage, directory, environment, token, is_member);
        opened
            .map(|credentials| Some(Arc::new(credentials)))
            .map_err(failed)
    }

    /// Reads the keys from `storage`, or generates them. `token` replaces the stored token.
    /// `is_member` says whether the directory belongs to a member; if not, the node needs a token
    /// again.
    fn open(
        storage: &Arc<dyn Storage>,
        directory: &Arc<dyn Directory>,
        environment: &Environment,
        token: Option<&Token>,
        is_member: bool,
    ) -> Result<Self, CredentialsError> {
        let Environment { clock, entropy, .. } = environment;
        let mut kept = match storage.meta(KEYS)? {
            Some(bytes) => codec::decode_own::<Kept>(KEYS, &bytes)
                .map_err(|error| StorageError::damaged(&**storage, error))?,
            None => Kept::default(),
        };
        if kept.secret.is_empty() {
            kept.secret = new_key(&**entropy)?.private_key();
        }
        if !is_member {
            // The certificate and the CAs belong to a cluster that this node has left.
            kept.certified = None;
            kept.authorities.clear();
            kept.authority_secret = None;
        }
        let mut secrets: Vec<Vec<u8>> = match storage.meta(AUTHORITY)? {
            Some(bytes) if is_member => codec::decode_own(AUTHORITY, &bytes)
                .map_err(|error| StorageError::damaged(&**storage, error))?,
            _ => Vec::new(),
        };
        secrets.extend(kept.authority_secret.take());
        let members = match storage.meta(MEMBERS)? {
            Some(bytes) if is_member => codec::decode_own(MEMBERS, &bytes)
                .map_err(|error| StorageError::damaged(&**storage, error))?,
            _ => Vec::new(),
        };
        // A member has its cluster's tokens in the Raft log. A different token in its options may
        // belong to another cluster.
        let token = match token.filter(|_| !is_member || kept.token.is_none()) {
            Some(token) => Some(token.to_string()),
            None if kept.token.is_none() => Some(new_token(&**entropy, Grant::Join)?.to_string()),
            None => None,
        };
        if token.is_some() && token != kept.token {
            kept.token = token;
            kept.is_recorded = false;
        }
        let key = NodeKey::read(&kept.secret)?;
        let operator = new_token(&**entropy, Grant::Use(Permission::Operate))?;
        let known = Known::new(kept);
        let now = clock.wall();
        let keyring = Keyring::new(&key, &chain(&key, &known, &ClusterState::default(), now)?)?;
        let credentials = Self {
            key,
            keyring: Arc::new(keyring),
            shown: ArcSwap::default(),
            known: ArcSwap::from_pointee(known),
            ca_secrets: ArcSwap::from_pointee(secrets),
            saving: Mutex::default(),
            showing: Mutex::default(),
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

    /// Makes the next start generate a new key, because the old key stays in the record of the
    /// member that this node used to be.
    pub(crate) fn renew_key(storage: &dyn Storage) -> Result<(), CredentialsError> {
        let Some(bytes) = storage.meta(KEYS)? else {
            return Ok(());
        };
        let kept = codec::decode_own::<Kept>(KEYS, &bytes);
        let mut kept = kept.map_err(|error| StorageError::damaged(storage, error))?;
        kept.secret.clear();
        Ok(save(storage, KEYS, &kept)?)
    }

    /// Returns `network` with TLS over it.
    pub(crate) fn over(self: &Arc<Self>, network: &Arc<dyn Network>) -> Arc<dyn Network> {
        let network = Arc::clone(network);
        let keyring = Arc::clone(&self.keyring);
        Arc::new(TlsNetwork::over(network, keyring, Arc::<Self>::clone(self)))
    }

    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Authenticates callers against the Raft state of this node from now on.
    pub(crate) fn follow(&self, control: Arc<dyn ControlPlane>) {
        // A process opens its Raft log once.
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
        let token = self.token()?;
        let now = self.clock.wall();
        let state = self.state();
        let security = state.security();
        let is_valid = security.token(&token.id()).is_none_or(|record| {
            let introduced = certified_key(&record.introduction);
            let is_former = |key: &KeyId| security.dropped.contains(key);
            record.flaw(now).is_none() && !introduced.as_ref().is_some_and(is_former)
        });
        is_valid.then_some(token)
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        let control = self.control.get();
        control.map_or_else(Arc::default, |control| Arc::clone(&control.view().state))
    }

    fn change(&self, change: impl Fn(&mut Kept)) -> Result<(), CredentialsError> {
        self.change_in_memory(change);
        self.save()?;
        self.update_keyring()
    }

    fn change_in_memory(&self, change: impl Fn(&mut Kept)) {
        self.known.rcu(|known| {
            let mut kept = known.kept.clone();
            change(&mut kept);
            Known::new(kept)
        });
    }

    fn save(&self) -> Result<(), StorageError> {
        let _saving = lock(&self.saving);
        save(&*self.storage, KEYS, &self.known.load().kept)
    }

    /// Saves the keys of the members for the next process, which must recognise them before it has
    /// opened its Raft log.
    pub(crate) fn remember_members(&self, state: &ClusterState) -> Result<(), StorageError> {
        let members = state
            .nodes()
            .filter_map(|node| Some((node.raft_id, node.key?)));
        save(&*self.storage, MEMBERS, &members.collect::<Vec<_>>())
    }

    /// Returns the token of this node if it has never been recorded in the Raft log.
    pub(crate) fn new_token(&self) -> Option<Token> {
        let known = self.known.load();
        let token = known.token.as_ref().filter(|_| !known.kept.is_recorded);
        token.map(|(token, _)| token.clone())
    }

    pub(crate) fn mark_token_recorded(&self) -> Result<(), CredentialsError> {
        self.change(|kept| kept.is_recorded = true)
    }

    /// Makes TLS present the current certificates from now on, also to holders of new tokens.
    fn update_keyring(&self) -> Result<(), CredentialsError> {
        let _showing = lock(&self.showing);
        let state = self.state();
        let now = self.clock.wall();
        let known = self.known.load();
        let mut chain = chain(&self.key, &known, &state, now)?;
        let operator = introduction(&known, &state, &self.operator, now);
        let operator = operator.map(|introduction| (self.operator_id, introduction));
        chain.introductions.extend(operator);
        self.keyring.show(&chain);
        self.shown.store(Arc::new(state.security().clone()));
        Ok(())
    }

    /// Writes the token files and `ca.pem` for operators and local tools.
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

    /// Returns the CA certificates in PEM.
    pub(crate) fn authorities(&self) -> String {
        let known = self.known.load();
        let state = self.state();
        let authorities = authorities(&known, &state).iter();
        authorities
            .map(|authority| pem(&authority.certificate))
            .collect()
    }

    pub(crate) fn store_certificate(&self, certified: &Certified) -> Result<(), CredentialsError> {
        self.change(|kept| {
            kept.authorities.clone_from(&certified.authorities);
            kept.certified = Some(certified.clone());
        })
    }

    fn is_certified(&self) -> bool {
        self.known.load().kept.certified.is_some()
    }

    /// Returns when the certificate of this node expires.
    pub(crate) fn certificate_expiry(&self) -> Option<UnixMillis> {
        let known = self.known.load();
        let certified = known.kept.certified.as_ref()?;
        Some(certified.at + MEMBER_LIFETIME)
    }

    /// Returns whether clients reject the certificate of this node although its renewal is not due.
    pub(crate) fn needs_reissue(&self, now: UnixMillis) -> bool {
        let known = self.known.load();
        let certified = known.kept.certified.as_ref();
        certified.is_some_and(|certified| needs_reissue(&certified.certificate, now))
    }

    /// Returns when the certificate is due for renewal. The jitter derives from the key, so that
    /// nodes renew at different times.
    pub(crate) fn renews_at(&self) -> UnixMillis {
        let known = self.known.load();
        let state = self.state();
        let Some(certified) = &known.kept.certified else {
            return UnixMillis(0);
        };
        let [first, second, ..] = *self.key.id().as_bytes();
        let jitter = |of: Duration| of * u32::from(u16::from_be_bytes([first, second])) / (1 << 16);
        let issuer = certified.authorities.last().map(|authority| authority.key);
        let newest = authorities(&known, &state)
            .last()
            .map(|authority| authority.key);
        if issuer == newest {
            return certified.at + RENEW_AFTER + jitter(RENEW_JITTER);
        }
        match &state.security().succession {
            Some(succession) if issuer == Some(succession.former) => {
                let overlap = succession.until.saturating_since(succession.since);
                succession.since + jitter(ROTATION_JITTER.min(overlap / 4))
            }
            _ => UnixMillis(0),
        }
    }

    /// Returns a new introduction (the CA certificate, signed with this node's token) for the
    /// newest CA, if the recorded introduction is for the previous CA.
    pub(crate) fn outdated_introduction(&self) -> Option<(TokenId, Authority, Vec<u8>)> {
        let known = self.known.load();
        let state = self.state();
        let now = self.clock.wall();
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

    /// Returns the introduction for `token`: the CA certificate, signed with the token.
    pub(crate) fn introduce(&self, token: &Token) -> Option<Vec<u8>> {
        introduction(&self.known.load(), &self.state(), token, self.clock.wall())
    }
}

fn lock(mutex: &Mutex<()>) -> MutexGuard<'_, ()> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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

/// Returns the certificates that the node presents in TLS handshakes.
fn chain(
    key: &NodeKey,
    known: &Known,
    state: &ClusterState,
    now: UnixMillis,
) -> Result<CertificateChain, KeyError> {
    let Some(certified) = &known.kept.certified else {
        let (token, id) = known.token.as_ref().ok_or_else(|| {
            KeyError::Damaged(String::from(
                "the directory has neither a token nor a certificate",
            ))
        })?;
        return Ok(CertificateChain {
            certificate: key.certificate_by(token, now)?,
            token: Some(*id),
            ..CertificateChain::default()
        });
    };
    let tokens = state.security().tokens.iter();
    let succession = state.security().succession.as_ref();
    let links = succession.map(|rotation| vec![rotation.link.to_vec(), rotation.back.to_vec()]);
    Ok(CertificateChain {
        certificate: certified.certificate.clone(),
        intermediates: links.unwrap_or_default(),
        introductions: tokens
            .map(|token| (token.id, token.introduction.to_vec()))
            .collect(),
        ..CertificateChain::default()
    })
}

/// Returns the CA certificate, signed with `token`.
fn introduction(
    known: &Known,
    state: &ClusterState,
    token: &Token,
    now: UnixMillis,
) -> Option<Vec<u8>> {
    introduce(authorities(known, state).last()?, token, now).ok()
}

/// Returns the CAs of the cluster, the newest last.
fn authorities<'a>(known: &'a Known, state: &'a ClusterState) -> &'a [Authority] {
    let security = state.security();
    let learned = &known.kept.authorities;
    // After a restart, the Raft log may be behind what the node knew when it last ran.
    let is_newer = |authority: &Authority| {
        !security
            .authorities
            .iter()
            .any(|known| known.key == authority.key)
            && !security.is_former(&authority.key)
    };
    if learned.last().is_some_and(is_newer) {
        learned
    } else {
        &security.authorities
    }
}

#[cfg(test)]
mod tests;
