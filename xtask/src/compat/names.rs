//! The variables, flags, routes and metrics that a source tree defines.
//!
//! The same patterns read the previous release and this build, so the names of other tools in the
//! manual are ignored. If the source defines names in a form that the patterns do not know, those
//! names count as gone. Extend the patterns in that case.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;

use super::flags;
use super::source::{OPENAPI_WRITER, Source, string};
use super::steps::{HEADING, UpgradeSteps};

const AGENT: &str = "clusterkit-agent";

/// The crates that read variables, serve routes or export metrics.
const CRATES: [&str; 6] = [
    "clusterkit",
    AGENT,
    "clusterkit-cli",
    "clusterkit-examples",
    "clusterkit-http",
    "clusterkit-replica",
];

/// The programs with flags of their own. Each entry has the program's name, its crate, and the path
/// prefix of the files that define its arguments.
const PROGRAMS: [(&str, &str, &str); 3] = [
    ("clusterkit", "clusterkit-cli", ""),
    (AGENT, AGENT, ""),
    ("kv", "clusterkit-examples", "bin/kv"),
];

/// The files that list the endpoints of a node, in this build and in the previous release. Other
/// crates use axum's `route`.
const ENDPOINT_TABLES: [&str; 4] = [
    "endpoints/endpoint.rs",
    OPENAPI_WRITER,
    "routes/endpoint.rs",
    "routes/openapi.rs",
];

/// The suffixes that the exposition format adds to the name that a metric has in the source.
const METRIC_SUFFIXES: [&str; 4] = ["_total", "_seconds", "_bytes", "_info"];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    kind: Kind,
    /// The name as an upgrade step must write it.
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// An environment variable and its crate. The crate matters because one program may set a
    /// variable that another program has stopped reading.
    Variable(&'static str),
    /// A flag or a subcommand.
    Flag,
    Route,
    Metric,
}

impl Name {
    /// Returns whether `page` shows this name. For a flag, the page need not show the command too.
    pub(super) fn is_shown_in(&self, page: &str) -> bool {
        let name = self.text.rsplit(' ').next().unwrap_or_default();
        // The manual writes path parameters in many ways, so only the text before the first
        // parameter is compared.
        let name = name.split('{').next().unwrap_or_default();
        let is_word = |letter: char| letter.is_alphanumeric() || "_-".contains(letter);
        page.match_indices(name).any(|(start, _)| {
            let before = &page[..start];
            let after = &page[start + name.len()..];
            (name.starts_with('/') || !before.ends_with(is_word))
                && (name.ends_with('/') || !after.starts_with(is_word))
        })
    }
}

/// Fails if `present` lacks a `promised` name that no upgrade step excuses.
pub(super) fn check(
    promised: &BTreeSet<Name>,
    present: &BTreeSet<Name>,
    steps: &UpgradeSteps,
) -> anyhow::Result<()> {
    let gone = promised.difference(present);
    let gone = gone.filter(|name| !steps.excuses(&name.text));
    let gone = BTreeSet::from_iter(gone.map(|name| format!("\n  `{}`", name.text)));
    ensure!(
        gone.is_empty(),
        "this build lacks what the manual of the previous release shows:{}\nIf that is \
         deliberate, begin a bullet under `{HEADING}` in CHANGELOG.md with each name",
        String::from_iter(gone)
    );
    Ok(())
}

/// Returns the names that the workspace in `root` defines.
pub(super) fn defined(root: &Path) -> anyhow::Result<BTreeSet<Name>> {
    let mut names = BTreeSet::new();
    for package in CRATES {
        let sources = Source::of_crate(&root.join(package))?;
        for source in &sources {
            names.extend(in_source(package, source)?);
        }
        for (program, _, files) in PROGRAMS.iter().filter(|program| program.1 == package) {
            let sources = sources.iter().filter(|file| file.path.starts_with(files));
            let kind = Kind::Flag;
            let flags = flags::list(program, sources)?.into_iter();
            names.extend(flags.map(|text| Name { kind, text }));
        }
    }
    Ok(names)
}

/// Returns the variables, routes and metrics among the strings of `source`.
fn in_source(package: &'static str, source: &Source) -> anyhow::Result<Vec<Name>> {
    let tokens = source.tokens()?;
    let tokens = Vec::from_iter(tokens.iter().map(String::as_str));
    let mut names = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let Some(text) = string(token) else { continue };
        let before = &tokens[..at];
        let after = &tokens[at + 1..];
        let mut add = |kind, text: String| names.push(Name { kind, text });
        if is_variable(text, before, after) {
            add(Kind::Variable(package), text.to_owned());
        }
        let is_endpoint = ENDPOINT_TABLES.contains(&&*source.path) && !text.ends_with('/');
        if text.starts_with('/') && (is_endpoint || before.ends_with(&["route", "("])) {
            // The agent's local API has some paths that a node has too.
            let server = if package == AGENT {
                "clusterkit-agent "
            } else {
                ""
            };
            add(Kind::Route, format!("{server}{text}"));
        }
        if is_metric(text, after) {
            for suffix in [""].iter().chain(&METRIC_SUFFIXES) {
                add(Kind::Metric, format!("clusterkit_{text}{suffix}"));
            }
        }
    }
    Ok(names)
}

/// A variable has our prefix, is given to `env`, begins a row of the node's table, or is in a list
/// of variables.
fn is_variable(text: &str, before: &[&str], after: &[&str]) -> bool {
    let is_name = |letter: char| letter.is_ascii_uppercase() || letter == '_';
    let is_list_part = |token: &&&str| **token == "," || string(token).is_some();
    let list_length = before.iter().rev().take_while(is_list_part).count();
    text.len() > 1
        && text.chars().all(is_name)
        && (text.starts_with("CLUSTERKIT_")
            || matches!(before, [.., "env", "=" | "("])
            || matches!(after, [form, help, ..] if string(form).is_some() && string(help).is_some())
            || before[..before.len() - list_length].ends_with(&["]", "=", "["]))
}

/// The name of a metric is followed by its help text.
fn is_metric(text: &str, after: &[&str]) -> bool {
    let is_name =
        |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_';
    let is_help = |token: &str| {
        let is_sentence = |text: &str| text.contains(' ') && !text.starts_with(char::is_lowercase);
        token == "help" || string(token).is_some_and(is_sentence)
    };
    text.chars().all(is_name) && matches!(after, [",", help, ..] if is_help(help))
}

#[cfg(test)]
mod tests {
    use xtask::workspace::root;

    use super::*;

    fn names(package: &'static str, text: &str) -> BTreeSet<Name> {
        let source = Source {
            path: String::from("lib.rs"),
            text: text.to_owned(),
        };
        BTreeSet::from_iter(in_source(package, &source).unwrap())
    }

    #[test]
    fn a_name_that_is_gone_fails_until_a_step_names_it() {
        let old =
            r#"fn a() { env("ZONE"); app.route("/a", get(a)); Counters::new("b", "All of them") }"#;
        let manual = "`ZONE`, `GET /a` and `clusterkit_b_total`, but not `clusterkit_b_bytes_max`";
        let mut promised = names(AGENT, old);
        promised.retain(|name| name.is_shown_in(manual));
        let check = |new: &str, bullets: &str| {
            let steps =
                UpgradeSteps::parse(&format!("## 2 (unreleased)\n{HEADING}\n{bullets}"), "2");
            check(&promised, &names(AGENT, new), &steps).map_err(|error| error.to_string())
        };
        assert_eq!(check(old, ""), Ok(()));
        let only_tested = format!("///CLUSTERKIT_A\n#[cfg(test)] mod tests {{ {old} }}");
        let error =
            check(&only_tested, "- `ZONE` is gone, like `clusterkit_b_total`.").unwrap_err();
        let gone = ":\n  `clusterkit-agent /a`\n  `clusterkit_b_total`\nIf";
        assert!(error.contains(gone), "{error}");
        let all = "- `ZONE`, `clusterkit-agent /a` and `clusterkit_b_total` are gone.";
        assert_eq!(check("", all), Ok(()));
    }

    #[test]
    fn a_variable_that_only_another_crate_names_is_gone() {
        let source = r#"const A: &str = "CLUSTERKIT_A";"#;
        let old = names("clusterkit", source);
        let new = names(AGENT, source);
        assert!(check(&old, &new, &UpgradeSteps::default()).is_err());
    }

    /// A name that the patterns miss could disappear unnoticed after the next release.
    #[test]
    fn the_patterns_find_every_variable_metric_and_route_of_the_reference() {
        let root = root().unwrap();
        let defined = defined(&root).unwrap();
        let defined = BTreeSet::from_iter(defined.iter().map(|name| name.text.as_str()));
        let page = |path: &str| std::fs::read_to_string(root.join("docs").join(path)).unwrap();
        let tables = page("reference/options.md") + &page("guides/operations/monitoring.md");
        let cells = tables
            .lines()
            .filter_map(|row| row.strip_prefix('|')?.split('|').next());
        let spans = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
        let mut shown = Vec::from_iter(spans.filter_map(|span| span.split('{').next()));
        shown
            .retain(|name| name.starts_with("clusterkit_") || name.starts_with(char::is_uppercase));
        let openapi: serde_json::Value = serde_json::from_str(&page("openapi.json")).unwrap();
        shown.extend(
            openapi["paths"]
                .as_object()
                .unwrap()
                .keys()
                .map(String::as_str),
        );
        assert!(shown.len() > 200, "{shown:?}");
        shown.retain(|name| !defined.contains(name));
        assert_eq!(shown, [""; 0]);
    }
}
