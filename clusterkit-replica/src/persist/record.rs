//! The content of WAL records ([`Change`]), and their encoding. `index` and `restore` replay them.

use std::io;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::PartitionId;
use clusterkit_base::codec;
use serde::{Deserialize, Serialize};

use crate::machine::DEFAULT;
use crate::machine::results::Results;
use crate::persist::space::Space;
use crate::position::Position;
use crate::protocol::log::Entry;
use crate::protocol::{Checkpoint, Quorum};

/// MessagePack's markers of an array and of a byte string, each followed by a length of 32 bits.
const ARRAY_32: u8 = 0xdd;
const BIN_32: u8 = 0xc6;

/// One item of a WAL record. Golden files pin its encoding: see `protocol::formats`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Truncates the log after this sequence number, and appends these entries.
    Log(PartitionId, u64, Vec<Entry>),
    /// Installs a snapshot and discards the log. Later entries have at least this timestamp.
    Data(PartitionId, Position, UnixMillis, Vec<Bytes>),
    /// A snapshot taken by a compaction. It is written only to the compacted file, because the
    /// current file has the changes that led to it.
    Again(PartitionId, Position, UnixMillis, Vec<Bytes>),
    Owner(Owner),
    /// As `Data` or `Again`, but without pages: the data is durable in the application's store, or
    /// in a `spool` file.
    Kept(PartitionId, Position, UnixMillis),
    /// The [`Quorum`] from the primary. A snapshot does not reset it.
    Quorum(PartitionId, Option<Quorum>),
    /// The commit index. Written from feature level 5 on.
    Checkpoint(PartitionId, Checkpoint),
    /// A snapshot that is partly in stores and partly in its pages. Written from feature level 7
    /// on.
    Mixed(PartitionId, Position, UnixMillis, Layout, Vec<Bytes>),
    /// The answer of an operation that a durable store has applied: a restart cannot compute it
    /// again. Written from feature level 7 on.
    Answer(PartitionId, Position, Bytes),
    /// A checksum of the answers of a range of entries. Written from feature level 9 on.
    Results(PartitionId, Results),
    /// The last operation in the snapshot of a compaction, or a later applied one. Written from
    /// feature level 10 on.
    LastWrite(PartitionId, Position),
}

/// Where the data of a snapshot is. The log has at least the entries up to every position here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The last entry that the pages have.
    pub(crate) pages_at: Position,
    /// The states without pages, each with the position that its store has kept. All later
    /// operations of that state are in the log.
    pub(crate) kept: Vec<(String, Position)>,
}

impl Change {
    /// Returns the change for a snapshot after which the log starts at `position`, in the oldest
    /// variant that can represent it. `whole` is the variant for a snapshot that is entirely in
    /// pages.
    pub(crate) fn snapshot(
        partition: PartitionId,
        position: Position,
        time: UnixMillis,
        layout: Layout,
        pages: Vec<Bytes>,
        whole: fn(PartitionId, Position, UnixMillis, Vec<Bytes>) -> Self,
    ) -> Self {
        match &layout.kept[..] {
            [] if layout.pages_at == position => whole(partition, position, time, pages),
            [(name, kept)]
                if name == DEFAULT
                    && [*kept, layout.pages_at] == [position; 2]
                    && pages.is_empty() =>
            {
                Self::Kept(partition, position, time)
            }
            _ => Self::Mixed(partition, position, time, layout, pages),
        }
    }

    fn pages(&self) -> &[Bytes] {
        match self {
            Self::Data(.., pages) | Self::Again(.., pages) | Self::Mixed(.., pages) => pages,
            _ => &[],
        }
    }

    /// Returns the size of the entries or pages, in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Log(.., entries) => entries.iter().map(Entry::size).sum(),
            Self::Answer(.., answer) => size_of::<Entry>() + answer.len(),
            _ => self.pages().iter().map(Bytes::len).sum(),
        }
    }

    pub(super) fn count_in(&self, space: &mut Space) {
        match self {
            Self::Log(partition, ..) => {
                space.appended(*partition, self.size());
                space.claim(*partition, self.size());
            }
            Self::Answer(partition, ..) => space.appended(*partition, self.size()),
            Self::Data(partition, ..)
            | Self::Again(partition, ..)
            | Self::Kept(partition, ..)
            | Self::Mixed(partition, ..) => {
                space.replaced(*partition, self.size());
            }
            Self::Owner(_)
            | Self::Quorum(..)
            | Self::Checkpoint(..)
            | Self::Results(..)
            | Self::LastWrite(..) => {}
        }
    }
}

/// The cluster and the node that the WAL belongs to. A change of the cluster discards all earlier
/// records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) cluster: Option<String>,
    /// The label by which the node recognises its store: see [`clusterkit::options::ProgramStore`].
    pub(crate) label: Option<String>,
}

/// Encodes `changes` as the pieces of a record. Pages are not copied: each is a piece of its own.
pub(super) fn encode(changes: &[Change]) -> io::Result<Vec<Bytes>> {
    if changes.iter().all(|change| change.pages().is_empty()) {
        return Ok(vec![encode_whole(changes)?]);
    }
    let header = |marker: u8, length: usize| {
        let length = u32::try_from(length).map_err(io::Error::other)?;
        io::Result::Ok(Bytes::from_iter(
            [marker].into_iter().chain(length.to_be_bytes()),
        ))
    };
    let version = Bytes::from_static(&[codec::RECORD]);
    let mut pieces = vec![version, header(ARRAY_32, changes.len())?];
    for change in changes {
        let mut bare = change.clone();
        let (Change::Data(.., pages) | Change::Again(.., pages) | Change::Mixed(.., pages)) =
            &mut bare
        else {
            pieces.push(encode_whole(change)?.slice(1..));
            continue;
        };
        let pages = std::mem::take(pages);
        // The pages are the last field, so the last byte is their empty array.
        let bare = encode_whole(&bare)?;
        pieces.extend([
            bare.slice(1..bare.len() - 1),
            header(ARRAY_32, pages.len())?,
        ]);
        for page in pages {
            pieces.extend([header(BIN_32, page.len())?, page]);
        }
    }
    Ok(pieces)
}

pub(super) fn encode_whole(value: &(impl Serialize + ?Sized)) -> io::Result<Bytes> {
    let encoded = codec::encode("partitions", value);
    encoded.map(Bytes::from).map_err(io::Error::other)
}

pub(super) fn decode(record: &[u8]) -> Result<Vec<Change>, String> {
    codec::decode("partitions", record).map_err(|error| error.to_string())
}
