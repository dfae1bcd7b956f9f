//! Tests the data size and its quota, before and after the switch to cluster format 9.

use std::time::Duration;

use coracle_core::Rng;
use coracle_kv::{Expiry, KeyRange, Step, Transaction, WriteRequest};

use super::*;
use crate::command::{decode_administered, decode_updated, encode_quota, encode_update};

fn switch(format: u32) -> Entry {
    Entry { kind: EntryKind::Membership, data: Membership::of_voters([NodeId(1)]).with_format(format).encode() }
}

fn run(machine: &mut LevelMachine, entries: Vec<Entry>) -> Vec<Bytes> {
    let mut replies = Vec::new();
    machine.apply(&[EntryBatch::new(machine.applied.next(), Term(1), entries)], &mut replies).unwrap();
    replies
}

fn time(millis: u64) -> Entry {
    Entry::time(LogTime::from_millis(millis))
}

fn quota(bytes: Option<u64>) -> Entry {
    Entry::command(encode_quota(bytes))
}

fn ops(ops: Vec<Op>) -> Entry {
    Entry::command(encode_command(&txn(ops)))
}

fn steps(then: Vec<Step>) -> Entry {
    Entry::command(encode_update(&WriteRequest::Transaction(Transaction { then, ..Transaction::default() }), None))
}

fn size(machine: &LevelMachine) -> DataSize {
    machine.size().get().unwrap()
}

fn scanned_bytes(machine: &mut LevelMachine) -> u64 {
    scan_all(machine, None).iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

#[test]
fn c30_quota_refuses_only_growth_and_clears_by_itself() {
    let mut machine = machine();
    let expiring = Step::Put { key: key("t"), value: key("1234"), expiry: Expiry::After(Duration::from_secs(1)) };
    run(&mut machine, vec![switch(9), ops(vec![put("a", "1234")]), steps(vec![expiring]), quota(Some(12))]);
    assert_eq!(size(&machine), DataSize { bytes: 10, is_counting: false, quota: Some(12), ..size(&machine) });
    let exceeded = |size| Error::QuotaExceeded { quota: 12, size };
    assert_eq!(commit(&mut machine, vec![put("b", "12")]), Err(exceeded(13)));
    assert_eq!(commit(&mut machine, vec![put("b", "1"), put("c", "1")]), Err(exceeded(14)));
    let push = Step::Push { list: key("l"), value: key("1"), front: true };
    assert!(matches!(decode_updated(&run(&mut machine, vec![steps(vec![push])])[0]), Err(Error::QuotaExceeded { .. })));
    assert_eq!((get(&mut machine, None, "b"), size(&machine).bytes), (Ok(None), 10));
    commit(&mut machine, vec![put("b", "1")]).unwrap();

    // Even far above the quota, everything that adds no data continues.
    run(&mut machine, vec![quota(Some(8))]);
    commit(&mut machine, vec![put("a", "4321")]).unwrap();
    commit(&mut machine, vec![put("a", "432")]).unwrap();
    commit(&mut machine, vec![Op::Delete { key: key("b") }, put("c", "1")]).unwrap();
    let open = Entry::command(encode_command(&Command::OpenSession { limits: SessionLimits::default() }));
    apply(&mut machine, vec![open]).remove(0).unwrap();
    assert!(commit(&mut machine, vec![put("d", "1")]).is_err());
    run(&mut machine, vec![time(2000)]);
    commit(&mut machine, vec![put("d", "1")]).unwrap();

    assert_eq!(decode_administered(&run(&mut machine, vec![quota(None)])[0]), Ok(()));
    commit(&mut machine, vec![put("e", "123456789")]).unwrap();
    assert_eq!(
        size(&machine),
        DataSize { bytes: scanned_bytes(&mut machine), is_counting: false, quota: None, ..size(&machine) }
    );
}

#[test]
fn c26_quota_command_is_unknown_before_format_9() {
    let store = Arc::new(MapStore::new());
    let mut machine = LevelMachine::open(store.clone(), LevelOptions::default()).unwrap();
    let replies = apply(&mut machine, vec![switch(3), quota(Some(1)), ops(vec![put("a", "1234")])]);
    assert_eq!(replies[0], Err(Error::Protocol("invalid command: it has version 7, expected 1".to_owned())));
    assert!(replies[1].is_ok());
    assert_eq!((machine.size().get(), machine.next_deadline(), store.get(b"z").unwrap()), (None, None, None));
    run(&mut machine, vec![switch(9)]);
    assert_eq!(size(&machine), DataSize { bytes: 5, is_counting: false, quota: None, ..size(&machine) });
}

fn random_entry(rng: &mut Rng, now: &mut u64) -> Entry {
    let mut below = |end: u64| rng.next_u64() % end;
    let key = Bytes::from(format!("{:02}", below(40)));
    let value = Bytes::from(vec![b'1'; below(20) as usize]);
    match below(8) {
        0 => ops(vec![Op::Delete { key }]),
        1 => ops(vec![Op::Increment { key, by: 95 }]),
        2 => steps(vec![Step::Put { key, value, expiry: Expiry::After(Duration::from_millis(1)) }]),
        3 => steps(vec![Step::Clear { range: KeyRange::prefix(&key[..1]), limit: Some(1), reverse: true }]),
        4 => steps(vec![Step::Push { list: key, value, front: false }]),
        5 => {
            *now += 100;
            time(*now)
        }
        _ => ops(vec![Op::Put { key, value }]),
    }
}

#[test]
fn c30_existing_data_is_counted_in_steps_that_survive_crashes_and_snapshots() {
    let open = |store: Arc<dyn KvStore>| LevelMachine::open(store, LevelOptions::default()).unwrap();
    let large = Bytes::from(vec![b'v'; 600_000]);
    let old = (0..40).map(|n| ops(vec![Op::Put { key: format!("{n:02}x").into(), value: large.clone() }]));
    let mut log: Vec<Entry> = [switch(3)].into_iter().chain(old).chain([switch(9)]).collect();
    let store = Arc::new(Recording::new(MapStore::new()));
    let mut machine = open(store.clone());
    run(&mut machine, log.clone());
    machine.flush().unwrap();
    assert!(size(&machine).is_counting && size(&machine).bytes < 1 << 20, "the switch does not scan everything");
    assert!(machine.next_deadline().is_some(), "an idle leader writes the time entries that continue the count");

    let mut snapshots = vec![(machine.applied, read_all(&mut *machine.snapshot().unwrap(), 1 << 20))];
    let mut rng = Rng::new(7);
    let mut now = 0;
    for round in 0..20 {
        let entries: Vec<Entry> = (0..4).map(|_| random_entry(&mut rng, &mut now)).collect();
        log.extend(entries.clone());
        run(&mut machine, entries);
        if round == 3 {
            snapshots.push((machine.applied, read_all(&mut *machine.snapshot().unwrap(), 1 << 20)));
        }
    }
    let expected = DataSize { bytes: scanned_bytes(&mut machine), is_counting: false, quota: None, ..size(&machine) };
    assert_eq!(size(&machine), expected);

    // A replica without crashes, which applies one entry at a time, provides the size at each index.
    let mut reference = open(Arc::new(Recording::without_updates(MapStore::new())));
    let rows: Vec<_> =
        log.iter().map(|entry| (run(&mut reference, vec![entry.clone()]), reference.size.row()).1).collect();
    for map in store.boundaries() {
        let crashed = open(Arc::new(MapStore::from(map)));
        assert_eq!(crashed.size.row(), rows[crashed.applied.0 as usize - 1], "at {}", crashed.applied);
    }
    for (index, snapshot) in snapshots {
        let mut other = open(Arc::new(Recording::volatile(MapStore::new())));
        install(&mut other, index, &snapshot).unwrap();
        run(&mut other, log[index.0 as usize..].to_vec());
        assert_eq!(size(&other), expected);
    }
}

#[test]
fn restored_backup_keeps_the_size_and_the_quota() {
    let mut original = machine();
    run(&mut original, vec![switch(9), ops(vec![put("a", "1234")]), quota(Some(6))]);
    let backup = read_all(&mut *original.snapshot().unwrap(), 100);
    let mut copy = Vec::new();
    let write = |piece: &[u8]| {
        copy.extend_from_slice(piece);
        Ok(())
    };
    BackupCopy::open(&mut &backup[..]).unwrap().write(Revision(1000), write).unwrap();
    let mut restored = machine();
    install(&mut restored, Index(1000), &copy).unwrap();
    assert_eq!(size(&restored), DataSize { bytes: 5, is_counting: false, quota: Some(6), ..size(&restored) });
}
