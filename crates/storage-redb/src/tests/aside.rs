//! Setting a database aside while it is open.

use std::{fs, path::Path, sync::Arc};

use coracle_core::{GroupId, Index};
use coracle_storage::{KvEngine, KvStore, ScanRange, StorageError};

use super::{GROUP, new_engine, put};
use crate::{RedbEngine, RedbOptions};

fn store(kv: &dyn KvStore, value: &'static str) {
    kv.write(vec![put("a", value)], Index(3)).unwrap();
    kv.flush().unwrap();
}

fn damage(engine: &RedbEngine) {
    engine.engines.current().shared.stop(&StorageError::damaged("the state", "a test"));
}

fn value_in(path: &Path) -> bytes::Bytes {
    RedbEngine::open(path, RedbOptions::default()).unwrap().kv(GROUP).unwrap().get(b"a").unwrap().unwrap()
}

#[test]
fn groups_that_share_a_damaged_file_set_it_aside_once() {
    let (_directory, path, engine) = new_engine();
    let [kv, same, other] = [GROUP, GROUP, GroupId(2)].map(|group| engine.kv(group).unwrap());
    store(&*kv, "old");
    store(&*other, "old");
    let flush = kv.begin_flush().unwrap().unwrap();
    damage(&engine);
    assert!(kv.set_aside("a test").unwrap());
    assert_eq!(flush().unwrap(), Index::ZERO);
    assert_eq!((same.applied().unwrap(), same.get(b"a").unwrap()), (Some(Index::ZERO), None));
    store(&*kv, "new");

    assert!(other.get(b"a").unwrap_err().is_damage() && other.check_health().unwrap_err().is_damage());
    assert!(other.set_aside("a test").unwrap());
    assert_eq!(other.get(b"a").unwrap(), None);
    assert_eq!(kv.get(b"a").unwrap().unwrap(), "new");
    assert!(!path.with_extension("aside.newest").exists());
    assert_eq!(value_in(&path.with_extension("aside")), "old");
}

#[test]
fn c30_configured_reserve_outlives_a_damaged_database() {
    let (_directory, _, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    engine.set_reserve(12_345);
    damage(&engine);
    assert!(kv.set_aside("a test").unwrap());
    assert_eq!(engine.engines.current().shared.reserve_bytes().unwrap(), 12_345);
}

#[test]
fn c31_diverged_group_leaves_the_data_of_other_groups_alone() {
    for is_other_open in [true, false] {
        let (_directory, path, engine) = new_engine();
        store(&*engine.kv(GroupId(2)).unwrap(), "other");
        drop(engine);
        let engine = RedbEngine::open(&path, RedbOptions::default()).unwrap();
        let kv = engine.kv(GROUP).unwrap();
        let other = is_other_open.then(|| engine.kv(GroupId(2)).unwrap());
        store(&*kv, "old");
        kv.write((0..3).map(|key| put(format!("{key}"), vec![1; 600_000])).collect(), Index(4)).unwrap();
        let rows = |kv: &dyn KvStore| kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
        let old = rows(&*kv);
        let flush = kv.begin_flush().unwrap().unwrap();
        assert!(kv.set_aside("a test").unwrap());
        assert_eq!((kv.applied().unwrap(), rows(&*kv).len()), (Some(Index::ZERO), 0));
        store(&*kv, "new");
        assert_eq!(flush().unwrap(), Index::ZERO);
        let other = other.unwrap_or_else(|| engine.kv(GroupId(2)).unwrap());
        assert_eq!(other.get(b"a").unwrap().unwrap(), "other");
        let kept = RedbEngine::open(&path.with_extension("diverged.1"), RedbOptions::default()).unwrap();
        let kept = kept.kv(GROUP).unwrap();
        assert!(rows(&*kept) == old && kept.applied().unwrap() == Some(Index(4)));
    }
}

#[test]
fn stopped_group_restarts_after_its_file_was_set_aside() {
    let (_directory, _, engine) = new_engine();
    let [kv, stopped] = [GROUP, GroupId(2)].map(|group| engine.kv(group).unwrap());
    let old = Arc::downgrade(&engine.engines.current());
    damage(&engine);
    assert!(kv.set_aside("a test").unwrap());
    store(&*engine.kv(GroupId(2)).unwrap(), "new");
    assert!(stopped.get(b"a").unwrap_err().is_damage());
    drop(stopped);
    assert!(old.upgrade().is_none(), "the old file is still open");
}

#[test]
fn c31_calls_in_progress_report_the_damage_that_another_thread_found() {
    let (_directory, _, engine) = new_engine();
    let shared = &engine.engines.current().shared;
    let committed = shared.transact("commit", |transaction| {
        damage(&engine);
        transaction.set_applied(GROUP, Index(1))
    });
    assert!(committed.unwrap_err().is_damage());
    assert!(shared.read("read", || Err::<(), _>(redb::Error::PreviousIo)).unwrap_err().is_damage());
}

#[test]
fn damaged_database_is_replaced_in_the_same_process() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    store(&*kv, "old");
    damage(&engine);
    assert!(kv.check_health().unwrap_err().is_damage());
    assert!(kv.set_aside("a test").unwrap());
    kv.check_health().unwrap();
    store(&*kv, "new");
    drop((kv, engine));
    assert_eq!([value_in(&path.with_extension("aside")), value_in(&path)], ["old", "new"]);
}

#[test]
fn engine_is_not_replaced_after_a_failed_write() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    engine.engines.current().shared.stop(&StorageError::io("sync", std::io::ErrorKind::Other.into()));
    assert!(matches!(kv.set_aside("a test"), Err(StorageError::Stopped(_))));
    assert!(path.exists());
}

#[test]
fn damaged_data_is_kept_within_a_limit_until_a_replacement_is_installed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state.redb");
    let names = ["aside", "aside.1", "aside.2", "aside.3", "aside.4", "aside.newest", "redb"];
    for name in names {
        fs::write(&path, name).unwrap();
        assert_eq!(
            RedbEngine::set_aside(&crate::directory_of(&path).unwrap(), &path, &path, "a test").is_ok(),
            name != "redb"
        );
    }
    assert_eq!(names.map(|name| fs::read_to_string(path.with_extension(name)).unwrap()), names);

    fs::remove_file(&path).unwrap();
    let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
    let kept = || names.into_iter().filter(|name| path.with_extension(name).exists()).collect::<Vec<_>>();
    kv.flush().unwrap();
    assert_eq!(kept(), names);
    kv.replace_begin().unwrap();
    kv.replace_end(Index(7)).unwrap();
    assert_eq!(kept(), ["aside", "aside.newest", "redb"]);
}
