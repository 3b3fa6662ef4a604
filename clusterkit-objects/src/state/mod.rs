//! [`ObjectState`]: the state machine of a partition, and its reads. `records` has the layout.
//!
//! `write_once` cannot deduplicate these writes: a repeated handler computes its value anew, and
//! must first read the same data as its first run. So a change with a request id stores a receipt
//! in the same transaction, and a timer later deletes the receipt.

pub(crate) mod count;
mod delta;
pub(crate) mod receipts;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit_core::planted;
use clusterkit_replica::{DiskState, DiskView, Error, Transaction, Write};
use serde::{Deserialize, Serialize};

use self::receipts::Recorder;
use crate::model::{
    AlarmChange, Object, ObjectAlarm, ObjectChange, ObjectError, ObjectId, ObjectPage, ObjectRead,
    ObjectSummary, ObjectWritten, Position,
};
use crate::records::{
    self, COUNT, OBJECT, RECEIPT_TIME, Receipt, RecordKey, alarm_key, decode, encode, object_key,
    receipt_key,
};

/// How long a request id is remembered. `write_once` remembers its ids for the same time.
const ID_WINDOW: Duration = Duration::from_secs(300);

/// One operation deletes the receipts of a period of this length, but at most `FORGET_MAX`
/// receipts, because the operation blocks writes.
const FORGET_PERIOD: Duration = Duration::from_secs(10);
const FORGET_MAX: usize = 256;

/// A page of a listing ends after this many bytes of values were read, because the scan blocks
/// writes.
const PAGE_MAX_BYTES: usize = 8 << 20;

pub(crate) struct ObjectState;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Op {
    Change(ObjectChange),
    /// The hook of an alarm has ended. With a time in `retry_at`, it has failed.
    Rang {
        object: ObjectId,
        set_by: Position,
        retry_at: Option<UnixMillis>,
    },
    /// Deletes the oldest receipts.
    Forget {
        before: UnixMillis,
        limit: usize,
    },
    /// A change whose receipt has deltas.
    PackedChange(ObjectChange),
    /// Stores the response to a request, whose request id is the name part of `request`.
    Respond {
        request: ObjectId,
        response: Bytes,
    },
    /// Sets the strikes and the next attempt of an alarm, unless it has been replaced or attempted
    /// again since.
    Reschedule {
        object: ObjectId,
        alarm: ObjectAlarm,
    },
    /// Counts a page of objects.
    Count,
}

impl DiskState for ObjectState {
    type Op = Op;
    /// `None` unless the operation is a change whose conditions hold.
    type Answer = Option<ObjectWritten>;

    /// A node without objects has version 0, so a cluster with objects refuses its join.
    const VERSION: u32 = 1;

    fn apply(data: &mut Transaction<'_>, write: Write<Op>) -> Self::Answer {
        let version = write.position;
        let time = write.time;
        match write.op {
            Op::Change(change) => return apply_change(data, change, version, time, false),
            Op::PackedChange(change) => return apply_change(data, change, version, time, true),
            Op::Rang {
                object,
                set_by,
                retry_at,
            } => update_alarm(data, &object, set_by, |alarm| {
                let failures = alarm.failures.saturating_add(1);
                retry_at.map(|due| ObjectAlarm {
                    failures,
                    due,
                    strikes: 0,
                    ..alarm
                })
            }),
            Op::Reschedule { object, alarm } => {
                update_alarm(data, &object, alarm.set_by, |stored| {
                    // Zero strikes do not make the operation outdated, because only an operator's
                    // retry has no strike.
                    let is_outdated = alarm.failures < stored.failures
                        || (1..stored.strikes).contains(&alarm.strikes);
                    Some(if is_outdated { stored } else { alarm })
                })
            }
            Op::Respond { request, response } => {
                let (object, request_id) = &receipts::of_response(&request);
                Recorder {
                    object,
                    request_id,
                    version,
                    time,
                }
                .record(data, None, Some(response));
            }
            Op::Forget { before, limit } => receipts::forget(data, before, limit),
            Op::Count => count::advance(data),
        }
        None
    }

    fn next_timer(data: &DiskView) -> Result<Option<(UnixMillis, Op)>, Error> {
        let oldest = data.scan([RECEIPT_TIME]).next().transpose()?;
        Ok(oldest.map(|(key, _)| {
            let before = RecordKey::of_stored(&key).time + FORGET_PERIOD;
            (
                before + ID_WINDOW,
                Op::Forget {
                    before,
                    limit: FORGET_MAX,
                },
            )
        }))
    }

    /// A full disk accepts only operations that add no record. A delete with a request id is
    /// excluded, because its receipt would be a copy of the deleted value.
    fn is_delete(op: &Op) -> bool {
        match op {
            Op::Change(change) => change.value.is_none() && change.request_id.is_none(),
            Op::Forget { .. } => true,
            _ => false,
        }
    }

    fn is_own_record(key: &[u8], value: &[u8]) -> bool {
        records::is_valid(key, value)
    }

    fn retain_keys(key: &[u8], _: &[u8], belongs: &dyn Fn(&[u8]) -> bool) -> Option<bool> {
        Some(key != COUNT && belongs(RecordKey::parse(key)?.object.key.as_bytes()))
    }
}

fn apply_change(
    data: &mut Transaction<'_>,
    change: ObjectChange,
    version: Position,
    time: UnixMillis,
    is_packed: bool,
) -> Option<ObjectWritten> {
    let object = &change.object;
    let request_id = change.request_id.as_deref();
    if let Some(receipt) = request_id.and_then(|id| data.get(receipt_key(object, id))) {
        let Receipt { found, version, .. } = decode(receipt);
        // A concurrent attempt that has read another version would give its client another
        // response.
        return if allows(&change, found.as_ref()) {
            Some(ObjectWritten {
                version,
                is_replay: true,
            })
        } else {
            None
        };
    }
    let found: Option<Object> = data.get(object_key(object)).map(decode);
    if !allows(&change, found.as_ref()) {
        return None;
    }
    let old_alarm = found.as_ref().and_then(|found| found.alarm);
    let alarm_at = |at| {
        Some(ObjectAlarm {
            at,
            set_by: version,
            failures: 0,
            due: at,
            strikes: 0,
        })
    };
    let alarm = match change.alarm {
        AlarmChange::Keep => old_alarm,
        AlarmChange::Cancel => None,
        AlarmChange::At(at) => alarm_at(at),
        AlarmChange::After(millis) => alarm_at(UnixMillis(time.0.saturating_add(millis))),
    };
    let stored = change.value.map(|value| Object {
        value,
        version,
        alarm,
    });
    replace(data, object, old_alarm, stored.as_ref());
    count::adjust(
        data,
        object,
        i64::from(stored.is_some()) - i64::from(found.is_some()),
    );
    planted!(ObjectForgetsId => let request_id = None);
    if let Some(request_id) = request_id {
        let recorder = Recorder {
            object,
            request_id,
            version,
            time,
        };
        if is_packed {
            recorder.record(data, found, stored.map(|stored| stored.value));
        } else {
            recorder.record_whole(data, found);
        }
    }
    Some(ObjectWritten {
        version,
        is_replay: false,
    })
}

fn allows(change: &ObjectChange, found: Option<&Object>) -> bool {
    planted!(ObjectIgnoresCondition => return true);
    change
        .if_match
        .as_ref()
        .is_none_or(|versions| versions.contains(found))
        && change
            .if_none_match
            .as_ref()
            .is_none_or(|versions| !versions.contains(found))
}

/// Updates the alarm of an object, if it is still the one that the change `set_by` has set.
fn update_alarm(
    data: &mut Transaction<'_>,
    id: &ObjectId,
    set_by: Position,
    update: impl FnOnce(ObjectAlarm) -> Option<ObjectAlarm>,
) {
    if let Some(mut stored) = data.get(object_key(id)).map(decode::<Object>)
        && let Some(alarm) = stored.alarm
    {
        planted!(AlarmClearsNewer => let set_by = alarm.set_by);
        if alarm.set_by == set_by {
            stored.alarm = update(alarm);
            replace(data, id, Some(alarm), Some(&stored));
        }
    }
}

/// Writes or deletes an object, and keeps the indexes of the alarms current.
fn replace(
    data: &mut Transaction<'_>,
    id: &ObjectId,
    old_alarm: Option<ObjectAlarm>,
    object: Option<&Object>,
) {
    let alarm = object.and_then(|object| object.alarm);
    if alarm != old_alarm {
        if let Some(old_alarm) = old_alarm {
            data.delete(alarm_key(id, old_alarm));
        }
        if let Some(alarm) = alarm {
            data.put(alarm_key(id, alarm), []);
        }
    }
    match object {
        Some(object) => data.put(object_key(id), encode(object)),
        None => _ = data.delete(object_key(id)),
    }
}

pub(crate) fn read(
    data: &DiskView,
    object: &ObjectId,
    request_id: Option<&str>,
) -> Result<ObjectRead, ObjectError> {
    if let Some(id) = request_id
        && let Some(receipt) = receipts::load(data, object, id)?
    {
        return Ok(ObjectRead {
            object: receipts::found(data, object, receipt)?,
            is_replay: true,
        });
    }
    Ok(ObjectRead {
        object: data.get(object_key(object))?.map(decode),
        is_replay: false,
    })
}

/// Returns up to `limit` objects that follow `after`, and whose keys begin with `prefix`.
pub(crate) fn list(
    data: &DiskView,
    prefix: &str,
    after: Option<&ObjectId>,
    limit: usize,
) -> Result<ObjectPage, ObjectError> {
    let prefix = [&[OBJECT], prefix.as_bytes()].concat();
    let successor = after.map(|after| [object_key(after), vec![0]].concat());
    let mut page = ObjectPage::default();
    let mut bytes = 0;
    for record in data.scan_from(successor.unwrap_or_default().max(prefix.clone())) {
        let (key, value) = record?;
        if !key.starts_with(&prefix) {
            break;
        }
        let Object {
            value,
            version,
            alarm,
        } = decode(value);
        page.objects.push(ObjectSummary {
            id: RecordKey::of_stored(&key).object,
            version,
            bytes: value.len(),
            alarm,
        });
        bytes += value.len();
        if page.objects.len() >= limit || bytes >= PAGE_MAX_BYTES {
            page.has_more = true;
            break;
        }
    }
    Ok(page)
}
