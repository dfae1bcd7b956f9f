//! Tests of users, and of commands on their behalf.

use std::{sync::mpsc, time::Duration};

use coracle_kv::{
    KeyRange, LeaseId, PasswordChange, Step, Transaction, UserChange, UserCommand, UserId, UserRole, WriteRequest,
    WriteResponse,
    collection::{CollectionHead, claim_row, elements_prefix},
};

use super::*;
use crate::command::{decode_administered, decode_updated, encode_command_of, encode_update_of, encode_user_command};
use crate::tables::Table;

fn open_with(store: Arc<dyn KvStore>, format: u32) -> LevelMachine {
    let mut machine = LevelMachine::open(store, LevelOptions::default()).unwrap();
    let membership = Membership::of_voters([NodeId(1)]).with_format(format);
    apply(&mut machine, vec![Entry { kind: EntryKind::Membership, data: membership.encode() }]);
    machine
}

fn reply(machine: &mut LevelMachine, command: Bytes) -> Bytes {
    let mut replies = Vec::new();
    let run = EntryBatch::new(machine.applied.next(), Term(1), [Entry::command(command)]);
    machine.apply(&[run], &mut replies).unwrap();
    replies.remove(0)
}

fn administer(machine: &mut LevelMachine, command: &UserCommand) -> coracle_kv::Result<()> {
    decode_administered(&reply(machine, encode_user_command(command)))
}

fn set(machine: &mut LevelMachine, name: &str, roles: Vec<UserRole>) -> coracle_kv::Result<()> {
    let change = UserChange { roles: Some(roles), password: Some("hash".to_owned()), ..UserChange::default() };
    administer(machine, &UserCommand::Set { name: name.to_owned(), change })
}

fn id(machine: &LevelMachine, name: &str) -> UserId {
    machine.users().table()[name].id
}

fn put_as(
    machine: &mut LevelMachine,
    user: UserId,
    key: &'static str,
    once: Option<IdempotencyKey>,
) -> coracle_kv::Result<CommandReply> {
    let command = Command::Txn { txn: Txn { ops: vec![put(key, "v")] }, once };
    decode_reply(&reply(machine, encode_command_of(Some(user), &command)))
}

fn update_as(machine: &mut LevelMachine, user: UserId, update: &WriteRequest) -> coracle_kv::Result<WriteResponse> {
    decode_updated(&reply(machine, encode_update_of(Some(user), update, None)))
}

fn open_session(machine: &mut LevelMachine, user: UserId) -> SessionId {
    let command = Command::OpenSession { limits: SessionLimits::default() };
    match decode_reply(&reply(machine, encode_command_of(Some(user), &command))) {
        Ok(CommandReply::SessionOpened(session)) => session,
        other => panic!("expected a session, got {other:?}"),
    }
}

fn read(prefix: &'static str) -> Vec<UserRole> {
    vec![UserRole::Read(Bytes::from(prefix))]
}

fn write(prefix: &'static str) -> Vec<UserRole> {
    vec![UserRole::Write(Bytes::from(prefix))]
}

#[test]
fn first_user_is_an_admin_and_ends_access_without_a_user() {
    let store = Arc::new(MapStore::new());
    let mut machine = open_with(store.clone(), 3);
    put_as(&mut machine, UserId::ANYONE, "a", None).unwrap();
    let refused = set(&mut machine, "bob", read(""));
    assert!(matches!(&refused, Err(Error::Rejected(why)) if why.contains("first user")), "{refused:?}");
    let version = machine.users().version();
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    assert_ne!(machine.users().version(), version);
    assert!(matches!(put_as(&mut machine, UserId::ANYONE, "a", None), Err(Error::Unauthenticated(_))));
    set(&mut machine, "bob", read("")).unwrap();
    let ada = id(&machine, "ada");
    let bob = id(&machine, "bob");
    put_as(&mut machine, ada, "b", None).unwrap();
    assert!(matches!(put_as(&mut machine, bob, "b", None), Err(Error::PermissionDenied(_))));
    let remove = |name: &str| UserCommand::Remove { name: name.to_owned() };
    for refused in [set(&mut machine, "ada", write("")), administer(&mut machine, &remove("ada"))] {
        assert!(matches!(&refused, Err(Error::Rejected(why)) if why.contains("last admin")), "{refused:?}");
    }
    assert_eq!(scan_all(&mut machine, None).len(), 2, "users are not among the keys");

    let snapshot = read_all(&mut *machine.snapshot().unwrap(), 1 << 20);
    let mut other = self::machine();
    install(&mut other, machine.applied, &snapshot).unwrap();
    let state = (machine.users().table(), machine.state_hash());
    assert_eq!((other.users().table(), other.state_hash()), state);
    drop(machine);
    let mut reopened = LevelMachine::open(store, LevelOptions::default()).unwrap();
    assert_eq!((reopened.users().table(), reopened.state_hash()), state);
    administer(&mut reopened, &remove("bob")).unwrap();
    assert!(matches!(put_as(&mut reopened, bob, "b", None), Err(Error::Unauthenticated(_))));
}

#[test]
fn user_with_a_prefix_cannot_use_what_others_have_created() {
    let mut machine = open_with(Arc::new(MapStore::new()), 3);
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    set(&mut machine, "bob", write("b/")).unwrap();
    set(&mut machine, "eve", write("e/")).unwrap();
    let [ada, bob, eve] = ["ada", "bob", "eve"].map(|name| id(&machine, name));
    assert!(matches!(put_as(&mut machine, bob, "e/1", None), Err(Error::PermissionDenied(_))));

    let session = open_session(&mut machine, bob);
    let once = |sequence| Some(IdempotencyKey { session, sequence, floor: 0 });
    let first = put_as(&mut machine, bob, "b/1", once(1)).unwrap();
    assert_eq!(put_as(&mut machine, bob, "b/1", once(1)), Ok(first));
    for sequence in [1, 2] {
        let refused = put_as(&mut machine, eve, "e/1", once(sequence));
        assert_eq!(refused, Err(Error::SessionExpired(session)));
    }
    put_as(&mut machine, ada, "a", once(2)).unwrap();

    let granted = update_as(&mut machine, bob, &WriteRequest::Grant(Duration::from_secs(1)));
    let Ok(WriteResponse::Granted(lease)) = granted else { panic!("expected a lease, got {granted:?}") };
    for update in [WriteRequest::KeepAlive(vec![lease]), WriteRequest::Revoke(lease)] {
        let refused = update_as(&mut machine, eve, &update);
        assert!(matches!(refused, Err(Error::PermissionDenied(_))), "{refused:?}");
    }
    let unknown = WriteRequest::KeepAlive(vec![LeaseId(999)]);
    assert_eq!(update_as(&mut machine, eve, &unknown), Ok(WriteResponse::KeptAlive(vec![false])));
    assert_eq!(update_as(&mut machine, bob, &WriteRequest::Revoke(lease)), Ok(WriteResponse::Revoked(0)));
}

#[test]
fn commands_that_name_no_user_are_rejected_once_there_are_users() {
    let mut machine = open_with(Arc::new(MapStore::new()), 3);
    commit(&mut machine, vec![put("a", "1")]).unwrap();
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    let refused = commit(&mut machine, vec![put("a", "2")]);
    assert!(refused.is_err_and(|error| error.is_retryable()));
    assert_eq!(get(&mut machine, None, "a").unwrap().unwrap().value, "1");
    put_as(&mut machine, UserId::PROGRAM, "a", None).unwrap();
}

#[test]
fn owners_of_closed_sessions_are_forgotten() {
    let mut machine = open_with(Arc::new(MapStore::new()), 3);
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    set(&mut machine, "bob", write("b/")).unwrap();
    let bob = id(&machine, "bob");
    let kept = open_session(&mut machine, bob);
    for _ in 0..2500 {
        let session = open_session(&mut machine, bob);
        reply(&mut machine, encode_command_of(Some(bob), &Command::CloseSession { session }));
    }
    assert!(
        machine.users.rows(coracle_core::ClusterFormat::V0_1_2).count() < 1100,
        "{} rows remain",
        machine.users.rows(coracle_core::ClusterFormat::V0_1_2).count()
    );
    let once = Some(IdempotencyKey { session: kept, sequence: 1, floor: 0 });
    put_as(&mut machine, bob, "b/1", once).unwrap();
}

#[test]
fn c26_earlier_formats_have_no_users() {
    let mut machine = open_with(Arc::new(MapStore::new()), 1);
    assert!(matches!(set(&mut machine, "ada", vec![UserRole::Admin]), Err(Error::Unsupported(_))));
    assert!(matches!(put_as(&mut machine, UserId::ANYONE, "a", None), Err(Error::Unsupported(_))));
    assert_eq!((machine.users().table().len(), scan_all(&mut machine, None).len()), (0, 0));
}

fn replace_password(name: &str, old: &str, new: &str) -> UserCommand {
    UserCommand::ReplacePassword(PasswordChange { name: name.to_owned(), old: old.to_owned(), new: new.to_owned() })
}

#[test]
fn c26_imported_format_rejects_the_user_commands_of_format_9() {
    let mut machine = open_with(Arc::new(MapStore::new()), 8);
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    let before = machine.users.rows(coracle_core::ClusterFormat::V0_1_2);
    for refused in [
        set(&mut machine, "cron", vec![UserRole::Backup]),
        administer(&mut machine, &replace_password("ada", "hash", "new")),
        administer(&mut machine, &UserCommand::RemoveAll),
    ] {
        assert!(matches!(refused, Err(Error::Unsupported(_))), "{refused:?}");
    }
    assert!(machine.users.rows(coracle_core::ClusterFormat::V0_1_2).eq(before));
}

#[test]
fn late_password_change_neither_undoes_a_reset_nor_recreates_a_user() {
    let mut machine = open_with(Arc::new(MapStore::new()), 9);
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    for _ in 0..2 {
        administer(&mut machine, &replace_password("ada", "hash", "second")).unwrap();
    }
    for name in ["ada", "removed"] {
        let refused = administer(&mut machine, &replace_password(name, "hash", "third"));
        assert!(matches!(refused, Err(Error::Rejected(_))), "{refused:?}");
    }
    let table = machine.users().table();
    assert_eq!((table.len(), table["ada"].password.as_deref()), (1, Some("second")));
}

#[test]
fn removing_all_users_closes_their_sessions_and_survives_a_restart() {
    let store = Arc::new(MapStore::new());
    let mut machine = open_with(store.clone(), 9);
    set(&mut machine, "ada", vec![UserRole::Admin]).unwrap();
    set(&mut machine, "bob", write("")).unwrap();
    let bob = id(&machine, "bob");
    let session = open_session(&mut machine, bob);
    administer(&mut machine, &UserCommand::RemoveAll).unwrap();
    assert!(!machine.sessions.contains(session.0));
    machine.flush().unwrap();
    drop(machine);

    let mut machine = open_with(store, 9);
    put_as(&mut machine, UserId::ANYONE, "a", None).unwrap();
    set(&mut machine, "bob", vec![UserRole::Admin]).unwrap();
    assert!(matches!(put_as(&mut machine, bob, "a", None), Err(Error::Unauthenticated(_))));
}

#[test]
fn invalid_users_are_rejected_with_the_reason() {
    let mut machine = open_with(Arc::new(MapStore::new()), 3);
    let long = "a".repeat(257);
    for name in ["", "a:b", "a\n", long.as_str()] {
        let refused = set(&mut machine, name, vec![UserRole::Admin]);
        assert!(matches!(&refused, Err(Error::Rejected(why)) if why.contains("1 to 256 bytes")), "{refused:?}");
    }
    let change = UserChange { roles: Some(vec![UserRole::Admin]), ..UserChange::default() };
    let refused = administer(&mut machine, &UserCommand::Set { name: "ada".to_owned(), change });
    assert!(matches!(&refused, Err(Error::Rejected(why)) if why.contains("password")), "{refused:?}");
    assert!(matches!(set(&mut machine, "ada", vec![UserRole::Admin; 101]), Err(Error::LimitExceeded { .. })));
}

#[test]
fn debug_output_omits_password_and_token_hashes() {
    let password = Some("secret-1".to_owned());
    let token = Some("secret-2".to_owned());
    let change = UserChange { password: password.clone(), token: token.clone(), ..UserChange::default() };
    let user =
        coracle_kv::User { id: UserId(7), roles: vec![UserRole::Admin], password, token, has_certificate: false };
    let text = format!("{user:?} {:?}", UserCommand::Set { name: "ada".to_owned(), change });
    assert!(text.contains("Admin") && text.contains("ada") && !text.contains("secret"), "{text}");
}

#[test]
fn c26_writes_to_claimed_rows_need_the_role_for_the_current_key_from_format_19_on() {
    let row = [&elements_prefix(b"old", 7)[..], b"ef"].concat();
    let head = |body| CollectionHead { version: 7, body }.encode();
    let transaction = |step| WriteRequest::Transaction(Transaction { then: vec![step], ..Transaction::default() });
    for format in [15, 19] {
        let mut machine = open_with(Arc::new(MapStore::new()), format);
        update_as(&mut machine, UserId::ANYONE, &transaction(Step::put(claim_row(b"old", 7), head(b"new")))).unwrap();
        set(&mut machine, "root", vec![UserRole::Admin]).unwrap();
        set(&mut machine, "one", write("old")).unwrap();
        set(&mut machine, "both", [write("old"), write("new")].concat()).unwrap();
        for (name, is_allowed) in [("one", format == 15), ("both", true)] {
            let user = id(&machine, name);
            let all = KeyRange::prefix("!redis!s+3:old");
            for step in [Step::put(&row, "v"), Step::get(&row), Step::clear(all), Step::put("old", head(b""))] {
                assert_eq!(update_as(&mut machine, user, &transaction(step.clone())).is_ok(), is_allowed, "{step:?}");
            }
            assert_eq!(put_as(&mut machine, user, "!redis!s+3:old\0\0\0\0\0\0\0\x07e", None).is_ok(), is_allowed);
            put_as(&mut machine, user, "!redis!s+3:old\0\0\0\0\0\0\0\x08e", None).unwrap();
        }
    }
}

#[test]
fn revocation_is_published_before_a_later_write_reaches_the_store() {
    let store = Arc::new(Recording::new(MapStore::new()));
    let mut machine = open_with(store.clone(), 3);
    set(&mut machine, "admin", vec![UserRole::Admin]).unwrap();
    set(&mut machine, "reader", read("secret")).unwrap();
    let change = UserChange { roles: Some(read("other")), ..UserChange::default() };
    let revoke = encode_user_command(&UserCommand::Set { name: "reader".to_owned(), change });
    let write = encode_command_of(Some(id(&machine, "admin")), &txn(vec![put("secret", "v")]));
    let run = EntryBatch::new(machine.applied.next(), Term(1), [revoke, write].map(Entry::command));
    machine.options.write_bytes_max = 0;
    let users = machine.users();
    let (sender, roles_with_secret) = mpsc::channel();
    store.observer.get_or_init(|| {
        Box::new(move |content| {
            if content.rows.keys().any(|row| row.ends_with(b"secret")) {
                sender.send(users.table()["reader"].roles.clone()).unwrap();
            }
        })
    });

    machine.apply(&[run], &mut Vec::new()).unwrap();

    assert_eq!(roles_with_secret.try_recv(), Ok(read("other")));
}

#[test]
fn c18_user_change_takes_effect_on_a_full_disk() {
    let store = Arc::new(Recording::new(MapStore::new()));
    let mut machine = open_with(store.clone(), 3);
    set(&mut machine, "admin", vec![UserRole::Admin]).unwrap();
    let flushed = machine.applied().flushed;
    *store.is_full.lock() = true;

    set(&mut machine, "reader", read("a")).unwrap();

    assert_eq!(machine.users().table()["reader"].roles, read("a"));
    assert_eq!(machine.applied().flushed, flushed);
}
