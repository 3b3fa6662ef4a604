//! The commands for all keys of a node. They cover the slots that it serves, so cluster clients
//! send them to every primary.

use bytes::Bytes;
use futures_util::future::join_all;

use super::command::{Spec, is};
use super::protocol::Reply;
use super::state::{Command, Strings, integer};
use super::store::{Store, Writes};
use super::{glob, slots};

/// The longest pattern. Matching can take time proportional to the pattern's length times the key's
/// length, while all other clients wait.
const PATTERN_MAX_BYTES: usize = 1 << 10;

/// Valkey's default for the `COUNT` of `SCAN`.
const SCAN_COUNT: usize = 10;

pub(super) async fn execute(
    store: &Store,
    writes: &mut Writes,
    spec: &Spec,
    arguments: &[Bytes],
) -> Result<Reply, Reply> {
    match (spec.name, arguments) {
        ("scan", [cursor, options @ ..]) => scan(store, cursor, options).await,
        ("keys", [pattern]) => Ok(Reply::Array(
            list(store, 0, usize::MAX, pattern).await?.keys,
        )),
        ("dbsize", []) => {
            let mut count = 0;
            for partition in slots::served_here(&store.cluster().topology()) {
                count += store.read(partition, Strings::key_count).await?;
            }
            Ok(Reply::count(count))
        }
        ("flushdb" | "flushall", []) => flush(store, writes).await,
        ("flushdb" | "flushall", [mode]) if is(mode, "sync") || is(mode, "async") => {
            flush(store, writes).await
        }
        _ => Err(Reply::error("syntax error")),
    }
}

async fn scan(store: &Store, cursor: &[u8], options: &[Bytes]) -> Result<Reply, Reply> {
    let cursor = integer(cursor)
        .ok()
        .and_then(|cursor| cursor.try_into().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;
    let mut pattern = &b"*"[..];
    let mut count = SCAN_COUNT;
    let mut wants_strings = true;
    for option in options.chunks(2) {
        match option {
            [name, value] if is(name, "match") => pattern = value,
            [name, value] if is(name, "type") => wants_strings = is(value, "string"),
            [name, value] if is(name, "count") && integer(value)? > 0 => {
                count = integer(value)?.try_into().unwrap_or(usize::MAX);
            }
            _ => return Err(Reply::error("syntax error")),
        }
    }
    let page = if wants_strings {
        list(store, cursor, count, pattern).await?
    } else {
        Page::default()
    };
    Ok(Reply::Array(vec![
        Reply::text(page.cursor),
        Reply::Array(page.keys),
    ]))
}

#[derive(Default)]
struct Page {
    keys: Vec<Reply>,
    /// The next partition, or 0 at the end. A page has whole partitions, because a hash map has no
    /// order in which to resume within a partition.
    cursor: u32,
}

/// Lists whole partitions from `cursor` on, until it has examined `count` keys.
async fn list(store: &Store, cursor: u32, count: usize, pattern: &[u8]) -> Result<Page, Reply> {
    if pattern.len() > PATTERN_MAX_BYTES {
        return Err(Reply::error(format!(
            "the pattern has {} bytes, must have at most {PATTERN_MAX_BYTES}",
            pattern.len()
        )));
    }
    let mut page = Page::default();
    let mut examined = 0;
    let mut partitions = slots::served_here(&store.cluster().topology());
    partitions.retain(|partition| partition.0 >= cursor);
    for partition in partitions {
        if examined >= count {
            page.cursor = partition.0;
            break;
        }
        let reading = store.read(partition, |strings| strings.keys(store.cluster().wall()));
        let mut keys = reading.await?;
        examined += keys.len();
        keys.retain(|key| glob::matches(pattern, key));
        page.keys.extend(keys.into_iter().map(Reply::Bulk));
        // Other clients share this thread.
        tokio::task::yield_now().await;
    }
    Ok(page)
}

async fn flush(store: &Store, writes: &mut Writes) -> Result<Reply, Reply> {
    store.check_version(&Command::Clear)?;
    let partitions = slots::served_here(&store.cluster().topology());
    let clearing = partitions.into_iter().map(async |partition| {
        let cleared = store.execute(partition, vec![Command::Clear]).await;
        cleared.map(|cleared| (partition, cleared.position))
    });
    for cleared in join_all(clearing).await {
        let (partition, position) = cleared.map_err(|_| {
            Reply::error("the outcome is unknown: some slots may still have their keys")
        })?;
        writes.insert(partition, position);
    }
    Ok(Reply::OK)
}
