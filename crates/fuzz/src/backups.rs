//! The backup file's decoder, which also reads the key-value store beside a typed state machine.

use coracle::{Recovery, internal::read_backup, open_store};
use coracle_core::{ClusterId, FORMAT_MAX, Index, Term};
use coracle_replica::Wire;
use coracle_storage::{MachineId, MachineKind};
use serde::{Deserialize, Serialize};

use crate::level::snapshot_seeds;

const MAGIC: &[u8] = b"CRCLBKUP";

/// A backup's first frame.
#[derive(Serialize, Deserialize)]
struct Header(MachineId, Option<(ClusterId, Index, Term, u32)>);

impl Wire for Header {}

/// Checks that a backup can be restored only if it can be read.
pub(crate) fn backup(data: &[u8]) {
    let data = with_checksums(data);
    let contents = read_backup(&data[..], |_| Ok(()));
    let store = open_store(&"memory:".parse().expect("a valid URL")).expect("memory is available");
    let restored = Recovery::from_store(store).expect("the store is empty").restore(1, &data[..]);
    match (contents, restored) {
        (Ok(contents), Ok(restored)) => assert_eq!(contents.machine, restored.machine),
        (Err(error), Ok(_)) => panic!("an unreadable backup was restored: {error}"),
        (_, Err(_)) => {}
    }
}

/// Corrects the checksums of the frames that follow the magic bytes and the version.
fn with_checksums(data: &[u8]) -> Vec<u8> {
    let mut data = data.to_vec();
    let mut checksum = crc32fast::Hasher::new();
    let mut at = if data.starts_with(MAGIC) { MAGIC.len() + 1 } else { data.len() };
    while let Some(len) = data.get(at..).and_then(<[u8]>::first_chunk).map(|len| u32::from_le_bytes(*len) as usize) {
        let end = (at + 4).saturating_add(len);
        let Some((frame, stored)) = data.get_mut(at..end.saturating_add(4)).map(|it| it.split_at_mut(4 + len)) else {
            break;
        };
        checksum.update(frame);
        stored.copy_from_slice(&checksum.clone().finalize().to_le_bytes());
        if len == 0 {
            break;
        }
        at = end + 4;
    }
    data
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let origin = Some((ClusterId(7), Index(9), Term(2), FORMAT_MAX));
    let typed = Header(MachineId::new(MachineKind::Typed, Some("orders".to_owned())), origin).encode();
    let named = Header(MachineId::new(MachineKind::KeyValue, Some("keys".to_owned())), None).encode();
    let store = snapshot_seeds().swap_remove(1);
    let backup = |version: u8, payloads: &[&[u8]], rest: &[u8]| {
        let frames = payloads.iter().map(|it| [&(it.len() as u32).to_le_bytes(), *it, &[0; 4]].concat());
        with_checksums(&[MAGIC, &[version][..], &frames.collect::<Vec<_>>().concat(), rest].concat())
    };
    let frames: [&[u8]; 3] = [&typed, b"state", b""];
    vec![backup(1, &frames, b""), backup(2, &frames, &store), backup(1, &[&named], &store), store]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_valid_backups() {
        let has_store = |seed: &Vec<u8>| read_backup(&seed[..], |_| Ok(())).unwrap().store.is_some();
        assert_eq!(Vec::from_iter(seeds().iter().map(has_store)), [false, true, false, false]);
    }
}
