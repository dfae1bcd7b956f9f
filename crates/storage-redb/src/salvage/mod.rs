//! Reads what is intact in a damaged database, without changing it.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod pages;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    ops::{Bound, RangeBounds},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use coracle_core::{GroupId, Index};
use coracle_storage::{KvBatch, KvOp, KvRoles, KvStore, Page, Result, ScanRange, StorageError, files, internal::crc32};

use self::pages::{Link, Node, Pages, Tree};
use crate::{
    database::{FORMAT_WITH_VALUE_LOG, Part, journal},
    row::{self, Pointer, Stored},
    value_log,
};

/// One group's data as of one commit. A database holds its last two commits, and most of their pages are shared.
pub struct StoredCommit {
    files: Arc<Files>,
    group: GroupId,
    applied: Index,
    rows: Tree,
    /// The journal's intact chunks, in order.
    journal: Page,
    is_journal_complete: bool,
}

/// The intact part of a [`StoredCommit`].
pub struct IntactRows {
    /// The intact rows. They cannot be written.
    pub rows: Arc<dyn KvStore>,
    /// Ranges whose rows are unknown, unless `journal` changes them.
    pub lost_ranges: Vec<ScanRange>,
    /// Changes that are newer than `rows`.
    pub journal: KvBatch,
    /// Keys that exist, but whose values are damaged. Neither `rows` nor `journal` has a value for them.
    pub lost_values: Vec<LostValue>,
}

/// A damaged value in the value log.
pub struct LostValue {
    /// The value's key.
    pub key: Bytes,
    pointer: Pointer,
}

impl LostValue {
    /// Returns whether `value` has the lost value's length and checksum.
    pub fn matches(&self, value: &[u8]) -> bool {
        value.len() == self.pointer.len as usize && crc32(&self.key, value) == self.pointer.checksum
    }
}

struct Files {
    pages: Pages,
    place: String,
    /// The directories that may hold the value log.
    values: Vec<PathBuf>,
}

impl Files {
    /// Returns a key's value, or its pointer if the value is damaged.
    fn value(&self, key: &[u8], stored: Stored<'_>) -> std::result::Result<Bytes, Pointer> {
        let pointer = match stored {
            Stored::Inline(value) => return Ok(Bytes::copy_from_slice(value)),
            Stored::Pointer(pointer) => pointer,
        };
        let read = |directory: &PathBuf| {
            let file = File::open(directory.join(format!("{:08x}.segment", pointer.segment))).ok()?;
            let mut value = vec![0; u64::from(pointer.len).min(file.metadata().ok()?.len()) as usize];
            files::read_exact_at(&file, &mut value, pointer.offset).ok()?;
            (crc32(key, &value) == pointer.checksum).then(|| value.into())
        };
        self.values.iter().find_map(read).ok_or(pointer)
    }
}

impl StoredCommit {
    /// Returns the commits in the database at `path` whose applied index is readable, newest first.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, or if it has no such commit.
    pub fn list(path: &Path, group: GroupId) -> Result<Vec<StoredCommit>> {
        let (pages, commits) = Pages::open(path)?;
        // A crash can leave the value log renamed without its database, and a link's value log is next to its target.
        let names = [
            Some(path.to_owned()),
            Some(crate::engine::damaged_path(path)),
            fs::canonicalize(path).ok(),
            crate::file::rename::replacement_target(path),
        ];
        let values = names.iter().flatten().map(|name| value_log::directory(name)).collect();
        let files = Arc::new(Files { pages, place: path.display().to_string(), values });
        let commits =
            Vec::from_iter(commits.into_iter().filter_map(|tables| StoredCommit::open(&files, tables, group)));
        if commits.is_empty() {
            return Err(StorageError::damaged(&*files.place, "its header or its list of tables is unreadable"));
        }
        Ok(commits)
    }

    fn open(files: &Arc<Files>, tables: Tree, group: GroupId) -> Option<StoredCommit> {
        let pages = &files.pages;
        let table =
            |name: &str| pages.find(tables, name.as_bytes())?.map_or(Some(Tree::EMPTY), |it| Tree::of_table(&it));
        let format = table("coracle").and_then(|metadata| pages.find(metadata, b"format")).flatten();
        if format.is_some_and(|format| format.first().is_some_and(|low| u64::from(*low) > FORMAT_WITH_VALUE_LOG)) {
            return None;
        }
        let key = group.0.to_le_bytes();
        let applied = match pages.find(table("groups")?, &key)? {
            Some(row) => Index(u64::from_le_bytes(row::inline(&key, &row)?.try_into().ok()?)),
            None => Index::ZERO,
        };
        let mut journal = Page::new();
        let mut is_journal_complete = true;
        pages.walk(table(&Part::Journal.name(group))?, &mut |_, leaf| match leaf {
            Some((_, chunks)) => journal.extend(chunks),
            None => is_journal_complete = false,
        });
        is_journal_complete &= journal.iter().all(|(number, chunk)| journal::decode(number, chunk).is_some());
        let rows = table(&Part::Rows.name(group))?;
        Some(StoredCommit { files: files.clone(), group, applied, rows, journal, is_journal_complete })
    }

    /// Returns the index of the last entry that the commit includes.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns `false` if a journal chunk is lost. Any row may then be outdated, because the chunk's keys are unknown.
    pub fn is_journal_complete(&self) -> bool {
        self.is_journal_complete
    }

    /// Verifies all rows and values.
    pub fn read(&self) -> IntactRows {
        let mut leaves = Vec::new();
        let mut lost_ranges = Vec::new();
        let mut lost = BTreeMap::new();
        let mut skipped = BTreeSet::new();
        self.files.pages.walk(self.rows, &mut |range, leaf| {
            let Some((link, rows)) = leaf else { return lost_ranges.push(range) };
            // A slice would keep the whole page in memory.
            leaves.extend(rows.last().map(|(last, _)| (Bytes::copy_from_slice(last), link)));
            for (key, row) in rows {
                let Err(pointer) =
                    row::decode(&key, &row).map_or(Err(None), |it| self.files.value(&key, it).map_err(Some))
                else {
                    continue;
                };
                let key = Bytes::copy_from_slice(&key);
                let only = || Bound::Included(key.clone());
                match pointer {
                    Some(pointer) => drop(lost.insert(key.clone(), pointer)),
                    None => lost_ranges.push(ScanRange { from: only(), to: only(), reverse: false }),
                }
                skipped.insert(key);
            }
        });
        let changes = self.journal.iter().filter_map(|(number, chunk)| journal::decode(number, chunk)).flatten();
        let mut journal = KvBatch::new();
        for (key, stored) in changes.collect::<BTreeMap<_, _>>() {
            let value = stored.map(|stored| self.files.value(key, stored));
            let key = Bytes::copy_from_slice(key);
            lost.remove(&key);
            lost.extend(value.clone().and_then(|value| value.err()).map(|pointer| (key.clone(), pointer)));
            journal.push(if let Some(Ok(value)) = value { KvOp::Put(key, value) } else { KvOp::Delete(key) });
        }
        let rows = Rows { files: self.files.clone(), group: self.group, applied: self.applied, leaves, skipped };
        let lost_values = lost.into_iter().map(|(key, pointer)| LostValue { key, pointer }).collect();
        IntactRows { rows: Arc::new(rows), lost_ranges, journal, lost_values }
    }
}

/// A table without its damaged rows.
struct Rows {
    files: Arc<Files>,
    group: GroupId,
    applied: Index,
    /// The intact leaves, each with its last key.
    leaves: Vec<(Bytes, Link)>,
    /// Damaged rows in intact leaves.
    skipped: BTreeSet<Bytes>,
}

impl Rows {
    /// Reports new damage, which the lists of lost rows do not include.
    fn spreading(&self) -> StorageError {
        let source = std::io::Error::other("data that was intact a moment ago is damaged; copy it to a working disk");
        StorageError::io(format!("read {}", self.files.place), source)
    }

    fn read_only<T>(&self) -> Result<T> {
        Err(StorageError::Invalid(format!("group {} in {} is read-only", self.group, self.files.place)))
    }
}

impl KvStore for Rows {
    fn applied(&self) -> Result<Option<Index>> {
        Ok(Some(self.applied))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let only = Bound::Included(Bytes::copy_from_slice(key));
        let mut page = self.scan(&ScanRange { from: only.clone(), to: only, reverse: false }, 1, 1)?;
        Ok(page.pop().map(|(_, value)| value))
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let leaf_of = |bound: &Bound<Bytes>, unbounded: usize| match bound {
            Bound::Included(key) | Bound::Excluded(key) => self.leaves.partition_point(|(last, _)| last < key),
            Bound::Unbounded => unbounded,
        };
        let end = self.leaves.len().min(leaf_of(&range.to, self.leaves.len()) + 1);
        let mut leaves = self.leaves.get(leaf_of(&range.from, 0)..end).unwrap_or_default().iter();
        let mut page = Page::new();
        let mut bytes = 0;
        let bounds = (range.from.as_ref(), range.to.as_ref());
        while let Some((_, link)) = if range.reverse { leaves.next_back() } else { leaves.next() } {
            let Some(Node::Leaf(mut rows)) = self.files.pages.read(*link, None) else { return Err(self.spreading()) };
            rows.retain(|(key, _)| RangeBounds::<Bytes>::contains(&bounds, key) && !self.skipped.contains(key));
            if range.reverse {
                rows.reverse();
            }
            for (key, row) in rows {
                let value = row::decode(&key, &row).and_then(|stored| self.files.value(&key, stored).ok());
                let value = value.ok_or_else(|| self.spreading())?;
                bytes += key.len() + value.len();
                page.push((key, value));
                if page.len() >= count_max || bytes >= bytes_max {
                    return Ok(page);
                }
            }
        }
        Ok(page)
    }

    fn flush(&self) -> Result<Index> {
        Ok(self.applied)
    }

    fn write(&self, _: KvBatch, _: Index) -> Result<()> {
        self.read_only()
    }

    fn replace_begin(&self) -> Result<()> {
        self.read_only()
    }

    fn replace_add(&self, _: Page) -> Result<()> {
        self.read_only()
    }

    fn replace_end(&self, _: Index) -> Result<()> {
        self.read_only()
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }
}
