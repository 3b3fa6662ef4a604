//! Reads the Rust source of a crate, of this build or of a release, without its tests and comments.

use std::path::Path;

use anyhow::Context;
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::files::read;

/// The test that writes `docs/openapi.json`. Only it spells out the paths that have parameters.
pub(super) const OPENAPI_WRITER: &str = "endpoints/tests/openapi.rs";

/// A file of a crate.
pub(super) struct Source {
    /// Its path below `src`.
    pub(super) path: String,
    pub(super) text: String,
}

impl Source {
    /// Returns the files of the crate in `folder`.
    pub(super) fn of_crate(folder: &Path) -> anyhow::Result<Vec<Self>> {
        let is_product = |path: &str| {
            path.ends_with(".rs") && !path.ends_with("tests.rs") && !path.contains("tests/")
        };
        let is_wanted = |path: &str| is_product(path) || path == OPENAPI_WRITER;
        let files = read(&folder.join("src"), is_wanted)?.into_iter();
        Ok(files.map(|(path, text)| Self { path, text }).collect())
    }

    /// Returns the tokens, also those inside macros. A string has its quotes, and each bracket is a
    /// token.
    pub(super) fn tokens(&self) -> anyhow::Result<Vec<String>> {
        let stream = self.text.parse::<TokenStream>().ok();
        let stream = stream.with_context(|| format!("{} is not Rust", self.path))?;
        let mut tokens = Vec::new();
        flatten(stream, &mut tokens);
        Ok(tokens)
    }
}

fn flatten(stream: TokenStream, tokens: &mut Vec<String>) {
    let mut trees = stream.into_iter();
    while let Some(tree) = trees.next() {
        let TokenTree::Group(group) = tree else {
            tokens.push(tree.to_string());
            continue;
        };
        let (open, close) = match group.delimiter() {
            Delimiter::Bracket => ("[", "]"),
            Delimiter::Brace => ("{", "}"),
            Delimiter::Parenthesis | Delimiter::None => ("(", ")"),
        };
        let start = tokens.len();
        tokens.push(open.to_owned());
        flatten(group.stream(), tokens);
        tokens.push(close.to_owned());
        if tokens[start..] == ["[", "cfg", "(", "test", ")", "]"] {
            // Skips the item that has this attribute.
            trees.find(|tree| match tree {
                TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
                tree => tree.to_string() == ";",
            });
        } else if tokens[start..].starts_with(&["[", "doc", "="].map(String::from)) {
            tokens.truncate(start);
        }
    }
}

/// Returns the content of `token` if it is a plain string.
pub(super) fn string(token: &str) -> Option<&str> {
    token.strip_prefix('"')?.strip_suffix('"')
}
