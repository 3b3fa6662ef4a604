//! Proof that a process is dead, from the lock of its data directory. [`super`] explains why it is
//! sufficient.
//!
//! The types are stored and sent as JSON, so that a supervisor needs no part of the node to read
//! them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, Incarnation, RaftId};
use crate::planted;

/// What a running process leaves in its data directory for the next holder of the directory's lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    /// The lock that the process holds for as long as it can issue ownership tokens.
    lock: LockId,
    /// Private: only [`Self::prove_death`] hands it out.
    notice: DeathNotice,
    /// The addresses of the members that lead, or may lead next.
    pub peers: Vec<String>,
}

impl ProcessRecord {
    /// The name of the record's file in the data directory.
    pub const FILE: &'static str = "clusterkit.process";

    /// The name of the file that a process locks in its data directory.
    pub const LOCK_FILE: &'static str = "clusterkit.lock";

    /// Returns the record of the process that holds `lock`, without peers.
    #[must_use]
    pub const fn new(lock: LockId, notice: DeathNotice) -> Self {
        Self {
            lock,
            notice,
            peers: Vec::new(),
        }
    }

    /// Returns the death notice if acquiring the lock `held` proves that the process is dead.
    #[must_use]
    pub fn prove_death(&self, held: &LockId) -> Option<&DeathNotice> {
        let is_same_boot = held.boot == self.lock.boot;
        planted!(ProofFromOtherBoot => let is_same_boot = true);
        let is_same_file = (held.device, held.inode) == (self.lock.device, self.lock.inode);
        planted!(ProofFromCopy => let is_same_file = true);
        if is_same_boot && is_same_file {
            Some(&self.notice)
        } else {
            None
        }
    }
}

/// The identity of a file lock. One kernel never grants locks with equal identities to two holders
/// at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockId {
    /// The random id that the kernel drew when it booted.
    pub boot: String,
    /// The device of the locked file.
    pub device: u64,
    /// The inode of the locked file. It is not reused while a process has the file open.
    pub inode: u64,
}

impl LockId {
    /// The file from which Linux reports the boot id.
    pub const BOOT_ID_PATH: &'static str = "/proc/sys/kernel/random/boot_id";

    /// Returns the identity of a lock, or `None` if `boot` is blank: a sandbox may mask the boot
    /// id.
    #[must_use]
    pub fn new(boot: &str, device: u64, inode: u64) -> Option<Self> {
        let boot = String::from(boot.trim());
        if !boot.is_empty() {
            Some(Self {
                boot,
                device,
                inode,
            })
        } else {
            None
        }
    }
}

/// The statement that a process is dead. The process prepares it itself, and it is sent only after
/// its death.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeathNotice {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: RaftId,
    /// The process.
    pub incarnation: Incarnation,
    /// The public key of the node. Empty unless the cluster is secured.
    pub key: Vec<u8>,
    /// The signature of [`Self::statement`] with that key.
    pub signature: Vec<u8>,
}

impl DeathNotice {
    /// Returns an unsigned notice.
    #[must_use]
    pub const fn new(cluster: ClusterId, node: RaftId, incarnation: Incarnation) -> Self {
        Self {
            cluster,
            node,
            incarnation,
            key: Vec::new(),
            signature: Vec::new(),
        }
    }

    /// Returns the text to sign. No other data that a node signs, in TLS or X.509, has the same
    /// prefix.
    #[must_use]
    pub fn statement(&self) -> String {
        let cluster = self.cluster;
        let node = self.node;
        let process = self.incarnation;
        format!("clusterkit death notice: cluster {cluster} member {node} process {process}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_lock_in_the_same_boot_proves_a_death() {
        let lock = |boot, device, inode| LockId::new(boot, device, inode).unwrap();
        let cluster = ClusterId::from_bytes([7; 16]);
        let notice = DeathNotice::new(cluster, RaftId(3), Incarnation::first(9));
        let record = ProcessRecord::new(lock("a\n", 1, 2), notice.clone());
        assert_eq!(record.prove_death(&lock("a", 1, 2)), Some(&notice));
        assert_eq!(record.prove_death(&lock("a", 1, 3)), None, "a copy");
        assert_eq!(record.prove_death(&lock("a", 4, 2)), None, "a snapshot");
        assert_eq!(record.prove_death(&lock("b", 1, 2)), None, "another boot");
        assert_eq!(LockId::new(" \n", 1, 2), None);
    }
}
