//! The steps `windows` and `arm64` of `cargo xtask test`: the binaries of these platforms under
//! Wine and qemu.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use xtask::harness::{Cluster, ControlPlane, NodeArgs, ProgramArgs, installed};
use xtask::kv::Records;
use xtask::skipped::Skipped;
use xtask::workspace::run_command;
use xtask::{convergence, runtime};
use xtask_launcher::command;

use super::target::Target;
use crate::dev::with_three_nodes;

const CLI: (&str, &str) = ("clusterkit-cli", "clusterkit");
const AGENT: (&str, &str) = ("clusterkit-agent", "clusterkit-agent");
const KV: (&str, &str) = ("clusterkit-examples", "kv");

/// The records that each phase writes.
const RECORDS: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Where Debian's package `libc6-arm64-cross` puts the libraries.
const ARM64_ROOT: &str = "/usr/aarch64-linux-gnu";

/// Wine 8 lacks `bcryptprimitives.dll`, the source of Rust's random numbers. This C code replaces
/// it, and forwards to the older function.
const RANDOM_SHIM: &str = "char SystemFunction036(void *, unsigned);\nint ProcessPrng(void *to, \
                           unsigned long long bytes) { return SystemFunction036(to, bytes); }\n";

/// Checks that `clusterkit dev` runs three nodes of `kv` under Wine, which take writes through WAL
/// compactions, a kill and a restart. Also runs the tests of `OsDirectory`, which the simulator
/// replaces.
pub(crate) fn windows() -> anyhow::Result<()> {
    let target = Target::named("x86_64-pc-windows-gnu");
    target.check_workspace()?;
    needs("wine", "wine")?;
    let [cli, kv, _] = target.build("dev", [CLI, KV, AGENT])?;
    let scratch = tempfile::tempdir()?;
    let shim = scratch.path().join("shim.c");
    fs::write(&shim, RANDOM_SHIM)?;
    let mut compile = command("x86_64-w64-mingw32-gcc -shared -o");
    run_command(
        compile
            .arg(cli.with_file_name("bcryptprimitives.dll"))
            .arg(shim)
            .arg("-ladvapi32"),
    )?;

    let in_prefix = |mut wine: Command| {
        wine.env("WINEPREFIX", scratch.path().join("wine"));
        // The tests are in another folder than the shim.
        wine.env("WINEPATH", cli.with_file_name(""));
        // Without these overrides, Wine offers to download Mono and Gecko, and writes menu entries.
        wine.envs([
            ("WINEDLLOVERRIDES", "mscoree=;mshtml=;winemenubuilder.exe="),
            ("WINEDEBUG", "-all"),
        ]);
        wine
    };
    let mut tests = in_prefix(target.cargo("test")?);
    tests.env("CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER", "wine");
    tests.args(["--package", "clusterkit-base", "--lib", "disk::"]);
    let native_cli = ProgramArgs::of(false, None).prepare_program(CLI.1)?;
    let checked = with_three_nodes(
        &native_cli,
        in_prefix(Command::new("wine")).arg(&cli),
        ControlPlane::Raft,
        Some(&kv),
        |input, seeds| {
            runtime::run(async {
                let records = Records::connect(seeds).await?;
                write(&records, "before").await?;
                force_compactions(&records).await?;
                writeln!(input, "k 1")?;
                wait_for_primaries(&records, "node-1", false).await?;
                write(&records, "during").await?;
                writeln!(input, "s 1")?;
                wait_for_primaries(&records, "node-1", true).await?;
                read(&records, &["before", "during"]).await
            })
        },
    );
    let checked = checked.and_then(|()| run_command(&mut tests));
    // This ends only the server of this Wine prefix, and fails if that server has already ended.
    let _ = in_prefix(command("wineserver --kill")).status();
    checked
}

/// Checks that an arm64 node under qemu joins two nodes of this machine, and opens the data of
/// every release.
pub(crate) fn arm64() -> anyhow::Result<()> {
    let target = Target::named("aarch64-unknown-linux-gnu");
    target.check_workspace()?;
    let qemu = needs("qemu-aarch64", "qemu-user libc6-arm64-cross")?;
    let [kv] = target.build("dev", [KV])?;
    let emulated = kv.with_file_name("kv-under-qemu");
    let qemu = qemu.display();
    let kv = kv.display();
    fs::write(
        &emulated,
        format!("#!/bin/sh\nexec '{qemu}' -L {ARM64_ROOT} '{kv}' \"$@\"\n"),
    )?;
    run_command(command("chmod +x").arg(&emulated))?;

    let native = ProgramArgs::of(false, None).prepare()?;
    runtime::run(Box::pin(join(&native, &emulated)))?;
    let mut tests = command(
        "cargo test --locked -p clusterkit-examples -p workspace-features --test it -- \
         --test-threads 1",
    );
    tests.args([
        "releases::the_data_of_every_release",
        "releases::the_database_of_every_release",
    ]);
    run_command(tests.env("RELEASES_KV", emulated))
}

/// Lets a node that runs `emulated` join two nodes that run `native`, and serve its share of their
/// records.
async fn join(native: &Path, emulated: &Path) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(native, NodeArgs::default())?;
    add(&mut cluster, "node-1").await?;
    add(&mut cluster, "node-2").await?;
    let records = Records::connect(&cluster.seeds()).await?;
    write(&records, "before").await?;
    cluster.run_program(emulated);
    add(&mut cluster, "arm64").await?;
    wait_for_primaries(&records, "arm64", true).await?;
    write(&records, "after").await?;
    read(&records, &["before", "after"]).await
}

async fn add(cluster: &mut Cluster, id: &str) -> anyhow::Result<()> {
    let seeds = cluster.seeds();
    cluster.add(id)?;
    // An unoptimised build is many times slower under qemu, but must get its share.
    for (name, value) in [
        ("STORE", "database"),
        ("CLUSTERKIT_PARTITIONS", "12"),
        ("CLUSTERKIT_PROFILE", "wan"),
        ("CLUSTERKIT_BYPASS_SLOW_NODES", "false"),
    ] {
        cluster.set_option(id, name, value)?;
    }
    cluster.start(id, &seeds)?;
    let has_joined =
        async |cluster: &Cluster| convergence::healed(&cluster.views().await?, &cluster.up());
    let what = format!("the join of {id}");
    let joined = Box::pin(cluster.wait_until(&what, TIMEOUT, has_joined)).await;
    joined.with_context(|| format!("logs in {}", cluster.keep_directory().display()))?;
    Ok(())
}

fn keys(phase: &str) -> impl Iterator<Item = String> {
    (0..RECORDS).map(move |number| format!("{phase}-{number}"))
}

async fn write(records: &Records, phase: &str) -> anyhow::Result<()> {
    for key in keys(phase) {
        records.put(&key, key.as_bytes(), TIMEOUT).await?;
    }
    Ok(())
}

/// Overwrites one record until it has written several times the amount of data after which a WAL is
/// compacted.
async fn force_compactions(records: &Records) -> anyhow::Result<()> {
    const TOTAL_BYTES: usize = 32 << 20;
    let value = vec![b'x'; 128 << 10];
    for _ in 0..TOTAL_BYTES / value.len() {
        records.put("large", &value, TIMEOUT).await?;
    }
    Ok(())
}

async fn read(records: &Records, phases: &[&str]) -> anyhow::Result<()> {
    for key in phases.iter().flat_map(|phase| keys(phase)) {
        let value = records
            .get(&key, TIMEOUT)
            .await?
            .with_context(|| format!("`{key}` is lost"))?;
        ensure!(value == key.as_bytes(), "`{key}` has another value");
    }
    println!("{} records are intact", phases.len() * RECORDS);
    Ok(())
}

/// Waits until `node` is the primary of some of the records of the first phase, or of none of them
/// if `has_some` is false.
async fn wait_for_primaries(records: &Records, node: &str, has_some: bool) -> anyhow::Result<()> {
    let watch = Stopwatch::start();
    while keys("before").any(|key| records.locate(&key).1.as_deref() == Some(node)) != has_some {
        ensure!(
            watch.elapsed() < TIMEOUT,
            "the primaries of {node} did not change within {TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

fn needs(program: &str, package: &str) -> Result<PathBuf, Skipped> {
    installed(program, package).map_err(|missing| Skipped(format!("it compiles, but {missing}")))
}
