//! Checks a sorted set's score rows against its members, and its rank index against both.

use std::{collections::BTreeSet, mem, ops::Range};

use bytes::Bytes;
use coracle_kv::collections::Score;

use super::{
    RowMap, Stored,
    plan::{Change, Plan},
    under,
};
use crate::data::sorted_set::{
    KEYS, NAMES_START, SCORES_END, SCORES_START,
    index::{BOUND_BYTES_MAX, BUCKET_MAX, CHILDREN_MAX, Child, Node, ROOT, node_row},
};

pub(super) fn plan(plan: &mut Plan, stored: &Stored) -> Result<(), String> {
    let (mut names, mut scores, mut restored) = (BTreeSet::new(), RowMap::new(), Vec::new());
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
    let is_index_valid = is_valid(&stored.index, &rows);
    if !is_index_valid {
        // The root is deleted first and rewritten last. Without it, commands scan the score rows.
        plan.changes.extend(under(&stored.index, ROOT).map(|(row, _)| Change::Index(row.clone(), None)));
    }
    if !restored.is_empty() {
        let found = format!("members that have only a score row: {}", restored.len());
        plan.report(found, "restore them, each with its lowest score");
        plan.changes.append(&mut restored);
    }
    plan.rebuild("score rows", (&stored.elements, &SCORES_START), &scores, Change::Element);
    plan.long_names(stored, names.iter())?;
    if !is_index_valid {
        plan.report("the rank index does not match the members", "rebuild it");
        build(&rows, &mut plan.changes);
    }
    Ok(())
}

/// Returns whether the index nodes match these score rows and are all reachable. A set of any size may have no index.
fn is_valid(index: &RowMap, scores: &[&Bytes]) -> bool {
    let count = |rows: &Range<Bytes>| {
        let [start, end] = [&rows.start, &rows.end].map(|bound| scores.partition_point(|row| *row < bound));
        end.saturating_sub(start) as u64
    };
    let (mut unchecked, mut seen) = (Vec::new(), BTreeSet::new());
    unchecked.extend(index.contains_key(ROOT).then(|| (ROOT.to_vec(), None, SCORES_START..SCORES_END)));
    while let Some((row, height, rows)) = unchecked.pop() {
        let node = index.get(&row[..]).cloned().and_then(Node::decode);
        let Some(node) = node.filter(|node| height.is_none_or(|it| it == node.height) && seen.insert(row)) else {
            return false;
        };
        for (at, child) in node.children.iter().enumerate() {
            let rows = node.rows_of(at, &rows);
            if child.count == 0 || child.count != count(&rows) || node.height == 0 && child.count > BUCKET_MAX {
                return false;
            }
            unchecked.extend(node.height.checked_sub(1).map(|height| (node_row(child.id), Some(height), rows)));
        }
    }
    seen.len() == under(index, ROOT).count()
}

/// Appends the nodes of a half-full tree, unless the set is small enough to scan.
fn build(scores: &[&Bytes], changes: &mut Vec<Change>) {
    if scores.len() as u64 <= BUCKET_MAX {
        return;
    }
    let (mut children, mut previous) = (Vec::new(), &[][..]);
    for bucket in scores.chunks(BUCKET_MAX as usize / 2) {
        // The shortest bound between two rows keeps most names out of the nodes.
        let common = previous.iter().zip(bucket[0].iter()).take_while(|(one, other)| one == other).count();
        children.push(Child { start: bucket[0].slice(..=common), count: bucket.len() as u64, id: 0 });
        previous = bucket[bucket.len() - 1];
    }
    for height in 0.. {
        let mut nodes: Vec<Node> = Vec::new();
        for child in children.drain(..) {
            match nodes.last_mut().filter(|node| has_room(node)) {
                Some(node) => node.children.push(child),
                None => nodes.push(Node { height, children: vec![child] }),
            }
        }
        let is_root = nodes.len() == 1;
        for mut node in nodes {
            let (start, id) = (mem::take(&mut node.children[0].start), fastrand::u64(..));
            let row = if is_root { ROOT.to_vec() } else { node_row(id) };
            changes.push(Change::Index(row.into(), Some(node.encode().into())));
            children.push(Child { start, count: node.count(), id });
        }
        if is_root {
            return;
        }
    }
}

fn has_room(node: &Node) -> bool {
    let bytes: usize = node.children.iter().map(|child| child.start.len()).sum();
    node.children.len() < 2 || node.children.len() < CHILDREN_MAX / 2 && bytes < BOUND_BYTES_MAX / 2
}
