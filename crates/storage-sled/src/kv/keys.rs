//! Maps user keys to row keys, in the same order.
//!
//! sled cannot safely store long keys, so they form a trie. A key is cut into chunks of [`CHUNK_BYTES`], and each chunk
//! except the last is a link to the branch that holds the rest. A short key is a single chunk in the root branch.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | Last chunk | Branch, chunk | A [user row](super::rows) |
//! | Link | Branch, chunk, 0 | The next branch's ID, as a sealed record |
//!
//! A link is longer than any chunk, and sorts exactly where its keys belong. A link to an empty branch is harmless, so
//! links are created before the atomic batch that needs them, and deleted after the batch that empties their branch.

use std::ops::Bound;

use bytes::Bytes;
use coracle_storage::{KV_COMPATIBLE_KEY_BYTES_MAX, Result, ScanRange, files::codec};
use sled::IVec;

use super::{
    SledKv,
    backward::{Backward, successor},
    rows,
};

/// Maximum chunk size. sled's index pages hold up to 256 keys, and must stay below a quarter segment.
pub(super) const CHUNK_BYTES: usize = KV_COMPATIBLE_KEY_BYTES_MAX;

/// The rows for all keys that begin with the same whole chunks.
#[derive(Clone, Copy)]
enum Branch {
    Root,
    Linked(u64),
}

impl Branch {
    /// Returns the row key for the rest of a user key: that of its own row, or that of the link that leads there.
    fn row_key(self, rest: &[u8]) -> Vec<u8> {
        let mut key = match self {
            Branch::Root => rows::key(first_chunk(rest)),
            Branch::Linked(id) => [rows::BRANCHES_START, &id.to_be_bytes(), first_chunk(rest)].concat(),
        };
        key.extend((rest.len() > CHUNK_BYTES).then_some(0));
        key
    }

    fn start(self) -> Vec<u8> {
        self.row_key(&[])
    }

    fn end(self) -> Vec<u8> {
        match self {
            Branch::Root => rows::KEYS_END.to_vec(),
            Branch::Linked(id) => Branch::Linked(id.saturating_add(1)).start(),
        }
    }

    /// Translates a scan bound to an inclusive start or an exclusive end in this branch, whose keys begin with
    /// `prefix`. Returns `None` if the bound lies outside of the branch.
    fn bound(self, prefix: &[u8], bound: &Bound<Bytes>, is_end: bool) -> Option<Vec<u8>> {
        let (Bound::Included(key) | Bound::Excluded(key)) = bound else { return None };
        let rest = key.strip_prefix(prefix)?;
        let row_key = self.row_key(rest);
        // A link also leads to keys on the wanted side of the bound.
        let is_included = rest.len() > CHUNK_BYTES || matches!(bound, Bound::Included(_));
        Some(if is_included == is_end { successor(&row_key) } else { row_key })
    }
}

fn first_chunk(key: &[u8]) -> &[u8] {
    &key[..key.len().min(CHUNK_BYTES)]
}

/// The existing links on the way to a key.
struct Path<'a> {
    /// Each link's row key and branch, starting at the root.
    links: Vec<(Vec<u8>, Branch)>,
    /// The last branch that exists.
    branch: Branch,
    /// The part of the key that follows those links.
    rest: &'a [u8],
}

/// A scan's position in one branch.
struct Cursor<'a> {
    /// The chunks that lead to the branch.
    prefix: Vec<u8>,
    /// Offset of the chunk in the branch's row keys.
    chunk_at: usize,
    rows: Direction<'a>,
}

enum Direction<'a> {
    Forward(Box<sled::Iter>),
    Backward(Backward<'a>),
}

impl SledKv {
    /// Returns a key's row key, or `None` if a missing link shows that the key does not exist.
    pub(super) fn find_row_key(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let Path { branch, rest, .. } = self.path(key)?;
        Ok((rest.len() <= CHUNK_BYTES).then(|| branch.row_key(rest)))
    }

    /// Returns a key's row key, after creating the links that it lacks.
    pub(super) fn create_row_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        let Path { mut branch, mut rest, .. } = self.path(key)?;
        while rest.len() > CHUNK_BYTES {
            let link = branch.row_key(rest);
            let id = self.engine.new_id()?;
            let mut record = Vec::new();
            codec::seal(&link, &id, &mut record)?;
            self.engine.run("write the data", || self.tree.insert(link, record))?;
            branch = Branch::Linked(id);
            rest = &rest[CHUNK_BYTES..];
        }
        Ok(branch.row_key(rest))
    }

    /// Deletes the links that only a deleted key has used.
    pub(super) fn prune_links(&self, key: &[u8]) -> Result<()> {
        for (link, branch) in self.path(key)?.links.into_iter().rev() {
            let first = || self.tree.range(branch.start()..branch.end()).next().transpose();
            if self.engine.read("read the data", first)?.is_some() {
                break;
            }
            self.engine.run("write the data", || self.tree.remove(link))?;
        }
        Ok(())
    }

    /// Returns the tree's rows in a range, with their user keys. The range must not be empty.
    pub(super) fn rows(&self, range: &ScanRange) -> impl Iterator<Item = Result<(Bytes, IVec)>> {
        let mut cursors = vec![self.cursor(Branch::Root, Vec::new(), range)];
        std::iter::from_fn(move || self.next_row(&mut cursors, range).transpose())
    }

    fn next_row<'a>(&'a self, cursors: &mut Vec<Cursor<'a>>, range: &ScanRange) -> Result<Option<(Bytes, IVec)>> {
        while let Some(cursor) = cursors.last_mut() {
            let next = || match &mut cursor.rows {
                Direction::Forward(rows) => rows.next().transpose(),
                Direction::Backward(rows) => rows.next(),
            };
            let Some((row_key, row)) = self.engine.read("read the data", next)? else {
                cursors.pop();
                continue;
            };
            let rest = row_key.get(cursor.chunk_at..).unwrap_or_default();
            let key = [&cursor.prefix, first_chunk(rest)].concat();
            if rest.len() <= CHUNK_BYTES {
                return Ok(Some((key.into(), row)));
            }
            let branch = self.follow(&key, &row_key, &row)?;
            cursors.push(self.cursor(branch, key, range));
        }
        Ok(None)
    }

    fn cursor(&self, branch: Branch, prefix: Vec<u8>, range: &ScanRange) -> Cursor<'_> {
        let start = branch.start();
        let chunk_at = start.len();
        let from = branch.bound(&prefix, &range.from, false).unwrap_or(start);
        let to = branch.bound(&prefix, &range.to, true).unwrap_or_else(|| branch.end());
        let rows = if range.reverse {
            Direction::Backward(Backward::new(&self.tree, &self.landmarks, from, to))
        } else {
            Direction::Forward(Box::new(self.tree.range(from..to)))
        };
        Cursor { prefix, chunk_at, rows }
    }

    fn path<'a>(&self, key: &'a [u8]) -> Result<Path<'a>> {
        let mut path = Path { links: Vec::new(), branch: Branch::Root, rest: key };
        while path.rest.len() > CHUNK_BYTES {
            let link = path.branch.row_key(path.rest);
            let Some(record) = self.row(&link)? else { break };
            path.branch = self.follow(key, &link, &record)?;
            path.links.push((link, path.branch));
            path.rest = &path.rest[CHUNK_BYTES..];
        }
        Ok(path)
    }

    /// Decodes a link on the way to `key`.
    fn follow(&self, key: &[u8], link: &[u8], record: &[u8]) -> Result<Branch> {
        codec::open(link, record).map(Branch::Linked).map_err(|what| self.damaged(key, what))
    }
}
