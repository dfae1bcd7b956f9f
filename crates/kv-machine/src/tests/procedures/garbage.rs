//! Tests of garbage collection.

use coracle_kv::{Change, WatchSpec};
use futures_util::{FutureExt, StreamExt};

use super::*;

fn elements(machine: &mut LevelMachine, at: Option<Revision>) -> usize {
    scan_all(machine, at).iter().filter(|(key, _)| key.starts_with(ELEMENTS)).count()
}

/// Applies time entries until the state has no deadline. Returns their number.
pub(super) fn settle(machine: &mut LevelMachine) -> usize {
    let mut entries = 0;
    while let Some(deadline) = machine.next_deadline() {
        pass(machine, deadline.as_millis());
        entries += 1;
    }
    entries
}

fn with_collection(len: usize) -> LevelMachine {
    let mut machine = in_format(9);
    update(&mut machine, effects(collection("a", 1, len))).unwrap();
    machine
}

#[test]
fn every_way_to_remove_a_head_collects_its_elements() {
    let plain = |op| Entry::command(encode_command(&txn(vec![op])));
    let step = |step| entry(&steps(vec![step]));
    let leased = || vec![entry(&WriteRequest::Grant(SECOND)), step(Step::put_with("a", head(1), LeaseId(3)))];
    for (case, entries) in [
        vec![plain(put("a", "string"))],
        vec![plain(Op::Put { key: key("a"), value: head(2) })],
        vec![plain(Op::Delete { key: key("a") })],
        vec![step(Step::clear("a"..))],
        vec![entry(&effects(vec![(key("a"), Effect::Delete)]))],
        vec![entry(&effects(vec![set("a", head(2))]))],
        vec![step(Step::Expire { key: key("a"), expiry: SECOND.into() })],
        leased(),
        [leased(), vec![entry(&WriteRequest::Revoke(LeaseId(3)))]].concat(),
    ]
    .into_iter()
    .enumerate()
    {
        let mut machine = with_collection(3);
        assert_eq!(machine.next_deadline(), None);
        run(&mut machine, entries);
        settle(&mut machine);
        let rest = scan_all(&mut machine, None);
        assert!(rest.iter().all(|(key, _)| key == "a"), "case {case}");
        assert_eq!(machine.size.total(), Some(rest.iter().map(|(_, value)| 1 + value.len() as u64).sum()));
    }
}

#[test]
fn light_time_entries_collect_nothing() {
    let mut machine = in_format(19);
    update(&mut machine, effects(collection("a", 1, 3))).unwrap();
    update(&mut machine, effects(vec![(key("a"), Effect::Delete)])).unwrap();
    run(&mut machine, vec![Entry::light_time(coracle_core::LogTime::from_millis(5))]);
    assert_eq!(elements(&mut machine, None), 3);
    settle(&mut machine);
    assert_eq!(elements(&mut machine, None), 0);
}

#[test]
fn elements_stay_while_their_key_or_guard_has_the_head() {
    let delete = |row: &Bytes| (row.clone(), Effect::Delete);
    let (a, guard) = (key("a"), guard("a"));
    for (case, (writes, left)) in [
        (vec![set("a", CollectionHead { version: 1, body: b"changed" }.encode())], 3),
        (vec![(a.clone(), Effect::Release)], 3),
        (vec![delete(&a), set("a", head(1))], 3),
        (vec![set(guard.clone(), head(1)), set(guard.clone(), head(2))], 3),
        (vec![(guard.clone(), Effect::Put(head(1), SECOND.into()))], 3),
        (vec![set(guard.clone(), head(1)), delete(&a)], 3),
        (vec![(guard.clone(), Effect::Put(head(1), SECOND.into())), delete(&a)], 0),
        (vec![(a.clone(), Effect::Release), set("!redis!ma", head(1)), delete(&key("!redis!ma"))], 3),
    ]
    .into_iter()
    .enumerate()
    {
        let mut machine = with_collection(3);
        run(&mut machine, writes.into_iter().map(|write| entry(&effects(vec![write]))).collect());
        settle(&mut machine);
        assert_eq!(elements(&mut machine, None), left, "case {case}");
    }
}

#[test]
fn forged_head_reaches_nothing_beyond_its_writers_prefix() {
    for prefix in ["e", "!redis!g"] {
        let mut machine = with_collection(3);
        let eve = add_writer(&mut machine, prefix);
        let forged = format!("{prefix}a");
        for step in [Step::put(&forged, head(1)), Step::del(&forged)] {
            update_as(&mut machine, eve, &steps(vec![step])).unwrap();
        }
        for step in [Step::get(element("a", 1, 0)), Step::del(element("a", 1, 0)), Step::del("!redis!h1:af")] {
            let denied = update_as(&mut machine, eve, &steps(vec![Step::put(&forged, head(1)), step]));
            assert!(matches!(denied, Err(Error::PermissionDenied(_))));
        }
        settle(&mut machine);
        assert_eq!(elements(&mut machine, None), 3);
    }
}

#[tokio::test]
async fn collected_elements_stay_pinned_and_are_no_changes() {
    let mut machine = with_collection(3);
    let pinned = pin(&mut machine);
    let spec = WatchSpec { range: KeyRange::all(), after: Some(pinned), values: false };
    transact(&mut machine, vec![Step::del("a")]).unwrap();
    settle(&mut machine);
    assert_eq!((elements(&mut machine, None), elements(&mut machine, Some(pinned))), (0, 3));
    assert!(machine.past.deletions.is_none_after(pinned.0, &KeyRange::prefix(ELEMENTS)));
    let mut watch = machine.changes().watch(spec);
    let mut seen = Vec::new();
    while let Some(changes) = watch.next().now_or_never() {
        seen.extend(changes.unwrap().unwrap().changes);
    }
    assert_eq!(seen, [Change::Deleted { key: key("a") }]);
}

#[test]
fn c27_backlog_is_collected_in_consecutive_bounded_steps() {
    let mut machine = with_collection(2500);
    transact(&mut machine, vec![Step::del("a")]).unwrap();
    assert_eq!((machine.is_overdue(), machine.next_deadline()), (false, Some(LogTime::from_millis(100))));
    let steps = [100, 101, 102].map(|millis| {
        pass(&mut machine, millis);
        (elements(&mut machine, None), machine.is_overdue(), machine.next_deadline().is_some())
    });
    assert_eq!(steps, [(1504, true, true), (508, true, true), (0, false, false)]);

    let large = (0..100).map(|at| set(element("b", 1, at), vec![0; 50_000])).chain([set("b", head(1))]);
    run(&mut machine, vec![entry(&effects(large.collect())), entry(&effects(vec![(key("b"), Effect::Delete)]))]);
    assert_eq!(settle(&mut machine), 5, "a step reads about 1 MB");
}

#[test]
fn collection_keeps_up_with_writes_that_exceed_its_step() {
    for (collections, len) in [(1, 3000), (600, 2)] {
        let mut machine = in_format(9);
        for round in 1..=8 {
            let writes = (0..collections).flat_map(|name| collection(&format!("k{name}"), round, len));
            update(&mut machine, effects(writes.collect())).unwrap();
            pass(&mut machine, 100 * round);
            let garbage = elements(&mut machine, None) - collections * len;
            assert!(garbage <= collections * len, "{garbage} rows after round {round}");
        }
    }
}

#[test]
fn backup_keeps_the_queue_that_is_drained_while_it_is_read() {
    let store = Arc::new(MapStore::new());
    let mut machine = open(store.clone());
    run(&mut machine, vec![membership(9), entry(&effects([collection("a", 1, 3), collection("b", 1, 3)].concat()))]);
    transact(&mut machine, vec![Step::clear("a"..)]).unwrap();
    let mut source = machine.snapshot().unwrap();
    let hash = machine.state_hash();
    settle(&mut machine);
    machine.maintain().unwrap();
    let backup = read_all(&mut *source, 100);
    drop(source);
    machine.maintain().unwrap();
    assert!(store.read().rows.keys().all(|row| !b"cd".contains(&row[0])));

    let mut other = super::machine();
    install(&mut other, Index(3), &backup).unwrap();
    assert_eq!(other.state_hash(), hash);
    let mut copy = Vec::new();
    let write = |piece: &[u8]| {
        copy.extend_from_slice(piece);
        Ok(())
    };
    BackupCopy::open(&mut &backup[..]).unwrap().write(Revision(1000), write).unwrap();
    install(&mut other, Index(1000), &copy).unwrap();
    assert_eq!((elements(&mut other, None), settle(&mut other), elements(&mut other, None)), (6, 1, 0));
}
