//! [`Label`]: for `--store`. The node recognises the application's data by a file beside it.

use std::io;
use std::path::Path;

use anyhow::Context;
use clusterkit::disk::{Directory, DirectoryLock, OsDirectory};
use clusterkit::options::ProgramStore;

const FILE: &str = "clusterkit.label";
const LOCK_FILE: &str = "clusterkit.label.lock";

pub(crate) struct Label {
    directory: OsDirectory,
    _lock: Box<dyn DirectoryLock>,
}

impl Label {
    pub(crate) fn new(path: &Path) -> anyhow::Result<Self> {
        let directory = OsDirectory::new(path);
        let path = path.display();
        let lock = directory.make().and_then(|()| directory.lock(LOCK_FILE));
        let lock =
            lock.with_context(|| format!("--store is `{path}`, must be a writable directory"))?;
        let lock =
            lock.with_context(|| format!("--store is `{path}`, which another agent uses"))?;
        if directory.read(FILE).is_ok_and(|label| label.is_none()) {
            tracing::info!(
                "--store {path} has no label yet, so none of its data counts as in sync"
            );
        }
        Ok(Self {
            directory,
            _lock: lock,
        })
    }
}

impl ProgramStore for Label {
    fn read_label(&self) -> io::Result<Option<String>> {
        let label = self.directory.read(FILE)?;
        Ok(label.map(String::from_utf8_lossy_owned))
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        self.directory.publish(FILE, label.as_bytes())
    }
}
