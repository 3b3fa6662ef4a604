//! Converts the data directories of a stopped cluster from format 1 (f3c2f78) to format 2. Run it
//! with `cargo xtask migrate`; docs/guides/operations/migrate.md is its manual.
//!
//! `format1` reads copies of the old files and replays the Raft log by the old rules. `cluster`
//! decides which log and which records are current, `state` maps the replicated state, and
//! `format2` writes the new files. This file stages the output, so that it appears whole or not at
//! all.

mod cluster;
#[path = "../../../clusterkit-raft/src/frames/codec.rs"]
mod codec;
mod format1;
mod format2;
#[allow(dead_code, reason = "shared with clusterkit-raft")]
#[path = "../../../clusterkit-raft/src/frames/v1.rs"]
mod frames;
mod state;
mod tables;

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};

use crate::cluster::Cluster;
use crate::format1::Source;
use crate::format2::Wal;

const USAGE: &str = "usage: clusterkit-migrate --out NEW_DIR [--without NODE]... DATA_DIR...";

/// The files of a data directory that the conversion replaces. A `replica.log` may have been left
/// behind by a failed start of the release 65e241e.
const REPLACED: [&str; 8] = [
    "clusterkit.redb",
    "clusterkit.redb.new",
    "clusterkit.lock",
    "kv.redb",
    "kv.redb.new",
    "kv.lock",
    "replica.log",
    "replica.lock",
];

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    let mut out = None;
    let mut without = Vec::new();
    let mut directories = Vec::new();
    let mut args = std::env::args_os().skip(1);
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("--out") => out = args.next().map(PathBuf::from),
            Some("--without") => without.push(args.next().context(USAGE)?.display().to_string()),
            Some(flag) if flag.starts_with('-') => bail!(USAGE),
            _ => directories.push(PathBuf::from(arg)),
        }
    }
    ensure!(!directories.is_empty(), USAGE);
    migrate(&directories, &without, &out.context(USAGE)?)
}

fn migrate(directories: &[PathBuf], without: &[String], out: &Path) -> anyhow::Result<()> {
    let out = std::path::absolute(out)?;
    let shown = out.display();
    let (Err(_), Some(parent), Some(name)) =
        (out.symlink_metadata(), out.parent(), out.file_name())
    else {
        bail!("--out is `{shown}`, must be a directory that does not exist yet");
    };
    let parent = parent.canonicalize();
    let parent = parent.with_context(|| format!("--out is `{shown}`, its parent must exist"))?;
    let mut seen = Vec::new();
    for directory in directories {
        let given = directory.display();
        let real = directory.canonicalize();
        let real = real.with_context(|| format!("cannot open data directory {given}"))?;
        ensure!(
            !parent.starts_with(&real),
            "--out is `{shown}`, must be outside of data directory {given}"
        );
        ensure!(!seen.contains(&real), "{given} is given twice");
        seen.push(real);
    }

    let prefix = format!("{}.partial-", name.display());
    let staging = tempfile::Builder::new().prefix(&prefix).tempdir_in(&parent);
    let staging = staging.with_context(|| format!("cannot write to {}", parent.display()))?;
    let mut sources = Vec::new();
    for (number, directory) in directories.iter().enumerate() {
        let scratch = staging.path().join(number.to_string());
        let source = Source::open(directory, &scratch);
        sources.push(source.with_context(|| format!("cannot convert {}", directory.display()))?);
    }
    let cluster = Cluster::assemble(sources, without)?;
    let result = staging.path().join("result");
    let keys = write(&cluster, &result).with_context(|| format!("cannot write {shown}"))?;
    sync(&result)?;
    fs::rename(&result, &out).with_context(|| format!("cannot create {shown}"))?;
    File::open(&parent)?.sync_all()?;

    let state = &cluster.state;
    let index = cluster.head.last.map_or(0, |id| id.index);
    println!(
        "cluster {}: epoch {}, log index {index}, {} partitions, {} keys of custom data, {keys} \
         records",
        cluster.id,
        state.epoch(),
        state.partitions().len(),
        state.data_with_prefix("").count(),
    );
    for (&id, source) in &cluster.members {
        let new = out.join(directory_name(&state.name_of(id)));
        println!("{} -> {}", source.path.display(), new.display());
    }
    Ok(())
}

/// Writes one data directory for each member into `result`. Returns the number of records.
fn write(cluster: &Cluster, result: &Path) -> anyhow::Result<usize> {
    fs::create_dir(result)?;
    let mut wals = Vec::new();
    for (&id, source) in &cluster.members {
        let node = cluster.state.node(id).expect("invariant: is a member");
        let directory = result.join(directory_name(node.id.as_str()));
        copy_directory(&source.path, &directory, &REPLACED)?;
        let starts = source.starts().unwrap_or(node.incarnation.count);
        format2::write_raft(&directory, cluster, node, starts)?;
        if cluster.has_records {
            wals.push((id, Wal::create(&directory, cluster.id, node.disk, starts)?));
        }
    }
    if wals.is_empty() {
        return Ok(0);
    }
    let mut keys = 0;
    for (id, partition) in cluster.state.partitions_by_id() {
        let (version, records) = cluster.records(id, partition)?;
        if records.is_empty() {
            continue;
        }
        keys += records.len();
        let snapshot = format2::partition_snapshot(id, version, &records)?;
        for (node, wal) in &mut wals {
            if partition.is_member(*node)
                || partition
                    .joining()
                    .iter()
                    .any(|joiner| joiner.node == *node)
            {
                wal.append(&snapshot)?;
            }
        }
    }
    Ok(keys)
}

/// Returns the node id, percent-encoded where it would not be a plain file name.
fn directory_name(node: &str) -> String {
    let name = node.replace('%', "%25").replace('/', "%2F");
    match name.strip_prefix('.') {
        Some(rest) => format!("%2E{rest}"),
        None => name,
    }
}

/// Copies a directory without the entries `except`. Leaves out sockets and pipes, which hold no
/// data.
fn copy_directory(from: &Path, to: &Path, except: &[&str]) -> anyhow::Result<()> {
    DirBuilder::new().mode(0o700).create(to)?;
    for entry in fs::read_dir(from).with_context(|| format!("cannot list {}", from.display()))? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        let kind = entry.file_type()?;
        if except.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        if kind.is_dir() {
            copy_directory(&from, &to, &[])?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
        } else if kind.is_file() {
            fs::copy(&from, &to).with_context(|| format!("cannot copy {}", from.display()))?;
        }
    }
    Ok(())
}

/// Makes `directory` and everything below it durable.
fn sync(directory: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            sync(&entry.path())?;
        } else if kind.is_file() {
            File::open(entry.path())?.sync_all()?;
        }
    }
    File::open(directory)?.sync_all()
}
