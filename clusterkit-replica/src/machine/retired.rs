//! [`Retired`]: takes the place of a store that the application no longer has.
//!
//! Retiring a state is an upgrade to its last version (`versions`), so it waits for all nodes, and
//! older builds are refused afterwards. From that entry on, the state applies nothing, and is in no
//! snapshot. This store refuses any earlier data.

use bytes::Bytes;
use clusterkit::id::PartitionId;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::position::Write;
use crate::store::{Snapshot, Store, StoreError};

pub(crate) const HAS_DATA: &str = "a state that this build retires without its store still has \
                                   data: first run a build with both `state` and `retire` on all \
                                   nodes, and stop it gracefully";

#[derive(Serialize)]
pub(crate) struct Retired;

impl<'de> Deserialize<'de> for Retired {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(de::Error::custom(HAS_DATA))
    }
}

impl Snapshot for Retired {
    fn next_page(&mut self, _: usize) -> Result<Option<Bytes>, StoreError> {
        Ok(None)
    }
}

impl Store for Retired {
    type Op = Self;
    type Answer = ();
    type View = Self;

    fn apply(&self, _: PartitionId, _: Write<Self>) {}

    fn is_blocking(&self) -> bool {
        false
    }

    fn may_keep(&self) -> bool {
        false
    }

    fn view<T>(&self, _: PartitionId, read: impl FnOnce(&Self) -> T) -> T {
        read(self)
    }

    fn snapshot(&self, _: PartitionId) -> Box<dyn Snapshot> {
        Box::new(Self)
    }

    fn check_page(&self, _: Bytes) -> Result<bool, StoreError> {
        Err(HAS_DATA.into())
    }

    fn restore(&self, _: PartitionId, _: Bytes) -> Result<(), StoreError> {
        Err(HAS_DATA.into())
    }

    fn clear(&self, _: PartitionId) -> Result<(), StoreError> {
        Ok(())
    }
}
