//! Text helpers for logs, errors and responses: plurals, trimming and escaping.

use alloc::format;
use alloc::string::{String, ToString};
use core::error::Error;

/// Formats `number` with the singular or plural of `name`: `1 node`, `3 nodes`.
#[must_use]
pub fn counted(number: usize, name: &str) -> String {
    format!("{number} {name}{}", if number == 1 { "" } else { "s" })
}

/// Returns whether `c` is white space, a byte order mark or a zero-width space.
#[must_use]
pub const fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}' | '\u{2060}')
}

/// Returns `text` without the white space and the pairs of ASCII quotes around it.
#[must_use]
pub fn clean(text: &str) -> &str {
    unquoted(text, &[('"', '"'), ('\'', '\'')])
}

/// Returns the form in which the names of clusters, nodes and zones are compared. A stored name may
/// have white space or quotes around it, including curly quotes. Applying log entries depends on
/// this rule, so it can never change.
#[must_use]
pub fn canonical_name(name: &str) -> &str {
    unquoted(name, &[('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')])
}

fn unquoted<'a>(mut text: &'a str, quotes: &[(char, char)]) -> &'a str {
    loop {
        text = text.trim_matches(is_blank);
        let inner = quotes.iter().find_map(|&(open, close)| {
            let inner = text.strip_circumfix(open, close)?;
            // In `"a","b"`, the outer quotes are not a pair.
            if !inner.contains(close) {
                Some(inner)
            } else {
                None
            }
        });
        match inner {
            Some(inner) => text = inner,
            None => return text,
        }
    }
}

/// Escapes control, bidirectional and invisible characters in `text`, as Rust does: `\n`, `\u{1b}`.
/// The result is safe to print on a terminal. Idempotent.
#[must_use]
pub fn escaped(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        let is_bidi = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if c.is_control() || is_bidi || (is_blank(c) && c != ' ') {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Formats an error and its source chain on one line.
#[must_use]
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// Returns `word` as one argument of a shell command, in quotes if it needs them.
#[must_use]
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/@%+,=".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) && !word.starts_with('=') {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
