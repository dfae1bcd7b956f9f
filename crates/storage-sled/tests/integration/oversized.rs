//! Rows that earlier releases cannot read lock those releases out (C26).

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_core::{ClusterFormat, GroupId, Incarnation, Index, NodeId};
use coracle_storage::{Identity, KvOp, Store, conformance};
use coracle_storage_sled::{SledOptions, SledStore};

const MARKED: u32 = ClusterFormat::V0_1_4.number();

fn identity() -> Identity {
    Identity {
        node: NodeId(1),
        incarnation: Incarnation(1),
        engine: "sled".into(),
        cluster_name: "test".into(),
        clusters: BTreeMap::new(),
        format: 1,
    }
}

fn format(store: &SledStore) -> u32 {
    store.identity().expect("read").expect("an identity").format
}

fn zeros(len: usize) -> Bytes {
    vec![0; len].into()
}

#[test]
fn c26_only_an_oversized_row_marks_the_store() {
    for (key, value) in [(zeros(6145), zeros(1)), (zeros(1), zeros((64 << 20) + 1))] {
        let dir = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
        let store = SledStore::open(dir.path(), SledOptions::default()).unwrap();
        store.set_identity(&identity()).unwrap();
        let kv = store.kv(GroupId(1)).unwrap();
        kv.write(vec![KvOp::Put(zeros(6144), zeros(9000)), KvOp::Delete(zeros(9000))], Index(1)).unwrap();
        kv.flush().unwrap();
        assert_eq!(format(&store), 1);
        kv.write(vec![KvOp::Put(key.clone(), value.clone())], Index(2)).unwrap();
        assert_eq!(format(&store), MARKED);
        assert!(kv.get(&key).unwrap() == Some(value));
        store.set_identity(&identity()).unwrap();
        assert_eq!(format(&store), MARKED, "an earlier copy of the identity keeps the mark");
    }
}

#[test]
fn c26_identity_that_follows_an_oversized_row_is_marked() {
    let dir = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
    let open = || SledStore::open(dir.path(), SledOptions::default()).unwrap();
    let kv = open().kv(GroupId(1)).unwrap();
    kv.replace_begin().unwrap();
    kv.replace_add(vec![(zeros(7000), zeros(1))]).unwrap();
    kv.replace_end(Index(1)).unwrap();
    drop(kv);
    let store = open();
    store.set_identity(&identity()).unwrap();
    assert_eq!(format(&store), MARKED);
}
