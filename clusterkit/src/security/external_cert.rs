//! Serves an operator-supplied certificate to clients, and reloads its files while the node runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::config::ConfigError;
use clusterkit_tls::ExternalCertificate;

use crate::config::files::read_file;
use crate::config::options::Settings;
use crate::security::credentials::Credentials;
use crate::security::manager::SecurityManager;

/// How often the node reads the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The certificate and key files, and their last valid content.
#[derive(Debug)]
struct Files {
    certificate: PathBuf,
    key: PathBuf,
    last_good: Option<(Vec<u8>, Vec<u8>)>,
    /// The reason why the files cannot be used now.
    reason: Option<String>,
}

impl Files {
    fn of(settings: &Settings) -> Option<Self> {
        let (certificate, key) = settings.reception.certificate.clone()?;
        Some(Self {
            certificate,
            key,
            last_good: None,
            reason: None,
        })
    }

    /// Reads the files. Returns `None` if neither their content nor their error has changed.
    fn reload(&mut self) -> Option<Result<ExternalCertificate, String>> {
        let read = |file: &Path| {
            read_file(file).map_err(|reason| format!("{} must be {reason}", file.display()))
        };
        let found = read(&self.certificate).and_then(|chain| Ok((chain, read(&self.key)?)));
        if found
            .as_ref()
            .ok()
            .is_some_and(|content| Some(content) == self.last_good.as_ref())
        {
            self.reason = None;
            return None;
        }
        let read = found.and_then(|found| {
            let read = ExternalCertificate::read(&found.0, &found.1);
            let read = read.map_err(|error| {
                let certificate = self.certificate.display();
                let key = self.key.display();
                format!("{error} (certificate {certificate}, key {key})")
            })?;
            self.last_good = Some(found);
            Ok(read)
        });
        let before = std::mem::replace(&mut self.reason, read.as_ref().err().cloned());
        let has_changed = read.is_ok() || before != self.reason;
        has_changed.then_some(read)
    }
}

/// Loads the configured certificate at start-up.
pub(crate) fn load(
    settings: &Settings,
    credentials: Option<&Credentials>,
) -> Result<(), ConfigError> {
    let Some(mut files) = Files::of(settings) else {
        return Ok(());
    };
    let found = files.reload();
    let refused = |limit: &str| {
        let file = files.certificate.display();
        Err(ConfigError::new("certificate", file, limit))
    };
    match (credentials, found) {
        (None, _) => refused("left out on a node that is not secured"),
        (_, Some(Err(reason))) => refused(&format!("a certificate with its key: {reason}")),
        (Some(credentials), Some(Ok(certificate))) => {
            credentials.keyring().show_to_clients(certificate);
            Ok(())
        }
        (Some(_), None) => Ok(()),
    }
}

/// Reloads the files periodically until the node stops.
pub(crate) async fn run(manager: Arc<SecurityManager>) {
    let (Some(mut files), Some(credentials)) = (Files::of(&manager.settings), &manager.credentials)
    else {
        return;
    };
    // `load` has already installed what the files contained at start-up.
    if let Some(Ok(certificate)) = files.reload() {
        credentials.keyring().show_to_clients(certificate);
    }
    loop {
        tokio::select! {
            () = tokio::time::sleep(RELOAD_INTERVAL) => {}
            () = manager.stop.cancelled() => return,
        }
        let reloading = manager.settings.environment.execution.run(move || {
            let found = files.reload();
            (files, found)
        });
        let Ok((returned, found)) = reloading.await else {
            return;
        };
        files = returned;
        match found {
            Some(Ok(certificate)) => {
                tracing::info!("reloaded the certificate for clients");
                credentials.keyring().show_to_clients(certificate);
            }
            Some(Err(reason)) => {
                let file = files.certificate.display();
                tracing::warn!(%file, reason, "certificate reload failed; still serving the last \
                    valid certificate");
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use clusterkit_core::id::{ClusterId, LogIndex, RaftId};
    use clusterkit_core::security::Claim;
    use clusterkit_core::time::UnixMillis;
    use clusterkit_tls::{CaKey, MemberCertificate, NodeKey, pem};

    use super::*;

    /// Returns a certificate and its key in PEM.
    fn pair() -> (String, String) {
        let cluster = ClusterId::from_bytes([3; 16]);
        let authority = NodeKey::generate().unwrap();
        let key = NodeKey::generate().unwrap();
        let certificate = MemberCertificate {
            public: &key.public(),
            claim: Claim {
                cluster,
                member: RaftId(1),
                since: LogIndex(1),
            },
            hosts: &["kv.example"],
        };
        let authority = CaKey::new(authority, cluster);
        let certificate = authority.issue(&certificate, UnixMillis(1_800_000_000_000));
        let key = pem(&key.private_key()).replace("CERTIFICATE", "PRIVATE KEY");
        (pem(&certificate.unwrap()), key)
    }

    #[test]
    fn files_that_cannot_be_used_are_reported_once_and_the_last_good_pair_stays() {
        let directory = tempfile::tempdir().unwrap();
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
        let mut files = Files {
            certificate: certificate.clone(),
            key: key.clone(),
            last_good: None,
            reason: None,
        };
        assert_matches!(files.reload(), Some(Err(_)), "no files");
        assert!(files.reload().is_none());
        let first = pair();
        let second = pair();
        std::fs::write(&certificate, &first.0).unwrap();
        std::fs::write(&key, &first.1).unwrap();
        assert_matches!(files.reload(), Some(Ok(_)));
        assert!(files.reload().is_none());
        // Only one of the files has been replaced.
        std::fs::write(&certificate, &second.0).unwrap();
        let reason = files.reload().unwrap().unwrap_err();
        assert!(reason.starts_with("the pair cannot be used"), "{reason}");
        assert!(
            reason.contains("tls.crt") && reason.contains("tls.key"),
            "{reason}"
        );
        assert!(files.reload().is_none());
        std::fs::write(&key, &second.1).unwrap();
        assert_matches!(files.reload(), Some(Ok(_)));
    }
}
