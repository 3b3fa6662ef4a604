//! The interface of the Python package, as `xtask/python_interface.py` prints it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

const SCRIPT: &str = "xtask/python_interface.py";

pub(super) fn items(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut python = Command::new("python3");
    python.args([SCRIPT, "clients/python/src/clusterkit"]);
    let output = python.current_dir(root).output();
    let output = output.context("cannot run python3, which lists the Python package")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{SCRIPT}: {errors}");
    let text = String::from_utf8(output.stdout)?;
    Ok(text.lines().map(|line| format!("python {line}")).collect())
}
