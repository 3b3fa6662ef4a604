//! [`Tracebacks`]: finds Python's tracebacks, and the panics of Rust and Go, in the log of a node.
//! `process` prints them.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

/// A poll reads no more than this, so that a flood of output does not delay commands and signals.
const POLL_MAX_BYTES: u64 = 1 << 20;
/// The maximum length of a printed line. The rest of a longer line is only in the log.
const LINE_MAX_BYTES: usize = 16 << 10;
/// The maximum number of lines shown after the last frame. The message of an exception can span
/// several lines.
const MESSAGE_MAX_LINES: usize = 30;

/// Follows a log.
///
/// Nothing marks the end of a traceback. It is taken to end at the next log record, when the output
/// pauses for a whole poll, or after [`MESSAGE_MAX_LINES`].
#[derive(Debug)]
pub(super) struct Tracebacks {
    offset: u64,
    /// The start of a line whose end has not been read.
    partial: Vec<u8>,
    /// How many more lines may belong to the current traceback.
    lines_left: usize,
}

impl Tracebacks {
    /// Skips what earlier runs have written to `log`.
    pub(super) fn from_end_of(log: &Path) -> Self {
        Self {
            offset: log.metadata().map_or(0, |metadata| metadata.len()),
            partial: Vec::new(),
            lines_left: 0,
        }
    }

    /// Returns the lines of tracebacks that were appended to `log` since the last call. They are
    /// not escaped.
    pub(super) fn poll(&mut self, log: &Path) -> Vec<String> {
        // The cluster keeps running if the user deletes a log.
        let appended = self.read(log).unwrap_or_default();
        if appended.is_empty() && self.partial.is_empty() {
            self.lines_left = 0;
        }
        let mut lines = Vec::new();
        for piece in appended.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend_from_slice(piece);
            self.partial.truncate(LINE_MAX_BYTES);
            if piece.ends_with(b"\n") {
                let line = String::from_utf8_lossy(&self.partial).trim_end().to_owned();
                self.partial.clear();
                if self.accept(&line) {
                    lines.push(line);
                }
            }
        }
        lines
    }

    fn read(&mut self, log: &Path) -> io::Result<Vec<u8>> {
        let mut file = File::open(log)?;
        if file.metadata()?.len() < self.offset {
            // The log was truncated.
            self.offset = 0;
        }
        file.seek(SeekFrom::Start(self.offset))?;
        let mut appended = Vec::new();
        self.offset += file.take(POLL_MAX_BYTES).read_to_end(&mut appended)? as u64;
        Ok(appended)
    }

    /// Returns whether the next line of the log belongs to a traceback.
    fn accept(&mut self, line: &str) -> bool {
        let is_open = self.lines_left > 0;
        if begins_traceback(line) || is_open && is_frame_of_panic(line) {
            self.lines_left = MESSAGE_MAX_LINES;
            true
        } else if is_open && !is_log_record(line) {
            self.lines_left -= 1;
            true
        } else {
            self.lines_left = 0;
            false
        }
    }
}

fn begins_traceback(line: &str) -> bool {
    // A frame suffices: a `SyntaxError` has no heading, and the node's log can interrupt a
    // traceback. Exception groups have a margin of `|`.
    let is_python = line.contains("Traceback (most recent call last)")
        || line.trim_start_matches([' ', '|']).starts_with("File \"") && line.contains("\", line ");
    let is_rust = line.starts_with("thread '") && line.contains(" panicked at ");
    let is_go = line.starts_with("panic: ")
        || line.starts_with("fatal error: ")
        || line.contains(": panic serving ");
    is_python || is_rust || is_go
}

/// Returns whether `line` is a stack frame of a panic. Rust numbers its frames, and Go indents
/// their locations.
fn is_frame_of_panic(line: &str) -> bool {
    let label = line.trim_start().split_once(": ");
    label.is_some_and(|(number, _)| number.parse::<u16>().is_ok())
        || line.starts_with('\t') && line.contains(".go:")
}

/// Whether `line` is JSON, or begins with a level, a timestamp or an IP address.
fn is_log_record(line: &str) -> bool {
    const LEVELS: [&str; 6] = ["TRACE", "DEBUG", "INFO", "WARN", "ERROR", "CRITICAL"];
    /// The minimum number of digits in a timestamp or an IP address. A word with fewer digits is
    /// more likely an index in a validation error.
    const DIGITS_MIN: usize = 4;
    let word = line
        .split(' ')
        .next()
        .unwrap_or_default()
        .trim_start_matches('[');
    let is_numeric = word.starts_with(|first: char| first.is_ascii_digit())
        && word.bytes().filter(u8::is_ascii_digit).count() >= DIGITS_MIN;
    is_numeric || word.starts_with("{\"") || LEVELS.iter().any(|level| word.starts_with(level))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tempfile::NamedTempFile;

    use super::*;

    const CHAINED: &str = r#"Traceback (most recent call last):
  File "app.py", line 3, in cart
    carts[user]
KeyError: 'ä'

The above exception was the direct cause of the following exception:

Traceback (most recent call last):
  File "app.py", line 5, in cart
ValidationError: 1 validation error for Cart
0.price
  Field required"#;
    const GROUP: &str = r#"  + Exception Group Traceback (most recent call last):
  |   File "app.py", line 9, in cart
  | ExceptionGroup: unhandled errors in a TaskGroup (1 sub-exception)
  +-+---------------- 1 ----------------
    | ValueError: 7
    +------------------------------------"#;
    const SYNTAX: &str =
        "  File \"app.py\", line 1\n    def\n       ^\nSyntaxError: invalid syntax";
    const RUST: &str = "thread 'main' (7) panicked at src/main.rs:2:5:\nno cart\nstack backtrace:";
    const GO: &str = "panic: no cart\n\ngoroutine 1 [running]:";

    struct Log {
        file: NamedTempFile,
        tracebacks: Tracebacks,
    }

    impl Log {
        /// Returns a log with the traceback of an earlier run.
        fn new() -> Self {
            let mut file = NamedTempFile::new().unwrap();
            writeln!(file, "{SYNTAX}").unwrap();
            let tracebacks = Tracebacks::from_end_of(file.path());
            Self { file, tracebacks }
        }

        fn append(&mut self, bytes: impl AsRef<[u8]>) -> Vec<String> {
            self.file.write_all(bytes.as_ref()).unwrap();
            self.tracebacks.poll(self.file.path())
        }
    }

    #[test]
    fn a_traceback_is_shown_whole_and_without_the_log_records_around_it() {
        let rust = RUST.to_owned() + &"\n   1: main".repeat(MESSAGE_MAX_LINES);
        let go = GO.to_owned() + &"\nmain.main()\n\t/main.go:4".repeat(MESSAGE_MAX_LINES);
        for traceback in [CHAINED, GROUP, SYNTAX, &rust, &go] {
            for record in [
                "INFO:     127.0.0.1:4000 - \"GET / HTTP/1.1\" 200 OK",
                "127.0.0.1 - - [02/Jan/2027 10:00:00] \"GET / HTTP/1.1\" 500 -",
                "[2027-01-02 10:00:00 +0000] [7] [INFO] Booting worker",
                "2027-01-02T10:00:00Z  INFO started",
                r#"{"level":"INFO"}"#,
            ] {
                let text = format!("{record}\n{traceback}\n{record}\nprinted\n");
                for size in [7, text.len()] {
                    let mut log = Log::new();
                    let pieces = text.as_bytes().chunks(size);
                    let shown: Vec<String> = pieces.flat_map(|piece| log.append(piece)).collect();
                    assert_eq!(shown.join("\n"), traceback);
                }
            }
        }
    }

    #[test]
    fn a_pause_ends_a_traceback() {
        let mut log = Log::new();
        assert_eq!(log.append(format!("{GROUP}\n")).join("\n"), GROUP);
        assert!(log.append("").is_empty());
        assert!(log.append("printed\n").is_empty());
    }

    #[test]
    fn a_message_is_limited_in_width_and_height() {
        let wide = "x".repeat(LINE_MAX_BYTES);
        let high = "\nx".repeat(100);
        let shown = Log::new().append(format!("panic: {wide}{high}"));
        assert_eq!(shown[0].len(), LINE_MAX_BYTES);
        assert_eq!(shown.len(), 1 + MESSAGE_MAX_LINES);
    }
}
