//! Checks a rank index against the rows that it counts, and rebuilds it.

use std::{collections::BTreeSet, mem, ops::Range};

use bytes::Bytes;

use super::{
    Stored,
    plan::{Change, Plan},
    under,
};
use crate::data::rank_index::{
    BOUND_BYTES_MAX, BUCKET_MAX, CHILDREN_MAX, Child, Link, Node, ROOT, counted_rows, node_row,
};

/// Plans the deletion of an index that does not match these rows, and returns whether it did. Without a root, commands
/// scan the rows, so it is deleted first and rewritten last.
pub(super) fn delete_if_invalid(plan: &mut Plan, stored: &Stored, rows: &[&Bytes]) -> bool {
    let is_invalid = !is_valid(stored, rows);
    if is_invalid {
        plan.changes.extend(under(&stored.index, ROOT).map(|(row, _)| Change::Index(row.clone(), None)));
    }
    is_invalid
}

/// Returns whether the index nodes match these rows and are all reachable. A collection of any size may have no index.
fn is_valid(Stored { kind, index, .. }: &Stored, counted: &[&Bytes]) -> bool {
    let count = |rows: &Range<Bytes>| {
        let [start, end] = [&rows.start, &rows.end].map(|bound| counted.partition_point(|row| *row < bound));
        end.saturating_sub(start) as u64
    };
    let mut seen = BTreeSet::new();
    let mut load = |row: Vec<u8>| index.get(&row[..]).filter(|_| seen.insert(row)).cloned().and_then(Node::decode);
    let mut unchecked = Vec::from_iter(index.contains_key(ROOT).then(|| (load(ROOT.to_vec()), counted_rows(*kind))));
    while let Some((node, rows)) = unchecked.pop() {
        let Some(node) = node else { return false };
        for (at, child) in node.children.iter().enumerate() {
            let rows = node.rows_of(at, &rows);
            if child.count == 0 || child.count != count(&rows) || node.height == 0 && child.count > BUCKET_MAX {
                return false;
            }
            let below = match child.link {
                Link::Bucket => continue,
                Link::Node(id) => load(node_row(id)).filter(|below| below.height + 1 == node.height),
                Link::Run(first) => Node::of_run(first, child.count, node.height - 1),
            };
            unchecked.push((below, rows));
        }
    }
    seen.len() == under(index, ROOT).count()
}

/// Plans the nodes of a half-full tree, unless the collection is small enough to scan.
pub(super) fn rebuild(plan: &mut Plan, counted: &[&Bytes]) {
    plan.report("the rank index does not match the members", "rebuild it");
    if counted.len() as u64 <= BUCKET_MAX {
        return;
    }
    let mut children = Vec::new();
    let mut previous = &[][..];
    for bucket in counted.chunks(BUCKET_MAX as usize / 2) {
        // The shortest bound between two rows keeps most names out of the nodes.
        let common = previous.iter().zip(bucket[0].iter()).take_while(|(one, other)| one == other).count();
        children.push(Child { start: bucket[0].slice(..=common), count: bucket.len() as u64, link: Link::Bucket });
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
            let start = mem::take(&mut node.children[0].start);
            let id = fastrand::u64(..);
            let row = if is_root { ROOT.to_vec() } else { node_row(id) };
            plan.changes.push(Change::Index(row.into(), Some(node.encode().into())));
            children.push(Child { start, count: node.count(), link: Link::Node(id) });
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
