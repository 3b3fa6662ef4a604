//! [`StoreError`]: the error of a store and of its write buffer.

/// The reason why a store could not carry out a request.
pub type StoreError = Box<dyn std::error::Error + Send + Sync>;
