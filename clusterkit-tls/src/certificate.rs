//! Key pairs of nodes and of the CA, and the X.509 certificates that they issue. `chain` verifies
//! them.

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
use ring::signature::{ECDSA_P256_SHA256_ASN1, ED25519, UnparsedPublicKey, VerificationAlgorithm};
use rustls_pki_types::PrivatePkcs8KeyDer;
use time::OffsetDateTime;

use crate::chain::{P256_KEY_BYTES, common_name, public_key};
use crate::digest::digest;
use crate::error::KeyError;
use crate::token::{ED25519_PKCS8_PREFIX, Token, ed25519, join_name};

/// Validity period of a member's certificate.
pub const MEMBER_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// Validity period of a CA certificate, and of certificates signed by a token.
const CA_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);

/// How far a member's certificate is backdated, for verifiers whose clocks are behind.
const CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// The key pair of a node or of the CA. The private key is stored only in the data directory.
#[derive(Debug)]
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates an ECDSA P-256 key pair.
    ///
    /// # Errors
    /// [`KeyError::Random`].
    pub fn generate() -> Result<Self, KeyError> {
        // rcgen's default is a curve that is slow in `ring`.
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        key.map(Self).map_err(|_| KeyError::Random)
    }

    /// Derives an Ed25519 key pair from `seed`, for simulations: its signatures are deterministic.
    /// Browsers do not accept it.
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(ed25519(seed))
    }

    /// Parses a private key that [`Self::private_key`] returned.
    ///
    /// # Errors
    /// [`KeyError::Damaged`].
    pub fn read(secret: &[u8]) -> Result<Self, KeyError> {
        let der = PrivatePkcs8KeyDer::from(secret);
        let kind = if secret.starts_with(ED25519_PKCS8_PREFIX) {
            &PKCS_ED25519
        } else {
            &PKCS_ECDSA_P256_SHA256
        };
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, kind);
        key.map(Self)
            .map_err(|error| KeyError::Damaged(error.to_string()))
    }

    /// Returns the private key, in PKCS #8 DER.
    #[must_use]
    pub fn private_key(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    /// Returns the raw public key.
    #[must_use]
    pub fn public(&self) -> Vec<u8> {
        self.0.der_bytes().to_vec()
    }

    /// Returns the fingerprint of the public key.
    #[doc(alias = "fingerprint")]
    #[must_use]
    pub fn id(&self) -> KeyId {
        key_id(&self.public())
    }

    /// Signs `message`, for [`verify_signature`]. The message must not be mistakable for a TLS
    /// handshake or a certificate.
    ///
    /// # Errors
    /// [`KeyError::Random`].
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        rcgen::SigningKey::sign(&self.0, message).map_err(|_| KeyError::Random)
    }

    /// Issues a certificate for this key, signed by `token`.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn certificate_by(&self, token: &Token, now: UnixMillis) -> Result<Vec<u8>, KeyError> {
        let mut params = with_common_name("joining");
        params.subject_alt_names = vec![SanType::DnsName(dns(&join_name(&token.id()))?)];
        params.extended_key_usages = CLIENT_AND_SERVER_AUTH.to_vec();
        params.use_authority_key_identifier_extension = true;
        valid_until(&mut params, now + CA_LIFETIME);
        let key = token.key();
        let signed = params.signed_by(&self.0, &Issuer::new(token_params(), key));
        signed
            .map(|certificate| certificate.der().to_vec())
            .map_err(KeyError::from)
    }
}

/// Returns the fingerprint (SHA-256 of the `SubjectPublicKeyInfo`) of a key that
/// [`NodeKey::public`] returned.
#[doc(alias = "fingerprint")]
#[must_use]
pub fn key_id(public: &[u8]) -> KeyId {
    KeyId::from_bytes(digest(&SubjectKey(public).subject_public_key_info()))
}

/// Returns whether the key with this [`NodeKey::public`] has signed `message`.
#[must_use]
pub fn verify_signature(public: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let algorithm: &'static dyn VerificationAlgorithm = match public.len() {
        P256_KEY_BYTES => &ECDSA_P256_SHA256_ASN1,
        _ => &ED25519,
    };
    let key = UnparsedPublicKey::new(algorithm, public);
    key.verify(message, signature).is_ok()
}

const CLIENT_AND_SERVER_AUTH: &[ExtendedKeyUsagePurpose] = &[
    ExtendedKeyUsagePurpose::ClientAuth,
    ExtendedKeyUsagePurpose::ServerAuth,
];

/// The raw public key of a certificate's subject.
struct SubjectKey<'a>(&'a [u8]);

impl PublicKeyData for SubjectKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.0.len() {
            P256_KEY_BYTES => &PKCS_ECDSA_P256_SHA256,
            _ => &PKCS_ED25519,
        }
    }
}

/// The subject of a member's certificate, for the CA to sign.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "the signer sets every field")]
pub struct MemberCertificate<'a> {
    /// The member's public key.
    pub public: &'a [u8],
    /// The member's identity, encoded as a URI subject alternative name.
    pub claim: Claim,
    /// Its DNS names and IP addresses, for clients that verify host names.
    pub hosts: &'a [&'a str],
}

/// The signing key of the cluster's certificate authority (CA).
#[derive(Debug)]
pub struct CaKey {
    key: NodeKey,
    name: String,
}

impl CaKey {
    /// Creates a CA for `cluster` with this key.
    #[must_use]
    pub fn new(key: NodeKey, cluster: ClusterId) -> Self {
        // Clients such as curl look up an issuer by its subject name, so each CA needs a unique
        // one.
        let id = key.id().to_string();
        let name = format!("ClusterKit {cluster} {}", &id[..8]);
        Self { key, name }
    }

    /// Loads a CA from its private key and its certificate.
    ///
    /// # Errors
    /// [`KeyError::Damaged`].
    pub fn read(secret: &[u8], certificate: &[u8]) -> Result<Self, KeyError> {
        let key = NodeKey::read(secret)?;
        let name = common_name(certificate);
        let name = name.ok_or_else(invalid_ca_certificate)?;
        Ok(Self { key, name })
    }

    /// Returns the key pair.
    #[must_use]
    pub const fn key(&self) -> &NodeKey {
        &self.key
    }

    /// Issues the self-signed root certificate, which clients use as their trust anchor.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn certificate(&self, now: UnixMillis) -> Result<Vec<u8>, KeyError> {
        let mut params = ca_params(&self.name);
        valid_until(&mut params, now + CA_LIFETIME);
        let signed = params.self_signed(&self.key.0);
        signed
            .map(|certificate| certificate.der().to_vec())
            .map_err(KeyError::from)
    }

    /// Issues a certificate for this CA, cross-signed by `other`: for `lifetime`, clients that
    /// trust `other` also trust this CA.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn cross_sign(
        &self,
        other: &Self,
        now: UnixMillis,
        lifetime: Duration,
    ) -> Result<Vec<u8>, KeyError> {
        let mut params = ca_params(&self.name);
        valid_until(&mut params, now + lifetime.min(CA_LIFETIME));
        let issuer = Issuer::new(ca_params(&other.name), &other.key.0);
        let signed = params.signed_by(&self.key.0, &issuer);
        signed
            .map(|certificate| certificate.der().to_vec())
            .map_err(KeyError::from)
    }

    /// Issues a member's certificate.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn issue(
        &self,
        member: &MemberCertificate<'_>,
        now: UnixMillis,
    ) -> Result<Vec<u8>, KeyError> {
        self.issue_at(member, now, now)
    }

    /// Issues a member's certificate when the current time is only known to lie between `earliest`
    /// and `latest`. The validity period covers that whole interval.
    ///
    /// # Errors
    /// [`KeyError::Certificate`].
    pub fn issue_at(
        &self,
        member: &MemberCertificate<'_>,
        earliest: UnixMillis,
        latest: UnixMillis,
    ) -> Result<Vec<u8>, KeyError> {
        let Claim {
            cluster,
            member: id,
            since,
        } = member.claim;
        let mut params = with_common_name(&format!("member {id}"));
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
        params.extended_key_usages = CLIENT_AND_SERVER_AUTH.to_vec();
        params.use_authority_key_identifier_extension = true;
        valid_until(&mut params, earliest.max(latest) + MEMBER_LIFETIME);
        // Some clients reject a server certificate that is valid for years.
        params.not_before = date(Duration::from_millis(earliest.0).saturating_sub(CLOCK_SKEW));
        let issuer = Issuer::new(ca_params(&self.name), &self.key.0);
        let signed = params.signed_by(&SubjectKey(member.public), &issuer);
        signed
            .map(|certificate| certificate.der().to_vec())
            .map_err(KeyError::from)
    }
}

/// Issues an introduction: a certificate for the CA's key, cross-signed by `token`, so that the
/// token's holder trusts the CA.
///
/// # Errors
/// [`KeyError::Certificate`], or [`KeyError::Damaged`] if the CA certificate cannot be parsed.
#[doc(alias = "cross_sign")]
pub fn introduce(
    authority: &Authority,
    token: &Token,
    now: UnixMillis,
) -> Result<Vec<u8>, KeyError> {
    let certificate = &authority.certificate;
    let known = public_key(certificate).zip(common_name(certificate));
    let (public, name) = known.ok_or_else(invalid_ca_certificate)?;
    let mut params = ca_params(&name);
    valid_until(&mut params, now + CA_LIFETIME);
    let issuer = Issuer::new(token_params(), token.key());
    let signed = params.signed_by(&SubjectKey(&public), &issuer);
    signed
        .map(|introduction| introduction.der().to_vec())
        .map_err(KeyError::from)
}

fn invalid_ca_certificate() -> KeyError {
    KeyError::Damaged(String::from("the CA certificate cannot be parsed"))
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = with_common_name(name);
    params.use_authority_key_identifier_extension = true;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params
}

/// Encodes a DER certificate as PEM.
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

/// Returns the issuer parameters of every token. `chain::token_anchor` has the same name in DER.
fn token_params() -> CertificateParams {
    let mut params = with_common_name("t");
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn with_common_name(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Sets the validity period to 1970 through `end`. Certificates in the Raft log are never renewed,
/// so they must stay valid if the issuer's clock turns out to have been ahead.
fn valid_until(params: &mut CertificateParams, end: UnixMillis) {
    params.not_before = OffsetDateTime::UNIX_EPOCH;
    params.not_after = date(Duration::from_millis(end.0));
}

fn date(since_1970: Duration) -> OffsetDateTime {
    let seconds = i64::try_from(since_1970.as_secs()).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}
