//! Reads the certificates that the other end has shown, and checks who has signed them.

use std::time::Duration;

use clusterkit_core::id::{KeyId, TokenId};
use clusterkit_core::security::{Authority, Claim, KeyProof, Signer};
use clusterkit_core::time::UnixMillis;
use rustls_pki_types::{
    CertificateDer, Der, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::digest::digest;
use crate::token::join_name;

const ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] =
    &[webpki::ring::ECDSA_P256_SHA256, webpki::ring::ED25519];

/// The most certificates that the other end may show.
pub(crate) const CHAIN_MAX: usize = 4;

/// The length of a public key: a point of the curve P-256.
pub(crate) const POINT_BYTES: usize = 65;

/// The length of a public key that was made from a seed.
const SEEDED_BYTES: usize = 32;

/// The keys whose signatures count.
#[derive(Clone, Debug, Default)]
#[allow(
    clippy::exhaustive_structs,
    reason = "nodes build it for each connection"
)]
pub struct Anchors {
    /// The authorities of the cluster.
    pub authorities: Vec<Authority>,
    /// Tokens.
    pub tokens: Vec<TokenId>,
}

/// Returns what `chain` proves about the holder of its first certificate. Returns `None` if that is not a certificate.
pub(crate) fn read(
    chain: &[CertificateDer<'_>],
    anchors: &Anchors,
    now: UnixMillis,
) -> Option<KeyProof> {
    let (first, more) = chain.split_first()?;
    let leaf = EndEntityCert::try_from(first).ok()?;
    let key = KeyId::from_bytes(digest(&leaf.subject_public_key_info()));
    let claim = leaf.valid_uri_names().find_map(claim);
    let time = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    let leads_to = |anchor: TrustAnchor<'_>, more: &[CertificateDer<'_>]| {
        let (anchors, usage) = ([anchor], KeyUsage::client_auth());
        leaf.verify_for_usage(ALGORITHMS, &anchors, more, time, usage, None, None)
            .is_ok()
    };
    let authority = anchors.authorities.iter().find(|authority| {
        let certificate = CertificateDer::from(&*authority.certificate);
        webpki::anchor_from_trusted_cert(&certificate).is_ok_and(|it| leads_to(it, more))
    });
    // The certificate of a new node or a client names its token, so that one signature is checked and not hundreds. That of a
    // member names none: its reader has one token.
    let is_named = |token: &&TokenId| {
        let name = join_name(token);
        anchors.tokens.len() == 1 || leaf.valid_dns_names().any(|it| it == name)
    };
    let token = || {
        // Only members need the introduction of their authority. Tokens sign the certificates of their holders themselves:
        // otherwise, a stolen key of a former authority would count as much as every token that has introduced it.
        let more = if claim.is_some() { more } else { &[] };
        let mut tokens = anchors.tokens.iter().filter(is_named);
        tokens.find(|token| leads_to(anchor(token), more))
    };
    let signer = match authority {
        Some(authority) => Some(Signer::Authority(authority.key)),
        None => token().map(|token| Signer::Token(*token)),
    };
    Some(KeyProof { key, claim, signer })
}

/// Returns the authority with this certificate.
pub(crate) fn authority(certificate: &CertificateDer<'_>) -> Option<Authority> {
    let read = EndEntityCert::try_from(certificate).ok()?;
    Some(Authority {
        key: KeyId::from_bytes(digest(&read.subject_public_key_info())),
        certificate: certificate.as_ref().into(),
    })
}

/// Returns the public half of the key in `certificate`, like [`NodeKey::public`](crate::NodeKey::public).
pub(crate) fn public_of(certificate: &[u8]) -> Option<Vec<u8>> {
    let certificate = CertificateDer::from(certificate);
    let read = EndEntityCert::try_from(&certificate).ok()?;
    let info = read.subject_public_key_info();
    // The key stands at the end.
    let length = match info.len() > POINT_BYTES {
        true => POINT_BYTES,
        false => SEEDED_BYTES,
    };
    let start = info.len().checked_sub(length)?;
    Some(info.get(start..)?.to_vec())
}

/// Returns the digest of the key in `certificate`.
#[must_use]
pub fn certified_key(certificate: &[u8]) -> Option<KeyId> {
    authority(&CertificateDer::from(certificate)).map(|it| it.key)
}

/// Returns whether clients reject the `certificate` of a member although it has not expired: it is not valid yet at `now`, or
/// it lacks the authority key identifier that RFC 5280 requires.
#[must_use]
pub fn needs_reissue(certificate: &[u8], now: UnixMillis) -> bool {
    const AUTHORITY_KEY_IDENTIFIER: &[u8] = b"\x06\x03\x55\x1d\x23";
    let mut parts = certificate.windows(AUTHORITY_KEY_IDENTIFIER.len());
    let has_identifier = parts.any(|it| it == AUTHORITY_KEY_IDENTIFIER);
    let time = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    // The dates are checked before the issuer is looked for.
    let is_early = EndEntityCert::try_from(&CertificateDer::from(certificate)).is_ok_and(|leaf| {
        let usage = KeyUsage::client_auth();
        let checked = leaf.verify_for_usage(ALGORITHMS, &[], &[], time, usage, None, None);
        matches!(checked, Err(webpki::Error::CertNotValidYet { .. }))
    });
    is_early || !has_identifier
}

/// Returns the common name in `certificate`, which is the only part of the names in this crate.
pub(crate) fn name_of(certificate: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from(certificate);
    let read = EndEntityCert::try_from(&certificate).ok()?;
    let (subject, head) = (read.subject(), b"\x06\x03\x55\x04\x03\x0c");
    let at = subject.windows(head.len()).position(|it| it == head)?;
    let (length, text) = subject.get(at + head.len()..)?.split_first()?;
    // A longer name has its length in several bytes.
    let text = text
        .get(..usize::from(*length))
        .filter(|it| it.len() < 128)?;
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

/// Returns the trust anchor of a token, made from its public half alone. The name is that of every token.
fn anchor(token: &TokenId) -> TrustAnchor<'static> {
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
    use crate::certificate::{AuthorityKey, MemberCertificate, NodeKey, introduce};
    use crate::token::Token;

    const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    fn authority() -> (AuthorityKey, Authority) {
        let authority = AuthorityKey::new(NodeKey::generate().unwrap(), CLUSTER);
        let record = Authority {
            key: authority.key().id(),
            certificate: authority.certificate(NOW).unwrap().into(),
        };
        (authority, record)
    }

    /// Returns a certificate of a member, and the key that signed it.
    fn signed() -> (Vec<u8>, Anchors) {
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
        let anchors = Anchors {
            authorities: vec![record],
            tokens: vec![Token::generate(Grant::Join).unwrap().id()],
        };
        (authority.issue(&member, NOW).unwrap(), anchors)
    }

    #[test]
    fn a_certificate_counts_at_all_times_that_clocks_have_shown() {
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
        let certificate = authority.issue_at(&member, (NOW, days(100))).unwrap();
        let anchors = Anchors {
            authorities: vec![record],
            tokens: Vec::new(),
        };
        let counts = |now| {
            let proof = read(&[certificate.clone().into()], &anchors, now);
            proof.unwrap().signer.is_some()
        };
        assert_eq!(
            [0, 100, 129, 131].map(|it| counts(days(it))),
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
    fn a_stolen_authority_gives_no_token() {
        let (authority, record) = authority();
        let operator = Token::generate(Grant::Use(Permission::Operate)).unwrap();
        let introduction = introduce(&record, &operator, NOW).unwrap();
        // The log on a stolen disk has the introduction, and the disk has the key.
        let signer = rcgen::KeyPair::try_from(authority.key().secret()).unwrap();
        let mut issuer = rcgen::CertificateParams::default();
        issuer.distinguished_name = rcgen::DistinguishedName::new();
        let name = name_of(&record.certificate).unwrap();
        issuer
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let issuer = rcgen::Issuer::new(issuer, signer);
        let mut thief = rcgen::CertificateParams::new([join_name(&operator.id())]).unwrap();
        thief.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let key = rcgen::KeyPair::generate().unwrap();
        let thief = thief.signed_by(&key, &issuer).unwrap();
        let chain = [thief.der().clone(), introduction.into()];
        let anchors = Anchors {
            authorities: Vec::new(),
            tokens: vec![operator.id()],
        };
        assert_eq!(read(&chain, &anchors, NOW).unwrap().signer, None);
        // It is the key of the authority: a cluster that still trusts it accepts the chain.
        let anchors = Anchors {
            authorities: vec![record.clone()],
            tokens: Vec::new(),
        };
        let found = read(&chain, &anchors, NOW).unwrap().signer;
        assert_eq!(found, Some(Signer::Authority(record.key)));
    }

    proptest! {
        // `PROPTEST_CASES` can ask for more.
        #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.max(4_096)))]

        /// Strangers send certificates before anything is known about them.
        #[test]
        fn no_certificate_breaks_the_reader_and_a_changed_one_has_no_signer(
            noise in proptest::collection::vec(any::<u8>(), 0..512),
            at in any::<prop::sample::Index>(),
            bit in 0..8_u8,
            uri in "clusterkit://[0-9a-f/-]{0,80}",
        ) {
            static SIGNED: std::sync::LazyLock<(Vec<u8>, Anchors)> = std::sync::LazyLock::new(signed);
            let (certificate, anchors) = &*SIGNED;
            let shown = |bytes: &[u8]| read(&[CertificateDer::from(bytes)], anchors, NOW);
            prop_assert!(shown(certificate).unwrap().signer.is_some());
            let _ = shown(&noise);
            let mut changed = certificate.clone();
            changed[at.index(certificate.len())] ^= 1 << bit;
            let signer = shown(&changed).and_then(|proof| proof.signer);
            prop_assert_eq!(signer, None);
            let _ = claim(&uri);
        }
    }
}
