//! Tests the salvage of a state that has lost the claims of its renamed collections.

use coracle_kv::collection::CLAIMS;

use super::*;
use crate::{layout::RangeRows, salvage::PartialState};

/// Returns a state with these rows, in which the keys with a prefix are lost, and a user who may write `old`.
fn damaged(rows: Vec<(Bytes, Effect)>, lost: &[u8]) -> (PartialState, UserId) {
    let store = Arc::new(MapStore::new());
    let mut machine = open(store.clone());
    run(&mut machine, vec![membership(19), entry(&effects(rows))]);
    let user = add_writer(&mut machine, "old");
    machine.flush().unwrap();
    (PartialState::new(store, &[KeyRange::prefix(lost).data(false)], &[]).unwrap(), user)
}

/// Restores the state's backup, and returns the keys that remain after garbage collection.
fn restored_keys(state: &PartialState) -> Vec<Bytes> {
    let mut backup = Vec::new();
    let mut write = |bytes: &[u8]| {
        backup.extend_from_slice(bytes);
        Ok(())
    };
    state.export(19, &mut write).unwrap();
    let mut restored = machine();
    install(&mut restored, state.applied(), &backup).unwrap();
    pass(&mut restored, 1000);
    scan_all(&mut restored, None).into_iter().map(|(key, _)| key).collect()
}

#[test]
fn write_that_a_lost_claim_may_have_denied_is_not_salvaged() {
    let row = element("old", 7, 0);
    for (lost, is_saved) in [(CLAIMS, false), (ELEMENTS, true)] {
        let (mut state, user) = damaged(vec![set("old", head(7))], lost);
        let put = Entry::command(encode_update_of(Some(user), &steps(vec![Step::put(&row, "v")]), None));
        state.apply(&EntryBatch::new(state.applied().next(), Term(1), [put])).unwrap();
        assert_eq!(restored_keys(&state).contains(&row), is_saved, "{}", lost.escape_ascii());
    }
}

#[test]
fn rows_of_a_lost_claim_remain_only_if_a_head_may_use_them() {
    let rows = vec![set(element("old", 7, 0), "renamed"), set(element("old", 8, 0), "deleted"), set("new", head(7))];
    let (state, _) = damaged(rows, CLAIMS);
    assert_eq!(restored_keys(&state), [element("old", 7, 0), key("new")]);
}
