//! A series of backups in one directory, of which `backup --keep` deletes the oldest.

use std::fs;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;

/// The name of a backup, in UTC.
const NAME: &str = "backup-%Y%m%d-%H%M%S";

/// The file that completes a backup: see the manual's page "Storage and wire formats".
const CHECKSUMS: &str = "SHA256SUMS";

pub(super) fn directory_at(series: &Path, now: Timestamp) -> PathBuf {
    series.join(now.strftime(NAME).to_string())
}

/// Creates the directory `backup` in `series`, durably. Fails if it exists.
pub(super) fn claim(series: &Path, backup: &Path) -> io::Result<()> {
    fs::create_dir_all(series)?;
    fs::create_dir(backup)?;
    if cfg!(unix) {
        fs::File::open(series)?.sync_all()?;
    }
    Ok(())
}

/// Returns the backups in `series`, including unfinished ones, newest first.
pub(super) fn list(series: &Path) -> io::Result<Vec<PathBuf>> {
    let mut backups = Vec::new();
    for entry in fs::read_dir(series)? {
        let entry = entry?;
        if entry.file_type()?.is_dir()
            && DateTime::strptime(NAME, entry.file_name().as_encoded_bytes()).is_ok()
        {
            backups.push(entry.path());
        }
    }
    backups.sort_by(|first, second| second.cmp(first));
    Ok(backups)
}

pub(super) fn is_complete(backup: &Path) -> bool {
    backup.join(CHECKSUMS).exists()
}

/// Deletes the backups that are older than `newest`, but keeps `keep` complete backups in total.
/// Returns the deleted backups.
///
/// Backups of other clusters stay too: a cluster that has started over without data must not
/// displace them.
pub(super) fn prune(series: &Path, newest: &Path, keep: NonZeroUsize) -> io::Result<Vec<PathBuf>> {
    let cluster_of = |backup: &Path| {
        let manifest: serde_json::Value =
            serde_json::from_slice(&fs::read(backup.join("manifest.json")).ok()?).ok()?;
        manifest.get("cluster").cloned()
    };
    let cluster = cluster_of(newest);
    let mut kept = 1;
    let mut expired = list(series)?;
    expired.retain(|backup| {
        let is_older = cluster.is_some() && **backup < *newest && cluster_of(backup) == cluster;
        let is_expired = is_older && kept >= keep.get();
        kept += usize::from(is_older && is_complete(backup));
        is_expired
    });
    for backup in &expired {
        // The checksums are deleted first, so that an interrupted deletion leaves nothing that
        // looks complete.
        if is_complete(backup) {
            fs::remove_file(backup.join(CHECKSUMS))?;
        }
        fs::remove_dir_all(backup)?;
    }
    Ok(expired)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_backups_of_the_same_cluster_displace_older_ones() {
        let series = tempfile::tempdir().unwrap();
        let create = |second, cluster: u8, is_complete| {
            let backup = directory_at(series.path(), Timestamp::constant(second, 0));
            fs::create_dir(&backup).unwrap();
            fs::write(
                backup.join("manifest.json"),
                format!(r#"{{"cluster":{cluster}}}"#),
            )
            .unwrap();
            if is_complete {
                fs::write(backup.join(CHECKSUMS), "").unwrap();
            }
            backup
        };
        fs::rename(create(0, 1, true), series.path().join("backup-0-by-hand")).unwrap();
        let expired = [create(3, 1, true), create(2, 1, false)];
        let kept = [
            create(7, 1, true),
            create(6, 1, true),
            create(5, 1, false),
            create(4, 1, true),
            create(1, 2, true),
        ];
        let keep = NonZeroUsize::new(2).unwrap();
        assert_eq!(prune(series.path(), &kept[1], keep).unwrap(), expired);
        assert_eq!(list(series.path()).unwrap(), kept);
    }
}
