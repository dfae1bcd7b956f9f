//! Runs the conformance suite on an engine whose syncs can fail and whose rows can be damaged.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coracle_core::{Index, LogRead};
use coracle_storage::{
    DeleteGroups,
    conformance::{self, Subject},
};

use super::*;
use crate::engine::tests::open_faulty;

struct FaultySubject {
    store: SledStore,
    fails: Arc<AtomicBool>,
    dir: tempfile::TempDir,
}

impl FaultySubject {
    fn open(dir: tempfile::TempDir) -> FaultySubject {
        let fails = Arc::new(AtomicBool::new(false));
        let engine = open_faulty(dir.path(), fails.clone(), Arc::new(AtomicUsize::new(0)));
        let options = SledOptions { mark_interval: Duration::ZERO, ..SledOptions::default() };
        FaultySubject { store: SledStore::with_engine(dir.path(), engine, &options).unwrap(), fails, dir }
    }
}

impl Subject for FaultySubject {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.store.clone())
    }

    fn reopen(self) -> FaultySubject {
        let FaultySubject { store, dir, .. } = self;
        drop(store);
        FaultySubject::open(dir)
    }

    fn open_again(&self) -> Option<Result<Arc<dyn Store>>> {
        // If the lock file named this process, opening would wait until the process has closed the store.
        // Windows does not allow this write, so the test waits there.
        #[cfg(unix)]
        std::fs::write(self.dir.path().join("lock"), "1 1 other").unwrap();
        let again = SledStore::open(self.dir.path(), SledOptions::default());
        Some(again.map(|store| Arc::new(store) as Arc<dyn Store>))
    }

    fn damage_entry(&mut self, group: GroupId, index: Index) -> bool {
        let Ok(LogRead::Entries(runs)) = self.store.log().read(group, index, index, 0) else { return false };
        let data = runs[0].entries()[0].data.clone();
        let tree = self.store.shared.engine.tree(&format!("raft/{group}")).unwrap();
        for row in tree.iter() {
            let (key, value) = row.unwrap();
            if let Some(at) = value.windows(data.len()).position(|part| part == data) {
                let mut value = value.to_vec();
                value[at + data.len() / 2] ^= 0x20;
                tree.insert(key, value).unwrap();
                return true;
            }
        }
        false
    }

    fn fail_syncs(&mut self) -> bool {
        self.fails.store(true, Ordering::Relaxed);
        true
    }
}

/// Torn writes are not tested here, because sled handles them. Another test cuts the power.
#[test]
fn conforms_with_failing_syncs_and_damaged_entries() {
    let subject = || FaultySubject::open(tempfile::tempdir_in(conformance::temp_dir()).unwrap());
    let missing = conformance::recovery(subject);
    assert_eq!(missing, ["tear_last_write", "fill_up"]);
}

#[test]
fn deletion_leaves_no_tree_of_the_group() {
    let dir = tempfile::tempdir().unwrap();
    let store = SledStore::open(dir.path(), SledOptions::default()).unwrap();
    let trees = || store.shared.engine.tree_names().count();
    let before = trees();
    let group = coracle_core::GroupId(1);
    store.log().recover(group, 0).unwrap();
    assert!(store.kv(group).unwrap().set_aside("a test").unwrap());
    assert_eq!(trees(), before + 3);
    store.delete_group(group).unwrap();
    assert_eq!(trees(), before);
}
