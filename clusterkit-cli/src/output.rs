//! What the user sees: results on standard output, progress and errors on standard error.

use std::fmt::Display;
use std::io::{ErrorKind, Write};

use clusterkit_http::input::escaped;
use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};
use console::{Term, style};

/// Escapes each line of `text`.
pub(crate) fn escaped_lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(escaped).collect();
    lines.join("\n")
}

/// Prints a result. Ends the process if nothing reads it any more.
pub(crate) fn say(text: impl Display) {
    let text = text.to_string();
    let text = text.trim_end();
    if text.is_empty() {
        return;
    }
    if let Err(error) = writeln!(std::io::stdout(), "{text}") {
        if error.kind() == ErrorKind::BrokenPipe {
            std::process::exit(0);
        }
        warn(format_args!("cannot write the output: {error}"));
        std::process::exit(1);
    }
}

/// Prints a result. Does nothing if the reader of a pipe has gone.
pub(crate) fn note(text: impl Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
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

/// Formats rows as a table, and escapes its cells. `heads` are the column titles; a trailing `#` marks a numeric
/// column.
pub(crate) fn table(heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING);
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
