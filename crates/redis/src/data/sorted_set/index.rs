//! A counted B-tree over a sorted set's score rows, which converts between rows and ranks in logarithmic time.
//!
//! The leaves are buckets: runs of score rows that the tree only counts. A change thus rewrites at most one node on
//! each level, and none if a member stays in its bucket. Empty nodes are removed, but nodes are never merged, which
//! keeps the height logarithmic in the number of insertions.
//!
//! The root is the index row `n`, and every other node is `n` with a random ID (u64). A node holds its height (u8) and
//! then its children. Each child is its length-prefixed (u16) lower bound, followed by its count (u8) if it is a
//! bucket, and otherwise by its count (u48) and ID.

use std::{mem, ops::Range};

use bytes::{Buf, BufMut, Bytes};

use super::{SCORES_END, SCORES_START, Span};
use crate::data::{Collection, Db, Failure, Result, Rows};

/// Maximum number of members in a bucket, and in a set that needs no index. Unit tests need deep trees.
pub(crate) const BUCKET_MAX: u64 = if cfg!(test) { 4 } else { 128 };
/// Maximum number of children in a node.
pub(crate) const CHILDREN_MAX: usize = if cfg!(test) { 4 } else { 64 };
/// A node is split early once its bounds exceed this total size, which takes names with long common prefixes.
pub(crate) const BOUND_BYTES_MAX: usize = 8 << 10;
const HEIGHT_MAX: u8 = 64;
pub(crate) const ROOT: &[u8] = b"n";

/// A score row that was added (1) or deleted (-1).
type Change = (Bytes, i64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Child {
    /// The inclusive lower bound. It is empty for a first child, which starts where its node does.
    pub(crate) start: Bytes,
    /// The number of members in this subtree.
    pub(crate) count: u64,
    /// The node's ID, or 0 for a bucket.
    pub(crate) id: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    /// The number of node levels below. At 0, the children are buckets.
    pub(crate) height: u8,
    pub(crate) children: Vec<Child>,
}

impl Node {
    pub(crate) fn decode(mut value: Bytes) -> Option<Node> {
        let height = value.try_get_u8().ok().filter(|height| *height < HEIGHT_MAX)?;
        let mut children = Vec::with_capacity(CHILDREN_MAX);
        while !value.is_empty() && children.len() < CHILDREN_MAX {
            let len = usize::from(value.try_get_u16().ok()?);
            let start = (len <= value.len()).then(|| value.split_to(len))?;
            let (count, id) = match height {
                0 => (value.try_get_u8().ok()?.into(), 0),
                _ => (value.try_get_uint(6).ok()?, value.try_get_u64().ok()?),
            };
            children.push(Child { start, count, id });
        }
        (value.is_empty() && !children.is_empty()).then_some(Node { height, children })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(1 + 24 * self.children.len());
        value.put_u8(self.height);
        for Child { start, count, id } in &self.children {
            // Encoded names are short enough.
            value.put_u16(start.len() as u16);
            value.put_slice(start);
            if self.height == 0 {
                value.put_uint(*count, 1);
            } else {
                value.put_uint(*count, 6);
                value.put_u64(*id);
            }
        }
        value
    }

    pub(crate) fn count(&self) -> u64 {
        self.children.iter().map(|child| child.count).sum()
    }

    /// Returns a child's rows, given the node's own.
    pub(crate) fn rows_of(&self, child: usize, rows: &Range<Bytes>) -> Range<Bytes> {
        let start = if child == 0 { &rows.start } else { &self.children[child].start };
        start.clone()..self.children.get(child + 1).map_or(&rows.end, |next| &next.start).clone()
    }

    fn is_oversized(&self) -> bool {
        let bytes: usize = self.children.iter().map(|child| child.start.len()).sum();
        self.children.len() > CHILDREN_MAX || self.children.len() >= 4 && bytes > BOUND_BYTES_MAX
    }
}

/// The bucket that a search found.
struct Bucket {
    rows: Range<Bytes>,
    ranks: Range<u64>,
}

pub(super) struct Index {
    nodes: Rows,
    elements: Rows,
    root: Node,
}

impl Index {
    /// Returns a set's index, if it has one.
    pub(super) fn open(db: &mut Db<'_>, set: &Collection) -> Result<Option<Index>> {
        let nodes = set.index();
        let Some(root) = nodes.get(db, ROOT)? else { return Ok(None) };
        let root = Node::decode(root).ok_or_else(Failure::inconsistent)?;
        Ok(Some(Index { nodes, elements: set.elements().clone(), root }))
    }

    /// Indexes a set with `len` members in one scan, if the cluster's format permits.
    pub(super) fn build(db: &mut Db<'_>, set: &mut Collection, len: u64) -> Result<()> {
        let Some(nodes) = set.index_mut(db) else { return Ok(()) };
        let root = Node { height: 0, children: vec![Child { start: Bytes::new(), count: len, id: 0 }] };
        Index { nodes, elements: set.elements().clone(), root }.update(db, Vec::new())
    }

    /// Counts the score rows in a range.
    pub(super) fn count(&self, db: &mut Db<'_>, rows: Range<Bytes>) -> Result<u64> {
        if rows.is_empty() {
            return Ok(0);
        }
        let first = self.find(db, |start, _| *start <= rows.start)?;
        if rows.end <= first.rows.end {
            return self.count_within(db, &first, rows);
        }
        let last = self.find(db, |start, _| *start < rows.end)?;
        let between = last.ranks.start.saturating_sub(first.ranks.end);
        let head = self.count_within(db, &first, rows.start..first.rows.end.clone())?;
        Ok(head + between + self.count_within(db, &last, last.rows.start.clone()..rows.end)?)
    }

    fn count_within(&self, db: &mut Db<'_>, bucket: &Bucket, rows: Range<Bytes>) -> Result<u64> {
        if rows == bucket.rows {
            return Ok(bucket.ranks.end - bucket.ranks.start);
        }
        self.elements.scan(rows, false).expecting(BUCKET_MAX as usize).skip(db, BUCKET_MAX)
    }

    /// Returns a range and an offset within one bucket, which select the same rows as `rows` and `offset`.
    pub(super) fn advance(
        &self,
        db: &mut Db<'_>,
        rows: Range<Bytes>,
        reverse: bool,
        offset: u64,
    ) -> Result<(Range<Bytes>, u64)> {
        let outside = if reverse { rows.end.clone()..SCORES_END } else { SCORES_START..rows.start.clone() };
        let (passed, len) = (self.count(db, outside)?.saturating_add(offset), self.root.count());
        if passed >= len {
            return Ok((SCORES_START..SCORES_START, 0));
        }
        let rank = if reverse { len - 1 - passed } else { passed };
        let bucket = self.find(db, |_, first| first <= rank)?;
        Ok(match reverse {
            true => (rows.start..bucket.rows.end, bucket.ranks.end.saturating_sub(rank + 1)),
            false => (bucket.rows.start..rows.end, rank - bucket.ranks.start),
        })
    }

    /// Returns the last bucket whose lower bound and first rank satisfy `is_reached`.
    fn find(&self, db: &mut Db<'_>, is_reached: impl Fn(&Bytes, u64) -> bool) -> Result<Bucket> {
        let (mut node, mut rows, mut rank) = (&self.root, Span::ALL.0, 0);
        let mut loaded;
        loop {
            let mut at = 0;
            while node.children.get(at + 1).is_some_and(|next| is_reached(&next.start, rank + node.children[at].count))
            {
                rank += node.children[at].count;
                at += 1;
            }
            rows = node.rows_of(at, &rows);
            if node.height == 0 {
                return Ok(Bucket { rows, ranks: rank..rank + node.children[at].count });
            }
            loaded = self.load(db, node.children[at].id, node.height - 1)?;
            node = &loaded;
        }
    }

    fn load(&self, db: &mut Db<'_>, id: u64, height: u8) -> Result<Node> {
        let node = self.nodes.get(db, &node_row(id))?.and_then(Node::decode);
        node.filter(|node| node.height == height).ok_or_else(Failure::inconsistent)
    }

    /// Updates the index for changes already made to the score rows. Visits each affected node once.
    pub(super) fn update(self, db: &mut Db<'_>, mut changes: Vec<Change>) -> Result<()> {
        changes.sort_unstable();
        let mut root = self.updated(db, &self.root, &Span::ALL.0, &changes)?;
        while root.is_oversized() {
            let (height, mut children) = (root.height + 1, Vec::new());
            self.store(db, root, Bytes::new(), fastrand::u64(..), &mut children)?;
            root = Node { height, children };
        }
        while let ([only], 1..) = (&root.children[..], root.height) {
            let id = only.id;
            root = self.load(db, id, root.height - 1)?;
            self.nodes.delete(db, &node_row(id))?;
        }
        match root.children.len() {
            0 | 1 => self.nodes.delete(db, ROOT),
            _ if root == self.root => Ok(()),
            _ => self.nodes.put(db, ROOT, root.encode()),
        }
    }

    /// Returns a node with the changes to its rows applied, and stores its descendants. It may be empty or oversized.
    fn updated(&self, db: &mut Db<'_>, node: &Node, rows: &Range<Bytes>, mut changes: &[Change]) -> Result<Node> {
        let mut children: Vec<Child> = Vec::with_capacity(node.children.len() + 1);
        for (at, child) in node.children.iter().enumerate() {
            let end = node.children.get(at + 1).map_or(&rows.end, |next| &next.start);
            let (own, rest) = changes.split_at(changes.partition_point(|(row, _)| row < end));
            changes = rest;
            if node.height == 0 {
                let count = child.count.saturating_add_signed(own.iter().map(|(_, change)| change).sum());
                match children.last_mut() {
                    _ if count > BUCKET_MAX => self.split_bucket(db, node.rows_of(at, rows), count, &mut children)?,
                    Some(previous) if previous.count + count <= BUCKET_MAX / 2 => previous.count += count,
                    _ => children.push(Child { count, ..child.clone() }),
                }
            } else if own.is_empty() {
                children.push(child.clone());
            } else {
                let old = self.load(db, child.id, node.height - 1)?;
                match self.updated(db, &old, &node.rows_of(at, rows), own)? {
                    new if new == old => children.push(child.clone()),
                    new if new.children.is_empty() => self.nodes.delete(db, &node_row(child.id))?,
                    new => self.store(db, new, child.start.clone(), child.id, &mut children)?,
                }
            }
        }
        children.retain(|child| child.count > 0);
        if let Some(first) = children.first_mut() {
            first.start = Bytes::new();
        }
        Ok(Node { height: node.height, children })
    }

    /// Divides `count` rows into buckets that are about half full, and appends them to `out`.
    fn split_bucket(&self, db: &mut Db<'_>, rows: Range<Bytes>, count: u64, out: &mut Vec<Child>) -> Result<()> {
        let size = count.div_ceil(count / (BUCKET_MAX / 2));
        let (mut bucket, mut previous) = (Child { start: rows.start.clone(), count: 0, id: 0 }, Bytes::new());
        let mut scan = self.elements.scan(rows, false).expecting(usize::MAX);
        while let Some((row, _)) = scan.next(db)? {
            if bucket.count == size {
                // The shortest bound between two rows keeps most names out of the nodes.
                let common = previous.iter().zip(&row).take_while(|(one, other)| one == other).count();
                let start = Bytes::copy_from_slice(row.get(..=common).ok_or_else(Failure::inconsistent)?);
                out.push(mem::replace(&mut bucket, Child { start, count: 0, id: 0 }));
            }
            (bucket.count, previous) = (bucket.count + 1, row);
        }
        out.push(bucket);
        Ok(())
    }

    /// Writes a node, in several parts if it is oversized, and appends their references to `out`.
    fn store(&self, db: &mut Db<'_>, mut node: Node, start: Bytes, id: u64, out: &mut Vec<Child>) -> Result<()> {
        if !node.is_oversized() {
            out.push(Child { start, count: node.count(), id });
            return self.nodes.put(db, &node_row(id), node.encode());
        }
        let mut upper = Node { height: node.height, children: node.children.split_off(node.children.len() / 2) };
        let middle = mem::take(&mut upper.children[0].start);
        self.store(db, node, start, id, out)?;
        self.store(db, upper, middle, fastrand::u64(..), out)
    }
}

pub(crate) fn node_row(id: u64) -> Vec<u8> {
    [ROOT, &id.to_be_bytes()].concat()
}

#[cfg(test)]
impl Index {
    /// Checks each count against the rows, and returns the number of nodes.
    pub(super) fn verify(&self, db: &mut Db<'_>) -> u64 {
        let (mut unchecked, mut nodes) = (vec![(self.root.clone(), Span::ALL.0)], 0);
        while let Some((node, rows)) = unchecked.pop() {
            assert!(!node.is_oversized());
            for (at, child) in node.children.iter().enumerate() {
                let rows = node.rows_of(at, &rows);
                assert_eq!(self.elements.scan(rows.clone(), false).skip(db, u64::MAX).unwrap(), child.count);
                match node.height {
                    0 => assert!((1..=BUCKET_MAX).contains(&child.count)),
                    height => unchecked.push((self.load(db, child.id, height - 1).unwrap(), rows)),
                }
            }
            nodes += 1;
        }
        nodes
    }
}
