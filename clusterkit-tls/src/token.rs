//! [`Token`]: the secret that an operator gives to a new node or a client, and its text format.

use std::fmt;
use std::str::FromStr;

use clusterkit_base::input;
use clusterkit_core::id::TokenId;
use clusterkit_core::security::Grant;
use data_encoding::{BASE32_NOPAD, BASE32_NOPAD_NOCASE};
use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData};
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::PrivatePkcs8KeyDer;

use crate::digest::digest;
use crate::error::KeyError;

/// Prefix of every token, so that secret scanners can recognise one.
const PREFIX: &str = "ck1_";

/// Suffix of every join name: see [`join_name`].
pub(crate) const JOIN_NAME_SUFFIX: &str = ".join.clusterkit";

/// The bytes that precede the seed in the PKCS #8 encoding of an Ed25519 key.
pub(crate) const ED25519_PKCS8_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A secret that lets a node join, or a client use the cluster.
///
/// It is the seed of an Ed25519 key. The cluster and the token's holder both trust certificates
/// signed by that key, so the seed never crosses the network when a node joins. A token can be
/// generated before the cluster exists.
///
/// The text is `ck1_join_` and 56 letters and digits. `Debug` does not show the secret.
///
/// ```
/// use clusterkit_core::security::Grant;
/// use clusterkit_tls::Token;
///
/// let token = Token::generate(Grant::Join)?;
/// let copied: Token = token.to_string().parse()?;
/// assert_eq!(copied.id(), token.id());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    grant: Grant,
    seed: [u8; 32],
}

/// The reason why a string is not a valid token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The prefix is missing or unknown.
    #[error("a token begins with `ck1_join_`, `ck1_read_`, `ck1_data_` or `ck1_operate_`")]
    Beginning,
    /// The secret has the wrong length.
    #[error("the token has {found} characters after its last `_`, must be 56")]
    Length {
        /// The number of characters.
        found: usize,
    },
    /// The secret is not base32, or its checksum does not match.
    #[error("the token has a wrong character: copy it again")]
    Typo,
    /// The token file is empty.
    #[error("the file is empty")]
    EmptyFile,
    /// The token file is binary, or has an unsupported encoding.
    #[error("the file must be {0}")]
    Encoding(&'static str),
}

impl Token {
    /// Generates a random token.
    ///
    /// # Errors
    /// [`KeyError::Random`].
    pub fn generate(grant: Grant) -> Result<Self, KeyError> {
        let mut seed = [0; 32];
        let filled = SystemRandom::new().fill(&mut seed);
        filled.map_err(|_| KeyError::Random)?;
        Ok(Self { grant, seed })
    }

    /// Returns the token with this seed, which must be kept secret.
    #[must_use]
    pub const fn from_seed(grant: Grant, seed: [u8; 32]) -> Self {
        Self { grant, seed }
    }

    /// Parses the content of a token file, in UTF-8 or in UTF-16 with a byte order mark.
    ///
    /// # Errors
    /// The file is empty, or contains anything other than one token.
    pub fn from_file_content(content: &[u8]) -> Result<Self, TokenError> {
        let content = input::text_file(content).map_err(TokenError::Encoding)?;
        match input::clean(&content) {
            "" => Err(TokenError::EmptyFile),
            text => text.parse(),
        }
    }

    /// Returns what the token authorises.
    #[must_use]
    pub const fn grant(&self) -> Grant {
        self.grant
    }

    /// Returns the token's public key, by which the cluster knows it.
    #[must_use]
    pub fn id(&self) -> TokenId {
        let public = self.key();
        let public: Result<[u8; 32], _> = public.der_bytes().try_into();
        TokenId::from_bytes(public.expect("invariant: an Ed25519 key has 32 bytes"))
    }

    pub(crate) fn key(&self) -> KeyPair {
        ed25519(&self.seed)
    }

    /// Returns the bytes that the text encodes: the seed, and a 3-byte checksum that detects typing
    /// errors.
    fn bytes(grant: Grant, seed: &[u8; 32]) -> [u8; 35] {
        let mut bytes = [0; 35];
        bytes[..32].copy_from_slice(seed);
        let check = digest(&[grant.as_str().as_bytes(), seed].concat());
        bytes[32..].copy_from_slice(&check[..3]);
        bytes
    }
}

/// Returns the Ed25519 key pair with this seed.
pub(crate) fn ed25519(seed: &[u8; 32]) -> KeyPair {
    let der = PrivatePkcs8KeyDer::from([ED25519_PKCS8_PREFIX, seed].concat());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519);
    key.expect("invariant: every 32 bytes are the seed of a key")
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = BASE32_NOPAD.encode(&Self::bytes(self.grant, &self.seed));
        write!(f, "{PREFIX}{}_{}", self.grant, text.to_ascii_lowercase())
    }
}

impl From<&Token> for String {
    fn from(token: &Token) -> Self {
        token.to_string()
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}_...", self.grant)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = input::clean(text).to_ascii_lowercase();
        let rest = text.strip_prefix(PREFIX);
        let (name, secret) = rest
            .and_then(|rest| rest.split_once('_'))
            .ok_or(TokenError::Beginning)?;
        let grant = Grant::ALL.into_iter().find(|grant| grant.as_str() == name);
        let grant = grant.ok_or(TokenError::Beginning)?;
        if secret.len() != 56 {
            let found = secret.len();
            return Err(TokenError::Length { found });
        }
        let bytes = BASE32_NOPAD_NOCASE.decode(secret.as_bytes());
        let bytes = bytes.map_err(|_| TokenError::Typo)?;
        let seed = bytes.first_chunk().ok_or(TokenError::Typo)?;
        if bytes == Self::bytes(grant, seed) {
            Ok(Self { grant, seed: *seed })
        } else {
            Err(TokenError::Typo)
        }
    }
}

/// Returns the token's join name. A holder sends it as SNI or as an issuer hint to request the
/// chain that the token has cross-signed, and carries it as a DNS name in its own certificate.
pub(crate) fn join_name(token: &TokenId) -> String {
    let id = token.to_string();
    format!("{}{JOIN_NAME_SUFFIX}", &id[..32])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typing_error_is_found_and_debug_shows_no_secret() {
        let token = Token::generate(Grant::Join).unwrap();
        let text = token.to_string();
        assert_eq!(text.len(), "ck1_join_".len() + 56);
        assert_eq!(
            format!(
                " {}\n",
                text.to_ascii_uppercase().replace("CK1_JOIN", "ck1_join")
            )
            .parse(),
            Ok(token.clone())
        );
        assert_eq!(format!("{token:?}"), "ck1_join_...");
        for at in "ck1_join_".len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[at] = if wrong[at] == b'a' { b'b' } else { b'a' };
            let wrong = String::from_utf8(wrong).unwrap();
            assert_eq!(wrong.parse::<Token>(), Err(TokenError::Typo), "{at}");
        }
        let other = text.replace("join", "operate");
        assert_eq!(other.parse::<Token>(), Err(TokenError::Typo));
        assert_eq!("abc".parse::<Token>(), Err(TokenError::Beginning));
        let short = TokenError::Length { found: 55 };
        assert_eq!(text[..text.len() - 1].parse::<Token>(), Err(short));
    }

    proptest::proptest! {
        #[test]
        fn every_text_is_a_token_or_an_error(text
            in "(ck1_(join|read|data|operate)_)?[a-zA-Z2-7_ \\PC]{0,70}") {
            if let Ok(token) = text.parse::<Token>() {
                proptest::prop_assert_eq!(token.to_string().parse(), Ok(token));
            }
        }
    }
}
