//! Checks the habits of ordinary Rust for which clippy has no lint. `source` has the other rules
//! for each Rust file.

use std::collections::BTreeSet;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::finding::Finding;
use super::source::is_punct;

/// The width of rustfmt. It gives up on a statement with a longer line.
const COLUMNS_MAX: usize = 100;

/// Generated code.
const EXEMPT: &str = "clusterkit-http/src/grpc/proto.rs";

pub(super) fn check(path: &str, content: &str) -> Vec<Finding> {
    if path == EXEMPT {
        return Vec::new();
    }
    let mut scan = Scan::default();
    // `source` reports a file that cannot be parsed.
    scan.tokens(content.parse().unwrap_or_default());
    let mut is_in_example = false;
    for (number, line) in (1..).zip(content.lines()) {
        let text = line.trim_start();
        let doc = text
            .strip_prefix("/// ")
            .or_else(|| text.strip_prefix("//! "));
        is_in_example ^= doc.is_some_and(|doc| doc.starts_with("```"));
        let is_table = doc.is_some_and(|doc| doc.starts_with('|'));
        let can_break = !(is_in_example || is_table || scan.raw_lines.contains(&number));
        if can_break && line.chars().count() > COLUMNS_MAX {
            scan.broken
                .push((number, "the line is wider than 100 columns"));
        }
    }
    let finding = |(line, message)| Finding::error(format!("{path}:{line}"), "style", message);
    scan.broken.into_iter().map(finding).collect()
}

#[derive(Default)]
struct Scan {
    /// The lines that break a rule, each with the message.
    broken: Vec<(usize, &'static str)>,
    /// The lines with a raw string, which cannot be continued.
    raw_lines: BTreeSet<usize>,
}

impl Scan {
    fn tokens(&mut self, tokens: TokenStream) {
        let tokens = Vec::from_iter(tokens);
        for (index, token) in tokens.iter().enumerate() {
            let line = token.span().start().line;
            let rest = &tokens[index + 1..];
            match token {
                TokenTree::Group(group) => self.tokens(group.stream()),
                TokenTree::Literal(literal) if literal.to_string().starts_with('r') => {
                    self.raw_lines.extend(line..=literal.span().end().line);
                }
                TokenTree::Ident(word) if word == "it" => {
                    self.broken
                        .push((line, "a name must say what its value is"));
                }
                TokenTree::Ident(word) if word == "let" && binds_tuple_to_tuple(rest) => {
                    self.broken.push((line, "each binding needs its own `let`"));
                }
                TokenTree::Ident(word) if word == "fn" && has_tuple_parameter(rest) => {
                    self.broken
                        .push((line, "a tuple of parameters needs names, or a struct"));
                }
                _ => {}
            }
        }
    }
}

/// Returns the tokens within `token`, if it has parentheses.
fn parenthesised(token: &TokenTree) -> Option<Vec<TokenTree>> {
    match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Parenthesis => {
            Some(group.stream().into_iter().collect())
        }
        _ => None,
    }
}

fn is_tuple(token: &TokenTree) -> bool {
    parenthesised(token).is_some_and(|inner| inner.iter().any(|token| is_punct(token, ',')))
}

/// Returns whether the tokens after a `let` are `(a, b) = (x, y);`.
fn binds_tuple_to_tuple(rest: &[TokenTree]) -> bool {
    matches!(rest, [pattern, equals, value, end, ..]
        if is_tuple(pattern) && is_punct(equals, '=') && is_tuple(value) && is_punct(end, ';'))
}

/// Returns whether the tokens after a `fn` have a parameter `(a, b): T`.
fn has_tuple_parameter(rest: &[TokenTree]) -> bool {
    let parameters = rest.iter().find_map(parenthesised).unwrap_or_default();
    parameters
        .array_windows()
        .any(|[pattern, colon]| is_tuple(pattern) && is_punct(colon, ':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_habit_is_found_and_its_ordinary_form_is_not() {
        let long = "word ".repeat(20);
        for (broken, ordinary) in [
            (
                "fn f() { let (a, b) = (1, 2); }",
                "fn f() { let (a, b) = pair(1, 2); }",
            ),
            (
                "fn f() { all(|it| true) }",
                "fn f() { all(|node| true) } // it",
            ),
            (
                "fn f((a, b): (u8, u8)) {}",
                "fn f(pair: (u8, u8), c: u8) {}",
            ),
            (&format!("/// {long}"), &format!("/// | {long}")),
            (&format!("f(\"{long}\");"), &format!("f(r\"{long}\");")),
        ] {
            assert_eq!(check("a.rs", broken).len(), 1, "{broken}");
            assert_eq!(check("a.rs", ordinary), [], "{ordinary}");
        }
    }
}
