//! [`KeyError`].

/// The reason why a key or certificate could not be generated or loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The operating system's random number generator failed.
    #[error("the operating system's random number generator failed")]
    Random,
    /// The stored key or CA certificate cannot be parsed.
    #[error("the stored key is corrupt: {0}")]
    Damaged(String),
    /// A certificate cannot be issued, for example because a host name is not ASCII.
    #[error("cannot issue the certificate: {0}")]
    Certificate(String),
    /// The operator-supplied certificate or key cannot be used.
    #[error("{0}")]
    Unusable(String),
}

impl From<rcgen::Error> for KeyError {
    fn from(error: rcgen::Error) -> Self {
        Self::Certificate(error.to_string())
    }
}
