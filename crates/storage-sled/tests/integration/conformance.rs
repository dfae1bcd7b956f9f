//! Runs the conformance suite of all stores on the sled store.

use std::sync::Arc;

use coracle_storage::{
    Result, Store,
    conformance::{self, Subject},
};
use coracle_storage_sled::{SledOptions, SledStore};

struct Sled {
    store: SledStore,
    dir: tempfile::TempDir,
}

impl Sled {
    fn open(dir: tempfile::TempDir) -> Sled {
        let store = SledStore::open(dir.path(), SledOptions::default()).expect("open the store");
        Sled { store, dir }
    }
}

impl Subject for Sled {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.store.clone())
    }

    fn reopen(self) -> Self {
        let Sled { store, dir } = self;
        drop(store);
        Sled::open(dir)
    }

    fn open_again(&self) -> Option<Result<Arc<dyn Store>>> {
        // If the lock file named this process, opening would wait until the process has closed the store.
        // Windows does not allow this write, so the test waits there.
        #[cfg(unix)]
        std::fs::write(self.dir.path().join("lock"), "1 1 other").expect("name another process");
        let again = SledStore::open(self.dir.path(), SledOptions::default());
        Some(again.map(|store| Arc::new(store) as Arc<dyn Store>))
    }
}

fn subject() -> Sled {
    Sled::open(tempfile::tempdir_in(conformance::temp_dir()).expect("a directory"))
}

#[test]
fn identity_conforms() {
    conformance::store(subject);
}

#[test]
fn log_conforms() {
    conformance::log_store(subject);
}

#[test]
fn snapshots_conform() {
    conformance::snapshot_store(subject);
}

#[test]
fn groups_conform() {
    assert!(subject().store.roles().deletion.is_some());
    conformance::groups(subject);
}

#[test]
fn kv_conforms() {
    conformance::kv_store(subject);
}

/// Other tests cover the missing parts, with an engine whose syncs fail and with power cuts.
#[test]
fn recovery_conforms() {
    assert_eq!(conformance::recovery(subject), ["damage_entry", "tear_last_write", "fail_syncs", "fill_up"]);
}

#[test]
fn largest_rows_are_accepted() {
    conformance::largest_rows(subject);
}
