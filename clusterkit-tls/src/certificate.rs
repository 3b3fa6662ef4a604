//! Keys of nodes and of the authority, and the certificates that they make.

use std::net::IpAddr;
use std::time::Duration;

use clusterkit_core::id::{ClusterId, KeyId};
use clusterkit_core::security::{Authority, Claim};
use clusterkit_core::time::UnixMillis;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType,
    SignatureAlgorithm,
};
use rustls_pki_types::PrivatePkcs8KeyDer;
use time::OffsetDateTime;

use crate::chain::{POINT_BYTES, name_of, public_of};
use crate::digest::digest;
use crate::error::KeyError;
use crate::token::{ED25519_HEAD, Token, ed25519, join_name};

/// How long the certificate of a member is valid.
pub const MEMBER_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// How long the certificate of an authority is valid.
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);

/// By how much the clock of a reader may be behind.
const SLACK: Duration = Duration::from_secs(3_600);

/// The key of a node, or the authority's. The private half is only in its data directory.
#[derive(Debug)]
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Makes a key.
    ///
    /// # Errors
    /// The operating system has no random numbers.
    pub fn generate() -> Result<Self, KeyError> {
        // The default of rcgen is a curve that `ring` computes slowly.
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        key.map(Self).map_err(|_| KeyError::Random)
    }

    /// Returns the key that belongs to `seed`, for simulations: signatures with it always have the same bytes. Browsers do
    /// not accept it.
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(ed25519(seed))
    }

    /// Reads a key that [`Self::secret`] has returned.
    ///
    /// # Errors
    /// [`KeyError::Damaged`].
    pub fn read(secret: &[u8]) -> Result<Self, KeyError> {
        let der = PrivatePkcs8KeyDer::from(secret);
        let kind = match secret.starts_with(ED25519_HEAD) {
            true => &PKCS_ED25519,
            false => &PKCS_ECDSA_P256_SHA256,
        };
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, kind);
        key.map(Self)
            .map_err(|error| KeyError::Damaged(error.to_string()))
    }

    /// Returns the private half, in PKCS #8.
    #[must_use]
    pub fn secret(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    /// Returns the public half.
    #[must_use]
    pub fn public(&self) -> Vec<u8> {
        self.0.der_bytes().to_vec()
    }

    /// Returns the digest of the public half.
    #[must_use]
    pub fn id(&self) -> KeyId {
        key_id(&self.public())
    }

    /// Returns a certificate for this key that `token` has signed.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn certificate_by(&self, token: &Token, now: UnixMillis) -> Result<Vec<u8>, KeyError> {
        let mut params = named("joining");
        params.subject_alt_names = vec![SanType::DnsName(dns(&join_name(&token.id()))?)];
        params.extended_key_usages = BOTH_ENDS.to_vec();
        params.use_authority_key_identifier_extension = true;
        valid_until(&mut params, now + AUTHORITY_LIFETIME);
        let key = token.key();
        let signed = params.signed_by(&self.0, &Issuer::new(token_params(), key));
        signed.map(|it| it.der().to_vec()).map_err(KeyError::from)
    }
}

/// Returns the digest of a public key that [`NodeKey::public`] has returned.
#[must_use]
pub fn key_id(public: &[u8]) -> KeyId {
    KeyId::from_bytes(digest(&Public(public).subject_public_key_info()))
}

const BOTH_ENDS: &[ExtendedKeyUsagePurpose] = &[
    ExtendedKeyUsagePurpose::ClientAuth,
    ExtendedKeyUsagePurpose::ServerAuth,
];

/// A public key for which a certificate is made.
struct Public<'a>(&'a [u8]);

impl PublicKeyData for Public<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.0.len() {
            POINT_BYTES => &PKCS_ECDSA_P256_SHA256,
            _ => &PKCS_ED25519,
        }
    }
}

/// What the authority signs for a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "the signer sets every field")]
pub struct MemberCertificate<'a> {
    /// The public half of the member's key.
    pub public: &'a [u8],
    /// The member.
    pub claim: Claim,
    /// The names and addresses of its machine, for clients that check them.
    pub hosts: &'a [&'a str],
}

/// The key of the cluster's certificate authority.
#[derive(Debug)]
pub struct AuthorityKey {
    key: NodeKey,
    name: String,
}

impl AuthorityKey {
    /// Returns a new authority of `cluster` with this key.
    #[must_use]
    pub fn new(key: NodeKey, cluster: ClusterId) -> Self {
        // Programs like curl find the signer of a certificate by its name: two authorities must not share one.
        let id = key.id().to_string();
        let name = format!("ClusterKit {cluster} {}", &id[..8]);
        Self { key, name }
    }

    /// Reads the key of the authority with this certificate.
    ///
    /// # Errors
    /// [`KeyError::Damaged`].
    pub fn read(secret: &[u8], certificate: &[u8]) -> Result<Self, KeyError> {
        let (key, name) = (NodeKey::read(secret)?, name_of(certificate));
        let name = name.ok_or_else(no_certificate)?;
        Ok(Self { key, name })
    }

    /// Returns its key.
    #[must_use]
    pub const fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Returns the certificate of the authority, which clients trust.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn certificate(&self, now: UnixMillis) -> Result<Vec<u8>, KeyError> {
        let mut params = authority_params(&self.name);
        valid_until(&mut params, now + AUTHORITY_LIFETIME);
        let signed = params.self_signed(&self.key.0);
        signed.map(|it| it.der().to_vec()).map_err(KeyError::from)
    }

    /// Returns the certificate of this authority, signed by `other`: for `lifetime`, clients that trust `other` trust this
    /// one, too.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn signed_by(
        &self,
        other: &Self,
        now: UnixMillis,
        lifetime: Duration,
    ) -> Result<Vec<u8>, KeyError> {
        let mut params = authority_params(&self.name);
        valid_until(&mut params, now + lifetime.min(AUTHORITY_LIFETIME));
        let issuer = Issuer::new(authority_params(&other.name), &other.key.0);
        let signed = params.signed_by(&self.key.0, &issuer);
        signed.map(|it| it.der().to_vec()).map_err(KeyError::from)
    }

    /// Signs the certificate of a member.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn issue(
        &self,
        member: &MemberCertificate<'_>,
        now: UnixMillis,
    ) -> Result<Vec<u8>, KeyError> {
        self.issue_at(member, (now, now))
    }

    /// Signs the certificate of a member at a time that is not sure, but between these two. It is valid for clients whose clocks
    /// show any of these times.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn issue_at(
        &self,
        member: &MemberCertificate<'_>,
        (earliest, latest): (UnixMillis, UnixMillis),
    ) -> Result<Vec<u8>, KeyError> {
        let Claim {
            cluster,
            member: id,
            since,
        } = member.claim;
        let mut params = named(&format!("member {id}"));
        let uri = format!("clusterkit://{cluster}/{id}/{since}");
        let uri = uri.try_into().map_err(KeyError::from)?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        for host in member.hosts {
            let name = match host.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(dns(host)?),
            };
            params.subject_alt_names.push(name);
        }
        params.extended_key_usages = BOTH_ENDS.to_vec();
        params.use_authority_key_identifier_extension = true;
        valid_until(&mut params, earliest.max(latest) + MEMBER_LIFETIME);
        // Some clients refuse a server certificate that is valid for years.
        params.not_before = date(Duration::from_millis(earliest.0).saturating_sub(SLACK));
        let issuer = Issuer::new(authority_params(&self.name), &self.key.0);
        let signed = params.signed_by(&Public(member.public), &issuer);
        signed.map(|it| it.der().to_vec()).map_err(KeyError::from)
    }
}

/// Returns a certificate for the key of `authority`, signed with `token`: the holder of the token trusts it.
///
/// # Errors
/// [`KeyError::Certificate`], or [`KeyError::Damaged`] if the certificate of the authority is not one.
pub fn introduce(
    authority: &Authority,
    token: &Token,
    now: UnixMillis,
) -> Result<Vec<u8>, KeyError> {
    let certificate = &authority.certificate;
    let known = public_of(certificate).zip(name_of(certificate));
    let (public, name) = known.ok_or_else(no_certificate)?;
    let mut params = authority_params(&name);
    valid_until(&mut params, now + AUTHORITY_LIFETIME);
    let issuer = Issuer::new(token_params(), token.key());
    let signed = params.signed_by(&Public(&public), &issuer);
    signed.map(|it| it.der().to_vec()).map_err(KeyError::from)
}

fn no_certificate() -> KeyError {
    KeyError::Damaged(String::from("the authority has no certificate"))
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = named(name);
    params.use_authority_key_identifier_extension = true;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params
}

/// Returns `certificate` in the text form that curl and other programs read.
#[must_use]
pub fn pem(certificate: &[u8]) -> String {
    let text = data_encoding::BASE64.encode(certificate);
    let mut lines = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(64) {
        lines.extend(line.iter().copied().map(char::from));
        lines.push('\n');
    }
    lines + "-----END CERTIFICATE-----\n"
}

fn dns(name: &str) -> Result<rcgen::string::Ia5String, KeyError> {
    name.try_into().map_err(KeyError::from)
}

/// Returns the name that a token signs with. `chain.rs` has it in its encoded form.
fn token_params() -> CertificateParams {
    let mut params = named("t");
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Makes a certificate valid from 1970 until `end`. Those in the Raft log are never renewed, so they must stay valid when the
/// clock that made them turns out to have been ahead.
fn valid_until(params: &mut CertificateParams, end: UnixMillis) {
    params.not_before = OffsetDateTime::UNIX_EPOCH;
    params.not_after = date(Duration::from_millis(end.0));
}

fn date(since_1970: Duration) -> OffsetDateTime {
    let seconds = i64::try_from(since_1970.as_secs()).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}
