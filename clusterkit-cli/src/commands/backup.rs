//! `backup`, `restore` and `verify`. `clusterkit-client` implements them; this file shows their
//! progress and results.

mod series;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use clusterkit_base::input::escaped;
use clusterkit_client::verify::Comparison;
use clusterkit_client::{BackupClient, BackupError, BackupPhase, BackupProgress, BackupSummary};
use clusterkit_http::api::backup::RESTORE_KEY;
use clusterkit_http::api::describe;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use crate::args::common::Format;
use crate::cluster::Cluster;
use crate::commands::objects::{Agents, alarm_pause};
use crate::failure::{Answer, Failure};
use crate::output::{say, say_json, tell};
use crate::times;

/// How often the progress is printed if there is no terminal for a bar.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) async fn backup(
    cluster: &Cluster,
    directory: &Path,
    cluster_only: bool,
) -> Result<Answer, Failure> {
    let (client, bar) = with_progress(cluster.backups().cluster_only(cluster_only));
    let result = client.backup(directory).await;
    bar.finish_and_clear();
    let summary = result.map_err(|error| failure(cluster, error))?;
    let place = escaped(&directory.to_string_lossy());
    show(
        cluster,
        &summary,
        &format!("the backup in {place} is complete"),
    );
    Ok(Answer::Yes)
}

/// Adds a backup to the series in `place`, and then deletes the oldest ones.
pub(crate) async fn backup_in_series(
    cluster: &Cluster,
    place: &Path,
    keep: NonZeroUsize,
    cluster_only: bool,
) -> Result<Answer, Failure> {
    if series::is_complete(place) {
        return Err(Failure::Refused(format!(
            "{} is a backup, so it cannot hold a series",
            place.display()
        )));
    }
    let directory = series::directory_at(place, times::now());
    // If two backups start in the same second, only one of them may write or delete the directory.
    series::claim(place, &directory).map_err(|error| {
        Failure::Refused(format!("cannot create {}: {error}", directory.display()))
    })?;
    if let Err(failure) = backup(cluster, &directory, cluster_only).await {
        // The failed backup would take the space that the next attempt needs. If deleting it fails
        // too, it expires like any other backup.
        drop(std::fs::remove_dir_all(&directory));
        return Err(failure);
    }
    let deleted = series::prune(place, &directory, keep).map_err(|error| {
        Failure::Refused(format!(
            "cannot delete the oldest backups in {}: {error}",
            place.display()
        ))
    })?;
    for old in deleted {
        tell(escaped(&format!("deleted {}", old.display())));
    }
    Ok(Answer::Yes)
}

pub(crate) async fn restore(
    cluster: &Cluster,
    directory: &Path,
    overwrite: bool,
    pause_alarms: bool,
) -> Result<Answer, Failure> {
    let backups = series::list(directory).unwrap_or_default();
    let names = backups
        .iter()
        .filter(|backup| series::is_complete(backup))
        .filter_map(|backup| backup.file_name()?.to_str());
    let names = Vec::from_iter(names).join(", ");
    if !names.is_empty() && !series::is_complete(directory) {
        return Err(Failure::Refused(format!(
            "{} is a series of backups, so name one in it: {names}",
            directory.display()
        )));
    }
    let mut paused = None;
    if pause_alarms && alarm_pause(cluster).await?.is_none() {
        paused
            .insert(Agents::of(cluster).await?)
            .pause("a restore")
            .await?;
    }
    let (client, bar) = with_progress(cluster.backups().overwrite(overwrite));
    let result = client.restore(directory).await;
    bar.finish_and_clear();
    let has_begun = matches!(
        result,
        Ok(_) | Err(BackupError::Unfinished(_) | BackupError::LastKeyMissing { .. })
    );
    if let Some(agents) = paused {
        // Resume the alarms if the restore was refused, because it may have been aimed at a cluster
        // that is in use.
        let is_resumed = !has_begun && agents.resume().await.is_ok();
        if !is_resumed {
            tell("Alarms are paused until you run:  clusterkit resume alarms");
        }
    }
    let summary = result.map_err(|error| failure(cluster, error))?;
    let created_at = escaped(&summary.created_at);
    show(
        cluster,
        &summary,
        &format!("the backup of {created_at} is restored"),
    );
    Ok(Answer::Yes)
}

pub(crate) async fn verify(cluster: &Cluster) -> Result<Answer, Failure> {
    let (client, bar) = with_progress(cluster.backups());
    let result = client.verify_replicas().await;
    bar.finish_and_clear();
    let all = result.map_err(|error| failure(cluster, error))?;
    let faulty: Vec<_> = all
        .iter()
        .filter(|comparison| !comparison.differing().is_empty())
        .collect();
    if cluster.format == Format::Json {
        say_json(serde_json::json!({ "equal": faulty.is_empty(), "partitions": all }));
        return Ok(Answer::is(faulty.is_empty()));
    }
    match faulty.len() {
        0 => say(format_args!(
            "the replicas of all {} partitions are equal",
            all.len()
        )),
        count => say(format_args!(
            "replicas differ in {count} of {} partitions",
            all.len()
        )),
    }
    faulty
        .iter()
        .for_each(|comparison| say(describe_faults(comparison)));
    let mut skipped = BTreeMap::new();
    for node in all.iter().flat_map(|comparison| &comparison.skipped) {
        *skipped.entry(node).or_insert(0) += 1;
    }
    for (node, count) in skipped {
        let node = escaped(node.as_str());
        say(format_args!(
            "  not compared: {count} on {node}, which is down, slow, catching up or amid an \
             upgrade"
        ));
    }
    Ok(Answer::is(faulty.is_empty()))
}

fn describe_faults(comparison: &Comparison) -> String {
    let faults = comparison.differing().into_iter().map(|replica| {
        let node = escaped(replica.node.as_str());
        match replica.digest {
            Some(_) => format!("{node} differs"),
            None => format!("{node} is damaged"),
        }
    });
    let partition = comparison.partition;
    let position = escaped(&comparison.position);
    format!(
        "  partition {partition} at {position}: {}",
        Vec::from_iter(faults).join(", ")
    )
}

/// Makes `client` draw a bar on standard error, or print lines if that is not a terminal.
fn with_progress(client: BackupClient) -> (BackupClient, ProgressBar) {
    let style = ProgressStyle::with_template("{prefix} {wide_bar} {pos}/{len} partitions{msg}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::no_length().with_style(style);
    let drawn = bar.clone();
    let printed_at = Mutex::new(Stopwatch::start());
    let client = client.on_progress(move |progress: BackupProgress| {
        let phase = match progress.phase {
            BackupPhase::Verifying => "verifying",
            BackupPhase::Restoring => "restoring",
            BackupPhase::Checking => "checking",
            BackupPhase::Comparing => "comparing",
            _ => "backing up",
        };
        let done = progress.partitions_done;
        let all = progress.partitions;
        let bytes = match progress.bytes {
            0 => String::new(),
            bytes => format!(", {}", HumanBytes(bytes)),
        };
        let mut printed_at = printed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if !drawn.is_hidden() {
            drawn.update(|state| {
                state.set_len(all.into());
                state.set_pos(done.into());
            });
            drawn.set_prefix(phase);
            drawn.set_message(bytes);
        } else if printed_at.elapsed() >= LINE_INTERVAL {
            *printed_at = Stopwatch::start();
            tell(format_args!("  {phase}: {done}/{all} partitions{bytes}"));
        }
    });
    (client, bar)
}

fn show(cluster: &Cluster, summary: &BackupSummary, headline: &str) {
    if cluster.format == Format::Json {
        return say_json(serde_json::json!({
            "created_at": summary.created_at,
            "data_keys": summary.data_keys,
            "partitions": summary.partitions,
            "bytes": summary.bytes,
        }));
    }
    let partitions = match summary.partitions {
        0 => String::from(
            "none: the application does not use clusterkit-replica, so its own data is not \
             included",
        ),
        count => format!("{count}, with {}", HumanBytes(summary.bytes)),
    };
    let keys = summary.data_keys;
    say(format_args!(
        "{headline}\n  cluster     its settings, and keys of custom data: {keys}\n  partitions  \
         {partitions}"
    ));
}

fn failure(cluster: &Cluster, error: BackupError) -> Failure {
    let text = describe(&error);
    let give_up = format!("To give it up:  clusterkit data delete {RESTORE_KEY}");
    match error {
        BackupError::Request(error) => match cluster.explain(error) {
            // Only an unfinished restore has changed anything.
            Failure::Unknown(text) => Failure::Unreachable(text),
            failure => failure,
        },
        BackupError::NotEmpty { .. } => Failure::Refused(format!(
            "{text}. Restore into a new cluster, or delete this one's data with --overwrite"
        )),
        BackupError::NoApplicationData => Failure::Refused(format!(
            "{text}. Back that data up with its own tools, and add --cluster-only for the \
             settings and the custom data"
        )),
        BackupError::OtherRestore => {
            Failure::Refused(format!("{text}. Finish that first. {give_up}"))
        }
        BackupError::Unfinished(_) => Failure::Refused(format!(
            "{text}. Until then, replicated partitions serve no requests. {give_up}"
        )),
        _ => Failure::Refused(text),
    }
}
