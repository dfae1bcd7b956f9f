//! A file layer beneath redb that checksums every page.
//!
//! ```text
//! header page | checksum page | 1,024 data pages | checksum page | 1,024 data pages | ...
//! ```
//!
//! The checksums are in the same file as the data, so they cannot be lost, copied or renamed separately, and need no
//! sync of their own.
//!
//! A power cut cannot cause a mismatch that anyone sees:
//! - redb never overwrites a page that a durable commit refers to, so rewriting a checksum page preserves the entries
//!   of all such pages, however it is torn.
//! - Commits have two phases. New pages and their checksums are synced before the header refers to them.
//! - The header is overwritten in place, but it shares one sector with its checksum.
//!
//! Free pages may not match their checksums, but redb overwrites them before it reads them.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    io,
    ops::Range,
    sync::Arc,
};

use bytes::Buf;
use parking_lot::Mutex;

use super::device::{DataFile, read_or_damage};

pub(crate) const PAGE: usize = 4096;
const PAGE_BYTES: u64 = PAGE as u64;
/// Number of data pages after each checksum page. Together they form an extent.
const EXTENT_PAGES: u64 = PAGE_BYTES / 4;
/// Size of redb's header. The rest of its first page is unused.
pub(crate) const HEADER_BYTES: usize = 320;
/// Position of the region sizes and counts in redb's header.
const LAYOUT_AT: usize = 16;
const SECTOR: usize = 512;
/// Position of redb's header in the first sector.
pub(crate) const HEADER: Range<usize> = 128..128 + HEADER_BYTES;
/// Identifies the layout. A plain redb file has zeros here.
const MARK: &[u8; 24] = b"coracle page checksums 1";
const MARK_AT: usize = 40;

/// Presents a file's data pages as a plain redb file, and verifies every page on read.
pub(crate) struct Checksummed {
    file: Arc<dyn DataFile>,
    sums: Mutex<Sums>,
}

#[derive(Default)]
struct Sums {
    /// Cached checksum pages, by extent: 1 MiB per GiB of data.
    pages: HashMap<u64, Box<[u8; PAGE]>>,
    /// Extents whose checksum page has changed since it was written.
    dirty: BTreeSet<u64>,
}

/// Consecutive data pages in one extent.
struct Run {
    /// First page, in redb's numbering.
    page: u64,
    extent: u64,
    /// The first page's position within the extent.
    slot: usize,
    /// Byte range in the caller's buffer.
    bytes: Range<usize>,
}

impl Run {
    fn offset(&self) -> u64 {
        extent_offset(self.extent) + (1 + self.slot as u64) * PAGE_BYTES
    }
}

impl Checksummed {
    pub(crate) fn new(file: Arc<dyn DataFile>) -> Checksummed {
        Checksummed { file, sums: Mutex::default() }
    }

    /// Returns whether a file has this layout.
    pub(crate) fn is_layout_of(file: &dyn DataFile) -> io::Result<bool> {
        let mut mark = [0; MARK.len()];
        if file.len()? >= SECTOR as u64 {
            read_or_damage(file, &mut mark, MARK_AT as u64)?;
        }
        Ok(mark == *MARK)
    }

    /// Extends a file that is shorter than redb's header says, since redb would panic. Returns whether it was.
    ///
    /// No crash leaves such a file: redb grows it before the header changes, and shrinks it afterwards. The new pages
    /// fail their checksums, so nothing is lost only if they were free.
    pub(crate) fn restore_len(&self) -> io::Result<bool> {
        let mut header = [0; LAYOUT_AT + 16];
        self.read_header(&mut header)?;
        let pages = pages_in_layout(&header);
        let is_short = self.len()? / PAGE_BYTES < pages;
        if is_short {
            self.set_len(pages.saturating_mul(PAGE_BYTES))?;
        }
        Ok(is_short)
    }

    /// Calls `access` with the extent's checksums, starting at the run's first page.
    fn with_sums<T>(&self, run: &Run, is_changed: bool, access: impl FnOnce(&mut [u8]) -> T) -> io::Result<T> {
        let Sums { pages, dirty } = &mut *self.sums.lock();
        let sums = match pages.entry(run.extent) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let mut sums = Box::new([0; PAGE]);
                read_or_damage(&*self.file, &mut sums[..], extent_offset(run.extent))?;
                unknown.insert(sums)
            }
        };
        if is_changed {
            dirty.insert(run.extent);
        }
        Ok(access(&mut sums[run.slot * 4..]))
    }

    fn read_header(&self, buffer: &mut [u8]) -> io::Result<()> {
        let mut sector = [0; SECTOR];
        self.file.read_at(&mut sector, 0)?;
        if sector != header_sector(&sector[HEADER]) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "header checksum mismatch"));
        }
        buffer.copy_from_slice(&sector[HEADER][..buffer.len()]);
        Ok(())
    }
}

impl DataFile for Checksummed {
    fn len(&self) -> io::Result<u64> {
        let len = self.file.len()?;
        Ok(len - (len / PAGE_BYTES).saturating_sub(1).div_ceil(EXTENT_PAGES + 1) * PAGE_BYTES)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let extents = len.div_ceil(PAGE_BYTES).saturating_sub(1).div_ceil(EXTENT_PAGES);
        self.file.set_len(len + extents * PAGE_BYTES)?;
        let mut sums = self.sums.lock();
        sums.pages.retain(|extent, _| *extent < extents);
        sums.dirty.retain(|extent| *extent < extents);
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if offset == 0 && buffer.len() <= HEADER_BYTES {
            return self.read_header(buffer);
        }
        for run in runs(offset, buffer.len())? {
            let pages = &mut buffer[run.bytes.clone()];
            self.file.read_at(pages, run.offset())?;
            let found = checksums(run.page, pages);
            let differs = |sums: &mut [u8]| found.iter().zip(sums.chunks(4)).position(|(found, sum)| found != sum);
            if let Some(page) = self.with_sums(&run, false, differs)? {
                let what = format!("checksum mismatch in the page at offset {}", run.offset() + (page * PAGE) as u64);
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
        }
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if offset == 0 && bytes.len() == HEADER_BYTES {
            return self.file.write_at(&header_sector(bytes), 0);
        }
        for run in runs(offset, bytes.len())? {
            let pages = &bytes[run.bytes.clone()];
            self.file.write_at(pages, run.offset())?;
            let new = checksums(run.page, pages);
            self.with_sums(&run, true, |sums| sums[..new.len() * 4].copy_from_slice(new.as_flattened()))?;
        }
        Ok(())
    }

    fn write_pending(&self) -> io::Result<()> {
        loop {
            // Write a copy, so that reads do not wait for the lock meanwhile.
            let (extent, page) = {
                let mut sums = self.sums.lock();
                let Some(extent) = sums.dirty.pop_first() else { return Ok(()) };
                (extent, *sums.pages[&extent])
            };
            if let Err(error) = self.file.write_at(&page, extent_offset(extent)) {
                self.sums.lock().dirty.insert(extent);
                return Err(error);
            }
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Returns the number of pages that redb's header describes.
fn pages_in_layout(header: &[u8; LAYOUT_AT + 16]) -> u64 {
    let mut fields = &header[LAYOUT_AT..];
    let [head_pages, region_pages, full_regions, last_pages] = [(); 4].map(|()| u64::from(fields.get_u32_le()));
    let last_region = if last_pages > 0 { head_pages + last_pages } else { 0 };
    full_regions.saturating_mul(head_pages + region_pages).saturating_add(1 + last_region)
}

/// Refuses a plain redb file that is shorter than its header says, since redb may panic. Unlike in
/// [`Checksummed::restore_len`], nothing would stop redb from reading the added zeros.
pub(crate) fn check_plain_len(file: &dyn DataFile) -> io::Result<()> {
    let mut header = [0; LAYOUT_AT + 16];
    let len = file.len()?;
    if len < header.len() as u64 {
        return Ok(());
    }
    read_or_damage(file, &mut header, 0)?;
    let expected = pages_in_layout(&header).saturating_mul(PAGE_BYTES);
    if header.starts_with(b"redb") && len < expected {
        let what = format!("the file is truncated: it is {len} bytes long, expected {expected}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(())
}

/// Returns the file offset of a data page, in redb's numbering.
pub(crate) fn page_offset(page: u64) -> u64 {
    extent_offset((page - 1) / EXTENT_PAGES) + (1 + (page - 1) % EXTENT_PAGES) * PAGE_BYTES
}

fn extent_offset(extent: u64) -> u64 {
    (1 + extent * (EXTENT_PAGES + 1)) * PAGE_BYTES
}

/// Splits a page-aligned access at extent boundaries.
fn runs(offset: u64, len: usize) -> io::Result<impl Iterator<Item = Run>> {
    if offset == 0 || !offset.is_multiple_of(PAGE_BYTES) || !len.is_multiple_of(PAGE) {
        return Err(io::Error::other(format!("unaligned access to {len} bytes at offset {offset}")));
    }
    let mut done = 0;
    Ok(std::iter::from_fn(move || {
        let page = (offset + done as u64) / PAGE_BYTES;
        let extent = (page - 1) / EXTENT_PAGES;
        let slot = ((page - 1) % EXTENT_PAGES) as usize;
        let bytes = done..len.min(done + (EXTENT_PAGES as usize - slot) * PAGE);
        done = bytes.end;
        (!bytes.is_empty()).then_some(Run { page, extent, slot, bytes })
    }))
}

/// Returns the checksums for consecutive pages. Each checksum is seeded with the page number, so a misplaced page fails
/// verification.
fn checksums(first: u64, pages: &[u8]) -> Vec<[u8; 4]> {
    let checksum = |(number, page): (u64, &[u8])| {
        let mut hasher = crc32fast::Hasher::new_with_initial(number as u32);
        hasher.update(page);
        hasher.finalize().to_le_bytes()
    };
    (first..).zip(pages.chunks(PAGE)).map(checksum).collect()
}

/// Builds the file's first sector.
///
/// It mimics redb's obsolete format 2. Older versions refuse to open that format, whereas they would discard an
/// unrecognized file as damaged.
fn header_sector(header: &[u8]) -> [u8; SECTOR] {
    let mut sector = [0; SECTOR];
    // Magic number, "recovery required", page size, header pages and data pages per region.
    sector[..24].copy_from_slice(b"redb\x1a\x0a\xa9\x0d\x0a\x02\0\0\0\x10\0\0\0\0\0\0\0\0\x10\0");
    sector[MARK_AT..][..MARK.len()].copy_from_slice(MARK);
    // Format version in the first commit slot.
    sector[64] = 2;
    sector[HEADER].copy_from_slice(header);
    let checksum = crc32fast::hash(&sector[..SECTOR - 4]);
    sector[SECTOR - 4..].copy_from_slice(&checksum.to_le_bytes());
    sector
}
