//! Data that is built beside the current data, and values that two keys share.

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvEngine, KvOp, ScanRange, StorageError, files};

use super::{GROUP, new_engine, put};
use crate::{RedbEngine, RedbOptions, value_log};

#[test]
fn c08_incoming_rows_survive_a_restart_only_once_they_are_sealed() {
    for is_sealed in [false, true] {
        let (_directory, path, engine) = new_engine();
        let kv = engine.kv(GROUP).unwrap();
        let incoming = kv.roles().incoming.unwrap();
        incoming.begin(9 << 20).unwrap();
        incoming.add(vec![("new".into(), vec![7; 9 << 20].into())]).unwrap();
        kv.write(vec![put("old", "1")], Index(3)).unwrap();
        kv.flush().unwrap();
        if is_sealed {
            incoming.seal("label".into()).unwrap();
        }
        drop((kv, engine));
        let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
        let keys = || Vec::from_iter(kv.scan(&ScanRange::all(), 9, usize::MAX).unwrap().into_iter().map(|row| row.0));
        assert_eq!(keys(), ["old"]);
        assert_eq!(kv.roles().incoming.unwrap().label().unwrap(), is_sealed.then(|| "label".into()));
        if is_sealed {
            kv.roles().incoming.unwrap().switch(Index(9)).unwrap();
            assert_eq!((keys(), kv.applied().unwrap()), (vec![Bytes::from("new")], Some(Index(9))));
        }
    }
}

#[test]
fn c30_incoming_rows_leave_half_of_the_configured_reserve() {
    let (directory, _, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    let free = files::disk_space(directory.path()).unwrap().free_bytes;
    kv.roles().incoming.unwrap().begin(1 << 20).unwrap();
    engine.set_reserve(4 * free);
    assert!(
        matches!(kv.roles().incoming.unwrap().begin(1 << 20), Err(StorageError::Full { needed, .. }) if needed > free / 2)
    );
}

#[test]
fn c35_only_the_sole_group_deletes_damaged_data_and_never_diverged_data() {
    for is_sole in [false, true] {
        let (_directory, path, engine) = new_engine();
        engine.set_sole_group_check(move |_| is_sole);
        let kv = engine.kv(GROUP).unwrap();
        kv.set_aside("it has diverged").unwrap();
        engine.engines.current().shared.stop(&StorageError::damaged("the state", "a test"));
        kv.set_aside("it is damaged").unwrap();
        kv.roles().incoming.unwrap().delete_damaged().unwrap();
        assert_eq!(["aside", "diverged.1"].map(|kind| path.with_extension(kind).exists()), [!is_sole, true]);
    }
}

#[test]
fn moved_value_is_not_written_again() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    let shared = &engine.engines.current().shared;
    kv.enable_checksums();
    shared.rewrite().unwrap();
    let [first, second] = [1, 2].map(|byte| Bytes::from(vec![byte; 1 << 20]));
    kv.write(vec![KvOp::Put("a".into(), first.clone()), KvOp::Put("b".into(), first.clone())], Index(1)).unwrap();
    kv.flush().unwrap();
    // This value has not left the buffer, so the stored one must not stand in for it.
    kv.write(vec![KvOp::Put("b".into(), second.clone())], Index(2)).unwrap();
    let moves = [("a", "old a", &first), ("b", "old b", &second)];
    let batch =
        moves.iter().flat_map(|&(from, to, value)| [KvOp::Put(to.into(), value.clone()), KvOp::Delete(from.into())]);
    let copies = moves.iter().map(|&(from, to, _)| (to.into(), from.into())).collect();
    kv.write_with_copies(batch.collect(), copies, Index(3)).unwrap();
    kv.flush().unwrap();
    assert_eq!(files::directory_bytes(&value_log::directory(&path)) >> 20, 3);
    kv.defragment().unwrap();
    assert_eq!([b"old a", b"old b"].map(|key| kv.get(key).unwrap().unwrap()), [first, second]);
}
