//! [`Endpoint`]: the addresses of a node on the network.

/// The addresses of a node on the network.
#[derive(Clone, Debug)]
pub(in crate::harness) struct Endpoint {
    /// The host at which the other nodes reach it.
    pub(in crate::harness) host: String,
    /// The host on which its process listens.
    pub(in crate::harness) listen: String,
    /// The namespace of its process.
    pub(in crate::harness) namespace: Option<String>,
}

impl Default for Endpoint {
    /// Returns the loopback address of this machine.
    fn default() -> Self {
        Self {
            host: "127.0.0.1".to_owned(),
            listen: "127.0.0.1".to_owned(),
            namespace: None,
        }
    }
}
