//! `cargo xtask weight --features`: builds each library with each feature alone, and prints what
//! the feature adds.

use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use xtask::workspace::{cargo, metadata, output_of, root};

use super::{code_bytes, crates_of};

/// The libraries that applications depend on.
const LIBRARIES: [&str; 3] = ["clusterkit", "clusterkit-replica", "clusterkit-client"];

pub(super) fn print() -> anyhow::Result<()> {
    let metadata = metadata()?;
    println!("| crate | feature | crates | code, MB |\n| --- | --- | ---: | ---: |");
    for library in LIBRARIES {
        let (bare_crates, bare_megabytes) = measure(library, "")?;
        println!("| `{library}` | none | {bare_crates} | {bare_megabytes:.1} |");
        let mut packages = metadata["packages"].as_array().into_iter().flatten();
        let package = packages.find(|package| package["name"] == library);
        let features = package.and_then(|package| package["features"].as_object());
        for (feature, _) in features.into_iter().flatten() {
            if feature != "default" {
                let (crates, megabytes) = measure(library, feature)?;
                let added = megabytes - bare_megabytes;
                println!(
                    "| | `{feature}` | +{} | +{added:.1} |",
                    crates - bare_crates
                );
            }
        }
    }
    Ok(())
}

/// Returns the number of crates, and the megabytes of code that a debug build compiles.
fn measure(library: &str, feature: &str) -> anyhow::Result<(u64, f64)> {
    let options = ["--no-default-features", "--features", feature];
    let mut build = cargo();
    build.args(["build", "--locked", "--package", library]);
    build.args(xtask_launcher::unoptimised()?);
    build
        .args(options)
        .arg("--message-format=json-render-diagnostics");
    let messages = output_of(build.current_dir(root()?).stderr(Stdio::inherit()))?;
    let mut archives = Vec::new();
    for message in messages.lines() {
        let message: Value = serde_json::from_str(message)?;
        let files = message["filenames"].as_array().into_iter().flatten();
        let files = files.filter_map(Value::as_str);
        // This leaves out the libraries of macros and build scripts, which are built without
        // overflow checks.
        if message["profile"]["overflow_checks"] == true {
            archives.extend(
                files
                    .filter(|file| file.ends_with(".rlib"))
                    .map(PathBuf::from),
            );
        }
    }
    Ok((
        crates_of(library, &options)?.len() as u64,
        code_bytes(&archives)? as f64 / 1e6,
    ))
}
