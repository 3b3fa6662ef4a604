//! Restores a backup. `create` is the other direction.
//!
//! A marker in the custom data makes replicated partitions refuse the application's requests. So
//! only the restore changes them, and a second run can replace any of them again. The marker also
//! records the progress. It is written only after the backup has been verified, the cluster's store
//! has been found able to read it, and the cluster has been found empty. It is deleted last.
//!
//! Each run puts its own number into the marker. That fences earlier runs: primaries refuse their
//! snapshots, and a run changes or deletes only a marker that it has written itself.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_core::hash::Reduction;
use clusterkit_core::id::PartitionId;
use clusterkit_http::Method;
use clusterkit_http::api::ProblemCode;
use clusterkit_http::api::backup::{
    FORMAT, ManifestDocument, PartitionContentDocument, RESTORE_KEY, RestoreMarker, SPLIT_PREFIX,
    UploadDocument, decode_custom_data,
};
use clusterkit_http::api::objects::ALARMS_PAUSED_KEY;
use clusterkit_http::client::{HttpRequest, HttpResponse};
use clusterkit_http::query::escape;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::files::{CUSTOM_DATA, MANIFEST, Sealed, partition_file};
use super::progress::{BackupPhase, BackupSummary, Tracker};
use super::requests::{CONCURRENCY, Nodes, chunk_path, problem_code, snapshot_path};

/// How often the progress is recorded in the cluster.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// A backup whose files have matched their checksums.
struct Verified {
    files: Sealed,
    manifest: ManifestDocument,
    data: BTreeMap<String, Bytes>,
    summary: BackupSummary,
}

pub(super) async fn restore(
    nodes: &Nodes<'_>,
    directory: &Path,
    overwrite: bool,
    tracker: &Tracker,
) -> Result<BackupSummary, BackupError> {
    let backup = verify(directory, tracker).await?;
    let (cluster, _) = nodes.manifest().await?;
    check_compatible(&backup.manifest, &cluster)?;
    let (mut existing, _) = nodes.custom_data().await?;
    // A pause of the alarms is meant for the restored alarms. So it does not count as existing
    // data, and it survives an overwrite.
    existing.remove(ALARMS_PAUSED_KEY);
    let id = backup.files.id();
    let marker = existing.remove(RESTORE_KEY);
    let parsed = marker
        .as_deref()
        .map(serde_json::from_slice::<RestoreMarker>);
    let (restored, overwrite) = match parsed {
        Some(Ok(earlier)) if earlier.backup == id => {
            (earlier.restored, overwrite || earlier.overwrite)
        }
        Some(_) if !overwrite => return Err(BackupError::OtherRestore),
        _ => (None, overwrite),
    };
    let restore = Restore {
        nodes,
        backup: &backup,
        partitions: cluster.snapshot_count(),
        own: RestoreMarker::new(id, fastrand::u64(..), overwrite),
        tracker,
    };
    // These checks run before the marker is written, because the marker would interrupt a cluster
    // that is in use.
    if restored.is_none() && (marker.is_none() || overwrite) {
        restore.check_readable().await?;
        restore.check_target(&existing).await?;
    }
    match restore.run(&cluster, &existing, marker, restored).await {
        Ok(()) => Ok(backup.summary.clone()),
        Err(error @ (BackupError::NotEmpty { .. } | BackupError::LastKeyMissing { .. })) => {
            Err(error)
        }
        Err(error) => Err(BackupError::Unfinished(Box::new(error))),
    }
}

async fn verify(directory: &Path, tracker: &Tracker) -> Result<Verified, BackupError> {
    let files = Sealed::open(directory).await?;
    let malformed = |name: &str| files.damaged(name, "is malformed");
    let manifest = serde_json::from_slice::<serde_json::Value>(&files.read(MANIFEST).await?);
    let manifest = manifest.map_err(|_| malformed(MANIFEST))?;
    if manifest["format"] != FORMAT {
        let found = &manifest["format"];
        let reason = format!("the backup has format {found}, this build reads format {FORMAT}");
        return Err(BackupError::Incompatible { reason });
    }
    let manifest = serde_json::from_value::<ManifestDocument>(manifest);
    let manifest = manifest.map_err(|_| malformed(MANIFEST))?;
    let data = decode_custom_data(files.read(CUSTOM_DATA).await?);
    let data = data.ok_or_else(|| malformed(CUSTOM_DATA))?;
    let mut summary = BackupSummary {
        created_at: manifest.created_at.clone(),
        data_keys: data.len(),
        partitions: manifest.snapshot_count(),
        bytes: 0,
    };
    tracker.begin(BackupPhase::Verifying, summary.partitions);
    for partition in 0..summary.partitions {
        let mut reader = files.reader(&partition_file(partition)).await?;
        while let Some((chunk, rest)) = reader.next().await? {
            summary.bytes += chunk.len() as u64;
            tracker.add_bytes(chunk.len());
            reader = rest;
        }
        tracker.add_partition();
    }
    Ok(Verified {
        files,
        manifest,
        data,
        summary,
    })
}

/// Checks that `cluster` maps keys to the same partitions as `backup`, or to parts of them, and can
/// take their snapshots.
fn check_compatible(
    backup: &ManifestDocument,
    cluster: &ManifestDocument,
) -> Result<(), BackupError> {
    let describe = |manifest: &ManifestDocument| {
        let count = manifest.settings.partition_count;
        let hash = &manifest.hash.algorithm;
        format!("{count} partitions and the hash {hash}")
    };
    let expected = describe(backup);
    let found = describe(cluster);
    let count = backup.settings.partition_count;
    let name = &backup.hash.algorithm;
    let reason = if *name != cluster.hash.algorithm
        || !cluster.settings.partition_count.is_multiple_of(count)
    {
        let algorithm = name.trim_suffix("+groups");
        let has_groups = algorithm != name;
        let hash = if algorithm.starts_with("custom:") {
            format!("the key hasher {algorithm}")
        } else {
            format!("CLUSTERKIT_HASH={algorithm}")
        };
        format!(
            "the backup has {expected}, the cluster has {found}: start a new cluster with \
             CLUSTERKIT_PARTITIONS={count}, {hash} and CLUSTERKIT_KEY_GROUPS={has_groups}, or \
             with these in `Options`; a multiple of {count} partitions works too"
        )
    } else if backup.replicated && !cluster.replicated {
        String::from(
            "the backup has replicated partitions, but the cluster's application does not use \
             clusterkit-replica",
        )
    } else if cluster.replicated && !backup.replicated {
        String::from(
            "the backup has no partitions, but the cluster's application uses clusterkit-replica",
        )
    } else {
        return Ok(());
    };
    Err(BackupError::Incompatible { reason })
}

fn data_path(key: &str) -> String {
    format!("/v1/data/{}", escape(key))
}

struct Restore<'a> {
    nodes: &'a Nodes<'a>,
    backup: &'a Verified,
    /// The number of the cluster's replicated partitions. It is the backup's partition count, or a
    /// multiple of it.
    partitions: u32,
    /// The marker of this run, without its progress.
    own: RestoreMarker,
    tracker: &'a Tracker,
}

impl Restore<'_> {
    /// Fills the cluster, which has the custom data `existing` and the marker `marker`. `restored`
    /// is the number of partitions that an earlier run has restored.
    async fn run(
        &self,
        cluster: &ManifestDocument,
        existing: &BTreeMap<String, Bytes>,
        mut marker: Option<Bytes>,
        restored: Option<u32>,
    ) -> Result<(), BackupError> {
        if restored.is_none() && !self.own.overwrite {
            // Check again under the marker, because the application may have written data before
            // the marker stopped it.
            self.advance_marker(&mut marker, None).await?;
            let checked = self.check_target(existing).await;
            if matches!(checked, Err(BackupError::NotEmpty { .. })) {
                self.delete_marker(marker.as_ref()).await?;
            }
            checked?;
        }
        let restored = restored.unwrap_or(0);
        self.advance_marker(&mut marker, Some(restored)).await?;
        let settings = self.backup.manifest.settings.changeable;
        if settings != cluster.settings.changeable {
            let request = HttpRequest::post("/v1/config").json_body(&settings);
            self.nodes.call(request, |_, _| Ok(())).await?;
        }
        if let Some(balancing) = self.backup.manifest.balancing {
            let request = HttpRequest::post("/v1/load/balancing").json_body(&balancing);
            self.nodes.call(request, |_, _| Ok(())).await?;
        }
        let path = format!("/v1/backup/epochs?above={}", self.backup.manifest.epoch);
        self.nodes
            .call(HttpRequest::post(path), |_, _| Ok(()))
            .await?;
        self.restore_partitions(&mut marker, restored).await?;
        self.restore_custom_data(existing, &mut marker).await
    }

    /// Checks that every primary accepts snapshots and, unless the restore overwrites, that it
    /// would replace nothing. Custom data with the same value as in the backup is allowed.
    async fn check_target(&self, existing: &BTreeMap<String, Bytes>) -> Result<(), BackupError> {
        for (key, value) in existing {
            if !self.own.overwrite && self.backup.data.get(key) != Some(value) {
                let found = format!("it has other custom data under `{key}`");
                return Err(BackupError::NotEmpty { found });
            }
        }
        let mut checks = stream::iter(0..self.partitions)
            .map(|partition| async move { (partition, self.is_empty(partition).await) })
            .buffered(CONCURRENCY);
        while let Some((partition, is_empty)) = checks.next().await {
            if !is_empty? && !self.own.overwrite {
                let found = format!("partition {partition} has data");
                return Err(BackupError::NotEmpty { found });
            }
        }
        Ok(())
    }

    /// Checks that the cluster's store can read the first page of every snapshot.
    async fn check_readable(&self) -> Result<(), BackupError> {
        let partitions = self.backup.summary.partitions;
        self.tracker.begin(BackupPhase::Checking, partitions);
        // If the backup's partitions are split, it is enough to check one child of each: the other
        // children would show the same faults.
        let children: BTreeMap<_, _> = (0..self.partitions)
            .map(|partition| (self.parent(partition), partition))
            .collect();
        let checks = stream::iter(children.into_values())
            .map(|partition| self.nodes.retry(move || self.check_first_page(partition)))
            .buffered(CONCURRENCY)
            .inspect_ok(|()| self.tracker.add_partition());
        match checks.try_collect().await {
            Err(BackupError::Request(error)) => match error.problem() {
                Some(problem) if problem.code == ProblemCode::Rejected => {
                    let reason = problem.message.clone();
                    Err(BackupError::Incompatible { reason })
                }
                _ => Err(error.into()),
            },
            checked => checked,
        }
    }

    async fn check_first_page(&self, partition: u32) -> Result<(), BackupError> {
        let transfer = fastrand::u64(..);
        let mut offset = 0;
        let mut reader = self
            .backup
            .files
            .reader(&partition_file(self.parent(partition)))
            .await?;
        while let Some((chunk, rest)) = reader.next().await? {
            let chunk = self.with_prefix(offset == 0, chunk);
            let path = format!("/v1/backup/checks/{partition}?transfer={transfer}&offset={offset}");
            offset += chunk.len();
            reader = rest;
            self.tracker.add_bytes(chunk.len());
            let request = HttpRequest::post(path).body(chunk);
            let checked = self
                .nodes
                .send(request, HttpResponse::json::<UploadDocument>);
            if checked.await?.done {
                break;
            }
        }
        Ok(())
    }

    /// Returns the partition of the backup that has the keys of the cluster's `partition`.
    fn parent(&self, partition: u32) -> u32 {
        let reduction = match self.backup.manifest.hash.reduce.as_deref() {
            Some("multiply_shift") => Reduction::MultiplyShift,
            _ => Reduction::Modulo,
        };
        let before = self.backup.summary.partitions;
        reduction
            .parent(PartitionId(partition), before, self.partitions)
            .value()
    }

    /// Returns `chunk` as it is sent. If the primary must split the snapshot, the first chunk gets
    /// a prefix that says so.
    fn with_prefix(&self, is_first: bool, chunk: Bytes) -> Bytes {
        let before = self.backup.summary.partitions;
        if is_first && before != self.partitions {
            [&[SPLIT_PREFIX][..], &before.to_be_bytes(), &chunk]
                .concat()
                .into()
        } else {
            chunk
        }
    }

    async fn is_empty(&self, partition: u32) -> Result<bool, BackupError> {
        let request = HttpRequest::get(snapshot_path(partition));
        let content = self.nodes.call(request, HttpResponse::json);
        content
            .await
            .map(|document: PartitionContentDocument| document.empty)
    }

    /// Writes this run's marker with the progress `restored`. It replaces `marker`, which is the
    /// value that this run has last seen or written.
    async fn advance_marker(
        &self,
        marker: &mut Option<Bytes>,
        restored: Option<u32>,
    ) -> Result<(), BackupError> {
        let mut next = self.own.clone();
        next.restored = restored;
        let next = serde_json::to_vec(&next);
        let next = Bytes::from(next.expect("invariant: a marker has only text and numbers"));
        let known = marker.as_ref();
        self.nodes.retry(|| self.swap_marker(known, &next)).await?;
        *marker = Some(next);
        Ok(())
    }

    async fn swap_marker(&self, known: Option<&Bytes>, next: &Bytes) -> Result<(), BackupError> {
        let path = data_path(RESTORE_KEY);
        let get = HttpRequest::get(format!("{path}?consistent=true"));
        let put = HttpRequest::new(Method::Put, path).body(next.clone());
        let put = match self
            .nodes
            .send(get, |response, _| Ok(response.clone()))
            .await
        {
            // The last attempt, whose outcome was unknown, has succeeded.
            Ok(found) if found.body() == next => return Ok(()),
            Ok(found) if Some(found.body()) == known => {
                put.header("if-match", found.header("etag").unwrap_or_default())
            }
            Err(error) if problem_code(&error) != Some(ProblemCode::UnknownKey) => {
                return Err(error);
            }
            Err(_) if known.is_none() => put.header("if-none-match", "*"),
            _ => return Err(superseded()),
        };
        self.nodes.send(put, |_, _| Ok(())).await
    }

    /// Deletes the marker if it is still `known`.
    async fn delete_marker(&self, known: Option<&Bytes>) -> Result<(), BackupError> {
        let path = data_path(RESTORE_KEY);
        let was_sent = AtomicBool::new(false);
        let deleting = self.nodes.retry(|| async {
            let get = HttpRequest::get(format!("{path}?consistent=true"));
            let found = match self
                .nodes
                .send(get, |response, _| Ok(response.clone()))
                .await
            {
                Ok(found) if Some(found.body()) == known => found,
                Err(error) if problem_code(&error) != Some(ProblemCode::UnknownKey) => {
                    return Err(error);
                }
                // The last attempt, whose outcome was unknown, has deleted the marker.
                Err(_) if was_sent.load(Ordering::Relaxed) => return Ok(()),
                _ => return Err(superseded()),
            };
            was_sent.store(true, Ordering::Relaxed);
            let delete = HttpRequest::new(Method::Delete, path.clone());
            let delete = delete.header("if-match", found.header("etag").unwrap_or_default());
            self.nodes.send(delete, |_, _| Ok(())).await
        });
        deleting.await
    }

    async fn restore_partitions(
        &self,
        marker: &mut Option<Bytes>,
        restored: u32,
    ) -> Result<(), BackupError> {
        let partitions = self.partitions;
        self.tracker.begin(BackupPhase::Restoring, partitions);
        let mut uploads = stream::iter(0..partitions)
            .map(|partition| self.restore_partition(partition, partition < restored))
            .buffered(CONCURRENCY);
        let mut done = 0;
        let mut checkpoint_at = clock::now();
        let mut with_data = Vec::new();
        while let Some(has_data) = uploads.try_next().await? {
            with_data.extend(has_data.then_some(done));
            done += 1;
            if done > restored && clock::now() >= checkpoint_at {
                self.advance_marker(marker, Some(done)).await?;
                checkpoint_at = clock::deadline(CHECKPOINT_INTERVAL);
            }
            self.tracker.add_partition();
        }
        // Check the partitions again, because one may have been lost during this run too.
        let mut checks = stream::iter(with_data)
            .map(|partition| self.restore_partition(partition, true))
            .buffer_unordered(CONCURRENCY);
        while checks.try_next().await?.is_some() {}
        Ok(())
    }

    /// Returns whether the partition has data afterwards.
    async fn restore_partition(&self, partition: u32, was_done: bool) -> Result<bool, BackupError> {
        // A partition that was already restored may have been lost since, together with the memory
        // or the disks of its nodes.
        if was_done && !self.is_empty(partition).await? {
            return Ok(true);
        }
        self.nodes.retry(|| self.upload(partition)).await?;
        Ok(!self.is_empty(partition).await?)
    }

    async fn upload(&self, partition: u32) -> Result<(), BackupError> {
        let transfer = fastrand::u64(..);
        let mut offset = 0;
        let send = |offset, chunk: Bytes| {
            let path = chunk_path(partition, transfer, offset);
            let run = self.own.run;
            let request = HttpRequest::new(Method::Put, format!("{path}&run={run}"));
            let request = request.body(chunk);
            self.nodes
                .send(request, HttpResponse::json::<UploadDocument>)
        };
        let mut reader = self
            .backup
            .files
            .reader(&partition_file(self.parent(partition)))
            .await?;
        while let Some((chunk, rest)) = reader.next().await? {
            let chunk = self.with_prefix(offset == 0, chunk);
            let length = chunk.len();
            send(offset, chunk).await?;
            self.tracker.add_bytes(length);
            offset += length as u64;
            reader = rest;
        }
        // The file has matched its checksum again. An empty chunk installs the snapshot, and is a
        // long poll.
        while !send(offset, Bytes::new()).await?.done {}
        Ok(())
    }

    /// Writes the custom data, and deletes the marker. Before each change, checks that no other run
    /// has taken over.
    async fn restore_custom_data(
        &self,
        existing: &BTreeMap<String, Bytes>,
        marker: &mut Option<Bytes>,
    ) -> Result<(), BackupError> {
        let all = Some(self.partitions);
        for key in existing.keys() {
            if self.own.overwrite && !self.backup.data.contains_key(key) {
                self.advance_marker(marker, all).await?;
                self.delete_value(key).await?;
            }
        }
        let mut refused = None;
        for (key, value) in &self.backup.data {
            if existing.get(key) == Some(value) {
                continue;
            }
            self.advance_marker(marker, all).await?;
            let request = HttpRequest::new(Method::Put, data_path(key)).body(value.clone());
            match self.nodes.call(request.clone(), |_, _| Ok(())).await {
                // Custom data at its limit has no room for both the marker and the last value.
                Err(error)
                    if refused.is_none() && problem_code(&error).is_some_and(is_over_limit) =>
                {
                    refused = Some((key.clone(), request));
                }
                written => written?,
            }
        }
        self.delete_marker(marker.as_ref()).await?;
        let Some((key, request)) = refused else {
            return Ok(());
        };
        let written = self.nodes.call(request, |_, _| Ok(())).await;
        written
            .map_err(Box::new)
            .map_err(|source| BackupError::LastKeyMissing { key, source })
    }

    async fn delete_value(&self, key: &str) -> Result<(), BackupError> {
        let path = data_path(key);
        let deleting = self.nodes.retry(|| async {
            // Do a consistent read first, because a lagging node would not find the key, and would
            // delete nothing.
            let get = HttpRequest::get(format!("{path}?consistent=true"));
            self.nodes.send(get, |_, _| Ok(())).await?;
            let delete = HttpRequest::new(Method::Delete, path.clone());
            self.nodes.send(delete, |_, _| Ok(())).await
        });
        match deleting.await {
            Err(error) if problem_code(&error) == Some(ProblemCode::UnknownKey) => Ok(()),
            deleted => deleted,
        }
    }
}

fn is_over_limit(code: ProblemCode) -> bool {
    matches!(code, ProblemCode::Rejected | ProblemCode::InvalidArgument)
}

fn superseded() -> BackupError {
    let reason = String::from("it was given up, or another run has taken over");
    BackupError::Incompatible { reason }
}
