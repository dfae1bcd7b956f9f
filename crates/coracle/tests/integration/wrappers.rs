//! A handwritten wrapper keeps every feature by forwarding `roles`, and none of the provided methods.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    MemoryNetwork,
    core::{EntryBatch, GroupId, Index},
    level::Error,
    open_store,
    prelude::*,
    storage::{
        Applied, Durability, Identity, KvStore, LogStore, MachineRoles, Result, SnapshotReader, SnapshotSource,
        SnapshotStore, StateMachine, Store, StoreRoles,
        faulty::{Fault, Faults, FaultyStore, Op},
    },
};
use coracle_wait::until_async;
use serde::{Deserialize, Serialize};

struct Wrapper<T>(T);

impl StateMachine for Wrapper<Typed<Seat>> {
    fn applied(&self) -> Applied {
        self.0.applied()
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.0.apply(entries, replies)
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.0.query(query)
    }

    fn flush(&mut self) -> Result<Index> {
        self.0.flush()
    }

    fn is_durable(&self) -> bool {
        self.0.is_durable()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        self.0.snapshot()
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        self.0.install(index, snapshot)
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        self.0.roles()
    }
}

impl Store for Wrapper<Arc<dyn Store>> {
    fn engine(&self) -> &'static str {
        self.0.engine()
    }

    fn durability(&self) -> Durability {
        self.0.durability()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.0.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.0.set_identity(identity)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.0.log()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.0.snapshots(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.0.kv(group)
    }

    fn roles(&self) -> StoreRoles<'_> {
        self.0.roles()
    }
}

/// Whether a seat is held. A hold expires after a second.
#[derive(Default, Serialize, Deserialize)]
struct Seat(bool);

impl TypedMachine for Seat {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = bool;

    fn apply(&mut self, (): (), context: &mut ApplyContext) {
        self.0 = true;
        context.wake_after(Duration::from_secs(1));
    }

    fn wake(&mut self, _: &mut ApplyContext) {
        self.0 = false;
    }

    fn query(&self, (): ()) -> bool {
        self.0
    }
}

fn builder() -> coracle::Builder {
    Node::builder().network(&MemoryNetwork::new()).address("/memory/1")
}

fn file_store(folder: &tempfile::TempDir) -> Arc<dyn Store> {
    open_store(&format!("file:{}", folder.path().display()).parse().unwrap()).unwrap()
}

#[tokio::test]
async fn wrapped_typed_machine_keeps_its_handle_and_its_deadlines() {
    let machine = Wrapper(Typed::new(Seat::default()));
    let node = builder().storage("memory:").state_machine(machine).build().await.unwrap();
    let seat = node.typed::<Seat>().unwrap();
    seat.propose(()).await.unwrap();
    until_async("the hold to expire", async || !seat.query(()).await.unwrap()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn c30_wrapped_store_keeps_its_disk_reserve() {
    let folder = tempfile::tempdir().unwrap();
    let node = builder().store(Arc::new(Wrapper(file_store(&folder)))).disk_reserve(1 << 60).build().await.unwrap();
    until_async("a rejected put", async || matches!(node.db().put("boat", "coracle").await, Err(Error::LowSpace)))
        .await;
    assert!(node.disk_usage().unwrap().is_low());
    node.shutdown().await;
}

#[test]
fn faults_reach_background_flushes_and_streamed_snapshots() {
    let folder = tempfile::tempdir().unwrap();
    let faults = Faults::new(0);
    let kv = FaultyStore::new(file_store(&folder), faults.clone()).kv(GroupId(1)).unwrap();
    let flush = || kv.begin_flush().unwrap().expect("the store flushes in the background")();
    let receive = || kv.roles().incoming.expect("the store receives snapshots").begin(1);
    assert!(flush().is_ok() && receive().is_ok());
    faults.nth(Op::KvFlush, 1, Fault::Error);
    faults.nth(Op::KvWrite, 1, Fault::Error);
    assert!(flush().is_err() && receive().is_err());
}
