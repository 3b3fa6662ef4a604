//! Checks that no public signature contains a type of a dependency, so that the dependency can be
//! replaced, and that [`COMPLETE`] crates re-export every type of our other crates in their
//! signatures.
//!
//! It reads one file at a time with `syn`. `pub` means reachable, because the lint
//! `unreachable_pub` rejects `pub` on every other item. The check does not detect a type behind an
//! alias from another file. The signature of a `#[doc(hidden)]` method is not part of the API, and
//! needs no re-exports.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::Ident;
use syn::visit::{self, Visit};
use syn::{Fields, ImplItem, Item, Path, Signature, UseTree, Visibility};

use super::finding::Finding;

/// Dependencies whose types must not be public. `bytes`, `serde` and `std` are allowed.
const FOREIGN: &[&str] = &[
    "openraft",
    "redb",
    "bincode",
    "rmp_serde",
    "hyper",
    "hyper_util",
    "http",
    "http_body",
    "http_body_util",
    "sse_stream",
    "backon",
    "arc_swap",
    "jiff",
    "uuid",
    "prometheus_client",
    "form_urlencoded",
    "percent_encoding",
    "xxhash_rust",
    "md5",
    "md_5",
    "sha2",
    "fnv",
    "rand_chacha",
    "socket2",
    "tokio_util",
    "anyhow",
];

/// The path suffixes of the files that connect our crates with `tower`. They may expose foreign
/// types, because all of tower's HTTP services use the types of `http`.
const INTEROP: &[&str] = &[
    "/tower.rs",
    "/tower/by_owner.rs",
    "/tower/event_source.rs",
    "/tower/proxy.rs",
    "/tower/rules.rs",
    "/tower/serve.rs",
    "/src/http2.rs",
];

/// Crates whose public signatures are checked. Binaries have none.
const LIBRARIES: &[&str] = &[
    "clusterkit-core/src/",
    "clusterkit-base/src/",
    "clusterkit-raft/src/",
    "clusterkit-http/src/",
    "clusterkit-client/src/",
    "clusterkit-etcd/src/",
    "clusterkit/src/",
    "clusterkit-replica/src/",
    "clusterkit-sqlite/src/",
    "clusterkit-sim/src/",
];

/// The crates that a user can have as the only dependency on ClusterKit.
const COMPLETE: &[&str] = &[
    "clusterkit/src/",
    "clusterkit-client/src/",
    "clusterkit-replica/src/",
];

/// Our crates whose types the [`COMPLETE`] crates re-export.
const INNER: &[&str] = &[
    "clusterkit_core",
    "clusterkit_base",
    "clusterkit_raft",
    "clusterkit_http",
    "clusterkit_etcd",
];

/// Returns the names that a crate re-exports from its root and its public modules. A module stands
/// for its types. `read` returns the text of a file in the crate's `src`.
pub(super) fn reexported(read: impl Fn(&str) -> Option<String>) -> BTreeSet<String> {
    let items_of = |file: &str| Some(syn::parse_file(&read(file)?).ok()?.items);
    let mut items = items_of("lib.rs").unwrap_or_default();
    let mut names = BTreeMap::new();
    while let Some(item) = items.pop() {
        match item {
            Item::Use(import) if is_public(&import.vis) => {
                inner_names(&import.tree, "", &mut names)
            }
            Item::Mod(module) if is_public(&module.vis) => {
                let name = module.ident;
                let content = (module.content.map(|(_, inline)| inline))
                    .or_else(|| items_of(&format!("{name}.rs")))
                    .or_else(|| items_of(&format!("{name}/mod.rs")));
                items.extend(content.unwrap_or_default());
            }
            _ => {}
        }
    }
    let last = |path: String| path.rsplit("::").next().map(str::to_owned);
    names.into_values().filter_map(last).collect()
}

/// Adds the names that `tree` imports from [`INNER`] crates to `names`, each with its full path.
fn inner_names(tree: &UseTree, path: &str, names: &mut BTreeMap<String, String>) {
    let mut bind = |name: &Ident, alias: &Ident| {
        if !path.is_empty() {
            names.insert(alias.to_string(), format!("{path}::{name}"));
        }
    };
    match tree {
        UseTree::Path(inner) if path.is_empty() => {
            if INNER.iter().any(|name| inner.ident == name) {
                inner_names(&inner.tree, &inner.ident.to_string(), names);
            }
        }
        UseTree::Path(inner) => {
            inner_names(&inner.tree, &format!("{path}::{}", inner.ident), names)
        }
        UseTree::Group(group) => {
            for tree in &group.items {
                inner_names(tree, path, names);
            }
        }
        UseTree::Name(name) => bind(&name.ident, &name.ident),
        UseTree::Rename(name) => bind(&name.ident, &name.rename),
        UseTree::Glob(_) => {}
    }
}

/// Checks one file. `reexported` are the names that its crate re-exports.
pub(super) fn check(path: &str, content: &str, reexported: &BTreeSet<String>) -> Vec<Finding> {
    let library = LIBRARIES.iter().any(|library| path.starts_with(library));
    if !library || path.contains("/bin/") || path.ends_with("/main.rs") {
        return Vec::new();
    }
    match syn::parse_file(content) {
        Ok(file) => {
            let mut surface = Surface {
                path,
                reexported,
                findings: Vec::new(),
            };
            surface.items(&file.items, &Imports::default());
            let is_interop = INTEROP.iter().any(|end| path.ends_with(end));
            let may = |finding: &Finding| is_interop && finding.rule == "foreign";
            surface.findings.retain(|finding| !may(finding));
            surface.findings
        }
        Err(error) => vec![Finding::error(path, "parse", error.to_string())],
    }
}

/// Names in scope that come from a dependency, or look like one.
#[derive(Clone, Debug, Default)]
struct Imports {
    /// Names from `use`, each with its dependency.
    foreign: BTreeMap<String, String>,
    /// Our own modules. Some have the name of a dependency, like `mod http;`.
    ours: BTreeSet<String>,
    /// Names from [`INNER`] crates, each with its full path.
    inner: BTreeMap<String, String>,
}

impl Imports {
    fn is_foreign_crate(&self, name: &Ident) -> bool {
        FOREIGN.iter().any(|foreign| name == foreign) && !self.ours.contains(&name.to_string())
    }
}

struct Surface<'a> {
    path: &'a str,
    reexported: &'a BTreeSet<String>,
    findings: Vec<Finding>,
}

impl Surface<'_> {
    fn items(&mut self, items: &[Item], outer: &Imports) {
        let mut imports = outer.clone();
        let mut public = BTreeSet::new();
        for item in items {
            if let Item::Mod(module) = item {
                imports.ours.insert(module.ident.to_string());
            }
        }
        for item in items {
            match item {
                Item::Use(import) => {
                    collect_imports(&import.tree, None, &mut imports);
                    inner_names(&import.tree, "", &mut imports.inner);
                    if is_public(&import.vis) {
                        self.reexports(&import.tree, &imports);
                    }
                }
                Item::Struct(item) if is_public(&item.vis) => {
                    public.insert(item.ident.to_string());
                }
                Item::Enum(item) if is_public(&item.vis) => {
                    public.insert(item.ident.to_string());
                }
                _ => {}
            }
        }
        for item in items {
            self.item(item, &imports, &public);
        }
    }

    fn item(&mut self, item: &Item, imports: &Imports, public: &BTreeSet<String>) {
        let mut names = Names {
            surface: self,
            imports,
            owner: String::new(),
            is_hidden: false,
        };
        match item {
            Item::Fn(item) if is_public(&item.vis) => names.signature(&item.sig),
            Item::Struct(item) if is_public(&item.vis) => {
                names.owner = item.ident.to_string();
                names.visit_generics(&item.generics);
                names.fields(&item.fields, false);
            }
            Item::Enum(item) if is_public(&item.vis) => {
                names.owner = item.ident.to_string();
                for variant in &item.variants {
                    names.fields(&variant.fields, true);
                }
            }
            Item::Type(item) if is_public(&item.vis) => {
                names.owner = item.ident.to_string();
                names.visit_type(&item.ty);
            }
            Item::Const(item) if is_public(&item.vis) => {
                names.owner = item.ident.to_string();
                names.visit_type(&item.ty);
            }
            Item::Trait(item) if is_public(&item.vis) => {
                names.owner = item.ident.to_string();
                for bound in &item.supertraits {
                    names.visit_type_param_bound(bound);
                }
                for member in &item.items {
                    if let syn::TraitItem::Fn(method) = member {
                        names.signature(&method.sig);
                    }
                }
            }
            Item::Impl(item) => {
                let own = type_name(&item.self_ty);
                names.owner = own.clone().unwrap_or_default();
                if let Some((path, _)) = &item.trait_ {
                    if own.is_some_and(|own| public.contains(&own)) {
                        names.visit_path(path);
                    }
                    return;
                }
                for member in &item.items {
                    if let ImplItem::Fn(method) = member
                        && is_public(&method.vis)
                    {
                        names.is_hidden = is_hidden(&item.attrs) || is_hidden(&method.attrs);
                        names.signature(&method.sig);
                    }
                }
            }
            Item::Mod(item) if !is_of_tests(&item.attrs) => {
                if let Some((_, items)) = &item.content {
                    self.items(items, imports);
                }
            }
            _ => {}
        }
    }

    /// Reports the type at `path`, which the public item `owner` contains, unless it is
    /// re-exported.
    fn must_reexport(&mut self, name: &Ident, path: &str, owner: &str) {
        let is_complete = COMPLETE
            .iter()
            .any(|library| self.path.starts_with(library));
        let is_reexported = path.split("::").any(|part| self.reexported.contains(part));
        if is_complete && !is_reexported {
            let place = format!("{}:{}", self.path, name.span().start().line);
            let message = format!("`{owner}` needs `{path}`, which no public module re-exports");
            self.findings
                .push(Finding::error(place, "reexport", message));
        }
    }

    fn reexports(&mut self, tree: &UseTree, outer: &Imports) {
        let mut exported = Imports {
            foreign: BTreeMap::new(),
            ours: outer.ours.clone(),
            inner: BTreeMap::new(),
        };
        collect_imports(tree, None, &mut exported);
        for (name, root) in exported.foreign {
            let message = format!("re-exports `{name}` of {root}");
            self.findings
                .push(Finding::error(self.path, "foreign", message));
        }
    }
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn is_of_tests(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg")
            && attribute
                .parse_args::<Path>()
                .is_ok_and(|condition| condition.is_ident("test"))
    })
}

fn is_hidden(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("doc")
            && attribute
                .parse_args::<Path>()
                .is_ok_and(|argument| argument.is_ident("hidden"))
    })
}

fn type_name(ty: &syn::Type) -> Option<String> {
    match ty {
        syn::Type::Path(path) => path.path.segments.last().map(|last| last.ident.to_string()),
        _ => None,
    }
}

/// The origin of the names in a `use`.
#[derive(Clone, Copy)]
enum Root<'a> {
    Foreign(&'a str),
    Ours,
}

fn collect_imports(tree: &UseTree, root: Option<Root<'_>>, imports: &mut Imports) {
    match tree {
        UseTree::Path(path) => {
            let name = path.ident.to_string();
            let root = match root {
                Some(root) => root,
                None if imports.is_foreign_crate(&path.ident) => Root::Foreign(&name),
                None => Root::Ours, // or std's
            };
            collect_imports(&path.tree, Some(root), imports);
        }
        UseTree::Group(group) => {
            for tree in &group.items {
                collect_imports(tree, root, imports);
            }
        }
        UseTree::Name(name) => bind(&name.ident, &name.ident, root, imports),
        UseTree::Rename(name) => bind(&name.ident, &name.rename, root, imports),
        UseTree::Glob(_) => {}
    }
}

/// Records that `alias` refers to `name` from `root`.
fn bind(name: &Ident, alias: &Ident, root: Option<Root<'_>>, imports: &mut Imports) {
    let alias = alias.to_string();
    match root {
        Some(Root::Foreign(root)) => {
            imports.foreign.insert(alias, root.to_owned());
        }
        Some(Root::Ours) => {
            imports.ours.insert(alias);
        }
        None if imports.is_foreign_crate(name) => {
            imports.foreign.insert(alias, name.to_string());
        }
        None => {}
    }
}

/// Visits one public signature and reports every foreign name in it.
struct Names<'a, 'b> {
    surface: &'a mut Surface<'b>,
    imports: &'a Imports,
    owner: String,
    is_hidden: bool,
}

impl Names<'_, '_> {
    fn signature(&mut self, signature: &Signature) {
        let owner = self.owner.clone();
        let name = &signature.ident;
        self.owner = if owner.is_empty() {
            name.to_string()
        } else {
            format!("{owner}::{name}")
        };
        visit::visit_signature(self, signature);
        self.owner = owner;
    }

    fn fields(&mut self, fields: &Fields, all_public: bool) {
        for field in fields {
            if all_public || is_public(&field.vis) {
                self.visit_type(&field.ty);
            }
        }
    }
}

impl<'ast> Visit<'ast> for Names<'_, '_> {
    fn visit_path(&mut self, path: &'ast Path) {
        if let Some(first) = path.segments.first() {
            let name = first.ident.to_string();
            if !self.is_hidden
                && let Some(path) = self.imports.inner.get(&name)
            {
                self.surface.must_reexport(&first.ident, path, &self.owner);
            }
            let direct = path.segments.len() > 1 && self.imports.is_foreign_crate(&first.ident);
            let imported = self.imports.foreign.get(&name).cloned();
            let root = imported.or_else(|| direct.then_some(name));
            if let Some(root) = root {
                let line = first.ident.span().start().line;
                let place = format!("{}:{line}", self.surface.path);
                let message = format!("public signature of {} names `{root}`", self.owner);
                self.surface
                    .findings
                    .push(Finding::error(place, "foreign", message));
            }
        }
        visit::visit_path(self, path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(code: &str) -> Vec<String> {
        check("clusterkit-raft/src/a.rs", code, &BTreeSet::new())
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn a_public_function_names_no_foreign_type() {
        let found = findings("pub fn open(db: redb::Database) {}");
        assert_eq!(
            found,
            ["clusterkit-raft/src/a.rs:1: [foreign] public signature of open names `redb`"]
        );
        assert!(findings("pub(crate) fn open(db: redb::Database) {}").is_empty());
        assert!(
            findings("pub fn open() { redb::Database::open(); }").is_empty(),
            "function bodies may use it"
        );
    }

    #[test]
    fn an_import_does_not_hide_a_foreign_type() {
        assert_eq!(
            findings(
                "use hyper::{Request, body::Incoming as Body};\npub fn a(_: Request<Body>) {}"
            )
            .len(),
            2
        );
        assert!(findings("use std::io::Request;\npub fn a(_: Request) {}").is_empty());
        assert_eq!(findings("pub use openraft::Raft;").len(), 1);
        assert!(findings("pub use crate::redb::Raft;").is_empty());
    }

    #[test]
    fn our_modules_may_have_the_name_of_a_dependency() {
        assert!(
            findings("mod http; pub use http::Source; pub fn a(_: http::Source) {}").is_empty()
        );
        assert!(findings("use crate::http; pub fn a(_: http::Source) {}").is_empty());
        assert_eq!(
            findings("pub use http::Source; pub fn a(_: http::Source) {}").len(),
            2
        );
    }

    #[test]
    fn fields_variants_methods_and_traits_are_checked() {
        assert_eq!(
            findings("pub struct A { pub b: hyper::Uri, c: hyper::Uri }").len(),
            1
        );
        assert_eq!(findings("pub enum A { B(#[from] redb::Error) }").len(), 1);
        assert_eq!(
            findings(
                "impl A { pub fn b(&self) -> bincode::Config { todo!() } fn c(x: hyper::Uri) {} }"
            )
            .len(),
            1
        );
        assert_eq!(
            findings("pub trait A { fn b(&self) -> Vec<openraft::Vote>; }").len(),
            1
        );
        assert_eq!(findings("pub type A = Option<http::Uri>;").len(), 1);
        assert_eq!(
            findings("pub struct A; impl From<redb::Error> for A { }").len(),
            1
        );
        assert!(findings("pub(crate) struct A; impl From<redb::Error> for A { }").is_empty());
    }

    #[test]
    fn a_crate_for_users_reexports_the_types_of_its_signatures() {
        let lib = "pub use clusterkit_core::placement; pub mod a { pub use \
                   clusterkit_core::id::Epoch; } use clusterkit_core::id::NodeId; mod b { pub use \
                   clusterkit_core::id::NodeId; } pub mod c;";
        let reexported = reexported(|file| match file {
            "lib.rs" => Some(lib.to_owned()),
            "c/mod.rs" => Some("pub use clusterkit_core::id::PlanId;".to_owned()),
            _ => None,
        });
        let check = |code: &str| check("clusterkit/src/a.rs", code, &reexported).len();
        let imports = "use clusterkit_core::id::{Epoch, NodeId, PlanId}; use \
                       clusterkit_core::placement::Rows;";
        assert_eq!(
            check(&format!(
                "{imports} pub fn a(_: Epoch, _: Rows, _: PlanId) {{}}"
            )),
            0
        );
        assert_eq!(check(&format!("{imports} pub fn a(_: &[NodeId]) {{}}")), 1);
        assert_eq!(check(&format!("{imports} fn a(_: &[NodeId]) {{}}")), 0);
        let method = "impl A { pub fn a(_: NodeId) {} }";
        assert_eq!(check(&format!("{imports} {method}")), 1);
        assert_eq!(check(&format!("{imports} #[doc(hidden)] {method}")), 0);
    }

    #[test]
    fn tests_and_binaries_are_not_checked() {
        assert!(findings("#[cfg(test)] mod tests { pub fn a(_: redb::Error) {} }").is_empty());
        assert!(
            check(
                "xtask/src/main.rs",
                "pub fn a(_: anyhow::Error) {}",
                &BTreeSet::new()
            )
            .is_empty()
        );
    }
}
