//! The signals that tell a process to stop. `lifecycle/shutdown.rs` acts on them.
//!
//! A signal handler cannot be removed, and a library cannot tell whether the application has one of
//! its own. So the node catches signals only when the application opts in, and until then
//! [`SignalGate`] delays readiness probes.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_core::time::Instant;
#[cfg(windows)]
use tokio::signal::windows;
use tokio::sync::watch;

/// How long after its start an application may take to call `run_until_signal`, while readiness
/// probes wait.
const LISTEN_GRACE: Duration = Duration::from_secs(1);

/// Delays successful readiness probes until a signal would cause a graceful shutdown, or the grace
/// period has expired.
#[derive(Debug, Default)]
pub(crate) struct SignalGate {
    /// The time at which the gate opens. `None` while the node starts.
    opens_at: watch::Sender<Option<Instant>>,
    /// The listener that has caught signals since the start.
    early: Mutex<Option<Signals>>,
}

impl SignalGate {
    /// Starts to catch signals, and keeps them for [`Self::listen`].
    pub(crate) fn catch(&self) -> io::Result<()> {
        let signals = self.listen()?;
        *self.early.lock().unwrap_or_else(PoisonError::into_inner) = Some(signals);
        Ok(())
    }

    /// Returns a listener for signals, and opens the gate.
    pub(crate) fn listen(&self) -> io::Result<Signals> {
        let early = self
            .early
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        let signals = early.map_or_else(Signals::listen, Ok)?;
        self.opens_at.send_replace(Some(Instant::ZERO));
        Ok(signals)
    }

    /// Starts the grace period. Called when the node's start returns to the application.
    pub(crate) fn started(&self, now: Instant) {
        self.opens_at.send_modify(|at| {
            at.get_or_insert(now + LISTEN_GRACE);
        });
    }

    /// Waits until the gate is open. Returns whether it had to wait.
    pub(crate) async fn pass(&self, clock: &dyn Clock) -> bool {
        let mut opens_at = self.opens_at.subscribe();
        let mut has_waited = false;
        loop {
            let at = *opens_at.borrow_and_update();
            let left = at.map_or(LISTEN_GRACE, |at| at.saturating_since(clock.now()));
            if left.is_zero() {
                return has_waited;
            }
            has_waited = true;
            // The loop checks again after a timeout, just as after a change.
            let _ = tokio::time::timeout(left, opens_at.changed()).await;
        }
    }
}

/// Listens for Ctrl-C, and for SIGTERM or its counterparts on Windows.
#[derive(Debug)]
pub(crate) struct Signals {
    #[cfg(unix)]
    listeners: [tokio::signal::unix::Signal; 2],
    #[cfg(windows)]
    listeners: (
        windows::CtrlC,
        windows::CtrlBreak,
        windows::CtrlClose,
        windows::CtrlShutdown,
    ),
}

#[cfg(unix)]
impl Signals {
    /// Starts to catch the signals. From then on, they do not end the process by themselves.
    fn listen() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        let listeners = [
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
        ];
        Ok(Self { listeners })
    }

    /// Waits for the next signal and returns its name.
    pub(crate) async fn next(&mut self) -> &'static str {
        let [terminate, interrupt] = &mut self.listeners;
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "Ctrl-C",
        }
    }
}

#[cfg(windows)]
impl Signals {
    fn listen() -> io::Result<Self> {
        let listeners = (
            windows::ctrl_c()?,
            windows::ctrl_break()?,
            windows::ctrl_close()?,
            windows::ctrl_shutdown()?,
        );
        Ok(Self { listeners })
    }

    pub(crate) async fn next(&mut self) -> &'static str {
        let (interrupt, terminate, close, shutdown) = &mut self.listeners;
        tokio::select! {
            _ = interrupt.recv() => "Ctrl-C",
            _ = terminate.recv() => "Ctrl-Break",
            _ = close.recv() => "a closed console",
            _ = shutdown.recv() => "the shutdown of the system",
        }
    }
}
