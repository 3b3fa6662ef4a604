//! Tells a cluster that the process of a node is dead, so that its failover does not wait for the
//! lease.
//!
//! `run` and `dev` call this. The lock of the data directory is the proof: see
//! `clusterkit_core::lease`.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use clusterkit_client::http::{HttpClient, HttpRequest};
use clusterkit_core::lease::{LockId, ProcessRecord};
use futures_util::future::join_all;
use tokio::time::sleep;

/// The interval and the number of the attempts to take the lock. A wrapper script may exit a moment
/// before the application does.
const LOCK_INTERVAL: Duration = Duration::from_millis(5);
const LOCK_TRIES: usize = 50;

/// The longest that an unresponsive member delays the caller.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the death notice in `directory` to the members that may lead, if the lock proves that the
/// process is dead. Without that proof, or if no member accepts the notice, the cluster waits for
/// the lease to expire.
pub(super) async fn report(directory: &Path) {
    let Some((record, held)) = read_under_lock(directory).await else {
        return;
    };
    let Some(notice) = record.prove_death(&held) else {
        return;
    };
    // The notice is signed and no longer a secret, so a secured node accepts it without TLS.
    let client = HttpClient::default();
    let request = || HttpRequest::post("/peer/v1/death").json_body(notice);
    let send = |peer| client.send(peer, request().timeout(TIMEOUT));
    join_all(record.peers.iter().map(String::as_str).map(send)).await;
}

/// Returns whether a node runs in `directory`.
pub(super) fn is_locked(directory: &Path) -> bool {
    let lock = File::open(directory.join(ProcessRecord::LOCK_FILE));
    lock.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Acquires the lock, reads the record, and releases the lock for the next process. Returns the
/// record and the identity of the lock.
async fn read_under_lock(directory: &Path) -> Option<(ProcessRecord, LockId)> {
    let boot = std::fs::read_to_string(LockId::BOOT_ID_PATH).ok()?;
    let lock = File::open(directory.join(ProcessRecord::LOCK_FILE)).ok()?;
    for _ in 0..LOCK_TRIES {
        // A node's lock is exclusive, so a shared lock conflicts with it. On NFS, only a shared
        // lock works on a file that is open for reading.
        match lock.try_lock_shared() {
            Ok(()) => {
                let file = lock.metadata().ok()?;
                let record = std::fs::read(directory.join(ProcessRecord::FILE)).ok()?;
                let record = serde_json::from_slice(&record).ok()?;
                return Some((record, LockId::new(&boot, file.dev(), file.ino())?));
            }
            Err(TryLockError::WouldBlock) => sleep(LOCK_INTERVAL).await,
            Err(TryLockError::Error(_)) => break,
        }
    }
    None
}
