//! [`ExternalCertificate`]: an operator-supplied certificate, loaded from PEM.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use clusterkit_base::input;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::config;
use crate::error::KeyError;

/// An operator-supplied certificate chain and private key, which browsers and other external
/// clients trust. A node presents it to them after
/// [`Keyring::show_to_clients`](crate::Keyring::show_to_clients).
#[derive(Clone)]
pub struct ExternalCertificate(pub(crate) Arc<CertifiedKey>);

impl fmt::Debug for ExternalCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExternalCertificate")
            .finish_non_exhaustive()
    }
}

impl ExternalCertificate {
    /// Parses a certificate chain and its private key, both in PEM. The chain may be in any order.
    ///
    /// # Errors
    /// [`KeyError::Unusable`] if either cannot be parsed, or if the key matches no certificate.
    pub fn read(certificate: &[u8], key: &[u8]) -> Result<Self, KeyError> {
        let unusable = |what: &str, error: &dyn fmt::Display| {
            KeyError::Unusable(format!("{what} cannot be used: {error}"))
        };
        let certificate =
            pem_text(certificate).map_err(|error| unusable("the certificate", &error))?;
        let key = pem_text(key).map_err(|error| unusable("the key", &error))?;
        let chain: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
        let mut chain = chain.map_err(|error| unusable("the certificate", &error))?;
        if chain.is_empty() {
            return Err(unusable("the certificate", &"the file has none in PEM"));
        }
        if key.contains("BEGIN ENCRYPTED PRIVATE KEY") || key.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(unusable(
                "the key",
                &"it is encrypted; decrypt it with `openssl pkey`",
            ));
        }
        if !key.contains("PRIVATE KEY-----") {
            return Err(unusable("the key", &"the file has none in PEM"));
        }
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        let key = key.map_err(|error| unusable("the key", &error))?;
        let certify = |chain| CertifiedKey::from_der(chain, key.clone_key(), config::provider());
        // TLS needs the key's certificate first, and each issuer after its subject.
        match chain
            .iter()
            .position(|candidate| certify(vec![candidate.clone()]).is_ok())
        {
            Some(leaf) if leaf + 1 == chain.len() => chain.reverse(),
            Some(leaf) => chain[..=leaf].rotate_right(1),
            None => {}
        }
        let certified = certify(chain);
        let certified = certified.map_err(|error| unusable("the pair", &error))?;
        Ok(Self(Arc::new(certified)))
    }
}

/// Decodes a PEM file. A section that does not begin its line is an error, because the parser would
/// silently skip it.
pub(crate) fn pem_text(content: &[u8]) -> Result<Cow<'_, str>, String> {
    let text = input::text_file(content).map_err(|limit| format!("the file must be {limit}"))?;
    for (start, _) in text.match_indices("-----BEGIN") {
        let before = &text[..start];
        if !before.is_empty() && !before.ends_with(['\r', '\n']) {
            let line = before.lines().count();
            return Err(format!(
                "`-----BEGIN` must start line {line}: remove the indentation or byte order mark \
                 before it, or add a line break"
            ));
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeKey, pem};

    #[test]
    fn a_chain_is_read_in_any_order() {
        let keys = [(); 3].map(|()| NodeKey::generate().unwrap().private_key());
        let certificates = keys.each_ref().map(|key| {
            let pair = rcgen::KeyPair::try_from(&key[..]).unwrap();
            let certificate = rcgen::CertificateParams::default().self_signed(&pair);
            certificate.unwrap().der().clone()
        });
        let key = pem(&keys[0]).replace("CERTIFICATE", "PRIVATE KEY");
        let read = |order: &[usize]| {
            let chain: Vec<_> = order.iter().map(|&at| pem(&certificates[at])).collect();
            ExternalCertificate::read(chain.concat().as_bytes(), key.as_bytes())
        };
        for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
            assert_eq!(read(&order).unwrap().0.cert, certificates, "{order:?}");
        }
        assert!(read(&[1, 2]).is_err());
    }

    #[test]
    fn pem_is_read_as_saved() {
        let key = NodeKey::generate().unwrap().private_key();
        let pair = rcgen::KeyPair::try_from(&key[..]).unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&pair);
        let one = pem(certificate.unwrap().der());
        let key = pem(&key).replace("CERTIFICATE", "PRIVATE KEY");
        let forms: [fn(&str) -> Vec<u8>; 6] = [
            |text| text.trim_end().into(),
            |text| format!("\u{feff}{text}").into(),
            |text| format!("\n# Müller\n{text}\n\n").into(),
            |text| text.replace('\n', " \r\n").into(),
            |text| text.replace('\n', "\r").into(),
            |text| {
                let saved = format!("\u{feff}{text}").replace('\n', "\r\n");
                saved.encode_utf16().flat_map(u16::to_le_bytes).collect()
            },
        ];
        for save in forms {
            let chain = save(&one.repeat(2));
            let read = ExternalCertificate::read(&chain, &save(&key));
            assert_eq!(read.unwrap().0.cert.len(), 2, "{chain:?}");
        }
        let lines = one.lines().count();
        for (chain, cause) in [
            (
                one.trim_end().repeat(2).into_bytes(),
                format!("must start line {lines}:"),
            ),
            (
                format!("{one}\u{feff}{one}").into(),
                format!("must start line {}:", lines + 1),
            ),
            (
                format!("  {one}").into(),
                String::from("must start line 1:"),
            ),
            (
                [b"# M\xfcller\n", one.as_bytes()].concat(),
                String::from("must be text in UTF-8"),
            ),
        ] {
            let refused = ExternalCertificate::read(&chain, key.as_bytes()).unwrap_err();
            assert!(refused.to_string().contains(&cause), "{refused}");
        }
        for (key, cause) in [
            (
                key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                "it is encrypted",
            ),
            (
                key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1),
                "it is encrypted",
            ),
            (String::new(), "the file has none"),
        ] {
            let refused = ExternalCertificate::read(one.as_bytes(), key.as_bytes()).unwrap_err();
            assert!(refused.to_string().contains(cause), "{refused}");
        }
    }
}
