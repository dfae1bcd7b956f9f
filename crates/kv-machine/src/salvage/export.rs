//! Writes a partial state as a backup.
//!
//! Totals, indexes and the garbage queue are computed from the saved keys. Sessions, pins and the history are omitted,
//! because they are of no use to a restored cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use coracle_core::{
    ClusterFormat::{self, V0_1_1, V0_1_2, V0_1_3},
    LogTime,
};
use coracle_kv::{
    KeyRange, User, UserId, UserRole,
    collection::{self, claim_row, split_claim, split_versioned},
};
use coracle_storage::{Page, Result};

use super::{
    HIDDEN, PartialState,
    ranges::{self, Spans, kind, only},
};
use crate::{
    batch::Batch,
    collections::garbage::{ENDED, Garbage},
    expiry::{self, Summary},
    format,
    head::{KeyExpiry, ValueHead},
    layout::{self, DATA, RowScan, VERSION, numbered_key},
    leases::{self, LEASE, LEASE_OWNER, Lease},
    outages::{self, Outages},
    owners::{self, OWNER},
    past::{deletions, history},
    size::{self, SIZE},
    snapshot::{self, Writer},
    tables::{Row, Table},
    users::{self, USER},
};

/// Buffered rows are written as a frame above this size.
const FRAME_BYTES: usize = 1 << 20;

/// The parts of a state that its backup lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Losses {
    /// Single keys and ranges, in order. A range may have held no keys.
    pub keys: Vec<KeyRange>,
    /// The damaged ones among `users`, `leases`, `quota` and `history`. They may have been unused.
    pub tables: Vec<&'static str>,
    /// Whether the backup has an admin without credentials, which keeps authentication enabled.
    pub has_placeholder_admin: bool,
    /// Whether an unfinished range delete may already have deleted keys that the backup contains.
    pub may_have_deleted_keys: bool,
}

impl Losses {
    /// The name of the admin without credentials.
    pub const PLACEHOLDER_ADMIN: &str = "salvage-placeholder";
}

struct Export<'a> {
    state: &'a PartialState,
    format: ClusterFormat,
    /// `None` if the log time is lost, so that no deadline has a meaning.
    time: Option<LogTime>,
    /// The stored outages. If they are lost, keys outlive their TTLs by as much.
    outages: Outages,
    /// The leases that have not expired, with the number of their saved keys.
    leases: BTreeMap<u64, Lease>,
    /// The key and version of each Redis collection with saved elements.
    collections: BTreeSet<(Vec<u8>, u64)>,
    /// The collections that a saved head, guard or claim owns.
    owned: BTreeSet<(Vec<u8>, u64)>,
    /// The versions of the saved heads. A collection keeps its version when it is renamed.
    head_versions: BTreeSet<u64>,
    expiring_keys: usize,
    data_bytes: u64,
    losses: Losses,
    writer: Writer,
    out: BytesMut,
    rows: Page,
    row_bytes: usize,
    write: &'a mut dyn FnMut(&[u8]) -> Result<()>,
}

impl PartialState {
    /// Passes a backup of the known rows to `write`, in chunks. `format` is the cluster's latest format as far as it is
    /// known without the rows.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if `write` fails.
    pub fn export(&self, format: u32, write: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<Losses> {
        let stored = self.known(&[format::ROW])?.map_or(Ok(1), |value| format::decode(&value).map(|it| it.1))?;
        let format_row = format::row(format.max(stored));
        let format =
            format_row.as_ref().map_or(Ok(ClusterFormat::V0_1_0), |(_, it)| format::decode(it).map(|it| it.0))?;
        let stored_time = self.known(&[expiry::TIME])?.map_or(Ok(LogTime::ZERO), |it| expiry::decode_time(&it))?;
        let outages = self.known(outages::ROW)?.map(|it| Outages::decode(&it)).transpose()?.unwrap_or_default();
        let (leases, losses, writer, out, rows) = Default::default();
        let mut export = Export {
            state: self,
            format,
            time: self.time.max((!self.lacks(&[expiry::TIME])).then_some(stored_time)),
            outages,
            leases,
            collections: BTreeSet::new(),
            owned: BTreeSet::new(),
            head_versions: BTreeSet::new(),
            expiring_keys: 0,
            data_bytes: 0,
            losses,
            writer,
            out,
            rows,
            row_bytes: 0,
            write,
        };
        let version = if format < V0_1_1 { snapshot::FIRST_VERSION } else { snapshot::VERSION };
        export.writer.write_header(version, self.applied.0, &mut export.out);
        export.load_leases()?;
        export.add_keys()?;
        if let Some(row) = format_row {
            export.add(row)?;
            export.add(deletions::first_row(self.applied.0))?;
            export.add_users()?;
            export.add_expiry()?;
        }
        if format >= V0_1_2 {
            export.add_settings()?;
            export.add_garbage()?;
        }
        export.writer.write_rows(&export.rows, &mut export.out);
        export.writer.write_end(&mut export.out);
        (export.write)(&export.out).map(|()| export.losses)
    }

    /// Returns a row's value, unless it is absent or unknown.
    fn known(&self, row: &[u8]) -> Result<Option<Bytes>> {
        if self.lacks(row) { Ok(None) } else { self.kv.get(row) }
    }

    fn known_rows(&self, kind: u8) -> impl Iterator<Item = Result<Row>> {
        let is_known = |row: &Bytes| !self.lacks(row) || self.rewritten.contains(row);
        RowScan::new(&*self.kv, layout::all(kind))
            .filter(move |row| row.as_ref().map_or(true, |(row, _)| is_known(row)))
    }

    /// Returns the revision below which a value may be hidden by a range that is no longer known.
    fn doubtful_below(&self, format: ClusterFormat) -> Result<u64> {
        if format < V0_1_3 || !self.lacks(HIDDEN) {
            return Ok(0);
        }
        // Hiding a range restarts the record of deletions.
        let row = [deletions::DELETION];
        self.known(&row)?.map_or(Ok(u64::MAX), |value| deletions::revision_in(&row, &value))
    }
}

impl Export<'_> {
    fn add(&mut self, row: Row) -> Result<()> {
        self.row_bytes += 8 + row.0.len() + row.1.len();
        self.rows.push(row);
        if self.row_bytes < FRAME_BYTES {
            return Ok(());
        }
        self.row_bytes = 0;
        self.writer.write_rows(&std::mem::take(&mut self.rows), &mut self.out);
        (self.write)(&self.out.split())
    }

    /// Returns whether some rows of a kind are unknown, and reports that under `name`.
    fn check_table(&mut self, row_kind: u8, name: &'static str) -> bool {
        let is_damaged = self.state.unknown.overlaps(&kind(row_kind));
        self.losses.tables.extend(is_damaged.then_some(name));
        is_damaged
    }

    fn load_leases(&mut self) -> Result<()> {
        for row in self.state.known_rows(LEASE) {
            let (row, value) = row?;
            let (id, lease) = leases::parse(&row, &value)?;
            if self.time.is_some_and(|time| lease.deadline > time) {
                self.leases.insert(id, Lease::new(lease.ttl, lease.deadline));
            }
        }
        Ok(())
    }

    fn add_keys(&mut self) -> Result<()> {
        let state = self.state;
        let hidden = state.hidden()?;
        let doubtful_below = state.doubtful_below(self.format)?;
        let mut lost: Spans = state.unknown.clone();
        state.rewritten.iter().for_each(|row| lost.remove(&only(row)));
        for row in state.known_rows(DATA) {
            let (row, value) = row?;
            let (head, _) = ValueHead::decode(&row, &value)?;
            if hidden.deleted_at(layout::user_key(&row), head).is_some() {
                continue;
            }
            let is_live = match head.expiry {
                KeyExpiry::Never => Some(true),
                KeyExpiry::At(deadline) => self.time.map(|time| deadline > self.outages.key_time(time)),
                KeyExpiry::Lease(id) if self.time.is_none() || state.lacks(&leases::row_key(id)) => None,
                KeyExpiry::Lease(id) => Some(self.leases.get_mut(&id).map(|lease| lease.keys += 1).is_some()),
            };
            match is_live {
                None => lost.insert(only(&row)),
                Some(false) => {}
                Some(true) => {
                    self.expiring_keys += usize::from(head.expiry != KeyExpiry::Never);
                    self.data_bytes += size::growth(&row, None, Some(head)) as u64;
                    self.losses.may_have_deleted_keys |= head.modified.0 < doubtful_below;
                    self.track_collection(layout::user_key(&row), head);
                    self.add((row, value))?;
                }
            }
        }
        self.losses.keys = lost.iter().filter_map(|span| ranges::keys(&span)).collect();
        Ok(())
    }

    fn add_users(&mut self) -> Result<()> {
        let state = self.state;
        let mut has_admin = false;
        for row in state.known_rows(USER) {
            let (row, value) = row?;
            has_admin |= users::parse_user(&row, &value)?.1.is_admin();
            self.add((row, value))?;
        }
        // A store without users admits everyone.
        if self.check_table(USER, "users") && !has_admin {
            self.losses.has_placeholder_admin = true;
            // A user's ID is the index of the command that created it, and the first entry is never a command.
            let id = UserId(1);
            let roles = vec![UserRole::Admin];
            let admin = User { id, roles, password: None, token: None, has_certificate: false };
            let row = [&[USER], Losses::PLACEHOLDER_ADMIN.as_bytes()].concat();
            self.add((row.into(), users::encode_user(&admin)))?;
        }
        Ok(())
    }

    fn add_expiry(&mut self) -> Result<()> {
        let state = self.state;
        let has_counts = self.format >= V0_1_2;
        if !self.check_table(LEASE, "leases") && self.time.is_none() {
            self.losses.tables.push("leases");
        }
        let summary = Summary::of_keys(self.expiring_keys).filter(|_| has_counts).map(Summary::row);
        let time = self.time.map(expiry::time_row);
        time.into_iter().chain(self.outages.row()).chain(summary).try_for_each(|row| self.add(row))?;
        for (id, lease) in std::mem::take(&mut self.leases) {
            self.add((leases::row_key(id), lease.encode(has_counts)))?;
            let [chosen, plain] = [LEASE_OWNER, OWNER].map(|kind| numbered_key(kind, id, &[]));
            let owner = match state.known(&chosen)? {
                Some(owner) => Some((chosen, owner)),
                // Any writer may use a lease without an owner, but only admins may use the application's.
                None if has_counts && (state.lacks(&chosen) || state.lacks(&plain)) => {
                    Some((chosen, owners::row(id, UserId::PROGRAM).1))
                }
                None => state.known(&plain)?.map(|owner| (plain, owner)),
            };
            owner.map_or(Ok(()), |row| self.add(row))?;
        }
        Ok(())
    }

    /// Adds the quota and the history's retention. The restored cluster counts its keys again.
    fn add_settings(&mut self) -> Result<()> {
        let state = self.state;
        self.check_table(SIZE, "quota");
        let stored = state.known(&[SIZE])?;
        let quota = stored.as_ref().and_then(|row| row.get(9..17)).unwrap_or(&[0xff; 8]);
        self.add((vec![SIZE].into(), numbered_key(VERSION, self.data_bytes, quota)))?;
        self.check_table(history::EXTENT, "history");
        if let Some(extent) = state.known(&[history::EXTENT])? {
            self.add((vec![history::EXTENT].into(), extent))?;
        }
        Ok(())
    }

    fn track_collection(&mut self, key: &[u8], head: ValueHead) {
        if let Some((owner, version)) = split_versioned(key) {
            self.collections.insert((owner.to_vec(), version));
        } else if let Some(version) = head.collection {
            let owner = collection::owner(key).or_else(|| split_claim(key).map(|(owner, _)| owner));
            self.owned.extend(owner.map(|owner| (owner.to_vec(), version)));
            self.head_versions.extend(collection::is_client_key(key).then_some(version));
        }
    }

    /// Queues all elements without an owner. The stored queue would not do: it lacks the collections whose heads were
    /// left out as hidden, expired or lost.
    fn add_garbage(&mut self) -> Result<()> {
        let mut garbage = Garbage::default();
        for (key, version) in &self.collections - &self.owned {
            // A renamed collection may still use the elements of a lost claim.
            if self.format >= V0_1_3
                && self.head_versions.contains(&version)
                && self.state.lacks(&[&[DATA], &claim_row(&key, version)[..]].concat())
            {
                continue;
            }
            let row = numbered_key(ENDED, garbage.end(), &[]);
            let mut batch = Batch::new(true);
            garbage.add(&key, version, &mut batch);
            batch.row(&row).cloned().flatten().map_or(Ok(()), |value| self.add((row, value)))?;
        }
        garbage.rows(self.format).try_for_each(|row| self.add(row))
    }
}
