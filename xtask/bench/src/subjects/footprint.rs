//! The section `footprint`: what the library adds to an application's binary.

use std::path::Path;
use std::process::Command;

use xtask::harness::installed;
use xtask::workspace::output_of;

use crate::programs::{Program, Programs};
use crate::row::{Missing, Outcome, Row};

pub(crate) fn rows(programs: &Programs) -> Vec<Row> {
    let row = |what: &str, program| Row::new(what, size(programs, program));
    vec![
        row("`embed` optimised for size, stripped, MB", Program::Embed).at_most(13.0),
        row("`hooks` optimised for speed, stripped, MB", Program::Hooks),
    ]
}

fn size(programs: &Programs, program: Program) -> Outcome<f64> {
    let strip = installed("strip", "binutils").map_err(Missing::skipped)?;
    Ok(stripped_megabytes(&strip, programs.path(program)?)?)
}

fn stripped_megabytes(strip: &Path, binary: &Path) -> anyhow::Result<f64> {
    let directory = tempfile::tempdir()?;
    let copy = directory.path().join("stripped");
    output_of(Command::new(strip).arg("-o").arg(&copy).arg(binary))?;
    Ok(std::fs::metadata(copy)?.len() as f64 / 1e6)
}
