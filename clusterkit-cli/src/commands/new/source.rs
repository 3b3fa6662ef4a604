//! [`Source`]: where a new package gets ClusterKit from.

use std::path::Path;
use std::{env, fmt, fs};

use serde_json::Value;

use crate::failure::Failure;

pub(super) enum Source {
    Git {
        url: String,
        rev: Option<String>,
    },
    /// The absolute path of a clone.
    Clone(String),
    /// crates.io, at the version of this command. Only a command that was installed from crates.io
    /// can be sure that the crate names there are ours.
    CratesIo,
}

impl Source {
    pub(super) fn git(url: String) -> Result<Self, Failure> {
        if !url.contains("://") || url.contains(char::is_control) {
            return Err(Failure::Usage(format!(
                "--git is `{url}`, must be a URL such as file:///path/to/clusterkit or \
                 ssh://git@host/clusterkit"
            )));
        }
        Ok(Self::Git { url, rev: None })
    }

    pub(super) fn clone_at(path: &Path) -> Result<Self, Failure> {
        let root = path.canonicalize().ok();
        let root = root.filter(|root| root.join("clusterkit-replica/Cargo.toml").is_file());
        match root.as_deref().and_then(Path::to_str) {
            Some(root) => Ok(Self::Clone(root.to_owned())),
            None => Err(Failure::Usage(format!(
                "--path is `{}`, must be a clone of ClusterKit: the directory that has \
                 `clusterkit-replica`",
                path.display()
            ))),
        }
    }

    /// Returns the source from which `cargo install` has fetched this command, or else the clone in
    /// which it was built.
    pub(super) fn of_this_command() -> Result<Self, Failure> {
        let built_in = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let found = Self::installed_from().or_else(|| Self::clone_at(&built_in).ok());
        found.ok_or_else(|| {
            Failure::Usage(String::from(
                "cannot find the source of ClusterKit: name its repository with --git URL, or a \
                 clone with --path DIR",
            ))
        })
    }

    /// Finds the source in Cargo's record of installed packages, which is beside the directory
    /// `bin`. Cargo's own checkout of the source would not do, because it is only a cache.
    fn installed_from() -> Option<Self> {
        let record = env::current_exe()
            .ok()?
            .parent()?
            .with_file_name(".crates.toml");
        let record = fs::read_to_string(record).ok()?;
        // "clusterkit-cli 0.1.3 (git+file:///clusterkit?branch=main#0a1b2c)" = ["clusterkit"]
        let line = record
            .lines()
            .find(|line| line.starts_with("\"clusterkit-cli "))?;
        if line.contains(" (registry+") && line.contains("/rust-lang/crates.io-index)") {
            return Some(Self::CratesIo);
        }
        let (_, id) = line.split_once(" (git+")?;
        let (url, rev) = id.split_once(")\"")?.0.rsplit_once('#')?;
        Some(Self::Git {
            url: url.split('?').next()?.to_owned(),
            rev: Some(rev.to_owned()),
        })
    }

    /// Returns the keys with which a manifest depends on our crate `name`.
    pub(super) fn dependency(&self, name: &str) -> String {
        // A JSON string is a TOML string.
        let quoted = |text: &str| Value::from(text).to_string();
        match self {
            Self::Git { url, rev: None } => format!("git = {}", quoted(url)),
            Self::Git {
                url,
                rev: Some(rev),
            } => format!("git = {}, rev = {}", quoted(url), quoted(rev)),
            Self::Clone(root) => {
                let path = Path::new(root).join(name);
                format!("path = {}", quoted(&path.to_string_lossy()))
            }
            Self::CratesIo => format!("version = {}", quoted(env!("CARGO_PKG_VERSION"))),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Git { url: place, .. } | Self::Clone(place) => f.write_str(place),
            Self::CratesIo => f.write_str("crates.io"),
        }
    }
}
