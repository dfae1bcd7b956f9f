//! Tests of ownership and quotas, before and after the switch to cluster format 9.

mod model;

use std::time::Duration;

use coracle_kv::{
    Expiry, LeaseId, Step, Transaction, UserChange, UserCommand, UserId, UserRole, WriteRequest, WriteResponse,
};

use super::*;
use crate::command::{decode_administered, decode_updated, encode_command_of, encode_update_of, encode_user_command};

const HOUR: Duration = Duration::from_secs(3600);
const PIN: WriteRequest = WriteRequest::Pin { hold: HOUR, revision: None };

fn switch(format: u32) -> Entry {
    Entry { kind: EntryKind::Membership, data: Membership::of_voters([NodeId(1)]).with_format(format).encode() }
}

fn set_user(name: &str, roles: Vec<UserRole>) -> Bytes {
    let change = UserChange { roles: Some(roles), has_certificate: Some(true), ..UserChange::default() };
    encode_user_command(&UserCommand::Set { name: name.to_owned(), change })
}

fn remove_user(name: &str) -> Bytes {
    encode_user_command(&UserCommand::Remove { name: name.to_owned() })
}

fn writes(prefixes: &[&'static str]) -> Vec<UserRole> {
    prefixes.iter().map(|prefix| UserRole::Write(key(prefix))).collect()
}

fn attach(name: &'static str, lease: LeaseId) -> WriteRequest {
    let then = vec![Step::Put { key: key(name), value: Bytes::new(), expiry: Expiry::Lease(lease) }];
    WriteRequest::Transaction(Transaction { then, ..Transaction::default() })
}

fn is_denied<T>(result: &coracle_kv::Result<T>) -> bool {
    matches!(result, Err(Error::PermissionDenied(_)))
}

/// Machine with an admin.
struct Cluster {
    machine: LevelMachine,
    admin: UserId,
}

impl Cluster {
    fn without_users(format: u32) -> Cluster {
        let mut machine = machine();
        apply(&mut machine, vec![switch(format)]);
        Cluster { machine, admin: UserId::ANYONE }
    }

    fn new(format: u32) -> Cluster {
        let mut cluster = Cluster::without_users(format);
        cluster.admin = cluster.set("ada", vec![UserRole::Admin]);
        cluster
    }

    fn reply(&mut self, command: Bytes) -> Bytes {
        let mut replies = Vec::new();
        let run = EntryBatch::new(self.machine.applied.next(), Term(1), [Entry::command(command)]);
        self.machine.apply(&[run], &mut replies).unwrap();
        replies.remove(0)
    }

    fn set(&mut self, name: &str, roles: Vec<UserRole>) -> UserId {
        decode_administered(&self.reply(set_user(name, roles))).unwrap();
        self.machine.users().table()[name].id
    }

    fn remove(&mut self, name: &str) {
        decode_administered(&self.reply(remove_user(name))).unwrap();
    }

    fn update(&mut self, user: UserId, update: &WriteRequest) -> coracle_kv::Result<WriteResponse> {
        decode_updated(&self.reply(encode_update_of(Some(user), update, None)))
    }

    /// Sends an update that creates a lease or a pin. Returns its ID.
    fn create(&mut self, user: UserId, update: &WriteRequest) -> u64 {
        self.update(user, update).unwrap();
        self.machine.applied.0
    }

    fn keep_alive(&mut self, user: UserId, lease: LeaseId) -> bool {
        self.update(user, &WriteRequest::KeepAlive(vec![lease])).unwrap() == WriteResponse::KeptAlive(vec![true])
    }

    fn open_session(&mut self, user: UserId) -> SessionId {
        let limits = SessionLimits { sessions_max: 3, ..SessionLimits::default() };
        decode_reply(&self.reply(encode_command_of(Some(user), &Command::OpenSession { limits }))).unwrap();
        SessionId(self.machine.applied.0)
    }

    /// Pins until a limit is reached. Returns the number of new pins and the limit's name.
    fn fill_pins(&mut self, user: UserId) -> (usize, String) {
        let mut count = 0;
        loop {
            match self.update(user, &PIN) {
                Ok(_) => count += 1,
                Err(Error::LimitExceeded { limit, .. }) => return (count, limit),
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[test]
fn readers_leave_pins_for_each_other_and_for_admins() {
    let mut cluster = Cluster::new(9);
    for (number, share) in [512, 256, 128, 64, 32, 16, 8, 4, 2, 1, 1].into_iter().enumerate() {
        let reader = cluster.set(&format!("reader{number}"), vec![UserRole::Read(Bytes::new())]);
        let limit = if number < 10 { "user_pins_max" } else { "pins_max" };
        assert_eq!(cluster.fill_pins(reader), (share, limit.to_owned()));
    }
    assert_eq!(cluster.fill_pins(cluster.admin), (128, "pins_max".to_owned()));
    let renew = WriteRequest::Pin { hold: HOUR, revision: Some(Revision(4)) };
    let first = cluster.machine.users().table()["reader0"].id;
    assert_eq!(cluster.update(first, &renew), Ok(WriteResponse::Pinned(Revision(4))), "renewals need no room");
    cluster.remove("reader0");
    assert_eq!(cluster.fill_pins(cluster.admin).0, 512);
}

#[test]
fn cluster_without_users_has_the_whole_capacity() {
    let mut cluster = Cluster::without_users(9);
    assert_eq!(cluster.fill_pins(UserId::ANYONE), (1024, "pins_max".to_owned()));
    assert_eq!(cluster.fill_pins(UserId::PROGRAM).0, 0);
}

#[test]
fn c26_switch_frees_the_reserve_and_the_pins_of_removed_users() {
    for is_removed in [false, true] {
        let mut cluster = Cluster::new(3);
        let reader = cluster.set("reader", vec![UserRole::Read(key("r/"))]);
        assert_eq!(cluster.fill_pins(reader), (1024, "pins_max".to_owned()));
        if is_removed {
            cluster.remove("reader");
        }
        assert_eq!(cluster.fill_pins(cluster.admin).0, 0);
        apply(&mut cluster.machine, vec![switch(9)]);
        assert_eq!(cluster.fill_pins(cluster.admin).0, if is_removed { 1152 } else { 128 });
    }
}

#[test]
fn c22_sessions_of_one_user_never_evict_those_of_another() {
    let mut cluster = Cluster::new(9);
    let [bob, wes] = [("bob", "b/"), ("wes", "")].map(|(name, prefix)| cluster.set(name, writes(&[prefix])));
    let users = [cluster.admin, UserId::PROGRAM, bob, wes];
    for flooding in users {
        let sessions = users.map(|user| cluster.open_session(user));
        for _ in 0..3 {
            cluster.open_session(flooding);
        }
        let alive = sessions.map(|session| cluster.machine.sessions.contains(session.0));
        assert_eq!(alive, users.map(|user| user != flooding));
    }
}

#[test]
fn writer_of_all_keys_cannot_use_what_others_own() {
    let mut cluster = Cluster::new(9);
    let ada = cluster.admin;
    let wes = cluster.set("wes", writes(&[""]));
    let lease = LeaseId(cluster.create(ada, &WriteRequest::Grant(HOUR)));
    let pin = Revision(cluster.create(ada, &PIN));
    let shorten = WriteRequest::Pin { hold: Duration::from_millis(1), revision: Some(pin) };
    for update in [
        attach("k", lease),
        WriteRequest::KeepAlive(vec![lease]),
        WriteRequest::Revoke(lease),
        shorten,
        WriteRequest::Unpin(pin),
    ] {
        assert!(is_denied(&cluster.update(wes, &update)), "{update:?}");
    }
    let session = cluster.open_session(ada);
    let close = encode_command_of(Some(wes), &Command::CloseSession { session });
    assert!(is_denied(&decode_reply(&cluster.reply(close))));
    let once = Some(IdempotencyKey { session, sequence: 9, floor: 8 });
    let write = encode_command_of(Some(wes), &Command::Txn { txn: Txn { ops: vec![put("k", "v")] }, once });
    assert_eq!(decode_reply(&cluster.reply(write)), Err(Error::SessionExpired(session)));
}

#[test]
fn lease_does_not_extend_a_lost_role() {
    let mut cluster = Cluster::new(9);
    let bob = cluster.set("bob", writes(&["a/", "b/"]));
    let [lost, kept] = ["a/1", "b/1"].map(|name| {
        let lease = LeaseId(cluster.create(bob, &WriteRequest::Grant(HOUR)));
        cluster.update(bob, &attach(name, lease)).unwrap();
        lease
    });
    cluster.set("bob", writes(&["b/"]));
    assert!(is_denied(&cluster.update(bob, &WriteRequest::Revoke(lost))));
    assert_eq!(
        cluster.update(bob, &WriteRequest::KeepAlive(vec![lost, kept])),
        Ok(WriteResponse::KeptAlive(vec![false, true]))
    );
    assert_eq!(scan_all(&mut cluster.machine, None).len(), 2);

    cluster.update(cluster.admin, &attach("c/1", kept)).unwrap();
    assert!(is_denied(&cluster.update(bob, &WriteRequest::Revoke(kept))));
    cluster.set("bob", writes(&["a/"]));
    assert_eq!(cluster.update(bob, &WriteRequest::Revoke(lost)), Ok(WriteResponse::Revoked(1)));
}

#[test]
fn removed_user_loses_sessions_and_pins_and_its_leases_run_out() {
    for prefix in ["", "b/"] {
        let mut cluster = Cluster::new(9);
        let bob = cluster.set("bob", writes(&[prefix]));
        let session = cluster.open_session(bob);
        let pin = Revision(cluster.create(bob, &PIN));
        let lease = LeaseId(cluster.create(bob, &WriteRequest::Grant(HOUR)));
        cluster.update(bob, &attach("b/lock", lease)).unwrap();
        let deadline = cluster.machine.next_deadline().unwrap();
        cluster.remove("bob");
        assert!(!cluster.machine.sessions.contains(session.0));
        assert_eq!(get(&mut cluster.machine, Some(pin), "b/lock"), Err(Error::SnapshotGone(pin)));

        apply(&mut cluster.machine, vec![Entry::time(LogTime::from_millis(deadline.as_millis() - 1))]);
        let namesake = cluster.set("bob", writes(&[prefix]));
        assert!(is_denied(&cluster.update(namesake, &WriteRequest::KeepAlive(vec![lease]))));
        assert!(!cluster.keep_alive(cluster.admin, lease) && !cluster.keep_alive(UserId::PROGRAM, lease));
        assert_eq!(scan_all(&mut cluster.machine, None).len(), 1);
        apply(&mut cluster.machine, vec![Entry::time(deadline)]);
        assert_eq!(scan_all(&mut cluster.machine, None).len(), 0);
        assert!(cluster.machine.table_rows().all(|(row, _)| !b"olps".contains(&row[0])));
    }
}

impl Cluster {
    /// Opens a session that keeps `reply`. Sessions share its memory, and it does not reach the store.
    fn open_session_with(&mut self, user: UserId, reply: &Bytes) -> SessionId {
        let open = Command::OpenSession { limits: SessionLimits::default() };
        decode_reply(&self.reply(encode_command_of(Some(user), &open))).unwrap();
        let session = SessionId(self.machine.applied.0);
        let once = IdempotencyKey { session, sequence: 1, floor: 0 };
        self.machine.sessions.keep_reply(session.0, once, reply, &mut Batch::new(false));
        session
    }

    fn write(&mut self, user: UserId, session: SessionId, sequence: u64, floor: u64) {
        let txn = Txn { ops: vec![put("b/k", "v")] };
        let once = Some(IdempotencyKey { session, sequence, floor });
        decode_reply(&self.reply(encode_command_of(Some(user), &Command::Txn { txn, once }))).unwrap();
    }
}

#[test]
fn c22_user_over_its_reply_budget_loses_its_least_recently_used_sessions() {
    let reply = Bytes::from(vec![0; 15 << 20]);
    let cases =
        [(9, writes(&["b/"]), 2), (9, writes(&[""]), 2), (9, vec![UserRole::Admin], 0), (3, writes(&["b/"]), 0)];
    for (format, roles, evicted) in cases {
        let mut cluster = Cluster::new(format);
        let bob = cluster.set("bob", roles);
        let eve = cluster.set("eve", writes(&["b/"]));
        let foreign = cluster.open_session_with(eve, &reply);
        // The budget holds 17 of these replies. The oldest session is in use, so the next two go.
        let sessions: Vec<SessionId> = (0..19).map(|_| cluster.open_session_with(bob, &reply)).collect();
        cluster.write(bob, sessions[0], 2, 0);
        // A rising floor makes room for another one.
        cluster.write(bob, sessions[0], 3, 2);
        let newest = cluster.open_session_with(bob, &reply);
        cluster.write(bob, newest, 2, 0);
        let table = &cluster.machine.sessions;
        let closed: Vec<SessionId> = sessions.iter().copied().filter(|session| !table.contains(session.0)).collect();
        assert_eq!(closed, sessions[1..][..evicted]);
        assert!(table.contains(foreign.0) && table.contains(newest.0));
        table.assert_charges();
    }
}
