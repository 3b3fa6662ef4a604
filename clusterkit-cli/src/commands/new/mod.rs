//! `clusterkit new`: writes the Cargo package of a replicated service, or a Python project with the
//! files in `python`.
//!
//! The package's `main.rs` is `template.rs`, which is also the example `template` and a module of
//! the tests. `sqlite.rs` plays the same role for `--sqlite`. The module `source` decides where the
//! package gets ClusterKit from.

mod source;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use clusterkit_base::input;

use crate::failure::{Answer, Failure};
use crate::output;
use source::Source;

const NAME_MAX_BYTES: usize = 64;

/// The names that a package must not have. Cargo refuses a binary that is named like one of its
/// build directories, and the remaining names are the package's dependencies.
const RESERVED: [&str; 18] = [
    "build",
    "deps",
    "examples",
    "incremental",
    "axum",
    "serde",
    "tokio",
    "tracing-subscriber",
    "clusterkit",
    "clusterkit-base",
    "clusterkit-client",
    "clusterkit-core",
    "clusterkit-etcd",
    "clusterkit-http",
    "clusterkit-raft",
    "clusterkit-replica",
    "clusterkit-sqlite",
    "clusterkit-tls",
];

/// A Rust service.
struct Template {
    /// The ClusterKit crates that the service depends on.
    crates: &'static [&'static str],
    source: &'static str,
    /// The arguments of `curl` for a first write and a first read.
    requests: [&'static str; 2],
}

const IN_MEMORY: Template = Template {
    crates: &["clusterkit", "clusterkit-replica"],
    source: include_str!("template.rs"),
    requests: [
        r#"-d '{"list":"shopping","item":"milk"}' 127.0.0.1:28001/v1/calls/add"#,
        r#"-d '{"list":"shopping"}' 127.0.0.1:28002/v1/calls/show"#,
    ],
};

const SQLITE: Template = Template {
    crates: &["clusterkit", "clusterkit-replica", "clusterkit-sqlite"],
    source: include_str!("sqlite.rs"),
    requests: [
        r#"-d '{"key":"user:1","value":"Ada"}' 127.0.0.1:28001/v1/calls/put"#,
        r#"-d '{"key":"user:1"}' 127.0.0.1:28002/v1/calls/get"#,
    ],
};

#[derive(Debug, Args)]
pub(crate) struct NewArgs {
    /// A new or empty directory. Its name is that of the package.
    #[arg(value_name = "NAME", value_parser = input::path)]
    directory: PathBuf,
    /// Depend on ClusterKit at this git URL. Default: where this command was installed from.
    #[arg(long, value_name = "URL", value_parser = crate::args::normalize::name())]
    git: Option<String>,
    /// Depend on this clone of ClusterKit.
    #[arg(long, value_name = "DIR", value_parser = input::path, conflicts_with = "git")]
    path: Option<PathBuf>,
    /// Write a FastAPI application with durable objects, which needs no Rust.
    #[arg(long, conflicts_with_all = ["git", "path"])]
    python: bool,
    /// Keep the data in SQLite, with one file for each partition.
    #[arg(long, conflicts_with = "python")]
    sqlite: bool,
}

pub(crate) fn run(args: NewArgs) -> Result<Answer, Failure> {
    let directory = &args.directory;
    let name = package_name(directory)?;
    let is_empty = directory
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_none());
    if directory.exists() && !is_empty {
        return Err(Failure::Refused(format!(
            "`{}` exists and is not an empty directory: choose another name",
            directory.display()
        )));
    }
    if args.python {
        return create_python(directory);
    }
    let source = match (args.git, args.path) {
        (Some(url), _) => Source::git(url)?,
        (None, Some(path)) => Source::clone_at(&path)?,
        (None, None) => Source::of_this_command()?,
    };
    let template = if args.sqlite { SQLITE } else { IN_MEMORY };
    let line = |name: &&str| format!("{name} = {{ {} }}", source.dependency(name));
    let dependencies = Vec::from_iter(template.crates.iter().map(line));
    let manifest = include_str!("manifest.toml")
        .replace("{name}", &name)
        .replace("{rust}", env!("CARGO_PKG_RUST_VERSION"))
        .replace("{replica}", &source.dependency("clusterkit-replica"))
        .replace("{dependencies}", &dependencies.join("\n"));
    write(
        directory,
        &[
            ("Cargo.toml", &manifest),
            ("src/main.rs", template.source),
            (".gitignore", "/target\n/clusterkit-data\n"),
        ],
    )?;
    let [put, get] = template.requests;
    output::say(output::escaped_lines(&format!(
        "Created {}, with ClusterKit from {source}. In that directory, run:\n  cargo test\n  \
         cargo build && clusterkit dev -- target/debug/{name}\n  curl {put}\n  curl {get}",
        directory.display()
    )));
    Ok(Answer::Yes)
}

fn create_python(directory: &Path) -> Result<Answer, Failure> {
    write(
        directory,
        &[
            ("app.py", include_str!("python/app.py")),
            ("test_app.py", include_str!("python/test_app.py")),
            ("requirements.txt", include_str!("python/requirements.txt")),
            (".gitignore", "__pycache__/\n/clusterkit-data\n"),
        ],
    )?;
    let directory = directory.display().to_string();
    let quoted = directory.replace('\'', r"'\''");
    output::say(output::escaped_lines(&format!(
        "Created {directory}. This command runs it on three nodes:\n  cd '{quoted}' && pip \
         install -qr requirements.txt && clusterkit dev --keep clusterkit-data -- \
         clusterkit-agent --state --key segment:1 --hooks /clusterkit -- python app.py\nThen, in \
         another terminal in that directory:\n  curl -X POST \
         127.0.0.1:28051/rooms/lobby/moves/ann\n  curl 127.0.0.1:28052/rooms/lobby\n  pytest"
    )));
    Ok(Answer::Yes)
}

fn write(directory: &Path, files: &[(&str, &str)]) -> Result<(), Failure> {
    let written = files.iter().try_for_each(|(name, text)| {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap_or(directory))?;
        fs::write(path, text)
    });
    written.map_err(|error| {
        Failure::Refused(format!("cannot write `{}`: {error}", directory.display()))
    })
}

fn package_name(directory: &Path) -> Result<String, Failure> {
    // `.` stands for the name of the current directory.
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    let name = absolute.file_name().unwrap_or(directory.as_os_str());
    let name = name.to_string_lossy();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let limit = if !name.starts_with(|c: char| c.is_ascii_alphabetic()) {
        String::from("begin with an ASCII letter")
    } else if !name.chars().all(is_allowed) {
        String::from("have only ASCII letters, digits, `-` and `_`")
    } else if name.len() > NAME_MAX_BYTES {
        format!("have at most {NAME_MAX_BYTES} characters")
    } else if RESERVED.contains(&&*name.replace('_', "-")) {
        String::from("differ from Cargo's directories and from the package's dependencies")
    } else {
        return Ok(name.into_owned());
    };
    Err(Failure::Usage(format!("NAME is `{name}`, must {limit}")))
}
