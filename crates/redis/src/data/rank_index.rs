//! A counted B-tree that converts between rows and ranks in logarithmic time. It covers a sorted set's score rows, or
//! the elements of a list with gaps.
//!
//! The leaves are buckets: ranges of rows that the tree only counts. A change thus rewrites at most one node on
//! each level, and none if a member stays in its bucket. Empty nodes are removed, but nodes are never merged, which
//! keeps the height logarithmic in the number of insertions.
//!
//! The root is the index row `n`, and every other node is `n` with a random ID (u64). A node holds its height (u8) and
//! then its children. Each child is its length-prefixed (u16) lower bound, followed by its count (u8) if it is a
//! bucket, and otherwise by its count (u48) and ID.
//!
//! A list's index starts as a single run of consecutive positions, whose nodes are computed and stored only once they
//! change. A child that is still a run has the top bit of its count set, and its first position instead of an ID.

use std::{mem, ops::Range};

use bytes::{Buf, BufMut, Bytes};
use coracle_level::procedure::Margin;

use super::{
    Collection, Db, Failure, Kind, Result, Rows, list,
    sorted_set::{SCORES_END, SCORES_START},
};

/// Maximum number of members in a bucket, and in a set that needs no index. Unit tests need deep trees.
pub(crate) const BUCKET_MAX: u64 = if cfg!(test) { 4 } else { 128 };
/// Maximum number of children in a node.
pub(crate) const CHILDREN_MAX: usize = if cfg!(test) { 4 } else { 64 };
/// A node is split early once its bounds exceed this total size, which takes names with long common prefixes.
pub(crate) const BOUND_BYTES_MAX: usize = 8 << 10;
/// Up to this many rows, skipping is cheaper than an index lookup.
pub(super) const SKIP_MAX: u64 = BUCKET_MAX / 2;
const IS_RUN: u64 = 1 << 47;
const HEIGHT_MAX: u8 = 64;
pub(crate) const ROOT: &[u8] = b"n";

/// A row that was added (1) or deleted (-1).
pub(super) type Change = (Bytes, i64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Child {
    /// The inclusive lower bound. It is empty for a first child, which starts where its node does.
    pub(crate) start: Bytes,
    /// The number of members in this subtree.
    pub(crate) count: u64,
    pub(crate) link: Link,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    Bucket,
    /// A stored node's ID.
    Node(u64),
    /// The first of consecutive list positions.
    Run(i64),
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
            let (count, link) = match value.try_get_uint(if height == 0 { 1 } else { 6 }).ok()? {
                count if height == 0 => (count, Link::Bucket),
                count if count < IS_RUN => (count, Link::Node(value.try_get_u64().ok()?)),
                count => (count - IS_RUN, Link::Run(value.try_get_i64().ok()?)),
            };
            children.push(Child { start, count, link });
        }
        (value.is_empty() && !children.is_empty()).then_some(Node { height, children })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(1 + 24 * self.children.len());
        value.put_u8(self.height);
        for Child { start, count, link } in &self.children {
            // Encoded names are short enough.
            value.put_u16(start.len() as u16);
            value.put_slice(start);
            match link {
                Link::Bucket => value.put_uint(*count, 1),
                Link::Node(id) => value.put_slice(&[&count.to_be_bytes()[2..], &id.to_be_bytes()].concat()),
                Link::Run(first) => {
                    value.put_slice(&[&(count | IS_RUN).to_be_bytes()[2..], &first.to_be_bytes()].concat())
                }
            }
        }
        value
    }

    /// Computes the half-full node for `count` consecutive list positions. Returns `None` if they need more height.
    pub(crate) fn of_run(first: i64, count: u64, height: u8) -> Option<Node> {
        let size = (CHILDREN_MAX as u64 / 2).checked_pow(height.into())?.checked_mul(BUCKET_MAX / 2)?;
        let child = |number: u64| {
            let first = first.saturating_add_unsigned(number * size);
            let start = if number == 0 { Bytes::new() } else { Bytes::copy_from_slice(&list::suffix(first)) };
            let link = if height == 0 { Link::Bucket } else { Link::Run(first) };
            Child { start, count: size.min(count - number * size), link }
        };
        let children =
            Some(count.div_ceil(size)).filter(|children| (1..=CHILDREN_MAX as u64 / 2).contains(children))?;
        Some(Node { height, children: (0..children).map(child).collect() })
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
    /// The rows that the index counts.
    all: Range<Bytes>,
    root: Node,
}

/// Returns the element rows that a collection's index counts.
pub(crate) fn counted_rows(kind: Kind) -> Range<Bytes> {
    if kind == Kind::List { list::ROWS } else { SCORES_START..SCORES_END }
}

/// Updates the index for changes already made to the rows. A collection that has outgrown scanning is indexed in one
/// scan, if the cluster's format permits.
pub(super) fn update(db: &mut Db<'_>, collection: &mut Collection, changes: Vec<Change>) -> Result<()> {
    let len = collection.len(db)?;
    match Index::open(db, collection)? {
        Some(index) if len > 0 => index.update(db, changes),
        // A list does without its index while the store is full. That takes less than a byte per element.
        None if collection.kind() == Kind::List && (db.settings.room)(Margin::Full) < len => Ok(()),
        None if len > BUCKET_MAX => {
            collection.index_mut();
            let all = Child { start: Bytes::new(), count: len, link: Link::Bucket };
            Index::new(collection, Node { height: 0, children: vec![all] }).update(db, Vec::new())
        }
        _ => Ok(()),
    }
}

impl Index {
    fn new(collection: &Collection, root: Node) -> Index {
        let all = counted_rows(collection.kind());
        Index { nodes: collection.index(), elements: collection.elements().clone(), all, root }
    }

    /// Returns a collection's index, if it has one.
    pub(super) fn open(db: &mut Db<'_>, collection: &Collection) -> Result<Option<Index>> {
        let root = if collection.head.has_index { collection.index().get(db, ROOT)? } else { None };
        root.map(|root| Ok(Index::new(collection, Node::decode(root).ok_or_else(Failure::inconsistent)?))).transpose()
    }

    /// Indexes a list without gaps in constant time, unless it is small.
    pub(super) fn cover_run(db: &mut Db<'_>, list: &mut Collection, first: i64, len: u64) -> Result<()> {
        if len <= BUCKET_MAX {
            return Ok(());
        }
        let root = (0..HEIGHT_MAX).find_map(|height| Node::of_run(first, len, height));
        let root = root.ok_or_else(Failure::inconsistent)?;
        list.index_mut().put(db, ROOT, root.encode())
    }

    /// Counts the rows in a range.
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
        let outside =
            if reverse { rows.end.clone()..self.all.end.clone() } else { self.all.start.clone()..rows.start.clone() };
        let passed = self.count(db, outside)?.saturating_add(offset);
        let len = self.root.count();
        if passed >= len {
            return Ok((rows.start.clone()..rows.start, 0));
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
        let mut node = &self.root;
        let mut rows = self.all.clone();
        let mut rank = 0;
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
            loaded = self.load(db, &node.children[at], node.height - 1)?;
            node = &loaded;
        }
    }

    fn load(&self, db: &mut Db<'_>, child: &Child, height: u8) -> Result<Node> {
        let node = match child.link {
            Link::Node(id) => self.nodes.get(db, &node_row(id))?.and_then(Node::decode),
            Link::Run(first) => Node::of_run(first, child.count, height),
            Link::Bucket => None,
        };
        node.filter(|node| node.height == height).ok_or_else(Failure::inconsistent)
    }

    fn delete(&self, db: &mut Db<'_>, child: &Child) -> Result<()> {
        if let Link::Node(id) = child.link { self.nodes.delete(db, &node_row(id)) } else { Ok(()) }
    }

    /// Visits each affected node once.
    fn update(self, db: &mut Db<'_>, mut changes: Vec<Change>) -> Result<()> {
        changes.sort_unstable();
        let root = self.updated(db, &self.root, &self.all, &changes)?;
        self.set_root(db, root)
    }

    /// Updates the index after all rows in a range were removed. Only the buckets at its ends are counted again.
    pub(super) fn prune(self, db: &mut Db<'_>, removed: &Range<Bytes>) -> Result<()> {
        let root = self.pruned(db, &self.root, &self.all, removed)?;
        self.set_root(db, root)
    }

    /// Deletes all nodes. Ranks are then found by scanning, until a later change builds the index again.
    pub(super) fn remove(self, db: &mut Db<'_>) -> Result<()> {
        self.root.children.iter().try_for_each(|child| self.delete_subtree(db, child, self.root.height))?;
        self.nodes.delete(db, ROOT)
    }

    fn set_root(&self, db: &mut Db<'_>, mut root: Node) -> Result<()> {
        while root.is_oversized() {
            let height = root.height + 1;
            let mut children = Vec::new();
            self.store(db, root, Bytes::new(), fastrand::u64(..), &mut children)?;
            root = Node { height, children };
        }
        while let ([only], 1..) = (&root.children[..], root.height) {
            let child = self.load(db, only, root.height - 1)?;
            self.delete(db, only)?;
            root = child;
        }
        match root.children.len() {
            0 | 1 => self.nodes.delete(db, ROOT),
            _ if root == self.root => Ok(()),
            _ => self.nodes.put(db, ROOT, root.encode()),
        }
    }

    /// Returns a node without the removed rows, and stores or deletes its descendants.
    fn pruned(&self, db: &mut Db<'_>, node: &Node, rows: &Range<Bytes>, removed: &Range<Bytes>) -> Result<Node> {
        let mut children = Vec::with_capacity(node.children.len());
        for (at, child) in node.children.iter().enumerate() {
            let all = rows;
            let rows = node.rows_of(at, rows);
            // With bounds out of order, any number of children could overlap the range's ends.
            if !(all.start <= rows.start && rows.start < rows.end && rows.end <= all.end) {
                return Err(Failure::inconsistent());
            }
            if rows.end <= removed.start || removed.end <= rows.start {
                children.push(child.clone());
            } else if removed.start <= rows.start && rows.end <= removed.end {
                self.delete_subtree(db, child, node.height)?;
            } else if node.height == 0 {
                let count = self.elements.scan(rows, false).expecting(BUCKET_MAX as usize).skip(db, BUCKET_MAX)?;
                children.push(Child { count, ..child.clone() });
            } else {
                let old = self.load(db, child, node.height - 1)?;
                let new = self.pruned(db, &old, &rows, removed)?;
                self.replace(db, child, (&old, new), &mut children)?;
            }
        }
        Ok(compact(node.height, children))
    }

    /// Deletes the nodes under a child, given its parent's height.
    fn delete_subtree(&self, db: &mut Db<'_>, child: &Child, height: u8) -> Result<()> {
        if let (Link::Node(_), 2..) = (child.link, height) {
            let node = self.load(db, child, height - 1)?;
            node.children.iter().try_for_each(|child| self.delete_subtree(db, child, node.height))?;
        }
        self.delete(db, child)
    }

    /// Stores or deletes a child's new node if it differs from the old one, and appends the references to `out`.
    fn replace(&self, db: &mut Db<'_>, child: &Child, (old, new): (&Node, Node), out: &mut Vec<Child>) -> Result<()> {
        match child.link {
            _ if new == *old => out.push(child.clone()),
            _ if new.children.is_empty() => self.delete(db, child)?,
            Link::Node(id) => self.store(db, new, child.start.clone(), id, out)?,
            Link::Run(_) | Link::Bucket => self.store(db, new, child.start.clone(), fastrand::u64(..), out)?,
        }
        Ok(())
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
                let old = self.load(db, child, node.height - 1)?;
                let new = self.updated(db, &old, &node.rows_of(at, rows), own)?;
                self.replace(db, child, (&old, new), &mut children)?;
            }
        }
        Ok(compact(node.height, children))
    }

    /// Divides `count` rows into buckets that are about half full, and appends them to `out`.
    fn split_bucket(&self, db: &mut Db<'_>, rows: Range<Bytes>, count: u64, out: &mut Vec<Child>) -> Result<()> {
        let size = count.div_ceil(count / (BUCKET_MAX / 2));
        let mut bucket = Child { start: rows.start.clone(), count: 0, link: Link::Bucket };
        let mut previous = Bytes::new();
        let mut scan = self.elements.scan(rows, false).expecting(usize::MAX);
        while let Some((row, _)) = scan.next(db)? {
            if bucket.count == size {
                // The shortest bound between two rows keeps most names out of the nodes.
                let common = previous.iter().zip(&row).take_while(|(one, other)| one == other).count();
                let start = Bytes::copy_from_slice(row.get(..=common).ok_or_else(Failure::inconsistent)?);
                out.push(mem::replace(&mut bucket, Child { start, count: 0, link: Link::Bucket }));
            }
            (bucket.count, previous) = (bucket.count + 1, row);
        }
        out.push(bucket);
        Ok(())
    }

    /// Writes a node, in several parts if it is oversized, and appends their references to `out`.
    fn store(&self, db: &mut Db<'_>, mut node: Node, start: Bytes, id: u64, out: &mut Vec<Child>) -> Result<()> {
        if !node.is_oversized() {
            out.push(Child { start, count: node.count(), link: Link::Node(id) });
            return self.nodes.put(db, &node_row(id), node.encode());
        }
        let mut upper = Node { height: node.height, children: node.children.split_off(node.children.len() / 2) };
        let middle = mem::take(&mut upper.children[0].start);
        self.store(db, node, start, id, out)?;
        self.store(db, upper, middle, fastrand::u64(..), out)
    }
}

/// Returns the node with the children that are not empty.
fn compact(height: u8, mut children: Vec<Child>) -> Node {
    children.retain(|child| child.count > 0);
    if let Some(first) = children.first_mut() {
        first.start = Bytes::new();
    }
    Node { height, children }
}

pub(crate) fn node_row(id: u64) -> Vec<u8> {
    [ROOT, &id.to_be_bytes()].concat()
}

#[cfg(test)]
impl Index {
    /// Checks each count against the rows, and returns the number of stored nodes.
    pub(super) fn verify(&self, db: &mut Db<'_>) -> u64 {
        let mut unchecked = vec![(self.root.clone(), self.all.clone())];
        let mut nodes = 1;
        while let Some((node, rows)) = unchecked.pop() {
            assert!(!node.is_oversized());
            for (at, child) in node.children.iter().enumerate() {
                let rows = node.rows_of(at, &rows);
                assert_eq!(self.elements.scan(rows.clone(), false).skip(db, u64::MAX).unwrap(), child.count);
                match node.height {
                    0 => assert!((1..=BUCKET_MAX).contains(&child.count)),
                    height => unchecked.push((self.load(db, child, height - 1).unwrap(), rows)),
                }
                nodes += u64::from(matches!(child.link, Link::Node(_)));
            }
        }
        nodes
    }
}
