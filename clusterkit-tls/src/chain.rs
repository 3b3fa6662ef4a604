//! Verification of a peer's certificate chain, and parsing of single certificates. `certificate`
//! issues them.

use std::time::Duration;

use clusterkit_core::id::{KeyId, TokenId};
use clusterkit_core::security::{Authority, Claim, Issuer, KeyProof};
use clusterkit_core::time::UnixMillis;
use rustls_pki_types::{
    CertificateDer, Der, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::digest::digest;
use crate::token::join_name;

const ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] =
    &[webpki::ring::ECDSA_P256_SHA256, webpki::ring::ED25519];

/// Maximum length of a peer's chain, including the leaf.
pub(crate) const CHAIN_MAX: usize = 4;

/// Length of a P-256 public key (an uncompressed point).
pub(crate) const P256_KEY_BYTES: usize = 65;

/// Length of an Ed25519 public key.
const ED25519_KEY_BYTES: usize = 32;

/// The trust anchors against which a certificate chain is verified.
#[derive(Clone, Debug, Default)]
#[allow(
    clippy::exhaustive_structs,
    reason = "nodes build it for each connection"
)]
pub struct TrustAnchors {
    /// The trusted CAs of the cluster.
    pub authorities: Vec<Authority>,
    /// The public keys of the trusted tokens.
    pub tokens: Vec<TokenId>,
}

/// Verifies `chain`, and returns what it proves about the holder of the leaf certificate. An
/// untrusted chain has no signer. Returns `None` if the leaf cannot be parsed.
pub(crate) fn verify(
    chain: &[CertificateDer<'_>],
    anchors: &TrustAnchors,
    now: UnixMillis,
) -> Option<KeyProof> {
    let (first, intermediates) = chain.split_first()?;
    let leaf = EndEntityCert::try_from(first).ok()?;
    let key = KeyId::from_bytes(digest(&leaf.subject_public_key_info()));
    let claim = leaf.valid_uri_names().find_map(claim);
    let time = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    let chains_to = |anchor: TrustAnchor<'_>, intermediates: &[CertificateDer<'_>]| {
        let anchors = [anchor];
        let usage = KeyUsage::client_auth();
        leaf.verify_for_usage(ALGORITHMS, &anchors, intermediates, time, usage, None, None)
            .is_ok()
    };
    let authority = anchors.authorities.iter().find(|authority| {
        let certificate = CertificateDer::from(&*authority.certificate);
        webpki::anchor_from_trusted_cert(&certificate)
            .is_ok_and(|anchor| chains_to(anchor, intermediates))
    });
    // The certificate of a joining node or a client names its token, so one signature is checked
    // instead of hundreds. A member's certificate names no token, but its verifier has only one
    // token.
    let is_named = |token: &&TokenId| {
        let name = join_name(token);
        anchors.tokens.len() == 1 || leaf.valid_dns_names().any(|dns_name| dns_name == name)
    };
    let token = || {
        // Only a member's chain may reach a token through intermediates. A token signs its holders'
        // certificates directly: otherwise the stolen key of a previous CA could impersonate every
        // token that cross-signed it.
        let intermediates = if claim.is_some() { intermediates } else { &[] };
        let mut tokens = anchors.tokens.iter().filter(is_named);
        tokens.find(|token| chains_to(token_anchor(token), intermediates))
    };
    let issuer = match authority {
        Some(authority) => Some(Issuer::Authority(authority.key)),
        None => token().map(|token| Issuer::Token(*token)),
    };
    Some(KeyProof { key, claim, issuer })
}

/// Returns the CA record for `certificate`.
pub(crate) fn authority(certificate: &CertificateDer<'_>) -> Option<Authority> {
    let read = EndEntityCert::try_from(certificate).ok()?;
    Some(Authority {
        key: KeyId::from_bytes(digest(&read.subject_public_key_info())),
        certificate: certificate.as_ref().into(),
    })
}

/// Returns the raw public key in `certificate`, in the format of
/// [`NodeKey::public`](crate::NodeKey::public).
pub(crate) fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    let certificate = CertificateDer::from(certificate);
    let read = EndEntityCert::try_from(&certificate).ok()?;
    let info = read.subject_public_key_info();
    // The raw key is the tail of the `SubjectPublicKeyInfo`.
    let length = if info.len() > P256_KEY_BYTES {
        P256_KEY_BYTES
    } else {
        ED25519_KEY_BYTES
    };
    let start = info.len().checked_sub(length)?;
    Some(info.get(start..)?.to_vec())
}

/// Returns the fingerprint of the public key in `certificate`.
#[must_use]
pub fn certified_key(certificate: &[u8]) -> Option<KeyId> {
    authority(&CertificateDer::from(certificate)).map(|record| record.key)
}

/// Returns when `certificate` expires, `None` if it cannot be parsed or never does.
pub(crate) fn expiry(certificate: &CertificateDer<'_>) -> Option<UnixMillis> {
    // webpki reveals the end of the validity period only in its error. It checks that period before
    // it looks for an issuer.
    let never = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    match parsed.verify_for_usage(
        ALGORITHMS,
        &[],
        &[],
        never,
        KeyUsage::server_auth(),
        None,
        None,
    ) {
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            Some(UnixMillis(not_after.as_secs().saturating_mul(1_000)))
        }
        _ => None,
    }
}

/// Returns whether clients would reject a member's unexpired `certificate`: it is not yet valid at
/// `now`, or it lacks the authority key identifier that RFC 5280 requires.
#[must_use]
pub fn needs_reissue(certificate: &[u8], now: UnixMillis) -> bool {
    const AUTHORITY_KEY_IDENTIFIER: &[u8] = b"\x06\x03\x55\x1d\x23";
    let mut parts = certificate.windows(AUTHORITY_KEY_IDENTIFIER.len());
    let has_identifier = parts.any(|window| window == AUTHORITY_KEY_IDENTIFIER);
    let time = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    // webpki checks the validity period before it looks for an issuer.
    let is_early = EndEntityCert::try_from(&CertificateDer::from(certificate)).is_ok_and(|leaf| {
        let usage = KeyUsage::client_auth();
        let checked = leaf.verify_for_usage(ALGORITHMS, &[], &[], time, usage, None, None);
        matches!(checked, Err(webpki::Error::CertNotValidYet { .. }))
    });
    is_early || !has_identifier
}

/// Returns the subject's common name, the only attribute of the distinguished names that this crate
/// issues.
pub(crate) fn common_name(certificate: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from(certificate);
    let read = EndEntityCert::try_from(&certificate).ok()?;
    let subject = read.subject();
    let head = b"\x06\x03\x55\x04\x03\x0c";
    let at = subject
        .windows(head.len())
        .position(|window| window == head)?;
    let (length, text) = subject.get(at + head.len()..)?.split_first()?;
    // DER encodes lengths from 128 on in several bytes.
    let text = text
        .get(..usize::from(*length))
        .filter(|name| name.len() < 128)?;
    String::from_utf8(text.to_vec()).ok()
}

fn claim(uri: &str) -> Option<Claim> {
    let mut parts = uri.strip_prefix("clusterkit://")?.split('/');
    let mut next = || parts.next();
    Some(Claim {
        cluster: next()?.parse().ok()?,
        member: clusterkit_core::id::RaftId(next()?.parse().ok()?),
        since: clusterkit_core::id::LogIndex(next()?.parse().ok()?),
    })
}

/// Builds a token's trust anchor from its public key alone. All tokens share one subject name.
fn token_anchor(token: &TokenId) -> TrustAnchor<'static> {
    let mut public = b"\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00".to_vec();
    public.extend_from_slice(token.as_bytes());
    TrustAnchor {
        subject: Der::from(b"\x31\x0a\x30\x08\x06\x03\x55\x04\x03\x0c\x01t".to_vec()),
        subject_public_key_info: Der::from(public),
        name_constraints: None,
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_core::id::ClusterId;
    use clusterkit_core::security::{Grant, Permission};
    use proptest::prelude::*;

    use super::*;
    use crate::certificate::{CaKey, MemberCertificate, NodeKey, introduce};
    use crate::token::Token;

    const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    fn authority() -> (CaKey, Authority) {
        let authority = CaKey::new(NodeKey::generate().unwrap(), CLUSTER);
        let record = Authority {
            key: authority.key().id(),
            certificate: authority.certificate(NOW).unwrap().into(),
        };
        (authority, record)
    }

    /// Returns a member's certificate, and anchors that include its CA.
    fn signed() -> (Vec<u8>, TrustAnchors) {
        let (authority, record) = authority();
        let claim = Claim {
            cluster: CLUSTER,
            member: clusterkit_core::id::RaftId(7),
            since: clusterkit_core::id::LogIndex(9),
        };
        let member = MemberCertificate {
            public: &NodeKey::generate().unwrap().public(),
            claim,
            hosts: &["127.0.0.1"],
        };
        let anchors = TrustAnchors {
            authorities: vec![record],
            tokens: vec![Token::generate(Grant::Join).unwrap().id()],
        };
        (authority.issue(&member, NOW).unwrap(), anchors)
    }

    #[test]
    fn a_certificate_is_valid_over_the_whole_interval_of_possible_times() {
        let (authority, record) = authority();
        let member = MemberCertificate {
            public: &NodeKey::generate().unwrap().public(),
            claim: Claim {
                cluster: CLUSTER,
                member: clusterkit_core::id::RaftId(7),
                since: clusterkit_core::id::LogIndex(9),
            },
            hosts: &[],
        };
        let days = |days: u64| NOW + Duration::from_secs(days * 86_400);
        let certificate = authority.issue_at(&member, NOW, days(100)).unwrap();
        let anchors = TrustAnchors {
            authorities: vec![record],
            tokens: Vec::new(),
        };
        let is_valid = |now| {
            let proof = verify(&[certificate.clone().into()], &anchors, now);
            proof.unwrap().issuer.is_some()
        };
        assert_eq!(
            [0, 100, 129, 131].map(|day| is_valid(days(day))),
            [true, true, true, false]
        );
    }

    #[test]
    fn a_certificate_from_the_future_or_without_an_authority_key_identifier_needs_reissue() {
        let (certificate, _) = signed();
        assert!(!needs_reissue(&certificate, NOW));
        assert!(needs_reissue(&certificate, UnixMillis(NOW.0 - 86_400_000)));
        let key = rcgen::KeyPair::generate().unwrap();
        let plain = rcgen::CertificateParams::default().self_signed(&key);
        assert!(needs_reissue(plain.unwrap().der(), NOW));
    }

    #[test]
    fn a_stolen_ca_key_cannot_impersonate_a_token() {
        let (authority, record) = authority();
        let operator = Token::generate(Grant::Use(Permission::Operate)).unwrap();
        let introduction = introduce(&record, &operator, NOW).unwrap();
        // A stolen disk has both the CA key and, in the Raft log, the introduction.
        let signer = rcgen::KeyPair::try_from(authority.key().private_key()).unwrap();
        let mut issuer = rcgen::CertificateParams::default();
        issuer.distinguished_name = rcgen::DistinguishedName::new();
        let name = common_name(&record.certificate).unwrap();
        issuer
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let issuer = rcgen::Issuer::new(issuer, signer);
        let mut thief = rcgen::CertificateParams::new([join_name(&operator.id())]).unwrap();
        thief.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let key = rcgen::KeyPair::generate().unwrap();
        let thief = thief.signed_by(&key, &issuer).unwrap();
        let chain = [thief.der().clone(), introduction.into()];
        let anchors = TrustAnchors {
            authorities: Vec::new(),
            tokens: vec![operator.id()],
        };
        assert_eq!(verify(&chain, &anchors, NOW).unwrap().issuer, None);
        // The chain is well-formed: a cluster that still trusts the CA accepts it.
        let anchors = TrustAnchors {
            authorities: vec![record.clone()],
            tokens: Vec::new(),
        };
        let found = verify(&chain, &anchors, NOW).unwrap().issuer;
        assert_eq!(found, Some(Issuer::Authority(record.key)));
    }

    proptest! {
        // `PROPTEST_CASES` can raise the count.
        #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.max(4_096)))]

        /// Certificates are unauthenticated input.
        #[test]
        fn arbitrary_bytes_never_panic_and_a_modified_certificate_has_no_signer(
            noise in proptest::collection::vec(any::<u8>(), 0..512),
            at in any::<prop::sample::Index>(),
            bit in 0..8_u8,
            uri in "clusterkit://[0-9a-f/-]{0,80}",
        ) {
            static SIGNED: std::sync::LazyLock<(Vec<u8>, TrustAnchors)> =
                std::sync::LazyLock::new(signed);
            let (certificate, anchors) = &*SIGNED;
            let check = |bytes: &[u8]| verify(&[CertificateDer::from(bytes)], anchors, NOW);
            prop_assert!(check(certificate).unwrap().issuer.is_some());
            let _ = check(&noise);
            let mut changed = certificate.clone();
            changed[at.index(certificate.len())] ^= 1 << bit;
            let issuer = check(&changed).and_then(|proof| proof.issuer);
            prop_assert_eq!(issuer, None);
            let _ = claim(&uri);
        }
    }
}
