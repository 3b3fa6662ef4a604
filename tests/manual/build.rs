//! Extracts the Rust programs from the documentation, so that `tests/it/printed.rs` can run them as
//! printed: all programs in `README.md` and `docs/`, and those on the front pages of the crates
//! that are marked `no_run`.
//!
//! The documentation tests run all other programs on the front pages.
//!
//! `cargo xtask compat` sets `RELEASED_MANUAL` to a folder with the pages and the templates of the
//! previous release. Their programs then replace the current ones.

use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// How a file holds its programs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Page,
    /// The documentation at the top of a crate's `lib.rs`.
    FrontPage,
    /// The whole file is one program, with its tests.
    Template,
}

fn main() -> Result<(), Box<dyn Error>> {
    let home = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?);
    let workspace = home.ancestors().nth(2);
    let workspace = workspace.ok_or("the crate is in a workspace")?;
    println!("cargo::rerun-if-env-changed=RELEASED_MANUAL");
    let released = env::var_os("RELEASED_MANUAL").map(PathBuf::from);
    let root = released.as_deref().unwrap_or(workspace);
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut code = String::new();
    let mut table = String::new();
    for (path, form) in pages(root)? {
        println!("cargo::rerun-if-changed={}", path.display());
        let name = path.strip_prefix(root)?.display().to_string();
        let text = fs::read_to_string(&path)?;
        for (line, program) in programs(&text, form) {
            if name == "README.md" && table.is_empty() {
                fs::write(out.join("readme.rs"), &program)?;
            }
            let module = format!("program_{}", table.lines().count());
            let kind = match &program {
                program if program.contains("run_until_signal") => "Service",
                program if program.contains("clusterkit_client") => "Client",
                _ => "Node",
            };
            writeln!(table, "({name:?}, {line}, Kind::{kind}, {module}::run),")?;
            writeln!(
                code,
                "#[allow(clippy::all, clippy::print_stdout, reason = \"printed in {name}\")]\nmod \
                 {module} {{\n{program}\npub(super) fn run() -> std::process::ExitCode \
                 {{\nstd::process::Termination::report(main())\n}}\n}}"
            )?;
        }
    }
    let count = table.lines().count();
    let table = format!("const PROGRAMS: [Program; {count}] = [{table}];\n");
    Ok(fs::write(out.join("printed.rs"), table + &code)?)
}

/// Returns every file of the documentation that may have programs.
fn pages(root: &Path) -> Result<Vec<(PathBuf, Form)>, Box<dyn Error>> {
    let mut pages = vec![(root.join("README.md"), Form::Page)];
    println!("cargo::rerun-if-changed={}", root.join("docs").display());
    let mut folders = vec![root.join("docs")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push((path, Form::Page));
            }
        }
    }
    for member in fs::read_dir(root)? {
        pages.push((member?.path().join("src/lib.rs"), Form::FrontPage));
    }
    for template in fs::read_dir(root.join("templates")).into_iter().flatten() {
        pages.push((template?.path(), Form::Template));
    }
    pages.retain(|(path, _)| path.is_file());
    pages.sort();
    Ok(pages)
}

/// Returns the programs of a page, each with the line where it begins.
fn programs(page: &str, form: Form) -> Vec<(usize, String)> {
    if form == Form::Template {
        return vec![(1, page.to_owned())];
    }
    let is_front_page = form == Form::FrontPage;
    let mut found = Vec::new();
    let mut program: Option<(usize, String)> = None;
    for (at, line) in page.lines().enumerate() {
        let line = match (is_front_page, line.strip_prefix("//!")) {
            (false, _) => line,
            (true, Some(text)) => text.trim_prefix(' '),
            (true, None) => break,
        };
        match (line.strip_prefix("```"), &mut program) {
            (Some(_), open @ Some(_)) => found.extend(open.take().filter(|(line, _)| *line > 0)),
            (Some(kind), None) => {
                let is_ours = if is_front_page {
                    kind.contains("no_run")
                } else {
                    kind.starts_with("rust")
                };
                // Line 0 marks a block that is not extracted.
                program = Some((if is_ours { at + 2 } else { 0 }, String::new()));
            }
            (None, Some((_, text))) => {
                text.push_str(line);
                text.push('\n');
            }
            (None, None) => {}
        }
    }
    found
}
