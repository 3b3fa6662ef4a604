//! Objects and their changes. The names of fields and variants are stored in the WAL and in
//! `records`, and sent between nodes.

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::error::{ConfigError, describe};
use clusterkit_replica::Error;
pub use clusterkit_replica::Position;
use serde::{Deserialize, Serialize};

/// The largest value. Each write replicates the whole value.
pub const VALUE_MAX_BYTES: usize = 1 << 20;

/// The longest key, and the longest name.
const NAME_MAX_BYTES: usize = 512;

/// Names an object: the key chooses the partition, and the name tells the objects of one key apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId {
    pub(crate) key: String,
    pub(crate) name: String,
}

impl ObjectId {
    /// Returns the id. The `name` may be empty.
    ///
    /// # Errors
    /// The key is empty, or the key or the name is too long or contains NUL, which separates the
    /// two in the store.
    pub fn new(key: &str, name: &str) -> Result<Self, ConfigError> {
        for (field, text, min) in [("the key", key, 1), ("the name", name, 0)] {
            if !(min..=NAME_MAX_BYTES).contains(&text.len()) || text.contains('\0') {
                let limit = format_args!("{min} to {NAME_MAX_BYTES} bytes without NUL");
                return Err(ConfigError::new(field, text.escape_debug(), limit));
            }
        }
        Ok(Self {
            key: key.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Returns the key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// A stored object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// The application's bytes.
    pub value: Bytes,
    /// The log position of the object's last [`ObjectChange`]. The delivery of an alarm does not
    /// change it.
    pub version: Position,
    /// Its alarm, until the hook has succeeded.
    pub alarm: Option<ObjectAlarm>,
}

/// The alarm of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectAlarm {
    /// The time that the application has set.
    pub at: UnixMillis,
    /// The position of the change that set the alarm. It identifies the alarm.
    pub set_by: Position,
    /// How often its hook has failed.
    pub failures: u32,
    /// The time of the next attempt.
    pub due: UnixMillis,
    /// A count of the evidence that the alarm's hook crashes the application. An attempt adds one
    /// strike before it begins, and another if the application dies or hangs meanwhile. Any other
    /// end of the hook clears the strikes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub strikes: u32,
}

impl ObjectAlarm {
    /// From this number of strikes on, an alarm is a suspect: its hook never runs concurrently with
    /// the hook of another suspect.
    pub(crate) const SUSPECT: u32 = 2;
    /// From this number of strikes on, an alarm is parked. This takes two crashes of the
    /// application, or four crashes of a whole node, during the hook.
    pub(crate) const PARKED: u32 = 4;

    /// Returns whether an attempt has failed. A single strike does not count, because it may belong
    /// to the attempt in progress.
    pub const fn is_failing(&self) -> bool {
        self.failures > 0 || self.strikes >= Self::SUSPECT
    }

    /// Returns whether the next attempt is postponed for a long time, because the hook keeps
    /// crashing the application.
    pub const fn is_parked(&self) -> bool {
        self.strikes >= Self::PARKED
    }
}

const fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// An operator's action on an alarm. Neither action changes the version of the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmRepair {
    /// Ends the alarm's backoff, or unparks the alarm. It still does not fire before the time that
    /// the application has set.
    Retry,
    /// Removes it.
    Cancel,
}

/// What a request with an id has stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remembered {
    /// The id is unknown, or an older build has recorded it.
    Unknown,
    /// The request has deleted the object.
    Deletion,
    /// The request has written this value, or got this response.
    Value(Bytes),
}

/// Writes or deletes an object, together with its alarm and the request id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ObjectChange {
    /// The object.
    pub object: ObjectId,
    /// The new value. `None` deletes the object and its alarm.
    pub value: Option<Bytes>,
    /// The object must have one of these versions.
    pub if_match: Option<VersionSet>,
    /// The object must have none of these versions.
    pub if_none_match: Option<VersionSet>,
    /// What becomes of the alarm.
    pub alarm: AlarmChange,
    /// A change of this object with the same id is not applied again.
    pub request_id: Option<String>,
}

/// The versions in a condition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum VersionSet {
    /// Every version.
    Any,
    /// These versions.
    Listed(Vec<Position>),
}

impl VersionSet {
    /// Returns whether `object` exists, and has one of the versions.
    pub fn contains(&self, object: Option<&Object>) -> bool {
        object.is_some_and(|object| match self {
            Self::Any => true,
            Self::Listed(versions) => versions.contains(&object.version),
        })
    }
}

/// What a change does to the alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlarmChange {
    /// Nothing.
    Keep,
    /// Removes it.
    Cancel,
    /// Sets it to this time.
    At(UnixMillis),
    /// Sets it to this many milliseconds after the change.
    After(u64),
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRead {
    /// The object, if it exists.
    pub object: Option<Object>,
    /// Whether a change with the request id was already applied. If so, `object` is the object as
    /// it was before that change, so that the repeated handler computes the same response.
    pub is_replay: bool,
}

/// The result of a change whose conditions hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectWritten {
    /// The version that the change has written.
    pub version: Position,
    /// Whether an earlier change with the same request id has written this version.
    pub is_replay: bool,
}

/// An object in a listing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ObjectSummary {
    /// The object.
    pub id: ObjectId,
    /// Its version.
    pub version: Position,
    /// The size of its value.
    pub bytes: usize,
    /// Its alarm.
    pub alarm: Option<ObjectAlarm>,
}

/// A part of a listing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ObjectPage {
    /// The objects, ordered by partition, key and name.
    pub objects: Vec<ObjectSummary>,
    /// Whether further objects may follow the last one.
    pub has_more: bool,
}

/// The reason why a request has failed. Only after [`Self::Unknown`] may the change have been
/// written.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ObjectError {
    /// The request has not reached the primary.
    #[error("{0}")]
    NoPrimary(String),
    /// The primary cannot serve the request now.
    #[error("{0}")]
    Unavailable(String),
    /// The disk is full, so only reads and deletes are served.
    #[error("{0}")]
    DiskFull(String),
    /// The request id is known, but the values stored for it were evicted to make room for later
    /// values.
    #[error(
        "an earlier attempt of this request was applied, but later changes have displaced what it \
         found and wrote"
    )]
    Displaced,
    /// The request id belongs to another change.
    #[error("the request id was already used for this object with another {0}: use a new id")]
    OtherRequest(String),
    /// The change may have been written.
    #[error("{0}")]
    Unknown(String),
}

impl From<Error> for ObjectError {
    fn from(error: Error) -> Self {
        let message = describe(&error);
        match error {
            Error::NotPrimary { .. } | Error::NoCopy { .. } | Error::Damaged { .. } => {
                Self::NoPrimary(message)
            }
            Error::DiskFull { .. } => Self::DiskFull(message),
            Error::Unknown { .. } => Self::Unknown(message),
            _ => Self::Unavailable(message),
        }
    }
}
