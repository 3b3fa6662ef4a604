//! `clusterkit new`: writes the Cargo package of a replicated service.
//!
//! Its `main.rs` is `template.rs`, which is also the example `template` and a module of the tests. `source` says where
//! the package gets ClusterKit from.

mod source;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use clusterkit_http::input;

use crate::failure::{Answer, Failure};
use crate::output;
use source::Source;

const NAME_MAX_BYTES: usize = 64;

/// Cargo refuses a binary with the name of one of its directories. The others are the package's dependencies.
const RESERVED: [&str; 16] = [
    "build",
    "deps",
    "examples",
    "incremental",
    "axum",
    "serde",
    "tokio",
    "tracing-subscriber",
    "clusterkit",
    "clusterkit-client",
    "clusterkit-core",
    "clusterkit-etcd",
    "clusterkit-http",
    "clusterkit-raft",
    "clusterkit-replica",
    "clusterkit-tls",
];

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
}

pub(crate) fn run(args: NewArgs) -> Result<Answer, Failure> {
    let directory = &args.directory;
    let name = package_name(directory)?;
    if input::is_in_use(directory) {
        return Err(Failure::Refused(format!(
            "`{}` exists and is not an empty directory: choose another name",
            directory.display()
        )));
    }
    let source = match (args.git, args.path) {
        (Some(url), _) => Source::git(url)?,
        (None, Some(path)) => Source::clone_at(&path)?,
        (None, None) => Source::of_this_command()?,
    };
    let manifest = include_str!("manifest.toml")
        .replace("{name}", &name)
        .replace("{clusterkit}", &source.dependency("clusterkit"))
        .replace(
            "{clusterkit-replica}",
            &source.dependency("clusterkit-replica"),
        );
    let write = || {
        fs::create_dir_all(directory.join("src"))?;
        fs::write(directory.join("Cargo.toml"), manifest)?;
        fs::write(directory.join(".gitignore"), "/target\n/clusterkit-data\n")?;
        fs::write(directory.join("src/main.rs"), include_str!("template.rs"))
    };
    write().map_err(|error| {
        Failure::Refused(format!("cannot write `{}`: {error}", directory.display()))
    })?;
    output::say(output::escaped_lines(&format!(
        "Created {}, with ClusterKit from {source}. In that directory, run:\n  \
         cargo test\n  \
         cargo build && clusterkit dev -- target/debug/{name}\n  \
         curl -X PUT 127.0.0.1:28051/lists/shopping/milk\n  \
         curl 127.0.0.1:28052/lists/shopping",
        directory.display()
    )));
    Ok(Answer::Yes)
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
