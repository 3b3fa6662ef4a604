//! The listing of the public interface: one item per line, sorted. Lines may only be added.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, bail};

const HEADER: &str = "\
# The public interface. `cargo xtask compat` adds new items, and fails if a line is no longer true.
# Delete a line by hand only if no release has had it.
";

pub(super) fn read(path: &Path) -> anyhow::Result<BTreeSet<String>> {
    let text = std::fs::read_to_string(path);
    let text = text.with_context(|| format!("cannot read {}", path.display()))?;
    let listed = text.lines().filter(|line| !line.starts_with("# "));
    Ok(listed.map(str::to_owned).collect())
}

/// Adds the new items of `current` to the listing at `path`. Fails, and leaves the file as it is, if
/// `current` lacks an item that is listed or `released`.
pub(super) fn update(
    path: &Path,
    released: &BTreeSet<String>,
    current: &BTreeSet<String>,
) -> anyhow::Result<()> {
    let listed = read(path)?;
    let lines = |sign: char, of: &BTreeSet<String>, without: &BTreeSet<String>| -> String {
        let items = of.difference(without);
        items.map(|item| format!("{sign} {item}\n")).collect()
    };
    let removed = lines('-', &(&listed | released), current);
    let added = lines('+', current, &listed);
    if !removed.is_empty() {
        bail!(
            "items of {} were removed, changed or marked as unstable; keep them, deprecated if need be:\n{removed}{added}",
            path.display()
        );
    }
    if !added.is_empty() {
        let items: String = current.iter().map(|item| format!("{item}\n")).collect();
        std::fs::write(path, format!("{HEADER}{items}"))
            .with_context(|| format!("cannot write {}", path.display()))?;
        println!("{added}added to {}: commit it", path.display());
    }
    println!("compat: {} items, none removed or changed", current.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_item_is_missed_even_if_its_line_was_deleted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let released = BTreeSet::from(["pub fn a()".to_owned()]);
        let error = update(file.path(), &released, &BTreeSet::new()).unwrap_err();
        assert!(error.to_string().ends_with("\n- pub fn a()\n"), "{error}");
    }

    #[test]
    fn an_addition_is_recorded_and_its_removal_then_fails() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let update = |items: &[&str]| {
            let items = items.iter().map(|item| (*item).to_owned());
            update(file.path(), &BTreeSet::new(), &items.collect())
        };
        update(&["pub fn a(u32)"]).unwrap();
        update(&["pub fn a(u32)", "#[non_exhaustive] pub enum B"]).unwrap();
        let listed = std::fs::read_to_string(file.path()).unwrap();

        let removed = update(&["pub fn a(u32)"]).unwrap_err().to_string();
        assert!(
            removed.ends_with("\n- #[non_exhaustive] pub enum B\n"),
            "{removed}"
        );
        let changed = update(&["pub fn a(u64)", "#[non_exhaustive] pub enum B"]);
        let changed = changed.unwrap_err().to_string();
        assert!(
            changed.ends_with("- pub fn a(u32)\n+ pub fn a(u64)\n"),
            "{changed}"
        );
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), listed);
    }
}
