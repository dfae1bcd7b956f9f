use super::*;
use crate::engine::tests::FaultyEngine;
use std::{
    ops::{Bound, RangeBounds},
    sync::atomic::Ordering,
};

fn open() -> (FaultyEngine, SledKv) {
    let faulty = FaultyEngine::new();
    let kv = open_on(&faulty);
    (faulty, kv)
}

fn open_on(faulty: &FaultyEngine) -> SledKv {
    let identity = SledIdentity::new(faulty.engine.clone());
    SledKv::open(faulty.engine.clone(), Arc::new(identity), GroupId(1)).unwrap()
}

fn put(key: &'static str, value: Vec<u8>) -> KvOp {
    KvOp::Put(key.into(), value.into())
}

#[test]
fn write_does_not_sync_and_flush_syncs_once() {
    let (faulty, kv) = open();
    kv.write(vec![put("a", vec![1; 30_000])], Index(1)).unwrap();
    assert_eq!(faulty.syncs.load(Ordering::Relaxed), 0);
    kv.flush().unwrap();
    assert_eq!(faulty.syncs.load(Ordering::Relaxed), 1);
}

#[test]
fn c18_failed_flush_stops_the_store() {
    let (faulty, kv) = open();
    faulty.fails.store(true, Ordering::Relaxed);
    assert!(matches!(kv.flush(), Err(StorageError::Io { .. })));
    faulty.fails.store(false, Ordering::Relaxed);
    assert!(matches!(kv.flush(), Err(StorageError::Stopped(_))));
    assert!(matches!(kv.write(vec![], Index(1)), Err(StorageError::Stopped(_))));
    assert!(matches!(kv.get(b"a"), Err(StorageError::Stopped(_))));
    assert!(matches!(kv.applied(), Err(StorageError::Stopped(_))));
}

#[test]
fn overwritten_and_deleted_values_leave_no_rows() {
    let (_faulty, kv) = open();
    kv.write(vec![put("a", vec![1; 30_000]), put("b", vec![2; 30_000])], Index(1)).unwrap();
    kv.flush().unwrap();
    kv.write(vec![put("a", vec![1; 20_000]), KvOp::Delete("b".into())], Index(2)).unwrap();
    kv.flush().unwrap();
    // One row for the state, one for the key, and the parts of 20,000 bytes.
    assert_eq!(kv.tree.len(), 2 + 20_000_usize.div_ceil(rows::PART_BYTES));
    kv.write(vec![KvOp::Delete("a".into())], Index(3)).unwrap();
    kv.flush().unwrap();
    assert_eq!(kv.tree.len(), 1);
}

#[test]
fn damaged_rows_are_errors() {
    let (_faulty, kv) = open();
    kv.write(vec![put("a", vec![1; 30_000]), put("b", vec![2; 30])], Index(1)).unwrap();
    kv.flush().unwrap();
    let part = rows::part_key(0, 1);
    let whole = kv.tree.get(part).unwrap().unwrap();
    kv.tree.insert(part, whole[1..].to_vec()).unwrap();
    assert!(matches!(kv.get(b"a"), Err(StorageError::Damaged { .. })));
    kv.tree.remove(part).unwrap();
    assert!(matches!(kv.get(b"a"), Err(StorageError::Damaged { .. })));
    kv.tree.insert(rows::key(b"b"), vec![1, 0, 0]).unwrap();
    let error = kv.get(b"b").unwrap_err().to_string();
    assert!(error.contains("a 1-byte key"), "{error}");
    // A damaged row does not stop the store.
    kv.write(vec![put("c", vec![3])], Index(2)).unwrap();
}

#[test]
fn key_scan_reads_no_values() {
    let (_faulty, kv) = open();
    kv.write(vec![put("a", vec![1; 30_000])], Index(1)).unwrap();
    kv.flush().unwrap();
    kv.tree.remove(rows::part_key(0, 1)).unwrap();
    let mut keys = Vec::new();
    kv.visit(&ScanRange::all(), Detail::Key, 9, usize::MAX, &mut |key, _| keys.push(key.to_vec())).unwrap();
    assert_eq!(keys, [b"a"]);
}

#[test]
fn oversized_batch_changes_nothing() {
    let (_faulty, kv) = open();
    let long = KvOp::Put(vec![1; 1 << 20].into(), "x".into());
    assert!(matches!(kv.write(vec![put("a", vec![1]), long], Index(1)), Err(StorageError::Invalid(_))));
    assert_eq!((kv.get(b"a").unwrap(), kv.applied().unwrap()), (None, Some(Index::ZERO)));
}

#[test]
fn pending_batches_are_written_with_their_applied_index() {
    let (faulty, kv) = open();
    let mut index = Index::ZERO;
    while kv.tree.is_empty() {
        index = index.next();
        assert!(index < Index(10_000), "pending changes have no limit");
        kv.write(vec![put("same", vec![1]), KvOp::Put(index.0.to_be_bytes().to_vec().into(), "x".into())], index)
            .unwrap();
    }
    kv.write(vec![put("same", vec![2])], index.next()).unwrap();
    // Open the same tree again, as after a kill: it contains a prefix of the batches.
    let found = open_on(&faulty);
    assert_eq!(found.applied().unwrap(), Some(index));
    assert_eq!(found.get(b"same").unwrap().as_deref(), Some([1].as_slice()));
    assert_eq!(found.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap().len() as u64, index.0 + 1);
    assert_eq!(kv.get(b"same").unwrap().as_deref(), Some([2].as_slice()));
    drop(kv);
    let found = open_on(&faulty);
    assert_eq!(found.applied().unwrap(), Some(index.next()), "dropping the store writes the pending changes");
}

#[test]
fn c18_stopped_store_does_not_return_pending_changes() {
    let (faulty, kv) = open();
    kv.write(vec![put("a", vec![1])], Index(1)).unwrap();
    faulty.fails.store(true, Ordering::Relaxed);
    kv.flush().unwrap_err();
    assert!(matches!(kv.get(b"a"), Err(StorageError::Stopped(_))));
    assert!(matches!(kv.scan(&ScanRange::all(), 9, 9), Err(StorageError::Stopped(_))));
}

/// Returns a key that ends at or near a chunk boundary, and shares its first chunks with many others.
fn random_key(rng: &mut fastrand::Rng) -> Bytes {
    let mut key = Vec::new();
    for _ in 0..rng.usize(..4) {
        key.extend([[0, 255][rng.usize(..2)]; keys::CHUNK_BYTES]);
    }
    key.truncate(key.len().saturating_sub(rng.usize(..2)));
    key.extend((0..rng.usize(..3)).map(|_| [0, 1, 255][rng.usize(..3)]));
    key.into()
}

#[test]
fn long_keys_behave_like_a_map_and_leave_no_rows() {
    let (_faulty, kv) = open();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut model = BTreeMap::new();
    for index in 1..400 {
        let key = random_key(&mut rng);
        let value = Bytes::from(vec![index as u8; [0, 1010, 9000][rng.usize(..3)]]);
        let deleted = random_key(&mut rng);
        model.insert(key.clone(), value.clone());
        model.remove(&deleted);
        kv.write(vec![KvOp::Put(key, value), KvOp::Delete(deleted)], Index(index)).unwrap();
        if rng.bool() {
            kv.write_pending(&mut kv.memory.write()).unwrap();
        }
        let key = random_key(&mut rng);
        assert!(kv.get(&key).unwrap().as_ref() == model.get(&key), "get after batch {index}");

        let [from, to] = [(); 2].map(|()| match rng.u8(..5) {
            0 => Bound::Unbounded,
            1 | 2 => Bound::Included(random_key(&mut rng)),
            _ => Bound::Excluded(random_key(&mut rng)),
        });
        let mut expected: Page = model.clone().into_iter().collect();
        expected.retain(|(key, _)| (from.clone(), to.clone()).contains(key));
        let reverse = rng.bool();
        if reverse {
            expected.reverse();
        }
        let found = kv.scan(&ScanRange { from, to, reverse }, usize::MAX, usize::MAX).unwrap();
        assert!(found == expected, "scan after batch {index}");
    }
    kv.write(model.into_keys().map(KvOp::Delete).collect(), Index(400)).unwrap();
    kv.flush().unwrap();
    assert_eq!(kv.tree.len(), 1, "only the state remains");
}

#[test]
fn damaged_link_is_an_error() {
    let (_faulty, kv) = open();
    let key = Bytes::from(vec![7; 7000]);
    kv.write(vec![KvOp::Put(key.clone(), "value".into())], Index(1)).unwrap();
    kv.flush().unwrap();
    let link = [&[1], &key[..6144], &[0]].concat();
    let mut record = kv.tree.get(&link).unwrap().unwrap().to_vec();
    assert!(kv.tree.contains_key([&[3][..], &[0; 8], &key[6144..]].concat()).unwrap(), "the layout never changes");
    *record.last_mut().unwrap() ^= 1;
    kv.tree.insert(link, record).unwrap();
    assert!(matches!(kv.get(&key), Err(StorageError::Damaged { .. })));
    assert!(matches!(kv.scan(&ScanRange::all(), 1, 1), Err(StorageError::Damaged { .. })));
}
