//! Cross-checks a collection's parts, and derives the changes that make them consistent.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Problem, RowMap, Size, Stored, rank_index, sorted_set, stream, under};
use crate::data::{
    Kind, LONG_NAMES,
    hash::{BY_DEADLINE, BY_FIELD, decode_deadline, encode_deadline},
    list, long_name_row,
};

/// A change to one row, identified by its suffix. `None` deletes the row.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    Element(Bytes, Option<Bytes>),
    Index(Bytes, Option<Bytes>),
    /// Moves a list element to a vacant position.
    Move {
        from: Bytes,
        to: Bytes,
        value: Bytes,
    },
}

/// A collection's problems, and their repair.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) problems: Vec<Problem>,
    /// Ordered so that interrupting the repair at any point loses no element.
    pub(super) changes: Vec<Change>,
    pub(super) size: Size,
    /// The size to record until the last change, if that is not `size`.
    pub(super) interim: Option<Size>,
    pub(super) has_index: bool,
    /// Whether the hash's earliest deadline changes.
    pub(super) needs_timer: bool,
}

impl Plan {
    pub(super) fn new(stored: &Stored) -> Plan {
        let size = Size { len: stored.elements.len() as u64, extra: stored.size.extra.clone() };
        let has_index = stored.has_index || !stored.index.is_empty();
        let mut plan = Plan { size, has_index, ..Plan::default() };
        let planned = match stored.kind {
            Kind::Hash => plan.long_names(stored, stored.elements.keys()).and_then(|()| plan.deadlines(stored)),
            Kind::Set => plan.long_names(stored, stored.elements.keys()),
            Kind::List if list::last_position(&stored.size.extra).is_some() => plan.bounds(stored),
            Kind::List => plan.positions(stored),
            Kind::SortedSet => sorted_set::plan(&mut plan, stored),
            Kind::Stream => stream::plan(&mut plan, stored),
        };
        if let Err(found) = planned {
            return Plan::refusal(found);
        }
        let recorded = stored.size.len;
        let len = plan.size.len;
        if len == 0 && stored.kind != Kind::Stream {
            plan = Plan::default();
            plan.report(format!("the recorded length is {recorded}, and there are no elements"), "remove the key");
            return plan;
        }
        if recorded != len {
            plan.report(format!("the recorded length is {recorded} instead of {len}"), format!("record {len}"));
        }
        if has_index != stored.has_index {
            plan.report("the head does not refer to the index rows", "refer to them");
        }
        plan
    }

    /// Returns the plan for a collection that cannot be repaired, and so stays untouched.
    pub(super) fn refusal(found: String) -> Plan {
        Plan { problems: vec![Problem { found, remedy: None }], ..Plan::default() }
    }

    pub(super) fn report(&mut self, found: impl Into<String>, remedy: impl Into<String>) {
        self.problems.push(Problem { found: found.into(), remedy: Some(remedy.into()) });
    }

    /// Makes the rows under `prefix` equal to `wanted`. `what` describes them in the report.
    pub(super) fn rebuild(
        &mut self,
        what: &str,
        (rows, prefix): (&RowMap, &[u8]),
        wanted: &RowMap,
        change: fn(Bytes, Option<Bytes>) -> Change,
    ) {
        let start = self.changes.len();
        let different = wanted.iter().filter(|(row, value)| rows.get(*row) != Some(value));
        self.changes.extend(different.map(|(row, value)| change(row.clone(), Some(value.clone()))));
        let written = self.changes.len() - start;
        let stale = under(rows, prefix).filter(|(row, _)| !wanted.contains_key(*row));
        self.changes.extend(stale.map(|(row, _)| change(row.clone(), None)));
        let deleted = self.changes.len() - start - written;
        if written + deleted > 0 {
            let found = format!("{what}: {written} missing or wrong, {deleted} stale");
            self.report(found, format!("write {written}, delete {deleted}"));
        }
    }

    /// Checks the index rows that hold the full form of any truncated names.
    pub(super) fn long_names<'a>(
        &mut self,
        stored: &Stored,
        names: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), String> {
        let needed: BTreeSet<Bytes> = names.filter_map(|name| long_name_row(name)).map(Bytes::from).collect();
        let wanted: RowMap =
            needed.iter().filter_map(|row| Some((row.clone(), stored.index.get(row)?.clone()))).collect();
        if wanted.len() < needed.len() {
            return Err(format!("truncated long names: {}", needed.len() - wanted.len()));
        }
        self.rebuild("long name rows", (&stored.index, LONG_NAMES), &wanted, Change::Index);
        Ok(())
    }

    fn deadlines(&mut self, stored: &Stored) -> Result<(), String> {
        // Without a deadline in the head, commands ignore these rows. Reviving one would expire a persistent field.
        let recorded = decode_deadline(&stored.size.extra);
        let are_valid = recorded.is_some() && stored.has_index;
        let mut by_field = RowMap::new();
        let mut by_deadline = RowMap::new();
        for (row, value) in under(&stored.index, BY_FIELD).filter(|_| are_valid) {
            let field = &row[BY_FIELD.len()..];
            if let Some(deadline) = decode_deadline(value).filter(|_| stored.elements.contains_key(field)) {
                by_field.insert(row.clone(), value.clone());
                by_deadline.insert([BY_DEADLINE, &encode_deadline(deadline), field].concat().into(), Bytes::new());
            }
        }
        self.rebuild("field deadlines", (&stored.index, BY_FIELD), &by_field, Change::Index);
        self.rebuild("expiry index rows", (&stored.index, BY_DEADLINE), &by_deadline, Change::Index);
        let earliest = by_field.values().filter_map(|value| decode_deadline(value)).min();
        if earliest != recorded {
            self.size.extra = earliest.map_or_else(Vec::new, |it| encode_deadline(it).to_vec()).into();
            self.needs_timer = true;
            self.report("the recorded earliest field deadline is wrong", "take it from the fields");
        }
        Ok(())
    }

    /// Checks a list that may have gaps.
    fn bounds(&mut self, stored: &Stored) -> Result<(), String> {
        let rows = Vec::from_iter(stored.elements.keys());
        let position = |row: &&Bytes| list::position::number(row, 0).filter(|_| row.len().is_multiple_of(8));
        let positions: Vec<i64> =
            rows.iter().map(position).collect::<Option<_>>().ok_or("a row has no valid position")?;
        let (Some(&first), Some(&last)) = (positions.first(), positions.last()) else { return Ok(()) };
        if list::first_position(&stored.size.extra) > first || list::last_position(&stored.size.extra) < Some(last) {
            self.size.extra = list::encode_bounds(first, Some(last)).into();
            self.report("elements lie outside the recorded positions", format!("record {first} to {last}"));
        }
        if rank_index::delete_if_invalid(self, stored, &rows) {
            rank_index::rebuild(self, &rows);
        }
        Ok(())
    }

    fn positions(&mut self, stored: &Stored) -> Result<(), String> {
        let position = |row: &Bytes| Some(i64::from_be_bytes(row[..].try_into().ok()?) ^ i64::MIN);
        let positions: Option<Vec<i64>> = stored.elements.keys().map(position).collect();
        let positions = positions.ok_or("a row has no valid position")?;
        let (Some(&first), Some(&last)) = (positions.first(), positions.last()) else { return Ok(()) };
        self.size.extra = first.to_be_bytes().to_vec().into();
        let recorded = list::first_position(&stored.size.extra);
        if recorded != first {
            self.report(
                format!("the recorded first position is {recorded} instead of {first}"),
                format!("record {first}"),
            );
        }
        for (index, (from, value)) in stored.elements.iter().enumerate() {
            let to = Bytes::copy_from_slice(&list::suffix(first.saturating_add_unsigned(index as u64)));
            if to != from {
                self.changes.push(Change::Move { from: from.clone(), to, value: value.clone() });
            }
        }
        if !self.changes.is_empty() {
            let span = last.abs_diff(first).saturating_add(1);
            // A push must not overwrite an element that has yet to move.
            self.interim = Some(Size { len: span.min(Size::LEN_MAX), extra: self.size.extra.clone() });
            let found = format!("gaps in the list: {}", span - self.size.len);
            self.report(found, format!("close them by moving {} of the elements", self.changes.len()));
        }
        Ok(())
    }
}

impl Size {
    /// The maximum length that a valid head can record.
    const LEN_MAX: u64 = (1 << 62) - 1;
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    /// Generates rows with any type's prefix, often with the length of a position, a score row or an ID.
    fn rows() -> impl Strategy<Value = RowMap> {
        let bytes = |lens: &'static [usize]| select(lens).prop_flat_map(|len| vec(0..2_u8, len));
        let starts = ["", "#", "c1:g", "f", "g", "gg", "m", "n", "p1:g", "q1:g", "s", "t"];
        let row = (select(starts.to_vec()), bytes(&[0, 1, 8, 9, 16]), bytes(&[0, 8, 16, 17, 40]));
        let row = row.prop_map(|(start, rest, value)| ([start.as_bytes(), &rest].concat().into(), value.into()));
        vec(row, 0..4).prop_map(RowMap::from_iter)
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000,
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn one_repair_of_any_rows_is_enough(
            kind in select(vec![Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream]),
            (len, extra, has_index) in (0..4_u64, vec(0..2_u8, 0..70), any::<bool>()),
            (elements, index) in (rows(), rows()),
        ) {
            let mut stored = Stored { kind, size: Size { len, extra: extra.into() }, has_index, elements, index };
            let plan = Plan::new(&stored);
            if plan.size.len == 0 {
                prop_assert!(plan.problems.iter().any(|it| it.remedy.is_none()) || stored.elements.is_empty());
                return Ok(());
            }
            let set = |rows: &mut RowMap, row, value| match value {
                Some(value) => rows.insert(row, value),
                None => rows.remove(&row),
            };
            for change in plan.changes {
                match change {
                    Change::Element(row, value) => drop(set(&mut stored.elements, row, value)),
                    Change::Index(row, value) => drop(set(&mut stored.index, row, value)),
                    Change::Move { from, to, value } => {
                        stored.elements.remove(&from);
                        prop_assert_eq!(stored.elements.insert(to, value), None);
                    }
                }
            }
            (stored.size, stored.has_index) = (plan.size, plan.has_index);
            prop_assert_eq!(Plan::new(&stored).problems, []);
        }
    }
}
