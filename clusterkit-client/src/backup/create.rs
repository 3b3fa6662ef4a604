//! Takes a backup: the manifest, the custom data, and a snapshot of each partition. `restore` is
//! the other direction.

use std::path::Path;

use clusterkit_http::api::backup::RESTORE_KEY;
use clusterkit_http::client::HttpRequest;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::files::{self, CUSTOM_DATA, Checksums, MANIFEST, Writer, partition_file};
use super::progress::{BackupPhase, BackupSummary, Tracker};
use super::requests::{CONCURRENCY, Nodes, chunk_path};

pub(super) async fn create(
    nodes: &Nodes<'_>,
    directory: &Path,
    cluster_only: bool,
    tracker: &Tracker,
) -> Result<BackupSummary, BackupError> {
    // The manifest is fetched first, so that a wrong address or token leaves no files behind.
    let (manifest, manifest_file) = nodes.manifest().await?;
    if !manifest.replicated && !cluster_only {
        return Err(BackupError::NoApplicationData);
    }
    let (data, data_file) = nodes.custom_data().await?;
    if data.contains_key(RESTORE_KEY) {
        return Err(BackupError::OtherRestore);
    }
    files::claim(directory).await?;
    let mut checksums = Checksums::new();
    for (name, content) in [(MANIFEST, manifest_file), (CUSTOM_DATA, data_file)] {
        let checksum = files::write(directory, name, content).await?;
        checksums.insert(name.to_owned(), checksum);
    }
    let partitions = manifest.snapshot_count();
    tracker.begin(BackupPhase::BackingUp, partitions);
    let mut downloads = stream::iter(0..partitions)
        .map(|partition| nodes.retry(move || download(nodes, directory, partition, tracker)))
        .buffer_unordered(CONCURRENCY);
    let mut bytes = 0;
    while let Some((name, checksum, length)) = downloads.try_next().await? {
        checksums.insert(name, checksum);
        bytes += length;
        tracker.add_partition();
    }
    files::seal(directory, &checksums).await?;
    // The backup is complete even if this request fails. The cluster then shows the backup as
    // overdue.
    drop(
        nodes
            .send(HttpRequest::post("/v1/backup/done"), |_, _| Ok(()))
            .await,
    );
    Ok(BackupSummary {
        created_at: manifest.created_at,
        data_keys: data.len(),
        partitions,
        bytes,
    })
}

/// Writes a new snapshot of `partition` to its file. Returns the name, the checksum and the length
/// of the file.
async fn download(
    nodes: &Nodes<'_>,
    directory: &Path,
    partition: u32,
    tracker: &Tracker,
) -> Result<(String, String, u64), BackupError> {
    let name = partition_file(partition);
    let transfer = fastrand::u64(..);
    let mut offset = 0;
    let mut writer = Writer::create(directory, &name).await?;
    loop {
        let request = HttpRequest::post(chunk_path(partition, transfer, offset));
        let chunk = nodes.send(request, |response, _| Ok(response.body().clone()));
        let chunk = chunk.await?;
        if chunk.is_empty() {
            return Ok((name, writer.finish().await?, offset));
        }
        offset += chunk.len() as u64;
        tracker.add_bytes(chunk.len());
        writer = writer.append(chunk).await?;
    }
}
