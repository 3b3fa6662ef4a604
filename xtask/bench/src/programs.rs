//! [`Programs`]: the binaries that the report measures, built in release mode or taken from a
//! directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use xtask::harness::{
    FORMAT_1_RELEASE, ProgramArgs, build_example, build_hiqlite, build_released_kv, build_small,
};

use super::row::{Missing, Outcome};

/// The last release whose store `OnDisk` had no write buffer: 0.1.4.
const UNBUFFERED_RELEASE: &str = "56d6c244";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Program {
    Kv,
    Resp,
    Hooks,
    /// The example `embed`, optimised for size.
    Embed,
    Measure,
    MeasureCalls,
    /// The service of `clusterkit new --sqlite`.
    Sqlite,
    MeasureHiqlite,
    Cli,
    Agent,
    /// `kv` of the first release.
    FirstKv,
    /// `kv` of 0.1.4, whose `OnDisk` has no write buffer.
    UnbufferedKv,
}

impl Program {
    const fn name(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::Resp => "resp",
            Self::Hooks => "hooks",
            Self::Embed => "embed",
            Self::Measure => "measure",
            Self::MeasureCalls => "measure-calls",
            Self::Sqlite => "sqlite",
            Self::MeasureHiqlite => "measure-hiqlite",
            Self::Cli => "clusterkit",
            Self::Agent => "clusterkit-agent",
            Self::FirstKv => "kv-f3c2f78",
            Self::UnbufferedKv => "kv-56d6c244",
        }
    }

    fn build(self) -> Outcome<PathBuf> {
        Ok(match self {
            Self::FirstKv => build_released_kv(FORMAT_1_RELEASE)?,
            Self::UnbufferedKv => build_released_kv(UNBUFFERED_RELEASE)?,
            Self::Embed => build_small(self.name())?,
            Self::Sqlite => build_example(self.name(), &["--release"])?,
            Self::MeasureHiqlite => build_hiqlite(self.name())?,
            _ => ProgramArgs::of(true, None).prepare_program(self.name())?,
        })
    }

    fn find(self, directory: &Path) -> Outcome<PathBuf> {
        let path = directory.join(self.name());
        if path.is_file() {
            Ok(path)
        } else {
            Err(Missing::Skipped(format!("{} is missing", path.display())))
        }
    }
}

pub(crate) struct Programs(BTreeMap<Program, Outcome<PathBuf>>);

impl Programs {
    /// Finds the `needed` programs in `directory`, or builds them if no directory is given.
    pub(crate) fn prepare(
        needed: BTreeSet<Program>,
        directory: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let directory = directory.map(std::path::absolute).transpose()?;
        if let Some(directory) = &directory {
            let shown = directory.display();
            ensure!(
                directory.is_dir(),
                "--programs is `{shown}`, must be a directory"
            );
        }
        let prepare = |program: Program| match &directory {
            Some(directory) => (program, program.find(directory)),
            None => (program, program.build()),
        };
        Ok(Self(needed.into_iter().map(prepare).collect()))
    }

    /// Returns the path of a program that the section has listed.
    pub(crate) fn path(&self, program: Program) -> Outcome<&Path> {
        Ok(self.0[&program].as_ref()?)
    }
}
