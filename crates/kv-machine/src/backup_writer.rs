//! Builds a backup from keys imported from another system.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use coracle_core::{ClusterFormat::V0_1_2, LogTime};
use coracle_kv::{LeaseId, Revision, Value, history::Record};
use coracle_storage::Page;

use super::{
    expiry::Summary,
    format,
    head::{KeyExpiry, ValueHead},
    layout,
    leases::{self, Lease},
    past::{deletions, history},
    snapshot::{self, Writer},
};

/// Buffered rows are flushed as a frame above this size.
const FRAME_BYTES: usize = 1 << 20;

/// Encodes keys and leases as a backup, in chunks. A cluster restored from it has history enabled.
pub struct BackupWriter {
    revision: u64,
    writer: Writer,
    out: BytesMut,
    rows: Page,
    bytes: usize,
    /// Number of keys by lease.
    leased: BTreeMap<u64, usize>,
}

impl std::fmt::Debug for BackupWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupWriter").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl BackupWriter {
    /// Starts a backup at a revision, which must be at least 1, and not below any key's revision.
    pub fn new(Revision(revision): Revision) -> BackupWriter {
        let mut writer = Writer::default();
        let mut out = BytesMut::new();
        writer.write_header(snapshot::VERSION, revision, &mut out);
        BackupWriter { revision, writer, out, rows: Page::new(), bytes: 0, leased: BTreeMap::new() }
    }

    /// Adds the next key, in ascending order. Returns the next backup chunk, which may be empty.
    pub fn add(&mut self, Record { key, value, lease }: &Record) -> Bytes {
        let Value { ref value, created, modified, version } = *value;
        let expiry = lease.map_or(KeyExpiry::Never, |id| KeyExpiry::Lease(id.0));
        if let Some(id) = lease {
            *self.leased.entry(id.0).or_default() += 1;
        }
        let head = ValueHead { created, version, ..ValueHead::after(None, modified, expiry, value) };
        self.push((layout::data_key(key), head.encode(value)));
        self.out.split().freeze()
    }

    fn push(&mut self, row: (Bytes, Bytes)) {
        self.bytes += row.0.len() + row.1.len();
        self.rows.push(row);
        if self.bytes >= FRAME_BYTES {
            self.writer.write_rows(&std::mem::take(&mut self.rows), &mut self.out);
            self.bytes = 0;
        }
    }

    /// Adds the leases with their TTLs, and returns the last chunk. A lease that a key references but `ttls` omits
    /// expires immediately.
    pub fn finish(mut self, ttls: &BTreeMap<LeaseId, Duration>) -> Bytes {
        let mut leased = std::mem::take(&mut self.leased);
        let revision = self.revision;
        let summary = Summary::of_keys(leased.values().sum());
        let tables = [format::row(V0_1_2.number()), Some(deletions::first_row(revision)), summary.map(Summary::row)];
        tables.into_iter().flatten().chain([history::first_row(revision)]).for_each(|row| self.push(row));
        for id in ttls.keys() {
            leased.entry(id.0).or_default();
        }
        for (id, keys) in leased {
            let ttl = ttls.get(&LeaseId(id)).copied().unwrap_or_default();
            let mut lease = Lease::new(ttl, LogTime::ZERO.after(ttl));
            lease.keys = keys;
            self.push((leases::row_key(id), lease.encode(true)));
        }
        self.writer.write_rows(&self.rows, &mut self.out);
        self.writer.write_end(&mut self.out);
        self.out.freeze()
    }
}
