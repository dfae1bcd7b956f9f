use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterFormat::V0_1_1, Entry, Index, Term};
use coracle_kv::{Expiry, Op, Revision, ScanSpec, SessionId, Transaction, Txn, UserId};
use coracle_storage::{MachineCall, StateMachine};

use super::*;
use crate::{
    LevelOptions,
    command::{Command, encode_command, encode_lookup, encode_query, encode_update},
    map_store::MapStore,
};

const MANY: usize = BUDGET + 1;
const TTL: Duration = Duration::from_secs(10);
/// Lease that owns the keys under `many/`.
const LEASE: LeaseId = LeaseId(1);

fn transaction(conditions: Vec<Condition>, then: Vec<Step>) -> Entry {
    let transaction = Transaction { conditions, then, otherwise: Vec::new() };
    Entry::command(encode_update(&WriteRequest::Transaction(transaction), None))
}

fn steps(then: Vec<Step>) -> Entry {
    transaction(Vec::new(), then)
}

fn puts(prefix: &str, count: usize, expiry: Expiry) -> Entry {
    steps((0..count).map(|at| Step::put_with(format!("{prefix}{at}"), "v", expiry)).collect())
}

fn run(machine: &LevelMachine, entries: Vec<Entry>) -> [EntryBatch; 1] {
    [EntryBatch::new(Index(machine.applied.0 + 1), Term(1), entries)]
}

fn machine(entries: Vec<Entry>) -> LevelMachine {
    let mut machine = LevelMachine::open(Arc::new(MapStore::new()), LevelOptions::default()).unwrap();
    (machine.format, machine.format_number) = (V0_1_1, 3);
    machine.apply(&run(&machine, entries), &mut Vec::new()).unwrap();
    machine
}

fn filled() -> LevelMachine {
    let grant = Entry::command(encode_update(&WriteRequest::Grant(TTL), None));
    machine(vec![grant, puts("many/", MANY, Expiry::Lease(LEASE)), puts("few/", 3, Expiry::Never)])
}

#[test]
fn queries_over_many_keys_are_not_quick() {
    let machine = filled();
    let count = |prefix| encode_lookup(None, &ReadRequest::Count(KeyRange::prefix(prefix)));
    let contains = |keys| encode_query(&Query::ContainsMany { at: None, keys: vec![Bytes::new(); keys] });
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 1, values: false };
    let page = |at| encode_query(&Query::Page { at, scan: scan.clone() });
    let lease = |lease| encode_lookup(None, &ReadRequest::Lease(lease));
    for (name, quick, slow) in [
        ("count", count("few/"), count("many/")),
        ("keys", contains(10), contains(1000)),
        ("page", page(None), page(Some(Revision(1)))),
        ("lease", lease(LeaseId(99)), lease(LEASE)),
    ] {
        assert!(machine.is_quick(MachineCall::Query(&quick)) && !machine.is_quick(MachineCall::Query(&slow)), "{name}");
    }
}

#[test]
fn small_entries_that_touch_many_keys_are_not_quick() {
    let machine = filled();
    let clear = |prefix| steps(vec![Step::clear(KeyRange::prefix(prefix))]);
    let unchanged = |prefix| transaction(vec![Condition::unchanged(KeyRange::prefix(prefix), Revision(9))], vec![]);
    let revoke = |lease| Entry::command(encode_update(&WriteRequest::Revoke(lease), None));
    let trim = |first, last| steps(vec![Step::Trim { list: "l".into(), first, last, values: false }]);
    let unrank = |members| steps(vec![Step::Unrank { ranking: "many/".into(), members, values: false }]);
    let create = Step::Create { key: "few/0".into(), value: "v".into(), elements: KeyRange::prefix("many/") };
    let deletes = |count| {
        let txn = Txn { ops: vec![Op::Delete { key: "k".into() }; count] };
        Entry::command(encode_command(&Command::Txn { txn, once: None }))
    };
    for (name, quick, slow) in [
        ("clear", clear("few/"), clear("many/")),
        ("unchanged", unchanged("few/"), unchanged("many/")),
        ("revoke", revoke(LeaseId(99)), revoke(LEASE)),
        ("trim", trim(1, -1), trim(0, 0)),
        ("unrank", unrank(Ranked::Ranks(0, 0)), unrank(Ranked::Ranks(0, -1))),
        ("create", steps(vec![create.clone()]), steps(vec![Step::del("few/0"), create])),
        ("operations", deletes(10), deletes(20_000)),
    ] {
        let is_quick = |entry| machine.is_quick(MachineCall::Apply(&run(&machine, vec![entry])));
        assert!(is_quick(quick) && !is_quick(slow), "{name}");
    }
    assert!(
        !machine.is_quick(MachineCall::Apply(&run(&machine, vec![clear("few/"); 1000]))),
        "the entries share one budget"
    );
}

#[test]
fn estimate_looks_inside_the_envelopes_for_users_and_order() {
    let machine = filled();
    let user = UserId(7);
    let count = command::encode_lookup_of(user, None, &ReadRequest::Count(KeyRange::all()));
    assert!(!machine.is_quick(MachineCall::Query(&count)));
    let revoke = command::encode_update_of(Some(user), &WriteRequest::Revoke(LEASE), None);
    let ordered = Entry::command(command::encode_ordered(SessionId(1), 1, &revoke));
    assert!(!machine.is_quick(MachineCall::Apply(&run(&machine, vec![ordered]))));
}

#[test]
fn mass_expiry_is_not_quick() {
    for machine in [filled(), machine(vec![puts("many/", MANY, Expiry::After(TTL))])] {
        let is_quick =
            |after| machine.is_quick(MachineCall::Apply(&run(&machine, vec![Entry::time(LogTime::ZERO.after(after))])));
        assert!(is_quick(TTL / 2) && !is_quick(TTL * 2));
    }
}
