//! Checks a sorted set's score rows against its members, and its rank index against both.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_level::collections::Score;

use super::{
    RowMap, Stored,
    plan::{Change, Plan},
    rank_index,
};
use crate::data::sorted_set::{KEYS, NAMES_START, SCORES_START};

pub(super) fn plan(plan: &mut Plan, stored: &Stored) -> Result<(), String> {
    let mut names = BTreeSet::new();
    let mut scores = RowMap::new();
    let mut restored = Vec::new();
    // The member rows come first.
    for (row, value) in &stored.elements {
        let member = match row.strip_prefix(&NAMES_START[..]) {
            Some(name) => Score::decode(value).map(|score| (row.slice_ref(name), score)),
            None => KEYS.parse_entry(row).filter(|_| row.starts_with(&SCORES_START)),
        };
        let (name, score) = member.ok_or("a row has no valid score")?;
        if names.insert(name.clone()) {
            scores.insert(KEYS.entry(score, &name), Bytes::new());
            // `ZRANGE` shows a member that has only a score row, so that counts as an element.
            if row.starts_with(&SCORES_START) {
                restored.push(Change::Element(KEYS.member(&name), Some(score.encode())));
            }
        }
    }
    plan.size.len = names.len() as u64;
    let rows: Vec<&Bytes> = scores.keys().collect();
    let lacks_index = rank_index::delete_if_invalid(plan, stored, &rows);
    if !restored.is_empty() {
        let found = format!("members that have only a score row: {}", restored.len());
        plan.report(found, "restore them, each with its lowest score");
        plan.changes.append(&mut restored);
    }
    plan.rebuild("score rows", (&stored.elements, &SCORES_START), &scores, Change::Element);
    plan.long_names(stored, names.iter())?;
    if lacks_index {
        rank_index::rebuild(plan, &rows);
    }
    Ok(())
}
