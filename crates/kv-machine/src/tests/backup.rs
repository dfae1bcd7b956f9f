//! Tests of backups.

use std::time::Duration;

use coracle_kv::{
    Condition, Expiry, KeyRange, LeaseId, Step, Transaction, UserChange, UserCommand, UserId, UserRole, WriteRequest,
    WriteResponse,
};

use super::*;
use crate::{
    BackupCopy, BackupExpiry, BackupKey, BackupLease,
    command::{decode_updated, encode_command_of, encode_update, encode_update_of, encode_user_command},
    read_backup,
};

/// Returns a machine with a permanent key, an expiring key, a leased key and a user. Its log time is 1,000 ms.
fn filled() -> LevelMachine {
    let mut machine = machine();
    let membership = Membership::of_voters([NodeId(1)]).with_format(3);
    let put = |name: &'static str, expiry: Expiry| {
        let then = vec![Step::Put { key: key(name), value: key("v"), expiry }];
        let transaction = Transaction { then, ..Transaction::default() };
        Entry::command(encode_update(&WriteRequest::Transaction(transaction), None))
    };
    let roles = Some(vec![UserRole::Admin]);
    let change = UserChange { roles, has_certificate: Some(true), ..UserChange::default() };
    let entries = vec![
        Entry { kind: EntryKind::Membership, data: membership.encode() },
        Entry::time(LogTime::from_millis(1000)),
        Entry::command(encode_update(&WriteRequest::Grant(Duration::from_secs(5)), None)),
        put("a", Expiry::Never),
        put("b", Expiry::After(Duration::from_secs(2))),
        put("c", Expiry::Lease(LeaseId(3))),
        Entry::command(encode_user_command(&UserCommand::Set { name: "ada".to_owned(), change })),
    ];
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(Index(1), Term(1), entries)], &mut replies).unwrap();
    machine
}

#[test]
fn backup_has_keys_leases_and_users_as_of_its_request() {
    let mut machine = filled();
    let request = machine.backups().request();
    let abandoned = machine.backups().request();
    assert_eq!(machine.query(&request.query).unwrap(), "");
    let later = encode_command_of(Some(UserId::PROGRAM), &txn(vec![put("a", "later")]));
    assert!(apply(&mut machine, vec![Entry::command(later)])[0].is_ok());
    let bytes = read_all(&mut *request.snapshot().unwrap(), 10);
    let mut keys = Vec::new();
    let summary = read_backup(&mut &bytes[..], |key| {
        keys.push(key);
        Ok(())
    })
    .unwrap();
    let expected = [
        ("a", BackupExpiry::Never),
        ("b", BackupExpiry::At(LogTime::from_millis(3100))),
        ("c", BackupExpiry::Lease(LeaseId(3))),
    ];
    assert_eq!(keys, expected.map(|(name, expiry)| BackupKey { key: key(name), value: key("v"), expiry }));
    let lease = BackupLease { ttl: Duration::from_secs(5), deadline: LogTime::from_millis(6100) };
    assert_eq!((summary.revision, summary.format, summary.time.as_millis()), (Revision(7), 3, 1000));
    assert_eq!((summary.keys, summary.users, summary.leases), (3, 1, [(LeaseId(3), lease)].into()));
    // A request that has not reached the machine has no snapshot, and its query is unknown from then on.
    let query = abandoned.query.clone();
    assert!(abandoned.snapshot().is_none());
    machine.backups().request();
    assert!(decode_answer(&machine.query(&query).unwrap()).is_err());
}

#[test]
fn damaged_or_incomplete_backup_is_rejected() {
    let mut machine = filled();
    let bytes = read_all(&mut *machine.snapshot().unwrap(), 1 << 20);
    let read = |bytes: &[u8]| read_backup(&mut &bytes[..], |_| Ok(()));
    assert!(read(&bytes).is_ok());
    for at in 0..bytes.len() {
        assert!(read(&bytes[..at]).is_err(), "it ends after {at} bytes");
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(read(&damaged).is_err(), "byte {at} is wrong");
    }
}

fn copy_at(backup: &[u8], revision: u64) -> Result<Vec<u8>> {
    let mut copy = Vec::new();
    BackupCopy::open(&mut &backup[..])?.write(Revision(revision), |bytes| {
        copy.extend_from_slice(bytes);
        Ok(())
    })?;
    Ok(copy)
}

#[test]
fn copy_of_a_backup_keeps_its_data_and_is_verified() {
    for mut machine in [filled(), machine()] {
        let backup = read_all(&mut *machine.snapshot().unwrap(), 10);
        let read = |bytes: &[u8]| {
            let mut keys = Vec::new();
            let summary = read_backup(&mut &bytes[..], |key| {
                keys.push(key);
                Ok(())
            });
            (summary.unwrap(), keys)
        };
        let (summary, keys) = read(&backup);
        let expected = BackupSummary { revision: Revision(1 << 52), ..summary };
        assert_eq!(read(&copy_at(&backup, 1 << 52).unwrap()), (expected, keys));
        for at in 0..backup.len() {
            let mut damaged = backup.to_vec();
            damaged[at] ^= 1;
            assert!(copy_at(&damaged, 1 << 52).is_err_and(|error| error.is_damage()), "byte {at}");
        }
    }
    assert!(copy_at(&read_all(&mut *filled().snapshot().unwrap(), 10), 6).is_err());
}

/// A client that read at revision 20 may have seen writes that the backup lacks.
#[test]
fn no_range_is_unchanged_since_a_revision_from_before_a_restore() {
    const START: u64 = 1_000_000_008;
    let mut original = filled();
    let delete = encode_command_of(Some(UserId::PROGRAM), &txn(vec![Op::Delete { key: key("a") }]));
    assert!(apply(&mut original, vec![Entry::command(delete)])[0].is_ok());
    let backup = read_all(&mut *original.snapshot().unwrap(), 10);
    let mut restored = machine();
    install(&mut restored, Index(START), &copy_at(&backup, START).unwrap()).unwrap();
    for (revision, expected) in [(8, false), (20, false), (START - 1, false), (START, true)] {
        let conditions = vec![Condition::Unchanged(KeyRange::all(), Revision(revision))];
        let update = WriteRequest::Transaction(Transaction { conditions, ..Transaction::default() });
        let entry = Entry::command(encode_update_of(Some(UserId::PROGRAM), &update, None));
        let mut replies = Vec::new();
        restored.apply(&[EntryBatch::new(restored.applied.next(), Term(1), [entry])], &mut replies).unwrap();
        let Ok(WriteResponse::Transaction(outcome)) = decode_updated(&replies[0]) else { panic!("{replies:?}") };
        assert_eq!(outcome.held, expected, "revision {revision}");
    }
}
