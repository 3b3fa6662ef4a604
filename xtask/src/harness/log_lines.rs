//! Collects the output of processes, and timestamps each line as it is read.
//!
//! The clocks of several processes cannot be compared, so one process measures all times. The log
//! file of a node still gets every byte.

use std::fs::File;
use std::io::{BufRead, BufReader, PipeReader, Write};
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Maximum number of queued lines. Further lines are only in the log file.
const LINES_MAX: usize = 65_536;

/// A line of the output of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The node that wrote it.
    pub node: String,
    /// Time at which it was read, on the stopwatch of the collector.
    pub at: Duration,
    /// The text of the line.
    pub text: String,
}

/// Sends the output lines of one node to the collector.
#[derive(Debug)]
pub(super) struct LineSender {
    node: String,
    collector: LineCollector,
}

/// Collects the output lines of all nodes of a cluster.
#[derive(Clone, Debug)]
pub(super) struct LineCollector {
    watch: Stopwatch,
    lines: Sender<Line>,
}

impl LineCollector {
    /// Returns the sending and the receiving end. Times come from `watch`.
    pub(super) fn start(watch: Stopwatch) -> (Self, Receiver<Line>) {
        let (lines, received) = channel(LINES_MAX);
        (Self { watch, lines }, received)
    }

    pub(super) fn line_sender(&self, node: &str) -> LineSender {
        LineSender {
            node: node.to_owned(),
            collector: self.clone(),
        }
    }
}

/// Copies `output` to `log` and sends every line to `line_sender`, until the process exits.
pub(super) fn tee(output: PipeReader, mut log: File, line_sender: &LineSender) {
    let mut output = BufReader::new(output);
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        match output.read_until(b'\n', &mut bytes) {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        let at = line_sender.collector.watch.elapsed();
        // A full disk of this machine must not stop the node.
        let _ = log.write_all(&bytes);
        let line = Line {
            node: line_sender.node.clone(),
            at,
            text: String::from_utf8_lossy(&bytes).trim_end().to_owned(),
        };
        // Never waits, because a full pipe would block the node.
        let _ = line_sender.collector.lines.try_send(line);
    }
}
