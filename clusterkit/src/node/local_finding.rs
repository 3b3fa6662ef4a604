//! [`LocalFinding`]: a problem that another crate of ClusterKit reports. `report.rs` puts it into
//! the status.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use clusterkit_core::alarm::AlarmKind;
use clusterkit_core::notice::Notice;

/// A problem on this node, which becomes a finding in the status of every node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LocalFinding {
    /// Something waits, keeps failing or is set up wrongly.
    Notice(Notice),
    /// One failed attempt. The status shows the notice for as long as such failures continue, so
    /// the source reports each failure, and need not withdraw the notice.
    FailedAttempt {
        /// What has failed.
        notice: Notice,
        /// The time until the next attempt.
        backoff: Duration,
    },
    /// A danger to the data. If it needs an acknowledgement, only an operator can end it.
    Alarm {
        /// The kind of the alarm. A node has at most one alarm of each kind.
        kind: AlarmKind,
        /// A description that names the nodes or partitions.
        text: String,
        /// The number of partitions that it concerns.
        partitions: usize,
    },
    /// The storage refuses writes for lack of space. The node is unhealthy with this reason, but
    /// stays ready.
    StorageFull,
}

impl LocalFinding {
    /// Returns a warning with the code `setting`.
    #[must_use]
    pub fn setting(text: &str) -> Self {
        Self::Notice(Notice::new("setting", text))
    }

    /// Returns a warning with the code `application`.
    #[must_use]
    pub fn application(text: &str) -> Self {
        Self::Notice(Notice::new("application", text))
    }

    /// Returns an alarm about `partitions` partitions.
    #[must_use]
    pub const fn alarm(kind: AlarmKind, text: String, partitions: usize) -> Self {
        Self::Alarm {
            kind,
            text,
            partitions,
        }
    }

    pub(super) fn is_alarm(&self, wanted: AlarmKind) -> bool {
        matches!(self, Self::Alarm { kind, .. } if *kind == wanted)
    }
}

/// The last findings of each source.
pub(crate) type Reported = Mutex<BTreeMap<&'static str, Vec<LocalFinding>>>;
