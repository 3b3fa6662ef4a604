//! Guards the data directory. It refuses a directory that belongs to another node or was found to
//! be a copy, and notices when the directory of a running node is deleted, replaced or made
//! unwritable. In those cases, open files keep working until the process ends.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clusterkit_base::disk::Directory;
use clusterkit_base::storage::Identity;
use clusterkit_core::lease::ProcessRecord;
use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::planted;
use clusterkit_core::text::canonical_name;
use clusterkit_raft::storage::{DATABASE_FILE, RedbStorage, WAL_FILE};

use crate::config::options::Settings;
use crate::error::StartError;
use crate::node::inner::Inner;

/// Marks a directory that was refused as a copy. An operator adopts the directory by deleting this
/// file.
const COPY_FILE: &str = "clusterkit.copy";

/// Contains the id of the node. It is only a hint, so that most starts need not open the database
/// for this check.
const NODE_FILE: &str = "clusterkit.node";

/// Exists for a moment, to find out whether files can be created.
const PROBE_FILE: &str = "clusterkit.probe";

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Settings {
    /// Refuses a data directory that this node must not use, and changes no file.
    ///
    /// # Errors
    /// [`StartError::Storage`]. Other defects of the directory are found when it is opened.
    pub fn check_directory(&self) -> Result<(), StartError> {
        let read = |name| {
            let content = self
                .directory
                .read(name)
                .ok()?
                .filter(|_| self.storage.is_none())?;
            Some(String::from_utf8_lossy_owned(content))
        };
        if let Some(original) = read(COPY_FILE) {
            let path = self.directory.path();
            let original = original.trim().escape_debug();
            let source = format!(
                "it is a copy: an earlier start found {original}. If the original is permanently \
                 gone, delete {} to adopt this copy",
                path.join(COPY_FILE).display()
            );
            return Err(StartError::Storage {
                path,
                source: source.into(),
            });
        }
        let is_other = |node: &str| !self.generates_id && canonical_name(node) != self.id.as_str();
        if read(NODE_FILE).is_some_and(|node| is_other(&node))
            && let Ok(Some(storage)) = RedbStorage::peek(Arc::clone(&self.directory))
            && let Ok(Some(identity)) = Identity::load(&storage)
            && identity.cluster.is_some()
            && is_other(identity.node.as_str())
            && let Err(error) = identity.check(&storage, &self.id, None)
        {
            let path = self.directory.path().join(DATABASE_FILE);
            return Err(StartError::Storage {
                path,
                source: Box::new(error),
            });
        }
        Ok(())
    }
}

/// Marks the directory as a copy, so that it stays refused, if `error` says that another process
/// holds its membership. Otherwise a supervisor would keep restarting the copy, which would take
/// over the membership at the next restart of the original.
///
/// The original directory is refused too while its copy runs, but it must be able to return without
/// an operator, so it is not marked. It is recognised by its lock, or because the node's address is
/// still the recorded one (`has_moved` is false).
pub(super) fn remember_refusal(inner: &Inner, error: &StartError, has_moved: bool) {
    planted!(RefusalIsForgotten => return);
    if let StartError::Copy { node, address, .. } = error
        && has_moved
        && inner.settings.storage.is_none()
        && inner.ownership.dead_predecessor().is_none()
    {
        let original = format!("node `{node}` running on the original at {address}\n");
        if let Err(error) = inner
            .settings
            .directory
            .publish(COPY_FILE, original.as_bytes())
        {
            tracing::warn!(%error, "could not mark the data directory as a copy");
        }
    }
}

/// Shows in the status what is wrong with the data directory, until the node stops.
pub(super) async fn watch(inner: Arc<Inner>) {
    if inner.settings.storage.is_some() {
        return;
    }
    let execution = inner.settings.environment.execution;
    let directory = &inner.settings.directory;
    let names = [DATABASE_FILE, WAL_FILE].map(String::from).into_iter();
    let names = names.chain(inner.settings.lasting_files.iter().cloned());
    let files = Arc::new(Vec::from_iter(
        names.map(|name| (name, AtomicBool::new(false))),
    ));
    let watching = async {
        let held = Arc::clone(directory);
        let id = inner.local.spec.id.clone();
        let known = Arc::clone(&files);
        let first_look = move || {
            drop(find_missing(&*held, &known));
            write_hint(&*held, id.as_str())
        };
        drop(execution.run(first_look).await);
        let mut since = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            planted!(DirectoryIsNotChecked => continue);
            let held = Arc::clone(directory);
            let known = Arc::clone(&files);
            let found =
                execution.run(move || find_missing(&*held, &known).or_else(|| probe(&*held)));
            let defect = found.await.ok().flatten();
            since = defect
                .as_ref()
                .map(|_| since.unwrap_or_else(|| inner.clock.wall()));
            let notice = defect
                .zip(since)
                .map(|(defect, since)| defect.notice().since(since));
            inner.notices.set("data directory", notice);
        }
    };
    inner.local.stop.run_until_cancelled(watching).await;
}

fn write_hint(directory: &dyn Directory, id: &str) -> io::Result<()> {
    if directory.read(NODE_FILE)?.as_deref() == Some(id.as_bytes()) {
        return Ok(());
    }
    directory.create(NODE_FILE)?.write(0, id.as_bytes())
}

enum Defect {
    Lost,
    Unwritable(io::Error),
}

impl Defect {
    fn notice(&self) -> Notice {
        let notice = |text: &str| Notice::new("data_directory", text).with_impact(Impact::Degraded);
        match self {
            Self::Lost => notice(
                "the files of the data directory were deleted or replaced, so its data ends with \
                 the process",
            )
            .with_next(
                "do not stop these nodes together: take a backup with `clusterkit backup`, then \
                 restart them one at a time, each when the previous one has all its replicas again",
            ),
            Self::Unwritable(error) => {
                notice("the data directory cannot be written, so its logs are not compacted")
                    .with_error(error)
                    .with_next(
                        "restore the owner and the permissions of the directory and its files, or \
                         mount it writable",
                    )
            }
        }
    }
}

/// Checks that `files` exist. Each name comes with a flag that says whether the file has ever been
/// seen. Once a file was seen, its absence is a defect.
fn find_missing(directory: &dyn Directory, files: &[(String, AtomicBool)]) -> Option<Defect> {
    files
        .iter()
        .find_map(|(name, was_there)| match directory.open(name) {
            Ok(Some(_)) => {
                was_there.store(true, Ordering::Relaxed);
                None
            }
            Ok(None) => {
                if was_there.load(Ordering::Relaxed) {
                    Some(Defect::Lost)
                } else {
                    None
                }
            }
            Err(error) => classify(error),
        })
}

fn probe(directory: &dyn Directory) -> Option<Defect> {
    let is_replaced = || {
        // This process already holds the lock, so locking succeeds again only if the name now
        // refers to another file.
        let is_replaced = directory.lock(ProcessRecord::LOCK_FILE)?.is_some();
        drop(directory.create(PROBE_FILE)?);
        directory.remove(PROBE_FILE).map(|_| is_replaced)
    };
    is_replaced().map_or_else(classify, |is_replaced| is_replaced.then_some(Defect::Lost))
}

/// Returns the defect of the directory that `error` indicates, if any. Other errors, such as a full
/// disk or a lack of file descriptors, have findings of their own.
fn classify(error: io::Error) -> Option<Defect> {
    use io::ErrorKind::{
        NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem, StaleNetworkFileHandle,
    };
    match error.kind() {
        NotFound | NotADirectory | StaleNetworkFileHandle => Some(Defect::Lost),
        PermissionDenied | ReadOnlyFilesystem => Some(Defect::Unwritable(error)),
        _ => None,
    }
}
