//! Finds which files of a crate use items of which other files. `circles` and `folders` check their
//! rules on the result.
//!
//! It follows the `mod` declarations from the root of the crate and ignores code of tests. It reads
//! names only: a method call or a field access does not name the file that defines it.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::UseTree;

use super::source::{is_cfg_test, is_punct};

/// Maximum number of re-exports between a use and the definition.
const REEXPORTS_MAX: u8 = 8;

/// For each file, the files whose items it uses, each with the first of these uses.
pub(super) type Uses = BTreeMap<String, BTreeMap<String, Use>>;

/// A path in the code, for example `crate::id::Epoch`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Use {
    pub(super) line: usize,
    pub(super) path: Vec<String>,
}

/// Reads the crate whose root is the file `root`. `sources` has the content of each file.
pub(super) fn read(root: &str, sources: &BTreeMap<String, String>) -> Uses {
    let mut tree = Tree {
        sources,
        modules: Vec::new(),
    };
    let directory = root.rsplit_once('/').map_or("", |(directory, _)| directory);
    tree.load(root, directory, 0);
    let mut uses = Uses::new();
    for (index, module) in tree.modules.iter().enumerate() {
        let used = uses.entry(module.file.clone()).or_default();
        for found in &module.uses {
            if let Some(Place::Item(home)) = tree.find(index, &found.path, false, REEXPORTS_MAX)
                && tree.modules[home].file != module.file
            {
                let home = tree.modules[home].file.clone();
                used.entry(home).or_insert_with(|| found.clone());
            }
        }
    }
    uses
}

/// A module, which is a file or a part of one.
#[derive(Debug, Default)]
struct Module {
    file: String,
    /// Directory of the files of its child modules.
    directory: String,
    /// Index of the parent module. The root is its own parent.
    parent: usize,
    children: BTreeMap<String, usize>,
    items: BTreeSet<String>,
    /// Names from `use`, each with the path that it stands for.
    imports: BTreeMap<String, Vec<String>>,
    globs: Vec<Vec<String>>,
    uses: Vec<Use>,
}

/// What a path leads to.
#[derive(Clone, Copy, Debug)]
enum Place {
    Module(usize),
    /// An item that the module with this index defines.
    Item(usize),
    /// An item of another crate.
    Foreign,
}

struct Tree<'a> {
    sources: &'a BTreeMap<String, String>,
    modules: Vec<Module>,
}

impl Tree<'_> {
    /// Reads `file` and its child modules. Returns the index of its module.
    fn load(&mut self, file: &str, directory: &str, parent: usize) -> usize {
        let module = self.add(file, directory, parent);
        let content = self.sources.get(file).map(String::as_str);
        // `source` reports a file that does not parse.
        let tokens = content.unwrap_or_default().parse().unwrap_or_default();
        self.scan(module, tokens, true);
        module
    }

    fn add(&mut self, file: &str, directory: &str, parent: usize) -> usize {
        self.modules.push(Module {
            file: file.to_owned(),
            directory: directory.to_owned(),
            parent,
            ..Module::default()
        });
        self.modules.len() - 1
    }

    /// Records what `tokens` define and use. `of_module` is false inside of an item.
    fn scan(&mut self, module: usize, tokens: TokenStream, of_module: bool) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        // Set by `#[cfg(test)]` until the end of the item with this attribute.
        let mut item_of_tests = false;
        let mut at = 0;
        while let Some(token) = tokens.get(at) {
            let before = at.checked_sub(1).map(|before| &tokens[before]);
            at += 1;
            match token {
                TokenTree::Group(group) => {
                    if before.is_some_and(|before| is_punct(before, '#')) {
                        item_of_tests |= is_cfg_test(&group.stream());
                    } else if !item_of_tests {
                        self.scan(module, group.stream(), false);
                    }
                    if group.delimiter() == Delimiter::Brace {
                        item_of_tests = false;
                    }
                }
                TokenTree::Punct(punct) if punct.as_char() == ';' => item_of_tests = false,
                TokenTree::Ident(word) if !item_of_tests => {
                    let word = word.to_string();
                    match (word.as_str(), tokens.get(at)) {
                        ("use", Some(TokenTree::Ident(_))) => {
                            let rest = tokens[at..].iter();
                            let tree = rest.take_while(|token| !is_punct(token, ';')).cloned();
                            let tree: TokenStream = tree.collect();
                            at += tree.clone().into_iter().count();
                            if let Ok(tree) = syn::parse2(tree) {
                                let is_private = !before.is_some_and(is_visibility);
                                self.import(module, &[], &tree, is_private);
                            }
                        }
                        ("mod", Some(TokenTree::Ident(name))) => {
                            self.child(module, &name.to_string(), tokens.get(at + 1));
                            at += 2;
                        }
                        (
                            "fn" | "struct" | "enum" | "union" | "trait" | "type" | "const"
                            | "static",
                            Some(TokenTree::Ident(name)),
                        ) => {
                            if of_module {
                                self.modules[module].items.insert(name.to_string());
                            }
                            at += usize::from(word == "fn");
                        }
                        _ => at = self.path(module, &tokens, at - 1),
                    }
                }
                TokenTree::Ident(_) | TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
        }
    }

    /// Reads the child module `name`. `body` is the token after its name.
    fn child(&mut self, module: usize, name: &str, body: Option<&TokenTree>) {
        let parent = &self.modules[module];
        let directory = format!("{}/{name}", parent.directory);
        let child = if let Some(TokenTree::Group(body)) = body {
            let file = parent.file.clone();
            let child = self.add(&file, &directory, module);
            self.scan(child, body.stream(), true);
            child
        } else {
            let short = format!("{directory}.rs");
            let file = if self.sources.contains_key(&short) {
                short
            } else {
                format!("{directory}/mod.rs")
            };
            self.load(&file, &directory, module)
        };
        self.modules[module].children.insert(name.to_owned(), child);
    }

    /// Records the path that begins at `at`, unless it can be a variable or a field. Returns the
    /// index of the token after it.
    fn path(&mut self, module: usize, tokens: &[TokenTree], at: usize) -> usize {
        let mut path = Vec::new();
        let mut end = at;
        while let Some(TokenTree::Ident(name)) = tokens.get(end) {
            path.push(name.to_string());
            end += 1;
            match tokens.get(end..end + 3) {
                Some([a, b, TokenTree::Ident(_)]) if is_punct(a, ':') && is_punct(b, ':') => {
                    end += 2;
                }
                _ => break,
            }
        }
        let is_member = match &tokens[..at] {
            [.., a, b] if is_punct(a, ':') && is_punct(b, ':') => true,
            [.., a, b] if is_punct(a, '.') && is_punct(b, '.') => false, // `..` of a range
            [.., before] => is_punct(before, '.') || is_punct(before, '\''),
            [] => false,
        };
        let is_call = matches!(tokens.get(end),
            Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Parenthesis);
        let is_type = path[0].starts_with(char::is_uppercase);
        if !is_member && (path.len() > 1 || is_call || is_type) {
            let line = tokens[at].span().start().line;
            self.modules[module].uses.push(Use { line, path });
        }
        end
    }

    /// Records the names that `tree` imports. Only a private import counts as a use: a re-export
    /// does not.
    fn import(&mut self, module: usize, path: &[String], tree: &UseTree, is_private: bool) {
        let (name, alias) = match tree {
            UseTree::Path(inner) => {
                let path = [path, &[inner.ident.to_string()]].concat();
                return self.import(module, &path, &inner.tree, is_private);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.import(module, path, tree, is_private);
                }
                return;
            }
            UseTree::Glob(_) => return self.modules[module].globs.push(path.to_vec()),
            UseTree::Name(name) => (&name.ident, &name.ident),
            UseTree::Rename(name) => (&name.ident, &name.rename),
        };
        let mut full = path.to_vec();
        let mut alias = alias.to_string();
        if name != "self" {
            full.push(name.to_string());
        } else if alias == "self" {
            alias = path.last().cloned().unwrap_or_default();
        }
        let module = &mut self.modules[module];
        if is_private {
            let line = name.span().start().line;
            let path = full.clone();
            module.uses.push(Use { line, path });
        }
        module.imports.insert(alias, full);
    }

    /// Returns what `path` in `module` leads to, or `None` if its first name is not in scope.
    ///
    /// A module and a function may have the same name. `is_prefix` is true if more names follow, so
    /// the module is meant.
    fn find(&self, module: usize, path: &[String], is_prefix: bool, left: u8) -> Option<Place> {
        let (first, rest) = path.split_first()?;
        let mut place = match first.as_str() {
            "crate" => Place::Module(0),
            "self" => Place::Module(module),
            "super" => Place::Module(self.modules[module].parent),
            name => self.name(module, name, is_prefix || !rest.is_empty(), left)?,
        };
        for (index, name) in rest.iter().enumerate() {
            let Place::Module(inner) = place else {
                break; // a variant or an associated item
            };
            let is_prefix = is_prefix || index + 1 < rest.len();
            place = match name.as_str() {
                "super" => Place::Module(self.modules[inner].parent),
                // A name that is not found comes from a macro of this module.
                name => self
                    .name(inner, name, is_prefix, left)
                    .unwrap_or(Place::Item(inner)),
            };
        }
        Some(place)
    }

    /// Returns what `name` in `module` stands for, through at most `left` re-exports.
    fn name(&self, module: usize, name: &str, is_prefix: bool, left: u8) -> Option<Place> {
        let left = left.checked_sub(1)?;
        let here = &self.modules[module];
        let child = here.children.get(name).map(|child| Place::Module(*child));
        if is_prefix && child.is_some() {
            return child;
        }
        if here.items.contains(name) {
            return Some(Place::Item(module));
        }
        if let Some(path) = here.imports.get(name) {
            let place = self.find(module, path, is_prefix, left);
            return Some(place.unwrap_or(Place::Foreign));
        }
        child.or_else(|| {
            let mut globs = here.globs.iter();
            globs.find_map(|path| match self.find(module, path, true, left)? {
                Place::Module(inner) => self.name(inner, name, is_prefix, left),
                Place::Item(_) | Place::Foreign => None,
            })
        })
    }
}

/// Returns true for the last token of `pub` and `pub(crate)`.
fn is_visibility(token: &TokenTree) -> bool {
    match token {
        TokenTree::Ident(_) => true,
        TokenTree::Group(group) => group.delimiter() == Delimiter::Parenthesis,
        TokenTree::Punct(_) | TokenTree::Literal(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the files that `a.rs` uses, in a crate that consists of `files`.
    fn used_by_a(files: &[(&str, &str)]) -> Vec<String> {
        let sources = files
            .iter()
            .map(|(name, code)| (format!("x/src/{name}"), (*code).to_owned()));
        let uses = read("x/src/lib.rs", &sources.collect());
        let used = uses["x/src/a.rs"].keys();
        used.map(|file| file.replace("x/src/", "")).collect()
    }

    #[test]
    fn a_use_leads_to_the_file_that_defines_the_item() {
        let used_by = |code: &str| {
            used_by_a(&[
                ("lib.rs", "mod a; mod b; pub use b::c::C; pub struct Top;"),
                ("a.rs", code),
                ("b/mod.rs", "pub mod c; pub use c::*; pub fn c() {}"),
                ("b/c.rs", "pub struct C; pub enum D { E }"),
            ])
        };
        assert_eq!(used_by("use crate::C;"), ["b/c.rs"]);
        assert_eq!(
            used_by("use crate::{Top, b::{self, D}};"),
            ["b/c.rs", "lib.rs"]
        );
        assert_eq!(used_by("use super::b; fn a() { b::c(); }"), ["b/mod.rs"]);
        assert_eq!(used_by("fn a() { log!(1, crate::b::D::E) }"), ["b/c.rs"]);
        assert_eq!(used_by("use crate::b::*; fn a(_: &'a D) {}"), ["b/c.rs"]);
        assert!(used_by("use super::b; use std::fmt; fn a(c: u8) { x.c(); c }").is_empty());
    }

    #[test]
    fn declarations_reexports_and_tests_are_no_uses() {
        let used_by = |code: &str| {
            used_by_a(&[
                ("lib.rs", "mod a; pub struct Top;"),
                ("a.rs", code),
                ("a/b.rs", "pub struct B; pub fn b() {}"),
            ])
        };
        assert!(used_by("mod b; pub use b::B; pub(crate) use super::Top;").is_empty());
        assert!(used_by("#[cfg(test)] mod tests { use crate::Top; } mod b;").is_empty());
        assert!(used_by("#[cfg(test)] use crate::Top;").is_empty());
        assert_eq!(used_by("mod b; pub use b::B; fn a() -> B {}"), ["a/b.rs"]);
        assert_eq!(used_by("mod b; fn a() { b::b() }"), ["a/b.rs"]);
        assert_eq!(used_by("mod inner { use super::super::Top; }"), ["lib.rs"]);
    }
}
