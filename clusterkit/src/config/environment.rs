//! The parts of the operating system that a node uses. A simulation can replace them.
//!
//! Files are in [`crate::disk`].

use std::fmt::Debug;
use std::sync::Arc;

use clusterkit_base::clock::{Clock, SystemClock};
use clusterkit_base::net::{Network, TcpNetwork};
use clusterkit_base::tasks::Execution;

/// The network, the clock, the source of randomness and the threads of a node. The default is the
/// operating system's.
///
/// A simulation replaces all four; a test may replace one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Environment {
    /// The network over which the node connects to others.
    pub network: Arc<dyn Network>,
    /// The clock. Timeouts also depend on the timers of the async runtime.
    pub clock: Arc<dyn Clock>,
    /// The source of random identities.
    pub entropy: Arc<dyn Entropy>,
    /// How blocking work is run.
    pub execution: Execution,
}

impl Default for Environment {
    fn default() -> Self {
        Self {
            network: TcpNetwork::shared(),
            clock: Arc::new(SystemClock::new()),
            entropy: Arc::new(SystemEntropy),
            execution: Execution::Threads,
        }
    }
}

/// A source of random identities.
pub trait Entropy: Debug + Send + Sync + 'static {
    /// Returns 16 bytes that are globally unique.
    fn id(&self) -> [u8; 16];

    /// Returns a random number that distinguishes this process from a process that runs on a copy
    /// of its directory.
    fn number(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.id();
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }

    /// Returns the seed of a new key or token. With `None`, which is the default, the key comes
    /// from the operating system's randomness. A simulation returns a seed, so that its runs are
    /// reproducible.
    fn seed(&self) -> Option<[u8; 32]> {
        None
    }
}

/// The random numbers of the operating system.
#[derive(Debug)]
struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn id(&self) -> [u8; 16] {
        uuid::Uuid::new_v4().into_bytes()
    }
}
