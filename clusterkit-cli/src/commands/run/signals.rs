//! Receives the signals of `clusterkit run`, and forwards them to the application.

use std::io::{self, IsTerminal};

use futures_util::stream::{self, Stream, StreamExt};
use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::signal::unix::{SignalKind, signal};

/// No system has a signal above this number.
const SIGNAL_MAX: i32 = 128;

/// The signals that cannot be caught, or that report a fault or a terminal access of this process
/// itself.
const NOT_FORWARDED: [Signal; 10] = [
    Signal::KILL,
    Signal::STOP,
    Signal::ILL,
    Signal::TRAP,
    Signal::BUS,
    Signal::FPE,
    Signal::SEGV,
    Signal::SYS,
    Signal::TTIN,
    Signal::TTOU,
];

/// The signals that a terminal sends directly to the application. Forwarding them too would deliver
/// a second Ctrl-C, which aborts the graceful shutdown.
const FROM_TERMINAL: [Signal; 4] = [Signal::INT, Signal::QUIT, Signal::TSTP, Signal::WINCH];

/// Returns the signal with this number, which may be a real-time signal.
pub(super) fn from_raw(number: i32) -> Option<Signal> {
    #[cfg(target_os = "linux")]
    return rustix_libc_wrappers::process::SignalExt::from_raw(number);
    #[cfg(not(target_os = "linux"))]
    Signal::from_named_raw(number)
}

/// Catches SIGCHLD and all signals that are forwarded.
pub(super) fn listen() -> io::Result<impl Stream<Item = Signal> + Unpin> {
    let mut listeners = Vec::new();
    for kind in (1..=SIGNAL_MAX).filter_map(from_raw) {
        // A SIGHUP that is ignored, as under `nohup`, must stay ignored. With a handler here, the
        // application would inherit the default action instead.
        let stays_ignored = kind == Signal::HUP && ignores_hangup();
        if stays_ignored || NOT_FORWARDED.contains(&kind) {
            continue;
        }
        let mut listener = match signal(SignalKind::from_raw(kind.as_raw())) {
            Ok(listener) => listener,
            // An emulator keeps some real-time signals for itself.
            Err(_) if Signal::from_named_raw(kind.as_raw()).is_none() => continue,
            Err(error) => return Err(error),
        };
        let received = stream::poll_fn(move |context| listener.poll_recv(context));
        listeners.push(received.map(move |()| kind));
    }
    Ok(stream::select_all(listeners))
}

/// Sends `signal` to `child`, unless a terminal has done that. Returns whether it was sent.
pub(super) fn forward(signal: Signal, child: Pid) -> bool {
    if !(FROM_TERMINAL.contains(&signal) && gets_terminal_signals(child)) {
        // The id is not reused before the child is reaped.
        return kill_process(child, signal).is_ok();
    }
    if signal == Signal::TSTP {
        // After Ctrl-Z, the shell waits until its own child has stopped.
        let _ = kill_process(getpid(), Signal::STOP);
    }
    false
}

/// Returns whether this process was started with SIGHUP ignored.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    mask.is_some_and(|bits| bits & 1 != 0)
}

/// Returns whether the process group of `child` is in the foreground of a terminal.
fn gets_terminal_signals(child: Pid) -> bool {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{}/stat", child.as_raw_nonzero())) else {
        return io::stdin().is_terminal();
    };
    // After the name: state, parent, group, session, terminal, and the terminal's foreground group.
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    matches!(fields[..], [_, _, group, _, _, foreground, ..] if group == foreground)
}
