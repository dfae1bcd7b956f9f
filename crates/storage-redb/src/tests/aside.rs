//! Setting a database aside while it is open.

use std::{fs, path::Path};

use coracle_core::{GroupId, Index};
use coracle_storage::{KvEngine, KvStore, StorageError};

use super::{GROUP, new_engine, put};
use crate::{RedbEngine, RedbOptions};

fn store(kv: &dyn KvStore, value: &'static str) {
    kv.write(vec![put("a", value)], Index(3)).unwrap();
    kv.flush().unwrap();
}

fn value_in(path: &Path) -> bytes::Bytes {
    RedbEngine::open(path, RedbOptions::default()).unwrap().kv(GROUP).unwrap().get(b"a").unwrap().unwrap()
}

#[test]
fn groups_that_share_a_file_set_it_aside_once() {
    let (_directory, path, engine) = new_engine();
    let [kv, same, other] = [GROUP, GROUP, GroupId(2)].map(|group| engine.kv(group).unwrap());
    store(&*kv, "old");
    store(&*other, "old");
    let flush = kv.begin_flush().unwrap().unwrap();
    assert!(kv.set_aside("a test").unwrap());
    assert_eq!(flush().unwrap(), Index::ZERO);
    assert_eq!((same.applied().unwrap(), same.get(b"a").unwrap()), (Some(Index::ZERO), None));
    store(&*kv, "new");

    assert!(other.get(b"a").unwrap_err().is_damage() && other.check_health().unwrap_err().is_damage());
    assert!(other.set_aside("a test").unwrap());
    assert_eq!(other.get(b"a").unwrap(), None);
    assert_eq!(kv.get(b"a").unwrap().unwrap(), "new");
    assert!(!path.with_extension("diverged.2").exists());
    assert_eq!(value_in(&path.with_extension("diverged.1")), "old");
}

#[test]
fn damaged_database_is_replaced_in_the_same_process() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    store(&*kv, "old");
    engine.engines.current().shared.stop(&StorageError::damaged("the state", "a test"));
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
        assert_eq!(RedbEngine::set_aside(&path, &path, "a test").is_ok(), name != "redb");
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
