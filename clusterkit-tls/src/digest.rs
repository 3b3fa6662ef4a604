//! SHA-256, for key fingerprints and token checksums.

/// Returns the SHA-256 digest of `bytes`.
pub(crate) fn digest(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let digest: Result<[u8; 32], _> = digest.as_ref().try_into();
    digest.expect("invariant: SHA-256 has 32 bytes")
}
