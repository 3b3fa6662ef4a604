//! Keeps the number of objects in a partition, so that no new owner has to read them all for a
//! metric.
//!
//! Older builds did not keep this number, and a restore into more partitions drops it. The owner
//! then counts the objects page by page.

use clusterkit_replica::{DiskView, Error, Transaction};

use crate::model::ObjectId;
use crate::records::{COUNT, Count, OBJECT, RecordKey, decode, encode, object_key};

/// The approximate number of bytes that one counting operation reads. It is limited because the
/// operation blocks writes.
const STEP_BYTES: usize = 1 << 20;

/// Returns the number of objects that have been counted, and whether the count is complete.
pub(crate) fn read(data: &DiskView) -> Result<(u64, bool), Error> {
    Ok(match data.get(COUNT)?.map(decode::<Count>) {
        Some(count) => (count.objects, count.next.is_none()),
        None => (0, data.scan([OBJECT]).next().transpose()?.is_none()),
    })
}

/// Counts the next page of objects.
pub(super) fn advance(data: &mut Transaction<'_>) {
    let (mut objects, start) = match data.get(COUNT).map(decode) {
        None => (0, vec![OBJECT]),
        Some(Count {
            objects,
            next: Some(next),
        }) => (objects, object_key(&next)),
        Some(Count { next: None, .. }) => return,
    };
    let mut bytes = 0;
    let mut next = None;
    for (key, value) in data
        .scan_from(start)
        .take_while(|(key, _)| key[0] == OBJECT)
    {
        if bytes >= STEP_BYTES {
            next = Some(RecordKey::of_stored(&key).object);
            break;
        }
        objects += 1;
        bytes += key.len() + value.len();
    }
    store(data, &Count { objects, next });
}

/// Records that `object` was created or deleted.
pub(super) fn adjust(data: &mut Transaction<'_>, object: &ObjectId, difference: i64) {
    if difference != 0
        && let Some(mut count) = data.get(COUNT).map(decode::<Count>)
        && count.next.as_ref().is_none_or(|next| object < next)
    {
        count.objects = count.objects.saturating_add_signed(difference);
        store(data, &count);
    }
}

fn store(data: &mut Transaction<'_>, count: &Count) {
    if count.objects == 0 {
        // A partition without objects must be empty for a restore.
        data.delete(COUNT);
    } else {
        data.put(COUNT, encode(count));
    }
}
