//! What the user sees: results on standard output, progress and errors on standard error.

use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use clusterkit_base::input::escaped;
use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};
use console::{Term, style};

static IS_JSON: AtomicBool = AtomicBool::new(false);
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Makes standard output JSON only: text becomes the field `message`.
pub(crate) fn use_json() {
    IS_JSON.store(true, Ordering::Relaxed);
    console::set_colors_enabled(false);
}

pub(crate) fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Returns whether the reader of standard output has closed the pipe. A command then still runs to
/// its end, for its effect and its exit code, unless it would print forever.
pub(crate) fn is_closed() -> bool {
    IS_CLOSED.load(Ordering::Relaxed)
}

/// Escapes each line of `text`.
pub(crate) fn escaped_lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(escaped).collect();
    lines.join("\n")
}

/// Prints a result that is text.
pub(crate) fn say(text: impl Display) {
    write(line(&text.to_string()).as_bytes());
}

/// Prints a result that is JSON.
pub(crate) fn say_json(json: impl Display) {
    let json = json.to_string();
    // A response without a body has no document.
    let json = Some(json.trim_end()).filter(|json| !json.is_empty());
    write(format!("{}\n", json.unwrap_or("{}")).as_bytes());
}

/// Writes `bytes` unchanged. Ends the process if that fails for another reason than a closed pipe.
pub(crate) fn write(bytes: &[u8]) {
    let mut output = std::io::stdout();
    match output.write_all(bytes).and_then(|()| output.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            IS_CLOSED.store(true, Ordering::Relaxed);
        }
        Err(error) => {
            warn(format_args!("cannot write the output: {error}"));
            std::process::exit(1);
        }
    }
}

/// Prints text to standard output, and ignores errors: losing this text must not end the command.
pub(crate) fn note(text: impl Display) {
    let _ = std::io::stdout().write_all(line(&text.to_string()).as_bytes());
}

fn line(text: &str) -> String {
    match text.trim_end() {
        "" => String::new(),
        text if is_json() => format!("{}\n", serde_json::json!({ "message": text })),
        text => format!("{text}\n"),
    }
}

/// Prints progress or advice.
pub(crate) fn tell(text: impl Display) {
    // Standard error may be closed.
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Prints an error.
pub(crate) fn warn(text: impl Display) {
    tell(format_args!(
        "{} {text}",
        style("error:").for_stderr().red().bold()
    ));
}

/// Asks the user for confirmation. Returns `None` without a terminal.
pub(crate) fn ask(question: &str) -> Option<bool> {
    let term = Term::stderr();
    if !term.is_term() || !Term::stdout().is_term() {
        return None;
    }
    term.write_str(&format!("{question} Continue? [y/N] "))
        .ok()?;
    let answer = term.read_line().ok()?;
    Some(matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes"))
}

/// Formats rows as a table, and escapes its cells. `heads` are the column titles; a trailing `#`
/// marks a numeric column.
pub(crate) fn table(heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING);
    table.set_header(heads.iter().map(|head| head.trim_end_matches('#')));
    for row in rows {
        table.add_row(row.iter().map(|cell| escaped(cell)));
    }
    for (index, head) in heads.iter().enumerate() {
        if let Some(column) = table.column_mut(index) {
            column.set_padding((0, 2));
            if head.ends_with('#') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_numbers_end_together() {
        let row = |cells: [&str; 3]| cells.map(String::from).to_vec();
        let rows = [row(["node-1", "7", "up"]), row(["b", "120", "down"])];
        let shown = table(&["NODE", "COPIES#", "STATUS"], rows);
        assert_eq!(
            shown,
            "NODE    COPIES  STATUS\nnode-1       7  up\nb          120  down"
        );
    }
}
