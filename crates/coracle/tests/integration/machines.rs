//! Data and clusters belong to one state machine (C28).
#![cfg(feature = "file")]

use std::{fs, path::Path, sync::Arc};

use bytes::Bytes;
use coracle::{
    BackupReader, BuildError, Builder, Configuration, Consistency, FoundingRefusal, Groups, JoinRefusal, JoinRole,
    MembershipError, MemoryNetwork, Node, RecoveryError, StartError, StoppedNode, StorageUrl, StoreOptions,
    core::{Base, EntryBatch, GroupId, Index, NodeId},
    level::machine::{
        LevelMachine, LevelOptions,
        wire::{Query, encode_query},
    },
    open_store, restore,
    storage::{
        self, Applied, InMemory, LogBatch, Machine, MachineId, MachineKind, MachineRoles, SnapshotReader,
        SnapshotSource, StateMachine, Store,
    },
    transport::{Address, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Refusal, Transport},
};
use coracle_node::recorded_machine;
use coracle_replica::{Envelope, Inquiry, JoinAnswer, Wire};
use coracle_transport::{RefusalScope, RemoteProcess};
use coracle_wait::until;
use tokio::{sync::watch, time::timeout};

use crate::common::{DEADLINE, build_all, get};

const GROUP: GroupId = GroupId(1);

/// Counts commands.
#[derive(Default)]
struct Count(u64);

impl Machine for Count {
    fn apply(&mut self, _: &[u8]) -> Bytes {
        self.0 += 1;
        Bytes::new()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        self.save()
    }
    fn save(&self) -> Bytes {
        self.0.to_string().into()
    }
    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        self.0 = String::from_utf8_lossy(state).parse().map_err(|_| "not a number")?;
        Ok(())
    }
}

fn custom(builder: Builder) -> Builder {
    builder.state_machine(InMemory::new(Count::default()))
}

fn alone(url: &StorageUrl) -> Builder {
    Node::builder().network(&MemoryNetwork::new()).address("/memory/1").storage_url(url.clone())
}

fn member(network: &MemoryNetwork, number: u64) -> Builder {
    Node::builder().network(network).address(Address::memory(number)).storage("memory:")
}

fn url(engine: &str, directory: &Path) -> StorageUrl {
    engine.replace("DIR", &directory.display().to_string()).parse().unwrap()
}

async fn start(builder: Builder) -> Node {
    let node = timeout(DEADLINE, builder.build()).await.expect("the node starts in time").unwrap();
    node.wait_for_leader(DEADLINE).await.expect("there is a leader");
    node
}

async fn refusal(builder: Builder) -> StartError {
    match timeout(DEADLINE, builder.build()).await.expect("the node decides in time") {
        Err(BuildError::Start(error)) => error,
        other => panic!("expected a refusal: {other:?}"),
    }
}

/// Returns the owner of the data that the node refuses.
async fn refused_owner(builder: Builder) -> MachineId {
    match refusal(builder).await {
        StartError::Configuration(Configuration::StateMachine { found, .. }) => found,
        other => panic!("expected a state machine mismatch: {other}"),
    }
}

/// Makes a directory look like one of a version that recorded no state machine.
fn remove_record(url: &StorageUrl) -> Arc<dyn Store> {
    let store = open_store(url).unwrap();
    let batch = LogBatch { truncate_from: Some(Index(2)), ..LogBatch::append(GroupId(1 | 1 << 63), Vec::new()) };
    store.log().write(&[batch]).unwrap();
    assert_eq!(recorded_machine(&*store.log(), GROUP).unwrap(), None);
    store
}

fn recorded(url: &StorageUrl) -> Option<MachineKind> {
    recorded_machine(&*open_store(url).unwrap().log(), GROUP).unwrap().map(|machine| machine.kind)
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_data_of_the_other_kind_is_refused_with_and_without_a_record() {
    let engines = ["file:DIR", "file:DIR?state=memory", "sled:DIR"];
    for (engine, has_snapshot) in engines.into_iter().flat_map(|engine| [(engine, false), (engine, true)]) {
        let folder = tempfile::tempdir().unwrap();
        let (keys, counts) = (url(engine, &folder.path().join("keys")), url(engine, &folder.path().join("counts")));
        let (store, counter) = (start(alone(&keys)).await, start(custom(alone(&counts))).await);
        store.db().put("a", "b").await.unwrap();
        counter.propose("x").await.unwrap();
        for node in [store, counter] {
            if has_snapshot {
                node.snapshot().await.unwrap();
            }
            node.shutdown().await;
        }
        for has_record in [true, false] {
            if !has_record {
                drop([&keys, &counts].map(remove_record));
            }
            assert_eq!(refused_owner(custom(alone(&keys))).await.kind, MachineKind::KeyValue, "{engine}");
            assert_eq!(refused_owner(alone(&counts)).await.kind, MachineKind::Custom, "{engine}");
            let stopped = StoppedNode::open(&counts, &StoreOptions::default()).map(drop);
            assert!(matches!(stopped, Err(RecoveryError::CustomMachine { .. })), "{stopped:?}");
        }
        assert!(!folder.path().join("counts/state.redb").exists());
        let (store, counter) = (start(alone(&keys)).await, start(custom(alone(&counts))).await);
        assert_eq!(get(&store.db(), "a").await.as_deref(), Some("b"));
        assert_eq!(counter.query("", Consistency::Linearizable).await.unwrap().data, "1");
        for node in [store, counter] {
            node.shutdown().await;
        }
        assert_eq!((recorded(&keys), recorded(&counts)), (Some(MachineKind::KeyValue), Some(MachineKind::Custom)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_old_key_value_data_is_recognized_without_commands_and_snapshots() {
    let folder = tempfile::tempdir().unwrap();
    let url = url("file:DIR", folder.path());
    let node = start(alone(&url)).await;
    node.db().put("a", "b").await.unwrap();
    node.shutdown().await;
    drop(node);
    {
        let store = remove_record(&url);
        let mut log = store.log().recover(GROUP, 0).unwrap();
        let ((membership_index, membership), term) = (log.memberships.remove(0), log.hard_state.term);
        let index = store.kv(GROUP).unwrap().applied().unwrap().unwrap();
        let base = Base { index, term, membership_index, membership: Some(membership) };
        store.log().write(&[LogBatch { base: Some(base), ..LogBatch::append(GROUP, Vec::new()) }]).unwrap();
    }
    assert_eq!(refused_owner(custom(alone(&url))).await.kind, MachineKind::KeyValue);
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_stray_command_and_damaged_snapshot_do_not_lock_old_key_value_data_out() {
    let folder = tempfile::tempdir().unwrap();
    let url = url("file:DIR", folder.path());
    let node = start(alone(&url)).await;
    node.propose("stray").await.unwrap();
    node.db().put("a", "b").await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    drop((node, remove_record(&url)));
    let files = fs::read_dir(folder.path().join("snapshots/1")).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.into_iter().find(|file| fs::read(file).unwrap().starts_with(b"CLVL")).unwrap();
    let mut bytes = fs::read(&snapshot).unwrap();
    bytes[0] ^= 1;
    fs::write(snapshot, bytes).unwrap();
    let node = start(alone(&url)).await;
    assert_eq!(get(&node.db(), "a").await.as_deref(), Some("b"));
    node.shutdown().await;
}

/// Wraps the key-value store without forwarding `kind`, as programs for older versions do.
struct Wrapper(LevelMachine);

impl StateMachine for Wrapper {
    fn applied(&self) -> Applied {
        self.0.applied()
    }
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> storage::Result<()> {
        self.0.apply(entries, replies)
    }
    fn query(&mut self, query: &[u8]) -> storage::Result<Bytes> {
        self.0.query(query)
    }
    fn flush(&mut self) -> storage::Result<Index> {
        self.0.flush()
    }
    fn is_durable(&self) -> bool {
        self.0.is_durable()
    }
    fn snapshot(&mut self) -> storage::Result<Box<dyn SnapshotSource>> {
        self.0.snapshot()
    }
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> storage::Result<()> {
        self.0.install(index, snapshot)
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

fn wrapped(url: &StorageUrl) -> Builder {
    let store = open_store(url).unwrap();
    let wrapper = Wrapper(LevelMachine::open(store.kv(GROUP).unwrap(), LevelOptions::default()).unwrap());
    alone(url).store(store).state_machine(wrapper)
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_wrapper_of_the_key_value_store_opens_its_old_data_and_records_nothing() {
    for (engine, has_snapshot) in
        [("file:DIR", false), ("file:DIR?state=memory", false), ("file:DIR?state=memory", true)]
    {
        let folder = tempfile::tempdir().unwrap();
        let url = url(engine, folder.path());
        let node = start(alone(&url)).await;
        node.db().put("a", "wrapped value").await.unwrap();
        if has_snapshot {
            node.snapshot().await.unwrap();
        }
        node.shutdown().await;
        let text = refusal(wrapped(&url)).await.to_string();
        assert!(text.contains("forward StateMachine::roles"), "a record is binding: {text}");
        drop(remove_record(&url));
        let node = start(wrapped(&url)).await;
        let query = encode_query(&Query::GetMany { at: None, keys: vec!["a".into()] });
        let answer = node.query(query, Consistency::Linearizable).await.unwrap().data;
        assert!(String::from_utf8_lossy(&answer).contains("wrapped value"), "{answer:?}");
        node.shutdown().await;
        assert_eq!(recorded(&url), None);
    }
}

struct Counting(std::sync::Arc<std::sync::atomic::AtomicUsize>);

impl storage::Interceptor for Counting {
    fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        entries: &[EntryBatch],
        replies: &mut Vec<Bytes>,
    ) -> storage::Result<()> {
        self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        inner.apply(entries, replies)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_intercepted_key_value_store_keeps_its_kind_its_handle_and_its_deadlines() {
    let folder = tempfile::tempdir().unwrap();
    let url = url("file:DIR", folder.path());
    start(alone(&url)).await.shutdown().await;
    let (store, calls) = (open_store(&url).unwrap(), std::sync::Arc::default());
    let level = LevelMachine::open(store.kv(GROUP).unwrap(), LevelOptions::default()).unwrap();
    let machine = storage::Intercepted::new(Box::new(level), Counting(std::sync::Arc::clone(&calls)));
    let node = start(alone(&url).store(store).state_machine(machine)).await;
    node.db().put_with("a", "b", std::time::Duration::from_millis(1)).await.unwrap();
    assert!(calls.load(std::sync::atomic::Ordering::Relaxed) > 0);
    coracle_wait::until_async("the key to expire", async || get(&node.db(), "a").await.is_none()).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_restored_data_belongs_to_the_key_value_store() {
    let folder = tempfile::tempdir().unwrap();
    let (original, url) = (start(alone(&StorageUrl::Memory)).await, url("file:DIR", folder.path()));
    original.db().put("a", "b").await.unwrap();
    let mut backup = BackupReader::new(original.kv().backup().await.unwrap());
    restore(&url, &StoreOptions::default(), "coracle", &mut backup).unwrap();
    assert_eq!(refused_owner(custom(alone(&url))).await.kind, MachineKind::KeyValue);
    start(wrapped(&url)).await.shutdown().await;
    start(alone(&url)).await.shutdown().await;
    assert_eq!(recorded(&url), Some(MachineKind::KeyValue));
}

#[tokio::test(flavor = "multi_thread")]
async fn c23_wrapped_key_value_store_skips_revisions_in_a_restore_and_a_recovery() {
    let folder = tempfile::tempdir().unwrap();
    let url = url("file:DIR", folder.path());
    let original = start(wrapped(&StorageUrl::Memory)).await;
    let mut backup = Vec::new();
    original.backup().await.unwrap().write_to(&mut backup).await.unwrap();
    let restored = coracle::Recovery::from_store(open_store(&url).unwrap()).unwrap().restore(1, &backup[..]).unwrap();
    start(wrapped(&url)).await.shutdown().await;
    let store = open_store(&url).unwrap();
    let wrapper = Wrapper(LevelMachine::open(store.kv(GROUP).unwrap(), LevelOptions::default()).unwrap());
    let recovered = coracle::Recovery::from_store(store).unwrap().recover_with(1, wrapper).unwrap();
    assert!(restored.index.0 > 1_000_000_000 && recovered.index.0 > restored.index.0 + 1_000_000_000);
    let node = start(wrapped(&url)).await;
    assert!(node.status().applied_index >= recovered.index);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_unnamed_data_takes_on_a_name_for_good() {
    let store = open_store(&StorageUrl::Memory).unwrap();
    let builder = || custom(member(&MemoryNetwork::new(), 1).store(store.clone()));
    start(builder()).await.shutdown().await;
    start(builder().state_machine_name("orders")).await.shutdown().await;
    assert_eq!(refused_owner(builder()).await.name.as_deref(), Some("orders"));
    let text = refusal(builder().state_machine_name("users")).await.to_string();
    assert!(["\"orders\"", "\"users\"", "state_machine_name"].iter().all(|part| text.contains(part)), "{text}");
    assert!(refusal(builder().state_machine_name("")).await.to_string().contains("1 to 128"));
    start(builder().state_machine_name("orders")).await.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_each_group_has_its_own_state_machine() {
    let groups = Groups::builder().network(&MemoryNetwork::new()).address("/memory/1").storage("memory:");
    let groups = groups.open().await.unwrap();
    let counter = |number| groups.group(number).state_machine(InMemory::new(Count::default()));
    groups.group(1).start().await.unwrap().shutdown().await;
    counter(2).state_machine_name("a").start().await.unwrap().shutdown().await;
    for wrong in [counter(1), groups.group(2), counter(2).state_machine_name("b")] {
        let error = wrong.start().await.unwrap_err();
        assert!(matches!(error, BuildError::Start(StartError::Configuration(Configuration::StateMachine { .. }))));
    }
    groups.group(1).start().await.unwrap();
    counter(2).state_machine_name("a").start().await.unwrap();
    groups.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_node_with_a_different_state_machine_neither_joins_nor_is_invited() {
    let network = MemoryNetwork::new();
    let leader = start(custom(member(&network, 1)).state_machine_name("orders")).await;
    for wrong in [member(&network, 2), custom(member(&network, 3)).state_machine_name("users")] {
        let error = refusal(wrong.join(["/memory/1"])).await;
        assert!(matches!(error, StartError::NotTakenIn(JoinRefusal::StateMachine { .. })), "{error}");
    }
    let (_sender, found) = watch::channel(vec![Address::memory(1)]);
    let error = refusal(member(&network, 4).cluster("coracle").discover(found, 0)).await;
    assert!(matches!(error, StartError::Refused(FoundingRefusal::StateMachine { .. })), "{error}");

    let standby = tokio::spawn(member(&network, 5).standby().build());
    let invited = timeout(DEADLINE, async {
        loop {
            match leader.join(&Address::memory(5), JoinRole::Voter).await {
                Err(MembershipError::Unreachable { .. }) => tokio::task::yield_now().await,
                decided => return decided,
            }
        }
    });
    let invited = invited.await.unwrap();
    assert!(
        matches!(invited, Err(MembershipError::Refused { refusal: JoinRefusal::StateMachine { .. }, .. })),
        "{invited:?}"
    );
    standby.abort();
    assert_eq!(leader.status().members.len(), 1);

    let store = open_store(&StorageUrl::Memory).unwrap();
    let unnamed = start(custom(member(&network, 6)).store(store.clone()).join(["/memory/1"])).await;
    until("the unnamed node is a member", || leader.status().members.len() == 2).await;
    unnamed.shutdown().await;
    let record = recorded_machine(&*store.log(), GROUP).unwrap();
    assert_eq!(record, Some(MachineId::new(MachineKind::Custom, None)));
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_nodes_with_different_state_machines_do_not_bootstrap() {
    let (network, peers) = (MemoryNetwork::new(), ["/memory/1", "/memory/2"]);
    let error = tokio::select! {
        error = refusal(member(&network, 1).peers(peers)) => error,
        error = refusal(custom(member(&network, 2)).peers(peers)) => error,
    };
    let text = error.to_string();
    assert!(matches!(error, StartError::Refused(FoundingRefusal::StateMachine { .. })), "{text}");
    assert!(text.contains("the key-value store") && text.contains("a custom state machine"), "{text}");
    let network = MemoryNetwork::new();
    let named = custom(member(&network, 1)).state_machine_name("orders");
    build_all(vec![named.peers(peers), custom(member(&network, 2)).peers(peers)]).await;
}

/// A member of a version without envelopes. It refuses each join request that it can decode.
struct OldMember;

impl Host for OldMember {
    fn hello(&self) -> Hello {
        Hello { version: PROTOCOL_VERSION, features: 3, boot_nonce: 1, groups: Vec::new() }
    }
    fn replica(&self, _: GroupId) -> Option<(NodeId, u64)> {
        None
    }
    fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
        Ok(())
    }
    fn receive(&self, _: Vec<Frame>) {}
    fn unreachable(&self, _: GroupId, _: NodeId) {}
    fn advertised(&self) -> Vec<Address> {
        Vec::new()
    }
    fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
        Vec::new()
    }
    fn refused(&self, _: GroupId, _: NodeId, _: &Refusal, _: RefusalScope) {}
    fn answer(&self, question: Bytes) -> Bytes {
        Inquiry::decode(&question).map(|_| JoinAnswer::Refused(JoinRefusal::Founding).encode()).unwrap_or_default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_peer_that_reports_no_state_machine_is_asked_without_an_envelope() {
    let network = MemoryNetwork::new();
    let old = network.transport();
    old.listen(&Address::memory(1), Arc::new(OldMember)).await.unwrap();
    let error = refusal(member(&network, 2).join(["/memory/1"])).await;
    assert!(matches!(error, StartError::NotTakenIn(JoinRefusal::Founding)), "{error}");
}

#[test]
fn c28_record_and_envelope_encodings_are_stable() {
    let machine = MachineId::new(MachineKind::Custom, Some("a".to_owned()));
    assert_eq!(machine.encode(), &b"\x02\x01\0\0\0\x01\x01\0\0\0\0\0\0\0a"[..]);
    let envelope = Envelope { machine: Some(MachineId::new(MachineKind::KeyValue, None)), message: "m".into() };
    assert_eq!(envelope.encode(), &b"\xa5\x02\x01\0\0\0\0\0\x01\0\0\0\0\0\0\0m"[..]);
}
