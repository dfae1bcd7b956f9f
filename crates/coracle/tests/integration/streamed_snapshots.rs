//! Snapshots that go from one store to another without a file, and states that are given up for them.
#![cfg(all(feature = "file", feature = "memory"))]

use std::{
    path::Path,
    time::{Duration, Instant},
};

use coracle::{MemoryNetwork, Node, StoppedNode, StoreOptions, open_store};
use coracle_core::{
    Base, Entry, EntryBatch, EntryKind, FORMAT_MAX, GroupId, Index, Membership, NodeId, SnapshotMeta, Term, Time,
};
use coracle_level::{
    auth::{UserChange, UserCommand, UserRole},
    machine::{LevelMachine, LevelOptions, internal::RoomRequest, wire::encode_user_command},
};
use coracle_storage::{
    Health, Intercepted, Interceptor, LogBatch, MachineRoles, Rebuildable, StateMachine, Store, Streamed,
    files::directory_bytes,
};

use crate::common::get;

fn open(store: &dyn Store) -> LevelMachine {
    LevelMachine::open(store.kv(GroupId(1)).unwrap(), LevelOptions::default()).unwrap()
}

fn url(path: &Path) -> String {
    format!("file:{}", path.display())
}

fn admin(token: &'static str) -> UserChange {
    UserChange { roles: Some(vec![UserRole::Admin]), token: Some(token.into()), ..UserChange::default() }
}

/// Applies the format switch, and adds a user. Returns the snapshot of that state.
fn add_user(machine: &mut LevelMachine) -> (SnapshotMeta, Vec<u8>) {
    let membership = Membership::of_voters([NodeId(1)]).with_format(FORMAT_MAX);
    let user = encode_user_command(&UserCommand::Set { name: "ada".to_owned(), change: admin("hash") });
    let entries = [Entry { kind: EntryKind::Membership, data: membership.encode() }, Entry::command(user)];
    machine.apply(&[EntryBatch::new(Index(1), Term(1), entries)], &mut Vec::new()).unwrap();
    let mut source = machine.snapshot().unwrap();
    let bytes: Vec<u8> = std::iter::from_fn(|| source.read(16).unwrap()).flatten().collect();
    let (size, checksum) = (bytes.len() as u64, coracle_storage::internal::crc32(&[], &bytes));
    let (last_included_index, last_included_term, membership_index) = (Index(2), Term(1), Index(1));
    (
        SnapshotMeta {
            content: 7,
            last_included_index,
            last_included_term,
            membership_index,
            membership,
            size,
            checksum,
        },
        bytes,
    )
}

fn receive(machine: &dyn Streamed, meta: &SnapshotMeta, bytes: &[u8]) {
    let mut writer = machine.receiver().begin(meta, 0).unwrap();
    writer.write(bytes).unwrap();
    writer.commit(meta).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c08_offline_backup_sees_a_snapshot_that_was_acknowledged_but_not_installed() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let node =
        Node::builder().network(&network).address("/memory/1").storage(url(folder.path())).build().await.unwrap();
    node.shutdown().await;
    drop(node);
    let (meta, bytes) = add_user(&mut open(&*open_store(&"memory:".parse().unwrap()).unwrap()));
    let url = url(folder.path()).parse().unwrap();
    let store = open_store(&url).unwrap();
    store.kv(GroupId(1)).and_then(|kv| kv.replace_begin()).unwrap();
    receive(&open(&*store), &meta, &bytes);
    let base = Base { index: Index(2), term: Term(1), membership_index: Index(1), membership: Some(meta.membership) };
    store
        .log()
        .write(&[LogBatch {
            truncate_from: Some(Index(1)),
            base: Some(base),
            ..LogBatch::append(GroupId(1), Vec::new())
        }])
        .unwrap();
    drop(store);
    assert_eq!(StoppedNode::open(&url, &StoreOptions::default()).unwrap().log().applied, Index(2));
}

#[test]
fn c08_received_snapshot_is_verified_and_can_be_installed_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let (meta, bytes) = add_user(&mut open(&*open_store(&"memory:".parse().unwrap()).unwrap()));
    let reopen = || open_store(&url(folder.path()).parse().unwrap()).unwrap();
    for flipped in (0..bytes.len()).step_by(37).chain([usize::MAX]) {
        let store = reopen();
        let machine = open(&*store);
        let receiver = machine.receiver();
        assert_eq!(receiver.received(), None);
        let mut writer = receiver.begin(&meta, 0).unwrap();
        let written = (0..).zip(&bytes).try_for_each(|(at, byte)| writer.write(&[byte ^ u8::from(at == flipped)]));
        assert_eq!(written.and_then(|()| writer.commit(&meta)).is_ok(), flipped == usize::MAX);
    }
    let store = reopen();
    let mut machine = open(&*store);
    assert_eq!((machine.applied().applied, machine.receiver().received()), (Index::ZERO, Some(meta)));
    machine.install_received(Index(2)).unwrap();
    assert!(machine.users().table().contains_key("ada"));
}

#[test]
fn c08_transfer_whose_rows_were_discarded_is_not_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let (meta, bytes) = add_user(&mut open(&*open_store(&"memory:".parse().unwrap()).unwrap()));
    let store = open_store(&url(folder.path()).parse().unwrap()).unwrap();
    let mut machine = open(&*store);
    let mut writer = machine.receiver().begin(&meta, 0).unwrap();
    writer.write(&bytes).unwrap();
    machine.set_aside("a test", Index(2)).unwrap();
    assert!(writer.commit(&meta).is_err());
    assert_eq!(machine.receiver().received(), None);
}

#[test]
fn c35_given_up_state_keeps_its_users_across_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let store = open_store(&url(folder.path()).parse().unwrap()).unwrap();
    let mut machine = open(&*store);
    let (meta, bytes) = add_user(&mut machine);
    let user = UserCommand::Set { name: "bob".to_owned(), change: admin("other hash") };
    let entries = EntryBatch::new(Index(3), Term(1), [Entry::command(encode_user_command(&user))]);
    machine.apply(&[entries], &mut Vec::new()).unwrap();
    machine.comparisons().attach(NodeId(1), 1);
    // Housekeeping ends a shortage if the state has advanced since its last step.
    machine.maintain().unwrap();
    store.roles().volume.unwrap().set_reserve(u64::MAX);
    assert!(machine.receiver().begin(&meta, u64::MAX).is_err());
    let mut request = RoomRequest::new(machine.comparisons());
    // The replies name the round, and then grant the request.
    for (now, reply) in [(Time::ZERO, 9), (Time::ZERO.plus(Duration::from_secs(1)), 2)] {
        assert!(machine.maintain().unwrap() == Health::Fine && request.poll(now).is_some());
        request.on_reply(now, reply);
    }
    assert_eq!(machine.maintain().unwrap(), Health::MayDiscard);
    assert!(machine.begin_discard());
    machine.set_aside("a test", Index(3)).unwrap();
    store.roles().volume.unwrap().set_reserve(0);
    // The snapshot is older than the state that was given up, and lacks the second user.
    for applied in [0, 2, 2] {
        drop(machine);
        machine = open(&*store);
        assert_eq!((machine.applied().applied.0, machine.users().table().contains_key("bob")), (applied, true));
        if applied == 0 {
            receive(&machine, &meta, &bytes);
            machine.install_received(Index(2)).unwrap();
        } else {
            machine.install(Index(2), &mut &bytes[..]).unwrap();
        }
    }
    assert!(!folder.path().join("state.diverged.1").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn c08_node_joins_without_snapshot_files_and_uses_the_value_log() {
    let (folders, network) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), MemoryNetwork::new());
    let builder = |number: usize| {
        let builder = Node::builder().network(&network).address(format!("/memory/{}", number + 1));
        builder.storage(url(folders[number].path())).options(|options| options.replica.log_entries_kept = 0)
    };
    let (first, value) = (builder(0).build().await.unwrap(), "x".repeat(100_000));
    for number in 0..30 {
        first.db().put(format!("key-{number}"), &value).await.unwrap();
    }
    first.defragment().await.unwrap();
    let second = builder(1).join(["/memory/1"]).build().await.unwrap();
    assert_eq!(get(&second.db(), "key-7").await, Some(value));
    assert_eq!(folders.each_ref().map(|folder| directory_bytes(&folder.path().join("snapshots"))), [0; 2]);
    assert!(directory_bytes(&folders[1].path().join("state.redb.values")) >= 3_000_000);

    // A requested file stays until the log no longer continues it, which the promotion's entries could cause.
    first.wait_until_voter(second.id(), Duration::from_secs(60)).await.unwrap();
    first.snapshot().await.unwrap();
    let stored_bytes = || directory_bytes(&folders[0].path().join("snapshots"));
    assert!(stored_bytes() >= 3_000_000);
    let deadline = Instant::now() + Duration::from_secs(60);
    while stored_bytes() > 0 {
        assert!(Instant::now() < deadline, "the snapshot file was not deleted");
        first.db().put("later", "1").await.unwrap();
        first.defragment().await.unwrap();
    }
    second.shutdown().await;
    first.shutdown().await;
}

#[test]
fn snapshot_streams_through_an_interceptor_only_if_it_opts_in() {
    struct Plain;
    impl Interceptor for Plain {}
    struct Streaming;
    impl Interceptor for Streaming {
        fn allows_streamed_snapshots(&self) -> bool {
            true
        }
    }

    let folder = tempfile::tempdir().unwrap();
    let store = open_store(&url(folder.path()).parse().unwrap()).unwrap();
    assert!(Intercepted::new(Box::new(open(&*store)), Plain).streamed().is_none());

    let (meta, bytes) = add_user(&mut open(&*open_store(&"memory:".parse().unwrap()).unwrap()));
    let mut machine = Intercepted::new(Box::new(open(&*store)), Streaming);
    let streamed = machine.streamed().unwrap();
    receive(streamed, &meta, &bytes);
    streamed.install_received(meta.last_included_index).unwrap();
    assert_eq!(machine.applied().applied, meta.last_included_index);
}
