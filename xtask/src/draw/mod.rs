//! `cargo xtask draw`: draws the pictures of `docs/reference/hashing.md` from real plans of the
//! solver.
//!
//! Every number in a picture comes from a plan that is computed here and checked by
//! `placement::verify`. `--check` writes nothing and fails if a picture is out of date. `svg` turns
//! shapes into text.

mod scenes;
mod svg;

use std::path::Path;

use anyhow::{Context, bail};
use clap::Args;
use xtask::workspace::root;

/// Directory of the pictures.
const DIRECTORY: &str = "docs/img";

/// Options of `cargo xtask draw`.
#[derive(Args)]
pub(crate) struct DrawArgs {
    /// Write nothing, and fail if a picture is out of date.
    #[arg(long)]
    check: bool,
}

/// Draws every picture, or checks the existing ones.
pub(crate) fn run(args: &DrawArgs) -> anyhow::Result<()> {
    let directory = root()?.join(DIRECTORY);
    if args.check {
        let stale = stale(&directory)?;
        if !stale.is_empty() {
            bail!(
                "out of date: {}; update with: cargo xtask draw",
                stale.join(", ")
            );
        }
        println!("{DIRECTORY}: every picture is up to date");
        return Ok(());
    }
    std::fs::create_dir_all(&directory)?;
    for (name, picture) in scenes::all()? {
        let path = directory.join(name);
        std::fs::write(&path, picture).with_context(|| format!("{}", path.display()))?;
        println!("{DIRECTORY}/{name}");
    }
    Ok(())
}

/// Returns the names of the pictures in `directory` that are out of date.
fn stale(directory: &Path) -> anyhow::Result<Vec<&'static str>> {
    let mut stale = Vec::new();
    for (name, picture) in scenes::all()? {
        let found = std::fs::read_to_string(directory.join(name)).unwrap_or_default();
        if found != picture {
            stale.push(name);
        }
    }
    Ok(stale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pictures_in_the_repository_are_up_to_date() {
        let directory = root().unwrap().join(DIRECTORY);
        assert_eq!(stale(&directory).unwrap(), Vec::<&str>::new());
    }

    #[test]
    fn the_document_shows_every_picture() {
        let document = root().unwrap().join("docs/reference/hashing.md");
        let document = std::fs::read_to_string(document).unwrap();
        for (name, _) in scenes::all().unwrap() {
            assert!(document.contains(&format!("(../img/{name})")), "{name}");
        }
    }
}
