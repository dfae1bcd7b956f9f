//! Tests of writes that name their predecessor, and of replies that share a row.

use coracle_tables::session::replies;

use super::*;
use crate::command::encode_ordered;

const SESSION: SessionId = SessionId(2);

fn open_with(store: &Arc<MapStore>, format: u32, session_pending_max: u32) -> LevelMachine {
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let membership = Membership::of_voters([NodeId(1)]).with_format(format);
    let open = Command::OpenSession { limits: SessionLimits { session_pending_max, ..SessionLimits::default() } };
    let membership = Entry { kind: EntryKind::Membership, data: membership.encode() };
    let opened = apply(&mut machine, vec![membership, Entry::command(encode_command(&open))]);
    assert_eq!(opened, [Ok(CommandReply::SessionOpened(SESSION))]);
    machine
}

fn increment(sequence: u64, floor: u64) -> Entry {
    let txn = Txn { ops: vec![Op::Increment { key: key("n"), by: 1 }] };
    Entry::command(encode_command(&Command::Txn {
        txn,
        once: Some(IdempotencyKey { session: SESSION, sequence, floor }),
    }))
}

fn after(previous: u64, write: &Entry) -> Entry {
    Entry::command(encode_ordered(SESSION, previous, &write.data))
}

/// Applies increments. Returns the sum that each one saw, or its error.
fn sums(machine: &mut LevelMachine, entries: Vec<Entry>) -> Vec<coracle_kv::Result<i64>> {
    let sum = |reply| match reply {
        CommandReply::Committed(committed) => committed.integers[0],
        other => panic!("expected Committed, got {other:?}"),
    };
    apply(machine, entries).into_iter().map(|reply| reply.map(sum)).collect()
}

fn reply_rows(store: &MapStore) -> usize {
    store.read().rows.keys().filter(|row| [layout::REPLY, replies::SHARED_ROW].contains(&row[0])).count()
}

#[test]
fn c22_write_does_not_overtake_its_predecessor() {
    let mut machine = open_with(&Arc::new(MapStore::new()), 9, 9);
    let first = increment(1, 0);
    let second = after(1, &increment(2, 0));
    let replies = sums(&mut machine, vec![second.clone(), first, second.clone(), second]);
    assert!(matches!(replies[..], [Err(Error::Unavailable(_)), Ok(1), Ok(2), Ok(2)]), "{replies:?}");
}

#[test]
fn c22_write_does_not_follow_a_predecessor_that_was_given_up() {
    let mut machine = open_with(&Arc::new(MapStore::new()), 9, 9);
    let replies = sums(&mut machine, vec![increment(2, 1), after(1, &increment(3, 0)), increment(1, 0)]);
    assert!(matches!(replies[..], [Ok(1), Err(Error::Unavailable(_)), Err(Error::SessionExpired(_))]), "{replies:?}");
}

#[test]
fn c26_format_3_rejects_an_ordered_write_like_any_unknown_command() {
    let mut machine = open_with(&Arc::new(MapStore::new()), 3, 9);
    let unknown = Error::Protocol("invalid command: it has version 5, expected 1".to_owned());
    assert_eq!(sums(&mut machine, vec![increment(1, 0), after(1, &increment(2, 0))]), [Ok(1), Err(unknown)]);
}

#[test]
fn c22_full_session_admits_its_oldest_write_from_format_9_on() {
    for (format, is_admitted) in [(3, false), (9, true)] {
        let mut machine = open_with(&Arc::new(MapStore::new()), format, 2);
        let replies = sums(&mut machine, vec![increment(2, 0), increment(3, 0), increment(4, 0), increment(1, 0)]);
        assert_eq!(replies.iter().map(|reply| reply.is_ok()).collect::<Vec<_>>(), [true, true, false, is_admitted]);
    }
}

#[test]
fn c22_replies_in_a_shared_row_survive_a_restart_until_the_floor_passes_them() {
    for (format, rows) in [(3, 3), (9, 2)] {
        let store = Arc::new(MapStore::new());
        let mut machine = open_with(&store, format, 9);
        sums(&mut machine, vec![increment(1, 0), increment(3, 0), increment(2, 0)]);
        sums(&mut machine, vec![increment(4, 1)]);
        assert_eq!(reply_rows(&store), rows);

        let hash = machine.state_hash();
        let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
        assert_eq!(machine.state_hash(), hash);
        let retried = sums(&mut machine, (1..=4).map(|sequence| increment(sequence, 0)).collect());
        assert_eq!(retried, [Err(Error::SessionExpired(SESSION)), Ok(3), Ok(2), Ok(4)]);

        sums(&mut machine, vec![increment(5, 4)]);
        assert_eq!(reply_rows(&store), 1);
        apply(&mut machine, vec![Entry::command(encode_command(&Command::CloseSession { session: SESSION }))]);
        assert_eq!(reply_rows(&store), 0);
    }
}

#[test]
fn replicas_that_batch_differently_have_the_same_snapshot() {
    let writes = || (1..=3).map(|sequence| increment(sequence, 0));
    let [mut together, mut apart] = [(); 2].map(|()| open_with(&Arc::new(MapStore::new()), 9, 9));
    apply(&mut together, writes().collect());
    writes().for_each(|write| drop(apply(&mut apart, vec![write])));
    let snapshot = read_all(&mut *together.snapshot().unwrap(), 100);
    assert_eq!(snapshot, read_all(&mut *apart.snapshot().unwrap(), 100));

    let mut installed = machine();
    install(&mut installed, together.applied, &snapshot).unwrap();
    assert_eq!(sums(&mut installed, writes().collect()), [Ok(1), Ok(2), Ok(3)]);
}
