//! Checks text files: no package may come from another registry than crates.io, and the
//! documentation may show only programs and commands that can run.
//!
//! `source` and `surface` also check the Rust files.

use serde_json::Value;

use super::finding::Finding;

/// The only registry that a lock file may contain.
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

pub(super) fn check(path: &str, content: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (number, line) in content.lines().enumerate() {
        let place = || format!("{path}:{}", number + 1);
        if path.ends_with("Cargo.lock")
            && let Some(source) = line.strip_prefix("source = ")
            && source.trim_matches('"') != REGISTRY
        {
            let message = format!("a package comes from {source} instead of crates.io");
            findings.push(Finding::error(place(), "registry", message));
        }
        if is_packaged(path) && is_doc_comment(line) && line.contains("docs/") {
            let message = "the package lacks `docs/`: cite a page of the manual by its title";
            findings.push(Finding::error(place(), "api-docs", message));
        }
        if path.ends_with(".cargo/config.toml") && replaces_registry(line) {
            let message = "must not replace or add a registry";
            findings.push(Finding::error(place(), "registry", message));
        }
    }
    findings
}

fn is_packaged(path: &str) -> bool {
    let mut folders = path.split('/');
    folders
        .next()
        .is_some_and(|name| name.starts_with("clusterkit"))
        && folders.next() == Some("src")
}

fn is_doc_comment(line: &str) -> bool {
    ["///", "//!"]
        .iter()
        .any(|start| line.trim_start().starts_with(start))
}

/// Checks the Rust programs on a page of the documentation. Tests run them as printed, so they must
/// be complete, and none may be skipped.
pub(super) fn check_programs(path: &str, content: &str) -> Vec<Finding> {
    let is_front_page = path.ends_with("/src/lib.rs");
    if !(is_front_page || path == "README.md" || path.starts_with("docs/")) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    let mut kind: Option<&str> = None;
    for (number, line) in content.lines().enumerate() {
        let line = match (is_front_page, line.strip_prefix("//!")) {
            (false, _) => line,
            (true, Some(text)) => text.trim_start(),
            (true, None) => break,
        };
        let mut refuse = |message: &str| {
            let place = format!("{path}:{}", number + 1);
            findings.push(Finding::error(place, "programs", message));
        };
        if let Some(opened) = line.strip_prefix("```") {
            kind = match kind {
                Some(_) => None,
                None => Some(opened),
            };
            let marks = ["ignore", "compile_fail", "should_panic"];
            if marks.iter().any(|mark| opened.contains(mark)) {
                refuse("no test runs this program of the documentation");
            }
            if !is_front_page && opened.contains("no_run") {
                refuse("`no_run` has no effect here: `printed.rs` runs every program of this page");
            }
        } else if let Some(kind) = kind
            && (kind.starts_with("rust") || (is_front_page && !kind.contains("text")))
            && (line == "#" || line.starts_with("# "))
        {
            refuse("a hidden line: the program would not run as printed");
        }
    }
    findings
}

fn replaces_registry(line: &str) -> bool {
    let line = line.trim();
    [
        "[source",
        "[registr",
        "replace-with",
        "index =",
        "registry =",
    ]
    .iter()
    .any(|start| line.starts_with(start))
}

/// Checks that every `cargo` command in the README or on a page of the documentation exists.
pub(super) fn check_commands(
    path: &str,
    content: &str,
    cli: &clap::Command,
    metadata: &Value,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (number, line) in content.lines().enumerate() {
        for (at, _) in line.match_indices("cargo ") {
            let shown = line[at..]
                .split(['`', '#', ';', '|', '&', ')'])
                .next()
                .unwrap_or_default();
            let words: Vec<&str> = shown.split_whitespace().skip(1).collect();
            if let Some(message) = check_command(&words, cli, metadata) {
                let place = format!("{path}:{}", number + 1);
                findings.push(Finding::error(place, "commands", message));
            }
        }
    }
    findings
}

fn check_command(words: &[&str], cli: &clap::Command, metadata: &Value) -> Option<String> {
    let (&first, rest) = words.split_first()?;
    if first == "xtask" {
        return check_xtask(rest, cli);
    }
    let packages = metadata["packages"].as_array()?;
    for pair in rest.windows(2) {
        let exists = match pair[0] {
            "-p" | "--package" => packages.iter().any(|package| package["name"] == pair[1]),
            "--bin" | "--example" => packages
                .iter()
                .flat_map(|package| package["targets"].as_array().into_iter().flatten())
                .any(|target| target["name"] == pair[1]),
            _ => true,
        };
        if !exists {
            return Some(format!(
                "`cargo {first} {} {}`: it does not exist",
                pair[0], pair[1]
            ));
        }
    }
    None
}

/// Checks the words after `cargo xtask`: tasks, subtasks and their options.
fn check_xtask(words: &[&str], cli: &clap::Command) -> Option<String> {
    let mut command = cli;
    let mut path = String::from("cargo xtask");
    for (at, word) in words.iter().enumerate() {
        if command
            .get_arguments()
            .any(clap::Arg::is_trailing_var_arg_set)
        {
            // Another program parses the remaining words, and that program's tests check them in
            // the manual.
            break;
        }
        if let Some(flag) = word.strip_prefix("--") {
            let flag = flag.split('=').next().unwrap_or(flag);
            let mut arguments = command.get_arguments();
            if flag != "help" && !arguments.any(|known| known.get_long() == Some(flag)) {
                return Some(format!("`{path}` has no option --{flag}"));
            }
        } else if let Some(task) = command.find_subcommand(word) {
            command = task;
            path = format!("{path} {word}");
        } else if at == 0 {
            return Some(format!("`{path} {word}` does not exist"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use clap::{Arg, Command};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_api_docs_cite_no_file_of_the_manual() {
        let comment = "    /// See `docs/install.md`.";
        assert_eq!(
            check("clusterkit-core/src/a.rs", comment)[0].rule,
            "api-docs"
        );
        assert_eq!(check("clusterkit-core/tests/it/a.rs", comment), []);
    }

    #[test]
    fn a_program_that_does_not_run_as_printed_is_refused() {
        let check = |path: &str, text: &str| check_programs(path, text).len();
        let page = "```rust\nfn main() {}\n```\n```sh\n# a comment\n```\n# A title\n";
        assert_eq!(check("README.md", page), 0);
        assert_eq!(check("README.md", "```rust\n# use a::B;\nB;\n```"), 1);
        assert_eq!(check("docs/a.md", "```rust,no_run\nfn main() {}\n```"), 1);
        assert_eq!(check("a/src/lib.rs", "//! ```\n//! # a();\n//! ```"), 1);
        assert_eq!(check("a/src/lib.rs", "//! ```ignore\n//! a\n//! ```"), 1);
        assert_eq!(
            check("a/src/lib.rs", "//! # Title\n\n/// ```\n/// # a();"),
            0
        );
    }

    #[test]
    fn packages_come_from_crates_io() {
        let lock = |source: &str| check("Cargo.lock", &format!("source = \"{source}\"")).len();
        assert_eq!(lock(REGISTRY), 0);
        assert_eq!(lock("registry+https://mirror.example/index"), 1);
        assert_eq!(lock("git+https://github.com/a/b#1234"), 1);
        assert_eq!(check(".cargo/config.toml", "[source.crates-io]").len(), 1);
        assert_eq!(check(".cargo/config.toml", "xtask = \"run\"").len(), 0);
    }

    #[test]
    fn readme_shows_only_commands_that_exist() {
        let cli = Command::new("cargo xtask")
            .subcommand(Command::new("demo").arg(Arg::new("keep").long("keep")))
            .subcommand(
                Command::new("bench")
                    .subcommand(Command::new("failover").arg(Arg::new("profile").long("profile"))),
            );
        let metadata = json!({"packages": [{"name": "kv-store", "targets": [{"name": "kv"}]}]});
        let check = |line: &str| check_commands("README.md", line, &cli, &metadata).len();
        assert_eq!(check("run `cargo xtask demo --keep` and look"), 0);
        assert_eq!(check("run `cargo xtask deploy`"), 1);
        assert_eq!(check("$ cargo xtask demo --fast"), 1);
        assert_eq!(check("cargo xtask bench failover --profile fast"), 0);
        assert_eq!(check("cargo xtask bench --profile fast"), 1);
        assert_eq!(check("cargo xtask bench failover --fast"), 1);
        assert_eq!(check("cargo run -p kv-store --bin kv"), 0);
        assert_eq!(check("cargo run -p kv-shop"), 1);
        assert_eq!(check("cargo run --bin kw"), 1);
    }
}
