//! Reads and writes sets of text files.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use xtask::workspace::walk;

/// The texts of files, by their paths.
pub(super) type Files = BTreeMap<String, String>;

/// Reads the files below `folder` whose relative paths are `wanted`. There must be some.
pub(super) fn read(folder: &Path, wanted: impl Fn(&str) -> bool) -> anyhow::Result<Files> {
    let mut files = Files::new();
    for path in walk(folder)?.into_iter().filter(|path| wanted(path)) {
        let text = fs::read_to_string(folder.join(&path));
        let text = text.with_context(|| format!("cannot read {path} in {}", folder.display()))?;
        files.insert(path, text);
    }
    ensure!(
        !files.is_empty(),
        "no file to check in {}",
        folder.display()
    );
    Ok(files)
}

/// Makes `files` the only files in `folder`. Unchanged files are not rewritten, because cargo would
/// compile them again.
pub(super) fn mirror(folder: &Path, files: &Files) -> anyhow::Result<()> {
    for (path, text) in files {
        let path = folder.join(path);
        if !fs::read_to_string(&path).is_ok_and(|present| present == *text) {
            fs::create_dir_all(path.parent().unwrap_or(folder))?;
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    for path in walk(folder)? {
        if !files.contains_key(&path) {
            fs::remove_file(folder.join(path))?;
        }
    }
    Ok(())
}
