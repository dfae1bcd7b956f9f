//! The archive's settings and position, which are part of the membership (C40).

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{ClusterFormat, Index};
use coracle_replica::Wire;
use serde::{Deserialize, Serialize};

/// First cluster format with the record.
pub const ARCHIVE_RECORD_FORMAT: u32 = ClusterFormat::V0_2_0.number();

/// A group's archive, as all members know it. It holds no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRecord {
    /// The number of operators' commands so far. Each one makes the leader start over.
    pub edition: u64,
    /// Whether the last command has turned archiving off.
    pub is_off: bool,
    /// The point from which this cluster was restored.
    pub parent: Option<Lineage>,
    /// The retention window.
    pub keep: Option<Duration>,
    /// `None` until a leader has adopted its own options.
    pub place: Option<ArchivePlace>,
    /// `None` until a leader has begun a timeline.
    pub progress: Option<ArchiveProgress>,
}

impl Wire for ArchiveRecord {}

impl ArchiveRecord {
    /// Decodes the record in a membership, which is empty if the group has never had one.
    pub fn read(bytes: &[u8]) -> ArchiveRecord {
        ArchiveRecord::decode(bytes).unwrap_or_default()
    }

    /// Returns the record's form in a membership.
    pub fn to_bytes(&self) -> Bytes {
        self.encode()
    }

    /// Returns the first record of a cluster that continues this one's data after `index`.
    pub(crate) fn successor(&self, index: Index) -> Option<ArchiveRecord> {
        let timeline = self.progress.as_ref().and_then(|progress| progress.position.first_chunk());
        let parent = timeline.map(|id| Lineage { timeline: u64::from_le_bytes(*id), index }).or(self.parent)?;
        Some(ArchiveRecord { parent: Some(parent), ..ArchiveRecord::default() })
    }

    /// Returns whether every member must be able to archive.
    pub(super) fn is_on(&self) -> bool {
        !self.is_off && (self.edition > 0 || self.place.is_some())
    }
}

/// A point in another cluster's archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The timeline's ID.
    pub timeline: u64,
    /// The last entry that was restored.
    pub index: Index,
}

/// Identifies the store that a group archives to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivePlace {
    /// Also stored in the archive, so that an empty mount point or an unshared directory is recognized.
    pub id: u64,
    /// The URL or path, as the last leader knew it.
    pub name: String,
    /// The fingerprint of the key that encrypts, or `None` without encryption.
    pub key: Option<String>,
    /// Whether a leader has found the place empty and begun again, which no operator has confirmed.
    pub is_replaced: bool,
}

/// The part of a group's log that is archived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveProgress {
    /// The last entry that needs no upload.
    pub end: Index,
    /// The last entry that a restore can reach. It stays behind a gap until the next snapshot is complete.
    pub restorable: Option<Index>,
    /// The time of that entry, or since when there is none, in Unix milliseconds.
    pub time: i64,
    /// The timeline's ID in eight little-endian bytes, and then what only the `coracle-archive` crate reads.
    pub position: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_its_bytes() {
        let record = ArchiveRecord {
            edition: 1,
            is_off: false,
            parent: Some(Lineage { timeline: 2, index: Index(3) }),
            keep: Some(Duration::from_secs(4)),
            place: Some(ArchivePlace { id: 5, name: "n".to_owned(), key: Some("k".to_owned()), is_replaced: true }),
            progress: Some(ArchiveProgress {
                end: Index(7),
                restorable: Some(Index(6)),
                time: 8,
                position: "p".into(),
            }),
        };
        let [one, two, three, four, five, six, seven, eight] = std::array::from_fn(|at| (at as u64 + 1).to_le_bytes());
        let fields: [&[u8]; _] = [
            &one,
            b"\0\x01",
            &two,
            &three,
            b"\x01",
            &four,
            b"\0\0\0\0\x01",
            &five,
            &one,
            b"n\x01",
            &one,
            b"k\x01\x01",
            &seven,
            b"\x01",
            &six,
            &eight,
            &one,
            b"p",
        ];
        assert_eq!(record.to_bytes()[1..], fields.concat());
        assert_eq!(ArchiveRecord::read(&record.to_bytes()), record);
        assert_eq!(ArchiveRecord::read(&[]), ArchiveRecord::default());
    }
}
