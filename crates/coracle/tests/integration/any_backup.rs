//! Backup, restore and recovery from quorum loss, for every kind of state machine and any group.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use coracle::{
    BuildError, Builder, Configuration, External, ExternalError, ExternalState, Groups, MemoryNetwork, Recovery,
    RecoveryError, RestoredGroup, StartError,
    core::{Entry, EntryBatch, GroupId, HardState, Index, Term},
    level::machine::{LevelMachine, LevelOptions},
    open_store,
    prelude::*,
    storage::{
        Applied, Intercepted, Interceptor, LogBatch, MachineRoles, Result as StorageResult, SnapshotReader,
        SnapshotSource, StatePosition, Store,
        faulty::{Fault, Faults, FaultyStore, Op},
    },
    typed::{Record, RecordChange, TypedExternal, TypedExternalState},
};
use futures_util::FutureExt;

use crate::common::{DEADLINE, build_all, get};

/// Concatenates its commands.
#[derive(Clone, Default)]
pub(crate) struct Text(Vec<u8>);

impl Machine for Text {
    fn apply(&mut self, command: &[u8]) -> Bytes {
        self.0.extend(command);
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        self.save()
    }

    fn save(&self) -> Bytes {
        self.0.clone().into()
    }

    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        self.0 = state.to_vec();
        Ok(())
    }
}

/// The typed equivalent of [`Text`].
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Words(String);

impl TypedMachine for Words {
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = String;

    fn apply(&mut self, word: String, _: &mut ApplyContext) {
        self.0 += &word;
    }

    fn query(&self, (): ()) -> String {
        self.0.clone()
    }
}

/// A text with its position, which outlives its node like a database.
#[derive(Clone, Default)]
struct Database(Arc<Mutex<(Text, StatePosition)>>);

impl ExternalState for Database {
    async fn apply(&mut self, commands: &[(Index, Bytes)], at: &StatePosition) -> Result<Vec<Bytes>, ExternalError> {
        let (text, position) = &mut *self.0.lock().unwrap();
        *position = *at;
        Ok(commands.iter().map(|(_, command)| text.apply(command)).collect())
    }

    async fn query(&mut self, _: &[u8]) -> Result<Bytes, ExternalError> {
        Ok(self.0.lock().unwrap().0.save())
    }

    async fn save(&mut self) -> Result<Bytes, ExternalError> {
        Ok(self.0.lock().unwrap().0.save())
    }

    async fn load(&mut self, state: &[u8], position: &StatePosition) -> Result<(), ExternalError> {
        *self.0.lock().unwrap() = (Text(state.to_vec()), *position);
        Ok(())
    }
}

/// The typed equivalent of [`Database`]. Its transactions never fail, so it needs no rollback.
#[derive(Clone, Default)]
struct Table(Arc<Mutex<(String, BTreeMap<Bytes, Bytes>)>>);

impl TypedExternalState for Table {
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = String;

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        Ok(self.0.lock().unwrap().1.clone().into_iter().collect())
    }

    async fn apply(&mut self, word: String, _: &mut ApplyContext) -> Result<(), ExternalError> {
        self.0.lock().unwrap().0 += &word;
        Ok(())
    }

    async fn commit(&mut self, changes: &[RecordChange]) -> Result<(), ExternalError> {
        let records = &mut self.0.lock().unwrap().1;
        for (key, value) in changes {
            records.remove(key);
            records.extend(value.clone().map(|value| (key.clone(), value)));
        }
        Ok(())
    }

    async fn query(&mut self, (): ()) -> Result<String, ExternalError> {
        Ok(self.0.lock().unwrap().0.clone())
    }

    async fn save(&mut self) -> Result<Box<dyn io::Read + Send>, ExternalError> {
        Ok(Box::new(io::Cursor::new(self.0.lock().unwrap().0.clone())))
    }

    async fn load(&mut self, snapshot: &mut dyn io::Read, records: &[Record]) -> Result<(), ExternalError> {
        *self.0.lock().unwrap() = (io::read_to_string(snapshot)?, records.iter().cloned().collect());
        Ok(())
    }
}

fn typed_external(table: &Table) -> TypedExternal<Table> {
    TypedExternal::new(table.clone()).now_or_never().unwrap().unwrap()
}

/// A state machine whose every change is durable at once.
#[derive(Clone)]
struct Durable(Arc<Mutex<InMemory<Text>>>);

impl StateMachine for Durable {
    fn applied(&self) -> Applied {
        let applied = self.0.lock().unwrap().applied().applied;
        Applied { applied, flushed: applied }
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> StorageResult<()> {
        self.0.lock().unwrap().apply(entries, replies)
    }

    fn query(&mut self, query: &[u8]) -> StorageResult<Bytes> {
        self.0.lock().unwrap().query(query)
    }

    fn flush(&mut self) -> StorageResult<Index> {
        Ok(self.applied().applied)
    }

    fn is_durable(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> StorageResult<Box<dyn SnapshotSource>> {
        self.0.lock().unwrap().snapshot()
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> StorageResult<()> {
        self.0.lock().unwrap().install(index, snapshot)
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

/// One node's state machine, with whatever survives a restart.
#[derive(Clone)]
enum State {
    KeyValue,
    InMemory,
    Typed,
    Durable(Durable),
    External(Database),
    TypedExternal(Table),
}

const STATES: [fn() -> State; 6] = [
    || State::KeyValue,
    || State::InMemory,
    || State::Typed,
    || State::Durable(Durable(Arc::new(Mutex::new(InMemory::new(Text::default()))))),
    || State::External(Database::default()),
    || State::TypedExternal(Table::default()),
];

fn external(database: &Database) -> External<Database> {
    let position = database.0.lock().unwrap().1;
    External::new(database.clone(), position)
}

/// A node's store and state.
struct Host {
    store: Arc<dyn Store>,
    state: State,
}

impl Host {
    fn new(state: State) -> Host {
        Host { store: open_store(&"memory:".parse().unwrap()).unwrap(), state }
    }

    fn builder(&self, network: &MemoryNetwork, at: u64) -> Builder {
        let builder = Node::builder().network(network).address(format!("/memory/{at}")).store(self.store.clone());
        match &self.state {
            State::KeyValue => builder,
            State::InMemory => builder.state_machine(InMemory::new(Text::default())),
            State::Typed => builder.state_machine(Typed::new(Words::default())),
            State::Durable(machine) => builder.state_machine(machine.clone()),
            State::External(database) => builder.state_machine(external(database)),
            State::TypedExternal(table) => builder.state_machine(typed_external(table)),
        }
    }

    async fn start(&self) -> Result<Node, BuildError> {
        self.builder(&MemoryNetwork::new(), 1).build().await
    }

    fn recover(&self, store: Arc<dyn Store>) -> Result<RestoredGroup, RecoveryError> {
        let mut recovery = Recovery::from_store(store)?;
        match &self.state {
            State::KeyValue => recovery.recover(1),
            State::InMemory => recovery.recover_with(1, InMemory::new(Text::default())),
            State::Typed => recovery.recover_with(1, Typed::new(Words::default())),
            State::Durable(machine) => recovery.recover_with(1, machine.clone()),
            State::External(database) => recovery.recover_with(1, external(database)),
            State::TypedExternal(table) => recovery.recover_with(1, typed_external(table)),
        }
    }

    /// Checks that the host starts a cluster with `text`, which can restart, grow and accept writes.
    async fn check_cluster(&self, text: &str, joining: Host) {
        self.start().await.unwrap().shutdown().await;
        let network = MemoryNetwork::new();
        let first = self.builder(&network, 1).build().await.unwrap();
        assert_eq!(read(&first).await, text);
        let second = joining.builder(&network, 2).join(["/memory/1"]).build().await.unwrap();
        second.wait_until_voter(second.id(), DEADLINE).await.unwrap();
        append(&second, "!").await;
        second.shutdown().await;
        let second = joining.builder(&network, 2).build().await.unwrap();
        assert_eq!(read(&second).await, format!("{text}!"));
        tokio::join!(first.shutdown(), second.shutdown());
    }
}

fn is_key_value(node: &Node) -> bool {
    node.group().machine_id().kind == coracle::storage::MachineKind::KeyValue
}

async fn append(node: &Node, text: &str) {
    if is_key_value(node) {
        node.db().put("text", read(node).await + text).await.unwrap();
    } else if let Ok(words) = node.typed::<Words>() {
        words.propose(text.to_owned()).await.unwrap();
    } else if let Ok(table) = node.typed::<TypedExternal<Table>>() {
        table.propose(text.to_owned()).await.unwrap();
    } else {
        node.group().catch_up().await.unwrap();
        node.propose(text.to_owned()).await.unwrap();
    }
}

async fn read(node: &Node) -> String {
    if is_key_value(node) {
        return get(&node.db(), "text").await.unwrap_or_default();
    }
    if let Ok(words) = node.typed::<Words>() {
        return words.query(()).await.unwrap();
    }
    if let Ok(table) = node.typed::<TypedExternal<Table>>() {
        return table.query(()).await.unwrap();
    }
    node.group().catch_up().await.unwrap();
    String::from_utf8(node.query("", Consistency::Stale).await.unwrap().data.to_vec()).unwrap()
}

async fn backup_of(node: &Node) -> Vec<u8> {
    let mut bytes = Vec::new();
    let size = node.backup().await.unwrap().write_to(&mut bytes).await.unwrap();
    assert_eq!(size, bytes.len() as u64);
    bytes
}

/// Runs `test` concurrently for each kind of state machine.
async fn for_each_state<F: Future<Output = ()>>(test: impl Fn(fn() -> State) -> F) {
    let [a, b, c, d, e, f] = STATES.map(test);
    tokio::join!(a, b, c, d, e, f);
}

/// Starts a two-node cluster that holds "ab", with a snapshot after "a".
async fn pair(hosts: &[Host; 2]) -> Vec<Node> {
    let network = MemoryNetwork::new();
    let builders = hosts.iter().zip(1..).map(|(host, at)| host.builder(&network, at).peers(["/memory/1", "/memory/2"]));
    let nodes = build_all(builders.collect()).await;
    append(&nodes[0], "a").await;
    nodes[0].snapshot().await.unwrap();
    append(&nodes[0], "b").await;
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_any_member_restores_into_a_new_cluster() {
    for_each_state(async |state| {
        let nodes = pair(&[Host::new(state()), Host::new(state())]).await;
        let follower = nodes.iter().find(|node| node.status().leader != Some(node.id())).unwrap();
        let backup = follower.backup().await.unwrap();
        append(follower, "too late").await;
        let (index, mut bytes) = (backup.index(), Vec::new());
        backup.blocking_write_to(&mut bytes).unwrap();
        let host = Host::new(state());
        let restored = Recovery::from_store(host.store.clone()).unwrap().restore(1, &bytes[..]).unwrap();
        assert_eq!((restored.data_index, &restored.machine), (index, follower.group().machine_id()));
        assert_ne!(Some(restored.cluster), follower.status().cluster);
        host.check_cluster("ab", Host::new(state())).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_keeps_unapplied_entries_and_can_be_rerun_after_any_failed_write() {
    for_each_state(async |state| {
        let hosts = [Host::new(state()), Host::new(state())];
        let nodes = pair(&hosts).await;
        tokio::join!(nodes[0].shutdown(), nodes[1].shutdown());
        let (host, (term, last)) = (&hosts[0], nodes[0].log_end());
        let mut expected = "ab";
        if !matches!(host.state, State::KeyValue | State::Typed | State::TypedExternal(_)) {
            // The lost leader may have committed and acknowledged this entry.
            let entry = EntryBatch::new(last.next(), term, [Entry::command("c")]);
            host.store.log().write(&[LogBatch::append(GroupId(1), vec![entry])]).unwrap();
            expected = "abc";
        }
        for (op, skipped, fault) in [
            (Op::LogWrite, 0, Fault::Error),
            (Op::LogWrite, 0, Fault::ErrorAfter),
            (Op::SnapshotWrite, 0, Fault::Error),
            (Op::SnapshotCommit, 0, Fault::ErrorAfter),
            (Op::LogWrite, 1, Fault::Error),
        ] {
            let faults = Faults::new(1);
            faults.range(op, skipped, 1, fault);
            host.recover(Arc::new(FaultyStore::new(host.store.clone(), faults))).unwrap_err();
            let refused = host.start().await.unwrap_err();
            assert!(refused.to_string().contains("if a recovery was interrupted"), "{refused}");
        }
        let recovered = host.recover(host.store.clone()).unwrap();
        assert_ne!(Some(recovered.cluster), nodes[0].status().cluster);
        assert!(recovered.index.0 > 1_000_000_000);
        host.check_cluster(expected, Host::new(state())).await;
    })
    .await;
}

#[tokio::test]
async fn c7_log_that_ends_before_its_run_starts_without_a_quorum_and_claims_no_filler_in_a_recovery() {
    let hosts = [Host::new(State::Typed), Host::new(State::Typed)];
    let nodes = pair(&hosts).await;
    tokio::join!(nodes[0].shutdown(), nodes[1].shutdown());
    let host = &hosts[0];
    let (term, last) = nodes[0].log_end();
    let log = host.store.log();
    let hard_state = HardState { commit_index: last.plus(2), ..log.recover(GroupId(1), 0).unwrap().hard_state };
    let fillers = EntryBatch::new(last.next(), term, [Entry::filler(), Entry::filler()]);
    log.write(&[LogBatch { hard_state: Some(hard_state), ..LogBatch::append(GroupId(1), vec![fillers]) }]).unwrap();

    let node = tokio::time::timeout(DEADLINE, host.start()).await.expect("the node starts").unwrap();
    assert_eq!(node.status().applied_index, last);
    node.shutdown().await;
    assert_eq!(host.recover(host.store.clone()).unwrap().data_index, last);
    host.check_cluster("ab", Host::new(State::Typed)).await;
}

/// Restarts a host's node a few times. Returns the first and the last term and index that it has issued.
async fn issue(host: &Host) -> [(Term, Index); 2] {
    let mut issued = Vec::new();
    for _ in 0..3 {
        let node = host.start().await.unwrap();
        let token = node.while_leader(async |token| token).await.unwrap();
        issued.push((token.term, node.log_end().1));
        append(&node, "+").await;
        issued.push((token.term, node.log_end().1));
        node.shutdown().await;
    }
    [issued[0], issued[5]]
}

#[tokio::test(flavor = "multi_thread")]
async fn c23_indexes_and_terms_never_repeat_after_restores_and_recoveries() {
    for_each_state(async |state| {
        let mut host = Host::new(state());
        let mut last = issue(&host).await[1];
        for is_recovery in [false, false, true, true, false] {
            let node = host.start().await.unwrap();
            let backup = backup_of(&node).await;
            let text = read(&node).await;
            node.shutdown().await;
            // The old cluster continues beyond the data that survives.
            last = last.max(issue(&host).await[1]);
            host = Host::new(state());
            Recovery::from_store(host.store.clone()).unwrap().restore(1, &backup[..]).unwrap();
            if is_recovery {
                last = last.max(issue(&host).await[1]);
                last = (Term(last.0.0 + 100), Index(last.1.0 + 100));
                host.recover(host.store.clone()).unwrap();
            }
            let [first, newest] = issue(&host).await;
            assert!(first.0 > last.0 && first.1 > last.1, "{first:?} after {last:?}");
            last = newest;
            let node = host.start().await.unwrap();
            assert_eq!(read(&node).await, text + if is_recovery { "++++++" } else { "+++" });
            node.shutdown().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c23_restore_skips_past_an_abandoned_one_that_is_ahead_of_the_clock() {
    for state in [State::KeyValue, State::Typed] {
        let abandoned = Host::new(state.clone());
        let node = abandoned.start().await.unwrap();
        append(&node, "a").await;
        let backup = backup_of(&node).await;
        node.shutdown().await;
        for _ in 0..3 {
            abandoned.recover(abandoned.store.clone()).unwrap();
        }
        let (term, index) = issue(&abandoned).await[1];
        let host = Host::new(state);
        Recovery::from_store(host.store.clone()).unwrap().skip_past(index).restore(1, &backup[..]).unwrap();
        let first = issue(&host).await[0];
        assert!(first.0 > term && first.1 > index, "{first:?} after {term} and {index}");
    }
}

/// Inverts the bits of a state machine's snapshots.
struct Inverting;

impl Interceptor for Inverting {
    fn snapshot(&mut self, inner: &mut dyn StateMachine) -> StorageResult<Box<dyn SnapshotSource>> {
        let mut source = inner.snapshot()?;
        let mut bytes = Vec::new();
        while let Some(piece) = source.read(1 << 20)? {
            bytes.extend(piece.iter().map(|byte| !byte));
        }
        Ok(Box::new(Bytes::from(bytes)))
    }

    fn install(
        &mut self,
        inner: &mut dyn StateMachine,
        index: Index,
        from: &mut SnapshotReader<'_>,
    ) -> StorageResult<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).unwrap();
        bytes.iter_mut().for_each(|byte| *byte = !*byte);
        inner.install(index, &mut &bytes[..])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_value_store_whose_wrapper_changes_its_snapshots_is_recovered() {
    let host = Host::new(State::KeyValue);
    let wrapped = || {
        let level = LevelMachine::open(host.store.kv(GroupId(1)).unwrap(), LevelOptions::default()).unwrap();
        Intercepted::new(Box::new(level), Inverting)
    };
    let start = || host.builder(&MemoryNetwork::new(), 1).state_machine(wrapped()).build();
    let node = start().await.unwrap();
    node.db().put("text", "a").await.unwrap();
    node.shutdown().await;
    drop(node);
    let recovered = Recovery::from_store(host.store.clone()).unwrap().recover_with(1, wrapped()).unwrap();
    let node = start().await.unwrap();
    assert_eq!(read(&node).await, "a");
    assert!(node.db().put("text", "b").await.unwrap().0 > recovered.index.0);
}

/// Keeps its applied index inside its snapshots.
#[derive(Default)]
struct OwnIndex(Index);

impl StateMachine for OwnIndex {
    fn applied(&self) -> Applied {
        Applied { applied: self.0, flushed: Index::ZERO }
    }

    fn apply(&mut self, entries: &[EntryBatch], _: &mut Vec<Bytes>) -> StorageResult<()> {
        self.0 = entries.last().map_or(self.0, EntryBatch::last);
        Ok(())
    }

    fn query(&mut self, _: &[u8]) -> StorageResult<Bytes> {
        Ok(Bytes::new())
    }

    fn flush(&mut self) -> StorageResult<Index> {
        Ok(Index::ZERO)
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn snapshot(&mut self) -> StorageResult<Box<dyn SnapshotSource>> {
        Ok(Box::new(Bytes::from(self.0.0.to_be_bytes().to_vec())))
    }

    fn install(&mut self, _: Index, snapshot: &mut SnapshotReader<'_>) -> StorageResult<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes).unwrap();
        self.0 = Index(u64::from_be_bytes(bytes));
        Ok(())
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_machine_that_ignores_the_restored_index_is_told_so() {
    let start = |host: &Host| host.builder(&MemoryNetwork::new(), 1).state_machine(OwnIndex::default()).build();
    let backup = backup_of(&start(&Host::new(State::KeyValue)).await.unwrap()).await;
    let host = Host::new(State::KeyValue);
    Recovery::from_store(host.store.clone()).unwrap().restore(1, &backup[..]).unwrap();
    let text = start(&host).await.unwrap_err().to_string();
    assert!(text.contains("StateMachine::install must adopt"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_restore_cannot_start_and_can_be_rerun() {
    let node = Host::new(State::InMemory).start().await.unwrap();
    append(&node, "a").await;
    let (bytes, host) = (backup_of(&node).await, Host::new(State::InMemory));
    for (op, fault) in [(Op::SnapshotCommit, Fault::Error), (Op::LogWrite, Fault::Error), (Op::LogWrite, Fault::Torn)] {
        let faults = Faults::new(1);
        faults.range(op, 0, 1, fault);
        let store = Arc::new(FaultyStore::new(host.store.clone(), faults));
        Recovery::from_store(store).unwrap().restore(1, &bytes[..]).unwrap_err();
        host.start().await.unwrap_err();
    }
    Recovery::from_store(host.store.clone()).unwrap().restore(1, &bytes[..]).unwrap();
    assert_eq!(read(&host.start().await.unwrap()).await, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn c28_restored_and_recovered_groups_refuse_other_state_machines() {
    let is_refused = |started: Result<Node, BuildError>| {
        matches!(started, Err(BuildError::Start(StartError::Configuration(Configuration::StateMachine { .. }))))
    };
    for (state, other) in
        [(State::InMemory, State::KeyValue), (State::KeyValue, State::Typed), (State::Typed, State::InMemory)]
    {
        let named =
            async |host: &Host, name| host.builder(&MemoryNetwork::new(), 1).state_machine_name(name).build().await;
        let node = named(&Host::new(state.clone()), "orders").await.unwrap();
        append(&node, "a").await;
        let host = Host::new(state);
        Recovery::from_store(host.store.clone()).unwrap().restore(1, &backup_of(&node).await[..]).unwrap();
        let other = Host { store: host.store.clone(), state: other };
        other.recover(host.store.clone()).unwrap_err();
        for _ in 0..2 {
            assert!(is_refused(named(&other, "orders").await) && is_refused(named(&host, "users").await));
            let node = named(&host, "orders").await.unwrap();
            assert_eq!(read(&node).await, "a");
            node.shutdown().await;
            host.recover(host.store.clone()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_process_restores_and_recovers_its_stopped_groups_only() {
    let network = MemoryNetwork::new();
    let open = |at: u64| Groups::builder().network(&network).address(format!("/memory/{at}")).storage("memory:").open();
    let (kept, lost) = tokio::try_join!(open(1), open(2)).unwrap();
    let shared = |groups: &Groups| groups.group(7).peers(["/memory/1", "/memory/2"]).start();
    let (running, seventh, _lost) = tokio::try_join!(kept.group(1).start(), shared(&kept), shared(&lost)).unwrap();
    append(&running, "one").await;
    append(&seventh, "seven").await;
    let bytes = backup_of(&seventh).await;
    lost.shutdown().await;
    seventh.shutdown().await;

    let mut recovery = kept.recovery().unwrap();
    for refused in [recovery.restore(1, &bytes[..]), recovery.recover(1)] {
        assert_eq!(refused.unwrap_err().to_string(), "this process already hosts group 1");
    }
    assert!(matches!(recovery.restore(7, &bytes[..]), Err(RecoveryError::NotEmpty { .. })));
    assert!(matches!(recovery.recover(8), Err(RecoveryError::NoCluster { .. })));
    let stopped: Vec<_> = recovery.groups().unwrap().iter().map(|stored| (stored.group, stored.log_end)).collect();
    assert_eq!(stopped, [(7, seventh.log_end())]);
    recovery.recover(7).unwrap();
    recovery.restore(8, &bytes[..]).unwrap();
    for number in [7, 8] {
        let node = kept.group(number).start().await.unwrap();
        append(&node, "!").await;
        assert_eq!(read(&node).await, "seven!");
    }
    assert_eq!(read(&running).await, "one");
}

#[cfg(feature = "file")]
mod on_disk {
    use std::{fs, path::Path};

    use coracle::{BackupError, StorageUrl, StoreOptions};

    use super::*;

    fn recovery(url: &StorageUrl) -> Recovery {
        Recovery::open(url, &StoreOptions::default()).unwrap()
    }

    /// Starts the key-value group 2 and the custom group 3.
    async fn start(url: &StorageUrl) -> (Groups, [Node; 2]) {
        let builder = Groups::builder().network(&MemoryNetwork::new()).address("/memory/1").cluster("shop");
        let groups = builder.storage_url(url.clone()).open().await.unwrap();
        let custom = groups.group(3).state_machine(InMemory::new(Text::default())).start();
        let nodes = tokio::try_join!(groups.group(2).start(), custom).unwrap();
        (groups, nodes.into())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stopped_store_is_restored_and_recovered_group_by_group() {
        let check = async |form: &str| {
            let folder = tempfile::tempdir().unwrap();
            let url = |name| form.replace("DIR", &folder.path().join(name).display().to_string()).parse().unwrap();
            let (old, new): (StorageUrl, StorageUrl) = (url("old"), url("new"));
            // The custom state takes several frames.
            let texts = ["small".to_owned(), "large".repeat(150_000)];
            let (groups, nodes) = start(&old).await;
            let mut restoring = recovery(&new).cluster("shop");
            for (node, text) in nodes.iter().zip(&texts) {
                append(node, text).await;
                append(node, text).await;
                let file = folder.path().join(format!("backup-{}", node.status().group.0));
                assert_eq!(node.backup().await.unwrap().save(&file).await.unwrap(), file.metadata().unwrap().len());
                restoring.restore(node.status().group.0, fs::File::open(file).unwrap()).unwrap();
            }
            drop(restoring);
            groups.shutdown().await;
            let text = || Box::new(InMemory::new(Text::default())) as Box<dyn StateMachine>;
            assert_eq!(recovery(&old).recover_all(|stored| (stored.group == 3).then(text)).unwrap().len(), 2);
            let clusters = recovery(&new).groups().unwrap();
            recovery(&new).recover(2).unwrap();
            assert_eq!(recovery(&new).groups().unwrap()[1], clusters[1], "the other group is untouched");
            for url in [old, new] {
                let (groups, nodes) = start(&url).await;
                for (node, text) in nodes.iter().zip(&texts) {
                    assert!(read(node).await == text.repeat(2), "{url}");
                }
                groups.shutdown().await;
            }
        };
        tokio::join!(check("file:DIR"), check("file:DIR?state=memory"), check("sled:DIR"));
    }

    fn files(folder: &Path) -> usize {
        fs::read_dir(folder).unwrap().count()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn invalid_backups_and_destinations_leave_nothing_behind() {
        let folder = tempfile::tempdir().unwrap();
        let url: StorageUrl = format!("file:{}", folder.path().join("data").display()).parse().unwrap();
        for state in [State::KeyValue, State::InMemory] {
            let node = Host::new(state).start().await.unwrap();
            append(&node, "text").await;
            let bytes = backup_of(&node).await;
            let mut changed = bytes.clone();
            changed[bytes.len() - 16] ^= 1;
            let doubled = bytes.repeat(2);
            for invalid in
                [&b""[..], b"PK\x03\x04 an archive", &bytes[..6], &bytes[..bytes.len() - 1], &changed, &doubled]
            {
                let refused = recovery(&url).restore(1, invalid);
                assert!(matches!(refused, Err(RecoveryError::InvalidBackup { .. })), "{refused:?}");
            }
            let failed = node.backup().await.unwrap().save(folder.path().join("missing/backup")).await;
            assert!(matches!(failed, Err(BackupError::Write(_))), "{failed:?}");
            assert!(matches!(recovery(&url).recover(1), Err(RecoveryError::NoNode { .. })));
            assert_eq!(files(folder.path()), 0);

            // Unlike `Recovery::restore`, this function accepts only key-value backups.
            let restored = coracle::restore(&url, &StoreOptions::default(), "coracle", &mut &bytes[..]);
            if is_key_value(&node) {
                assert_eq!(restored.unwrap().backup.keys, 1);
                fs::remove_dir_all(folder.path().join("data")).unwrap();
            } else {
                assert!(restored.unwrap_err().to_string().contains("Recovery::restore"));
            }
        }
    }
}

#[tokio::test]
async fn backup_replaces_only_an_older_backup() {
    use std::fs;

    use coracle::BackupError;

    let folder = tempfile::tempdir().unwrap();
    for (number, state) in STATES.into_iter().enumerate() {
        let file = folder.path().join(number.to_string());
        let node = Host::new(state()).start().await.unwrap();
        append(&node, "first").await;
        node.backup().await.unwrap().save(&file).await.unwrap();
        for _ in 0..10 {
            append(&node, "more").await;
        }
        node.backup().await.unwrap().save(&file).await.unwrap();

        let wiped = Host::new(state()).start().await.unwrap();
        append(&wiped, "first").await;
        for content in [fs::read(&file).unwrap(), b"notes".to_vec()] {
            fs::write(&file, &content).unwrap();
            let refused = wiped.backup().await.unwrap().save(&file).await;
            assert!(matches!(refused, Err(BackupError::Occupied { .. })), "{refused:?}");
            assert_eq!(fs::read(&file).unwrap(), content);
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), number + 1);
    }
}
