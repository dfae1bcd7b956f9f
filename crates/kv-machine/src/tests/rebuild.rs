//! Tests of setting a damaged state aside (C31).

use coracle_kv::{KeyRange, UserChange, UserCommand, UserId, UserRole, WatchSpec};
use futures_util::{FutureExt, StreamExt};

use super::*;
use crate::{
    command::{encode_command_of, encode_user_command},
    read_backup,
};

/// Returns a log that switches the format, writes two keys, and adds a user.
fn log() -> Vec<Entry> {
    let membership = Membership::of_voters([NodeId(1)]).with_format(9);
    let write = |name| Entry::command(encode_command_of(Some(UserId::PROGRAM), &txn(vec![put(name, "v")])));
    let change = UserChange { roles: Some(vec![UserRole::Admin]), has_certificate: Some(true), ..Default::default() };
    let user = Entry::command(encode_user_command(&UserCommand::Set { name: "ada".to_owned(), change }));
    vec![Entry { kind: EntryKind::Membership, data: membership.encode() }, write("a"), write("b"), user]
}

fn replay(machine: &mut LevelMachine, entries: &[Entry]) {
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries.to_vec())], &mut Vec::new()).unwrap();
}

fn filled() -> LevelMachine {
    let store = Arc::new(Recording::volatile(MapStore::new()));
    let mut machine = LevelMachine::open(store, LevelOptions::default()).unwrap();
    replay(&mut machine, &log());
    machine
}

fn backup(machine: &mut LevelMachine) -> Box<dyn SnapshotSource> {
    let request = machine.backups().request();
    machine.query(&request.query).unwrap();
    request.snapshot().unwrap()
}

#[tokio::test]
async fn c31_users_and_watches_never_see_the_incomplete_state() {
    let mut machine = filled();
    let users = machine.users();
    let changes = machine.changes();
    let hash = machine.state_hash();
    let watch = || changes.watch(WatchSpec { range: KeyRange::all(), after: Some(Revision(4)), values: true });
    let is_redirected = |next| matches!(next, Some(Some(Err(Error::Unavailable(_)))));
    let mut open = watch();
    assert!(open.next().now_or_never().is_none_or(|next| next.unwrap().is_ok()));
    machine.set_aside("a test", Index(4)).unwrap();
    assert!(is_redirected(open.next().now_or_never()));
    for entry in log() {
        assert!(users.table().contains_key("ada") && users.format() == 9, "anonymous clients would be admitted");
        assert!(is_redirected(watch().next().now_or_never()));
        replay(&mut machine, &[entry]);
    }
    assert_eq!(machine.state_hash(), hash);
    let resumed = watch();
    replay(&mut machine, &log()[1..2]);
    let mut resumed = resumed.filter(|next| std::future::ready(!next.as_ref().unwrap().changes.is_empty()));
    assert_eq!(resumed.next().await.unwrap().unwrap().revision, Revision(5));
}

#[test]
fn c31_backup_that_meets_damage_is_never_complete_and_reports_it() {
    let mut machine = filled();
    machine.kv.write(vec![KvOp::Put(layout::data_key(b"b"), key("\x7f"))], Index(4)).unwrap();
    let mut source = backup(&mut machine);
    let mut bytes = Vec::new();
    while let Ok(piece) = source.read(1) {
        bytes.extend(piece.expect("the backup ended as if it were complete"));
    }
    assert!(source.read(1).is_err(), "a retry mistakes the gap for the end");
    assert!(read_backup(&mut &bytes[..], |_| Ok(())).is_err());
    assert!(machine.maintain().is_err_and(|error| error.is_damage()));
    assert_eq!(machine.rebuild(), coracle_storage::Rebuild::WithOwnSnapshots);
    machine.set_aside("a test", Index(4)).unwrap();
    machine.maintain().unwrap();
}

#[test]
fn c31_backup_in_progress_fails_when_its_state_is_set_aside() {
    let mut machine = filled();
    let mut source = backup(&mut machine);
    // Only the tables are left after the keys, and they are not read from the store.
    source.read(1 << 20).unwrap();
    let mut unread = backup(&mut machine);
    machine.set_aside("a test", Index(4)).unwrap();
    assert!(source.read(1).is_err() && unread.read(1).is_err());
}

#[test]
fn c31_durable_data_that_cannot_be_kept_is_not_deleted() {
    let mut machine = machine();
    replay(&mut machine, &log());
    assert!(machine.set_aside("a test", Index(4)).is_err());
    assert!(machine.kv.get(&layout::data_key(b"a")).unwrap().is_some());
}
