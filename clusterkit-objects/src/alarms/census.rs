//! [`Census`]: the counts of objects and alarms in a partition, for the metrics and the status.

use std::time::Duration;

use clusterkit::cluster::UnixMillis;
use clusterkit_replica::{DiskView, Error};

use crate::records::{ALARM, FAILED_ALARM, PARKED_ALARM, RecordKey, SUSPECT_ALARM};
use crate::state::count;

/// An alarm is late if its first attempt is overdue by this long. A failover takes less time.
const LATE_AFTER: Duration = Duration::from_secs(10);

/// The maximum number of alarms that are counted in one index. The scan is limited because it
/// blocks writes.
const COUNTED_MAX: usize = 1_000;

/// The numbers of objects, and of the alarms that need attention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// The objects.
    pub objects: u64,
    /// The alarms whose first attempt is overdue.
    pub late: u64,
    /// The alarms whose hook has failed, unless they are parked.
    pub failing: u64,
    /// The parked alarms.
    pub parked: u64,
}

impl Census {
    /// Returns the census of a partition, and whether all its objects are counted.
    pub(super) fn of(data: &DiskView, now: UnixMillis) -> Result<(Self, bool), Error> {
        let alarms = |index: u8, overdue: Duration| {
            let mut count = 0;
            for record in data.scan([index]).take(COUNTED_MAX) {
                if now.saturating_since(RecordKey::of_stored(&record?.0).time) < overdue {
                    break;
                }
                count += 1;
            }
            Ok::<_, Error>(count)
        };
        let all = |index| alarms(index, Duration::ZERO);
        let (objects, is_complete) = count::read(data)?;
        let census = Self {
            objects,
            late: alarms(ALARM, LATE_AFTER)?,
            failing: all(FAILED_ALARM)? + all(SUSPECT_ALARM)?,
            parked: all(PARKED_ALARM)?,
        };
        Ok((census, is_complete))
    }

    pub(super) const fn plus(self, other: &Self) -> Self {
        Self {
            objects: self.objects + other.objects,
            late: self.late + other.late,
            failing: self.failing + other.failing,
            parked: self.parked + other.parked,
        }
    }
}
