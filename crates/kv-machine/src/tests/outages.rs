//! The TTLs of keys count outages, and those of leases do not (C41).

use std::time::{Duration, UNIX_EPOCH};

use coracle_core::{FORMAT_MAX, WallTime};
use coracle_kv::{
    Expiry, KeyRange, LeaseId, ReadRequest, ReadResponse, Step, WatchSpec, WriteRequest, procedure::StateReader,
};

use super::{
    history::{entry, run, steps},
    limits::{membership, transact},
    *,
};

const NOON: i64 = 1_800_000_000_000;
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: i64 = 3_600_000;

/// Returns a time entry whose wall time is `wall` after noon, give or take 10 ms.
fn dated(millis: u64, wall: i64) -> Entry {
    Entry::dated_time(LogTime::from_millis(millis), WallTime { earliest: -10, latest: 10 }.shifted(NOON + wall))
}

fn expiring(name: &'static str, expiry: Expiry) -> Entry {
    entry(steps(vec![Step::Put { key: key(name), value: key("v"), expiry }]))
}

/// Returns a store with keys that last a minute and two hours from `first` on, and one with a lease of a minute.
fn store(format: u32, first: Entry) -> LevelMachine {
    let mut machine = LevelMachine::open(Arc::new(Recording::new(MapStore::new())), LevelOptions::default()).unwrap();
    run(&mut machine, vec![membership(format), first, entry(WriteRequest::Grant(MINUTE))]);
    let keys = [("long", Expiry::After(120 * MINUTE)), ("short", MINUTE.into()), ("leased", Expiry::Lease(LeaseId(3)))];
    run(&mut machine, keys.map(|(name, expiry)| expiring(name, expiry)).into());
    machine
}

/// Returns the remaining whole seconds of the keys `leased`, `long` and `short`.
fn seconds(machine: &mut LevelMachine) -> [Option<u64>; 3] {
    machine.set_current_time(Some(LogTime::ZERO));
    let query = command::encode_lookup(None, &ReadRequest::TimesToLive(["leased", "long", "short"].map(key).into()));
    let ReadResponse::TimesToLive(ttls) = command::decode_found(&machine.query(&query).unwrap()).unwrap().value else {
        panic!("unexpected response");
    };
    [0, 1, 2].map(|at| ttls[at].flatten().map(|ttl| ttl.as_secs()))
}

const UNCHANGED: [Option<u64>; 3] = [Some(60), Some(7200), Some(60)];
const AN_HOUR_LATER: [Option<u64>; 3] = [Some(60), Some(3600), None];

#[test]
fn c41_keys_count_an_outage_and_leases_do_not() {
    let mut machine = store(FORMAT_MAX, dated(1000, 0));
    run(&mut machine, vec![Entry::noop(), dated(1000, HOUR)]);
    assert_eq!(seconds(&mut machine), AN_HOUR_LATER);
    run(&mut machine, vec![expiring("short", MINUTE.into()), dated(61_004, HOUR + 60_004)]);
    assert_eq!(seconds(&mut machine), [Some(0), Some(3540), Some(0)]);
    assert_eq!(machine.next_deadline(), Some(LogTime::from_millis(61_005)));
    run(&mut machine, vec![Entry::light_time(LogTime::from_millis(61_005))]);
    assert_eq!(seconds(&mut machine), [None, Some(3540), None]);
    assert_eq!(machine.procedures().unix_start(), Some((NOON - 990, NOON - 970)));
}

#[test]
fn c41_last_agreed_start_bounds_unix_deadlines_while_the_clocks_disagree() {
    let mut machine = store(FORMAT_MAX, dated(1000, 0));
    let (earliest, _) = machine.procedures().unix_start().unwrap();
    run(&mut machine, vec![Entry::noop(), expiring("short", MINUTE.into())]);
    assert_eq!(machine.procedures().unix_start(), Some((earliest, i64::MAX)));
}

#[test]
fn c41_only_the_certain_part_of_an_outage_counts() {
    for (wall, has_expired) in [(60_024, false), (60_025, true)] {
        let mut machine = store(FORMAT_MAX, dated(1000, 0));
        run(&mut machine, vec![Entry::noop(), dated(1500, wall)]);
        assert_eq!(seconds(&mut machine)[2].is_none(), has_expired, "{wall}");
    }
}

#[test]
fn c41_corrected_clocks_expire_nothing_and_date_the_next_outage() {
    for correction in [24 * HOUR, -24 * HOUR] {
        let mut machine = store(FORMAT_MAX, dated(1000, 0));
        run(&mut machine, vec![dated(1000, correction)]);
        assert_eq!(seconds(&mut machine), UNCHANGED);
        run(&mut machine, vec![Entry::noop(), dated(1000, correction + HOUR)]);
        assert_eq!(seconds(&mut machine), AN_HOUR_LATER);
    }
}

#[test]
fn c41_outage_counts_only_between_two_dates_without_a_command() {
    let undated = || Entry::time(LogTime::from_millis(1000));
    let other = || expiring("other", Expiry::Never);
    for (between, expected) in [
        (vec![Entry::noop(), undated(), Entry::noop()], AN_HOUR_LATER),
        (vec![other(), Entry::noop()], AN_HOUR_LATER),
        (vec![Entry::noop(), other()], UNCHANGED),
        (vec![Entry::noop(), undated(), other(), Entry::noop()], UNCHANGED),
        (vec![undated(), Entry::noop()], UNCHANGED),
    ] {
        let mut machine = store(FORMAT_MAX, dated(1000, 0));
        run(&mut machine, between.clone());
        let mut restarted = LevelMachine::open(machine.kv.clone(), LevelOptions::default()).unwrap();
        run(&mut restarted, vec![dated(1000, HOUR)]);
        assert_eq!(seconds(&mut restarted), expected, "{between:?}");
    }
}

#[test]
fn c41_data_without_a_date_keeps_its_remaining_ttls() {
    let mut machine = store(19, Entry::time(LogTime::from_millis(1000)));
    run(&mut machine, vec![Entry::noop(), membership(FORMAT_MAX), dated(1000, HOUR)]);
    assert_eq!(seconds(&mut machine), UNCHANGED);
}

#[test]
fn c41_backup_counts_its_age_when_it_is_restored_or_read() {
    let mut machine = store(FORMAT_MAX, dated(1000, -HOUR / 120));
    run(&mut machine, vec![Entry::noop(), dated(1000, 0), expiring("long", Expiry::After(120 * MINUTE))]);
    let backup = read_all(&mut *machine.snapshot().unwrap(), 4096);

    let summary = read_backup(&mut &backup[..], |_| Ok(())).unwrap();
    assert_eq!(summary.leases[&LeaseId(3)].deadline.since(summary.time).as_secs(), 60);
    let age = |wall: i64| summary.time_at(UNIX_EPOCH + Duration::from_millis((NOON + wall) as u64)) - summary.time;
    assert_eq!([age(-HOUR), age(HOUR + 10)], [Duration::ZERO, 60 * MINUTE]);

    let mut restored = super::machine();
    install(&mut restored, machine.applied, &backup).unwrap();
    assert_eq!(restored.state_hash(), machine.state_hash());
    run(&mut restored, vec![Entry::noop(), dated(1000, HOUR)]);
    assert_eq!(seconds(&mut restored), AN_HOUR_LATER);
}

#[test]
fn c26_ttl_above_ten_years_needs_format_21() {
    let century = Duration::from_secs(100 * 365 * 86_400);
    let put = || vec![Step::Put { key: key("long"), value: key("v"), expiry: Expiry::After(century) }];
    let refused = transact(&mut store(19, Entry::time(LogTime::ZERO)), put());
    assert!(matches!(&refused, Err(Error::LimitExceeded { limit, .. }) if limit == "ttl_ms_max"), "{refused:?}");
    let mut machine = store(FORMAT_MAX, dated(0, 0));
    transact(&mut machine, put()).unwrap();
    assert_eq!(seconds(&mut machine)[1], Some(century.as_secs()));
}

#[test]
fn c27_expiry_is_awaited_by_watches_and_ending_leases() {
    let mut machine = store(FORMAT_MAX, dated(0, 0));
    let keys = machine.expiring_keys().unwrap();
    let spec = |range| WatchSpec { range, after: None, values: false };
    let _internal = machine.changes().watch(spec(KeyRange::prefix("!redis!e")));
    let _blocked = machine.changes().watch_without_large_deletes(spec(KeyRange::key("queue")));
    assert!(!keys.is_awaited());
    for range in [KeyRange::all(), KeyRange::key("short"), KeyRange::prefix("!redis!d1:")] {
        let watch = machine.changes().watch(spec(range));
        assert!(keys.is_awaited());
        drop(watch);
        assert!(!keys.is_awaited());
    }
    run(&mut machine, vec![dated(59_950, 59_950)]);
    assert!(keys.is_awaited());
}
