//! [`LogOutput`]: writes log lines on a thread of its own, and drops those that it cannot write.

use std::fmt::Debug;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use clusterkit_base::tasks::detached_thread;

use crate::telemetry::logging::count_dropped_line;

/// How many lines may wait for the output.
const QUEUE_LINES: usize = 8_192;

/// How long the end of a program waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// An output for log lines that never blocks and never fails. If its disk is full, or the reader of
/// its pipe has stalled or ended, it drops lines, and the status has the finding `log`.
///
/// Keep it until the program ends: dropping it waits up to a second for the last lines.
///
/// # Examples
/// ```
/// let log = clusterkit::log::LogOutput::stderr();
/// tracing_subscriber::fmt().with_writer(log.writer()).init();
/// ```
#[derive(Debug)]
#[must_use]
pub struct LogOutput(SyncSender<Message>);

enum Message {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

impl LogOutput {
    /// Returns an output to the standard output.
    pub fn stdout() -> Self {
        Self::to(Box::new(io::stdout()))
    }

    /// Returns an output to the standard error.
    pub fn stderr() -> Self {
        Self::to(Box::new(io::stderr()))
    }

    fn to(mut sink: Box<dyn Write + Send>) -> Self {
        let (queue, queued) = mpsc::sync_channel(QUEUE_LINES);
        // If the thread cannot be started, every line counts as dropped.
        drop(detached_thread("clusterkit-log", move || {
            for message in queued {
                match message {
                    Message::Line(line) if sink.write_all(&line).is_err() => count_dropped_line(),
                    Message::Line(_) => {}
                    Message::Flush(done) => drop(done),
                }
            }
        }));
        Self(queue)
    }

    /// Returns what `tracing_subscriber` takes as a writer. Each call of `write` counts as one
    /// line.
    pub fn writer(&self) -> impl Fn() -> Box<dyn Write> + Send + Sync + use<> {
        let queue = self.0.clone();
        move || Box::new(Lines(queue.clone()))
    }
}

impl Drop for LogOutput {
    fn drop(&mut self) {
        let (done, flushed) = mpsc::sync_channel(0);
        drop(self.0.try_send(Message::Flush(done)));
        // The wait ends when the writer thread drops the `Flush` message.
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Returns the exit code for the result of `main`, and prints an error as Rust does. Unlike Rust,
/// it waits at most a second for the standard error, so that a stalled pipe cannot keep a failed
/// process alive.
pub fn exit_code(result: Result<(), impl Debug>) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    let output = LogOutput::stderr();
    let text = format!("Error: {error:?}\n");
    drop(output.0.try_send(Message::Line(text.into_bytes())));
    ExitCode::FAILURE
}

struct Lines(SyncSender<Message>);

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.0.try_send(Message::Line(line.to_vec())).is_err() {
            count_dropped_line();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::telemetry::logging::DROPPED_LINES;

    #[test]
    fn lines_are_dropped_and_counted_while_nobody_reads_the_pipe() {
        let (mut reader, pipe) = io::pipe().unwrap();
        let output = LogOutput::to(Box::new(pipe));
        let mut writer = output.writer()();
        let count = 2 * QUEUE_LINES;
        (0..count).for_each(|_| writer.write_all(&[b'x'; 100]).unwrap());
        drop((writer, output));
        let written = reader.read_to_end(&mut Vec::new()).unwrap() / 100;
        assert!((QUEUE_LINES..count).contains(&written), "{written}");
        assert!(DROPPED_LINES.load(Ordering::Relaxed) >= (count - written) as u64);
    }
}
