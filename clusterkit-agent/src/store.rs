//! [`Label`]: for `--store`. The node recognises the application's data by a file beside it.

use std::io;
use std::path::Path;

use anyhow::Context;
use clusterkit::ProgramStore;
use clusterkit::disk::{Directory, OsDirectory};

const FILE: &str = "clusterkit.label";

pub(crate) struct Label(OsDirectory);

impl Label {
    pub(crate) fn new(path: &Path) -> anyhow::Result<Self> {
        let directory = OsDirectory::new(path);
        let made = directory.make();
        made.with_context(|| format!("--store is `{}`, must be a directory", path.display()))?;
        Ok(Self(directory))
    }
}

impl ProgramStore for Label {
    fn read_label(&self) -> io::Result<Option<String>> {
        let label = self.0.read(FILE)?;
        Ok(label.map(|it| String::from_utf8_lossy(&it).into_owned()))
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        self.0.publish(FILE, label.as_bytes())
    }
}
