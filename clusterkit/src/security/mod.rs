//! A secured cluster: credentials, the CA, and the renewal of certificates.

pub(crate) mod access;
pub(crate) mod ca;
pub(crate) mod credentials;
pub(crate) mod external_cert;
pub(crate) mod keygen;
pub(crate) mod manager;
pub(crate) mod renewal;
pub(crate) mod tokens;
