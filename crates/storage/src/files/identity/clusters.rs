//! The file of cluster IDs that were added since the identity file was last written.
//!
//! A record is `group u64, cluster u64, stamp u32`, 8 zeros, and the CRC-32 of those bytes, all little-endian. The
//! stamp names the identity file that the record extends, so replacing that file atomically discards all records.

use std::{
    io::{ErrorKind, Write},
    path::PathBuf,
};

use coracle_core::{ClusterId, GroupId};

use crate::{
    Result, StorageError,
    files::{self, Access, Directory},
};

const NAME: &str = "clusters";
/// Size of a record. It divides the size of a sector, so a power cut leaves each record complete or unwritten.
const RECORD_BYTES: usize = 32;

type Entry = (GroupId, ClusterId);

/// Appends records to the file.
#[derive(Debug)]
pub(super) struct Appender {
    path: PathBuf,
    stamp: u32,
    /// Number of records that may still be appended.
    room: usize,
}

impl Appender {
    /// Durably creates an empty file for up to `room` records.
    pub(super) fn create(dir: &Directory, stamp: u32, room: usize) -> Result<Appender> {
        let path = dir.path().join(NAME);
        dir.replace(&path, b"")?;
        Ok(Appender { path, stamp, room })
    }

    /// Durably appends entries. Returns `false` if there is no room, or if a new identity has replaced the file.
    pub(super) fn append(&mut self, dir: &Directory, entries: &[Entry]) -> Result<bool> {
        let Some(room) = self.room.checked_sub(entries.len()) else { return Ok(false) };
        let mut file = match dir.open_file(&self.path, Access::Append) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            file => file.map_err(files::io("open", &self.path))?,
        };
        let records: Vec<u8> = entries.iter().flat_map(|entry| encode(*entry, self.stamp)).collect();
        file.write_all(&records).and_then(|()| file.sync_data()).map_err(files::io("write", &self.path))?;
        self.room = room;
        Ok(true)
    }
}

/// Reads the entries that extend the identity file with this stamp, the oldest first.
pub(super) fn read(dir: &Directory, stamp: u32) -> Result<Vec<Entry>> {
    let path = dir.path().join(NAME);
    let content = dir.read(&path)?.unwrap_or_default();
    parse(&content, stamp).map_err(|what| StorageError::damaged(path.display().to_string(), what))
}

/// Makes the file durable, if it exists.
pub(super) fn sync(dir: &Directory) -> Result<()> {
    let path = dir.path().join(NAME);
    match dir.open_file(&path, Access::Sync) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        file => file.and_then(|file| file.sync_data()).map_err(files::io("sync", &path)),
    }
}

/// Durably deletes the file, if it exists.
pub(super) fn remove(dir: &Directory) -> Result<()> {
    let path = dir.path().join(NAME);
    if !dir.exists(&path)? {
        return Ok(());
    }
    dir.remove(&path)?;
    dir.sync_dir(dir.path())
}

pub(super) fn encode((group, cluster): Entry, stamp: u32) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&group.0.to_le_bytes());
    record[8..16].copy_from_slice(&cluster.0.to_le_bytes());
    record[16..20].copy_from_slice(&stamp.to_le_bytes());
    let checksum = crc32fast::hash(&record[..28]);
    record[28..].copy_from_slice(&checksum.to_le_bytes());
    record
}

fn decode(record: &[u8; RECORD_BYTES]) -> Option<(Entry, u32)> {
    let (group, rest) = record.split_first_chunk()?;
    let (cluster, rest) = rest.split_first_chunk()?;
    let entry = (GroupId(u64::from_le_bytes(*group)), ClusterId(u64::from_le_bytes(*cluster)));
    let stamp = u32::from_le_bytes(*rest.first_chunk()?);
    (encode(entry, stamp) == *record).then_some((entry, stamp))
}

/// Parses the file. Records of zeros, and invalid bytes at the end, are the remains of a torn write.
pub(super) fn parse(content: &[u8], stamp: u32) -> std::result::Result<Vec<Entry>, String> {
    let mut entries = Vec::new();
    let mut invalid = None;
    for (number, record) in content.as_chunks().0.iter().enumerate() {
        match (decode(record), invalid) {
            (Some(_), Some(invalid)) => {
                return Err(format!(
                    "checksum mismatch in record {invalid}; delete this file, and the node restores each cluster ID \
                     from the log when its group is next started"
                ));
            }
            (Some((entry, found)), None) => entries.extend((found == stamp).then_some(entry)),
            (None, None) if *record != [0; RECORD_BYTES] => invalid = Some(number),
            (None, _) => {}
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(group: u64) -> [u8; RECORD_BYTES] {
        encode((GroupId(group), ClusterId(0xab)), 7)
    }

    #[test]
    fn record_format_is_stable() {
        assert_eq!(hex::encode(record(2)), "0200000000000000ab0000000000000007000000000000000000000003effcb4");
    }

    #[test]
    fn damage_before_the_last_record_is_reported() {
        let whole = [record(2), record(3)].concat();
        for at in 0..RECORD_BYTES {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            assert!(parse(&damaged, 7).is_err(), "byte {at} was flipped");
        }
    }

    /// One write may span several sectors, of which only a later one reaches the disk.
    #[test]
    fn unwritten_records_are_skipped() {
        let torn = [record(2), [0; RECORD_BYTES], record(4)].concat();
        assert_eq!(parse(&torn, 7), Ok(vec![(GroupId(2), ClusterId(0xab)), (GroupId(4), ClusterId(0xab))]));
    }
}
