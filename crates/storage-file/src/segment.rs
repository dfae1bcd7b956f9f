//! A log segment file, with a count of its live bytes.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{disk::DiskFile, format::segment::SegmentHeader};

pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    pub(crate) file: Arc<dyn DiskFile>,
    /// Number of bytes in it that belong to retained entries.
    live: AtomicU64,
}

impl Segment {
    pub(crate) fn new(header: SegmentHeader, file: Arc<dyn DiskFile>) -> Segment {
        Segment { header, file, live: AtomicU64::new(0) }
    }

    pub(crate) fn live(&self) -> u64 {
        self.live.load(Ordering::Relaxed)
    }

    pub(crate) fn name(number: u64) -> String {
        format!("{number:016x}.segment")
    }

    /// Parses the segment number from a file name. Returns `None` if the file is not a segment.
    pub(crate) fn number(name: &str) -> Option<u64> {
        let number = u64::from_str_radix(name.strip_suffix(".segment")?, 16).ok()?;
        (Segment::name(number) == name).then_some(number)
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment").field("header", &self.header).field("live", &self.live()).finish_non_exhaustive()
    }
}

/// Segment bytes that belong to retained entries. They count as live until this is dropped.
#[derive(Debug)]
pub(crate) struct LiveBytes {
    segment: Arc<Segment>,
    bytes: u64,
}

impl LiveBytes {
    pub(crate) fn new(segment: Arc<Segment>, bytes: u64) -> LiveBytes {
        segment.live.fetch_add(bytes, Ordering::Relaxed);
        LiveBytes { segment, bytes }
    }

    pub(crate) fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// Splits off the last `bytes` bytes.
    pub(crate) fn split(&mut self, bytes: u64) -> LiveBytes {
        debug_assert!(bytes <= self.bytes);
        self.bytes -= bytes;
        LiveBytes { segment: self.segment.clone(), bytes }
    }
}

impl Drop for LiveBytes {
    fn drop(&mut self) {
        self.segment.live.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
