//! Reads redb's B-trees without redb, which stops at the first damaged page and writes to the files that it opens.
//!
//! Each reference to a page includes the page's 128-bit checksum, up to the commit in the header. A page that matches
//! is therefore both intact and current, whether or not the file has page checksums of its own.

use std::{fs::File, ops::Bound, path::Path};

use bytes::{Buf, Bytes};
use coracle_storage::{Page, Result, ScanRange, files};
use xxhash_rust::xxh3::xxh3_128;

use crate::file::checksums::{HEADER, PAGE, page_offset};

/// Position of the two commit slots in redb's header.
const SLOTS_AT: [usize; 2] = [64, 192];
const SLOT_BYTES: usize = 128;
const LEAF: u8 = 1;
const BRANCH: u8 = 2;
/// Number of bits in a page's index, and in its region number.
const INDEX_BITS: u32 = 20;
/// No real tree is nearly this deep.
const DEPTH_MAX: usize = 64;

/// A reference to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Link {
    page: u64,
    checksum: u128,
}

impl Link {
    fn decode(mut bytes: &[u8]) -> Option<Link> {
        Some(Link { page: bytes.try_get_u64_le().ok()?, checksum: bytes.try_get_u128_le().ok()? })
    }
}

/// A table's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tree {
    /// `None` if the table is empty.
    root: Option<Link>,
    /// Key length, if the key type has a fixed width.
    key_bytes: Option<usize>,
}

impl Tree {
    pub(super) const EMPTY: Tree = Tree { root: None, key_bytes: None };

    /// Decodes a row in the list of tables.
    pub(super) fn of_table(definition: &[u8]) -> Option<Tree> {
        let root = Link::decode(definition.get(10..)?)?;
        let key_bytes = definition.get(43..)?.try_get_u32_le().ok()? as usize;
        Some(Tree { root: (definition[9] != 0).then_some(root), key_bytes: (definition[42] != 0).then_some(key_bytes) })
    }

    /// Verifies a commit slot. Returns the commit's number and its list of tables.
    pub(super) fn of_commit(slot: &[u8]) -> Option<(u64, Tree)> {
        let (fields, checksum) = slot.get(..SLOT_BYTES)?.split_last_chunk()?;
        let root = Link::decode(&fields[8..]).filter(|_| fields[1] != 0)?;
        let tables = Tree { root: Some(root), key_bytes: None };
        (xxh3_128(fields) == u128::from_le_bytes(*checksum)).then(|| ((&fields[104..]).get_u64_le(), tables))
    }
}

pub(super) enum Node {
    Leaf(Page),
    /// Children, and the separators between them. A separator belongs to the child before it.
    Branch(Vec<Link>, Vec<Bytes>),
}

impl Node {
    /// Decodes a page. Also returns the number of bytes in use, which its checksum covers.
    pub(super) fn decode(page: &Bytes, key_bytes: Option<usize>) -> Option<(Node, usize)> {
        let &[kind, _, low, high] = page.first_chunk()?;
        let count = usize::from(u16::from_le_bytes([low, high]));
        let key_ends = if key_bytes.is_none() { 4 * count } else { 0 };
        match kind {
            LEAF => {
                let mut at = 4 + key_ends + 4 * count;
                let keys = fields(page, count, (4, key_bytes), &mut at)?;
                let values = fields(page, count, (4 + key_ends, None), &mut at)?;
                Some((Node::Leaf(keys.into_iter().zip(values).collect()), at))
            }
            BRANCH => {
                let (checksums, pages) = page.get(8..8 + 24 * (count + 1))?.split_at(16 * (count + 1));
                let children = pages.chunks(8).zip(checksums.chunks(16));
                let link =
                    |(mut page, mut sum): (&[u8], &[u8])| Link { page: page.get_u64_le(), checksum: sum.get_u128_le() };
                let ends = 8 + checksums.len() + pages.len();
                let mut at = ends + key_ends;
                let separators = fields(page, count, (ends, key_bytes), &mut at)?;
                Some((Node::Branch(children.map(link).collect(), separators), at))
            }
            _ => None,
        }
        .filter(|_| count > 0)
    }
}

/// Splits off `count` fields at `at`. They have a fixed `width`, or else their end offsets are listed at `ends`.
fn fields(page: &Bytes, count: usize, (ends, width): (usize, Option<usize>), at: &mut usize) -> Option<Vec<Bytes>> {
    let field = |number: usize| {
        let end = match width {
            Some(width) => at.checked_add(width)?,
            None => page.get(ends + 4 * number..)?.try_get_u32_le().ok()? as usize,
        };
        let start = std::mem::replace(at, end);
        (start <= end && end <= page.len()).then(|| page.slice(start..end))
    };
    (0..count).map(field).collect()
}

/// A leaf with its rows, or `None` for a damaged page and everything beneath it.
pub(super) type Visited = Option<(Link, Page)>;

/// A database file that is only read.
pub(super) struct Pages {
    file: File,
    len: u64,
    has_checksums: bool,
}

impl Pages {
    /// Opens a file. Also returns each commit's list of tables, newest first.
    pub(super) fn open(path: &Path) -> Result<(Pages, Vec<Tree>)> {
        let file = File::open(path).map_err(files::io("open", path))?;
        let len = file.metadata().map_err(files::io("read", path))?.len();
        let mut sector = [0; HEADER.end];
        let is_read = files::read_exact_at(&file, &mut sector, 0).is_ok();
        let commits_at = |header: usize| -> Vec<_> {
            SLOTS_AT.iter().filter(|_| is_read).filter_map(|slot| Tree::of_commit(&sector[header + slot..])).collect()
        };
        // The mark that names the layout may be damaged. Both layouts have a slot at the same offset, so if that is
        // the only intact one, the list of tables decides.
        let mut pages = Pages { file, len, has_checksums: true };
        let mut commits = commits_at(HEADER.start);
        if !commits.iter().any(|(_, tables)| tables.root.is_some_and(|root| pages.read(root, None).is_some())) {
            (pages.has_checksums, commits) = (false, commits_at(0));
        }
        commits.sort_by_key(|(number, _)| std::cmp::Reverse(*number));
        commits.dedup_by_key(|(_, tables)| *tables);
        Ok((pages, commits.into_iter().map(|(_, tables)| tables).collect()))
    }

    /// Returns `None` if the page is unreadable or does not match its checksum.
    pub(super) fn read(&self, link: Link, key_bytes: Option<usize>) -> Option<Node> {
        let order = link.page >> 59;
        let mask = (1 << INDEX_BITS) - 1;
        let first = 1 + (link.page & (mask << INDEX_BITS)) + ((link.page & (mask >> order)) << order);
        let len = Some((PAGE as u64) << order).filter(|len| *len <= self.len)?;
        let mut bytes = vec![0; len as usize];
        for (number, part) in (first..).zip(bytes.chunks_mut(PAGE)) {
            let offset = if self.has_checksums { page_offset(number) } else { number * PAGE as u64 };
            files::read_exact_at(&self.file, part, offset).ok()?;
        }
        let page = Bytes::from(bytes);
        let (node, used) = Node::decode(&page, key_bytes)?;
        (xxh3_128(&page[..used]) == link.checksum).then_some(node)
    }

    /// Visits a table's leaves in key order, each with the range that it covers.
    pub(super) fn walk(&self, tree: Tree, visit: &mut dyn FnMut(ScanRange, Visited)) {
        let mut waiting = Vec::from_iter(tree.root.map(|root| (root, ScanRange::all(), 0)));
        while let Some((link, range, depth)) = waiting.pop() {
            match self.read(link, tree.key_bytes).filter(|_| depth < DEPTH_MAX) {
                None => visit(range, None),
                Some(Node::Leaf(rows)) => visit(range, Some((link, rows))),
                Some(Node::Branch(children, separators)) => {
                    for (at, child) in children.into_iter().enumerate().rev() {
                        let from = at.checked_sub(1).map(|before| Bound::Excluded(separators[before].clone()));
                        let to = separators.get(at).cloned().map(Bound::Included);
                        let from = from.unwrap_or(range.from.clone());
                        let to = to.unwrap_or(range.to.clone());
                        waiting.push((child, ScanRange { from, to, reverse: false }, depth + 1));
                    }
                }
            }
        }
    }

    /// Looks up a key in a small table. The outer `None` means that damage hides the answer.
    pub(super) fn find(&self, tree: Tree, key: &[u8]) -> Option<Option<Bytes>> {
        let mut found = None;
        let mut is_complete = true;
        self.walk(tree, &mut |_, leaf| match leaf {
            Some((_, rows)) => found = found.take().or(rows.into_iter().find(|(other, _)| other == key)),
            None => is_complete = false,
        });
        (found.is_some() || is_complete).then(|| found.map(|(_, value)| value))
    }
}
