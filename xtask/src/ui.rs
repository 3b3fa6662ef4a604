//! Prints lines, progress bars and tables. Without a terminal, prints plain lines.
//!
//! Progress bars go to standard error and disappear at the end. Results go to standard output.

use std::time::Duration;

use comfy_table::{CellAlignment, LineStyle, Table, TableStyle};
use console::{Term, style};
use indicatif::{ProgressBar, ProgressStyle};

/// Returns true if standard output supports colours and pictures.
pub fn is_terminal() -> bool {
    Term::stdout().is_term() && console::colors_enabled()
}

/// Returns the width of standard output in columns.
pub fn columns() -> usize {
    let (_, columns) = Term::stdout().size();
    if Term::stdout().is_term() {
        usize::from(columns)
    } else {
        170
    }
}

/// Prints the headline of a step.
pub fn headline(text: &str) {
    println!("\n{}", style(text).bold().cyan());
}

/// Prints one line about an event.
pub fn say(text: &str) {
    println!("  {text}");
}

/// Returns a progress bar for `total` items.
pub fn bar(what: &'static str, total: u64) -> ProgressBar {
    let template = "  {msg:<28} [{bar:40}] {human_pos}/{human_len} {elapsed}";
    let look = ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ");
    let bar = ProgressBar::new(total).with_style(look);
    bar.set_message(what);
    bar
}

/// Returns a line that shows what the program waits for.
pub fn spinner(what: String) -> ProgressBar {
    let look = ProgressStyle::with_template("  {spinner} {msg} ({elapsed})")
        .unwrap_or_else(|_| ProgressStyle::default_spinner());
    let spinner = ProgressBar::new_spinner().with_style(look);
    spinner.set_message(what);
    spinner.enable_steady_tick(Duration::from_millis(120));
    spinner
}

/// Formats rows as a table. The first row is the header. All columns except the first are
/// right-aligned.
pub fn table(rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(TableStyle::new().header_separator(LineStyle::none().fill('-')));
    if let [header, body @ ..] = rows {
        table.set_header(header).add_rows(body);
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((2, 0));
        if index > 0 {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let shown = table(&[
            row(["step", "took", "moved"]),
            row(["form three", "940ms", "512"]),
        ]);
        assert_eq!(
            shown,
            "  step         took  moved\n--------------------------\n  form three  940ms    512\n"
        );
    }
}
