//! Leases, which own keys and expire unless they are renewed.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | lease | `l`, ID | version byte, TTL in ms, deadline, and from format 9 on the key count unless it is 0 |
//! | owner, for a lease whose ID is not its revision, from format 9 on | `m`, ID | version byte, user ID |
//! | leased key | `k`, ID, key | version byte |

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    iter,
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_core::LogTime;
use coracle_kv::{KeyRange, UserId};
use coracle_storage::{KvStore, Result, ScanRange};

use super::{
    batch::Batch,
    layout::{self, RowScan, VERSION, after_version, damaged, numbered_key, parse_numbered},
    owners::{self, Actor},
};

/// Row kind for leases.
pub(super) const LEASE: u8 = b'l';
/// Row kind for a lease's owner if the ID was chosen, since a session or pin may have the same ID.
pub(super) const LEASE_OWNER: u8 = b'm';
/// Row kind for the index of leased keys.
pub(super) const LEASED_KEY: u8 = b'k';
/// Maximum number of leases, excluding the admin reserve.
const LEASES_MAX: usize = 1_000_000;

/// The in-memory lease table, including unwritten changes.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    table: BTreeMap<u64, Lease>,
    /// All lease IDs, ordered by deadline.
    by_deadline: BTreeSet<(LogTime, u64)>,
    /// Lease count for each user that has any.
    counts: BTreeMap<UserId, usize>,
    /// Whether rows store the key count, so that startup need not count the keys.
    stores_keys: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// The TTL granted by each renewal.
    pub(super) ttl: Duration,
    pub(super) deadline: LogTime,
    pub(super) keys: usize,
    pub(super) owner: Option<UserId>,
    /// The owner row's kind.
    owner_kind: u8,
    /// Whether the owner may write every attached key, or `None` if unknown.
    ///
    /// This cache saves reading the keys for each renewal. It is not replicated, so it must be cleared whenever the
    /// answer can change.
    pub(super) is_writable: Option<bool>,
}

impl Leases {
    pub(super) fn load(kv: &dyn KvStore, stores_keys: bool) -> Result<Leases> {
        let mut leases = Leases { stores_keys, ..Leases::default() };
        for row in RowScan::new(kv, layout::all(LEASE)) {
            let (row, bytes) = row?;
            let (id, lease) = parse(&row, &bytes)?;
            if lease.keys > 0 && !stores_keys {
                return Err(damaged(&row, "a key count needs cluster format 9"));
            }
            leases.table.insert(id, lease);
            leases.by_deadline.insert((lease.deadline, id));
        }
        for row in RowScan::new(kv, layout::all(LEASE_OWNER)) {
            let (row, bytes) = row?;
            let (id, owner) = owners::parse(&row, &bytes)?;
            leases.table.get_mut(&id).ok_or_else(|| damaged(&row, "its lease is missing"))?.owner_kind = LEASE_OWNER;
            leases.set_owner(id, owner);
        }
        Ok(leases)
    }

    /// Stores key counts in the rows from now on.
    pub(super) fn store_keys(&mut self, batch: &mut Batch) {
        self.stores_keys = true;
        for (id, lease) in self.table.iter().filter(|(_, lease)| lease.keys > 0) {
            batch.set_table(|| (row_key(*id), Some(lease.encode(true))));
        }
    }

    /// Adds a lease. Returns the client-facing error if a limit is reached.
    pub(super) fn add(
        &mut self,
        (id, is_chosen): (u64, bool),
        ttl: Duration,
        deadline: LogTime,
        actor: Actor,
        batch: &mut Batch,
    ) -> coracle_kv::Result<()> {
        let held = |user| self.counts.get(&user).copied().unwrap_or(0);
        actor.check_quota("leases_max", LEASES_MAX, self.table.len(), held)?;
        let owner_kind = if is_chosen { LEASE_OWNER } else { owners::OWNER };
        let lease = Lease { owner: actor.owner(), owner_kind, is_writable: Some(true), ..Lease::new(ttl, deadline) };
        self.table.insert(id, lease);
        self.by_deadline.insert((deadline, id));
        if let Some(owner) = lease.owner {
            *self.counts.entry(owner).or_default() += 1;
        }
        batch.set_table(|| (row_key(id), Some(lease.encode(self.stores_keys))));
        if let Some((row, value)) = lease.owner_row(id) {
            batch.set_table(|| (row, Some(value)));
        }
        Ok(())
    }

    /// Assigns an owner to an unowned lease. The owner row must already exist. Returns `false` if there is no such
    /// lease.
    pub(super) fn set_owner(&mut self, id: u64, owner: UserId) -> bool {
        let Some(lease) = self.table.get_mut(&id) else { return false };
        (lease.owner, lease.is_writable) = (Some(owner), None);
        *self.counts.entry(owner).or_default() += 1;
        true
    }

    /// Sets or clears [`Lease::is_writable`].
    pub(super) fn set_writable(&mut self, id: u64, is_writable: Option<bool>) {
        if let Some(lease) = self.table.get_mut(&id) {
            lease.is_writable = is_writable;
        }
    }

    /// Clears [`Lease::is_writable`] on all leases owned by a user whose roles may have changed.
    pub(super) fn forget_writable(&mut self, user: UserId) {
        if self.counts.contains_key(&user) {
            let owned = self.table.values_mut().filter(|lease| lease.owner == Some(user));
            owned.for_each(|lease| lease.is_writable = None);
        }
    }

    /// Clears [`Lease::is_writable`] where it is `false`, because a hidden key may have been the reason.
    pub(super) fn forget_unwritable(&mut self) {
        if !self.counts.is_empty() {
            self.table.values_mut().for_each(|lease| lease.is_writable = lease.is_writable.filter(|is| *is));
        }
    }

    /// Returns a lease that has not expired at `now`.
    ///
    /// The table may still have expired leases, because an entry deletes a limited number of keys.
    pub(super) fn live(&self, id: u64, now: LogTime) -> Option<&Lease> {
        self.table.get(&id).filter(|lease| lease.deadline > now)
    }

    /// Returns the leases that are live at `now`, in ID order starting at `first`.
    pub(super) fn live_from(&self, first: u64, now: LogTime) -> impl Iterator<Item = (u64, &Lease)> {
        self.table.range(first..).map(|(id, lease)| (*id, lease)).filter(move |(_, lease)| lease.deadline > now)
    }

    /// Returns the IDs of the leases that have keys, including expired ones.
    pub(super) fn with_keys(&self) -> impl Iterator<Item = u64> {
        self.table.iter().filter(|(_, lease)| lease.keys > 0).map(|(id, _)| *id)
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns whether the table has a lease, which may have expired.
    pub(super) fn contains(&self, id: u64) -> bool {
        self.table.contains_key(&id)
    }

    pub(super) fn renew(&mut self, id: u64, deadline: LogTime, batch: &mut Batch) {
        let Some(lease) = self.table.get_mut(&id) else { return };
        if lease.deadline != deadline {
            self.by_deadline.remove(&(lease.deadline, id));
            self.by_deadline.insert((deadline, id));
            lease.deadline = deadline;
            batch.set_table(|| (row_key(id), Some(lease.encode(self.stores_keys))));
        }
    }

    pub(super) fn remove(&mut self, id: u64, batch: &mut Batch) {
        if let Some(lease) = self.table.remove(&id) {
            self.by_deadline.remove(&(lease.deadline, id));
            batch.set_table(|| (row_key(id), None));
            if let Some((row, _)) = lease.owner_row(id) {
                batch.set_table(|| (row, None));
            }
            if let Some(Entry::Occupied(mut count)) = lease.owner.map(|owner| self.counts.entry(owner)) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }

    /// Updates a lease's key count when a key is attached or detached.
    pub(super) fn count_key(&mut self, id: u64, is_added: bool, batch: &mut Batch) {
        if let Some(lease) = self.table.get_mut(&id) {
            lease.keys = if is_added { lease.keys + 1 } else { lease.keys.saturating_sub(1) };
            if !is_added && lease.is_writable == Some(false) {
                lease.is_writable = None;
            }
            if self.stores_keys {
                batch.set_table(|| (row_key(id), Some(lease.encode(true))));
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LogTime> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the ID and key count for each lease that has expired at `now`, in deadline order.
    pub(super) fn expired(&self, now: LogTime) -> impl Iterator<Item = (u64, usize)> {
        let due = self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= now);
        due.map(|(_, id)| (*id, self.table.get(id).map_or(0, |lease| lease.keys)))
    }

    /// Returns the lease and owner rows. They are built lazily, because there may be a million.
    pub(super) fn rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> + Send + use<> {
        let leases: Vec<(u64, Lease)> = self.table.iter().map(|(id, lease)| (*id, *lease)).collect();
        let stores_keys = self.stores_keys;
        leases.into_iter().flat_map(move |(id, lease)| {
            iter::once((row_key(id), lease.encode(stores_keys))).chain(lease.owner_row(id))
        })
    }
}

impl Lease {
    /// Returns a lease without keys or an owner.
    pub(super) fn new(ttl: Duration, deadline: LogTime) -> Lease {
        Lease { ttl, deadline, keys: 0, owner: None, owner_kind: owners::OWNER, is_writable: None }
    }

    fn owner_row(&self, id: u64) -> Option<(Bytes, Bytes)> {
        self.owner.map(|owner| (numbered_key(self.owner_kind, id, &[]), owners::row(id, owner).1))
    }

    pub(super) fn encode(&self, with_keys: bool) -> Bytes {
        let mut out = BytesMut::with_capacity(21);
        out.put_u8(VERSION);
        out.put_u64(self.ttl.as_millis() as u64);
        out.put_u64(self.deadline.as_millis());
        if with_keys && self.keys > 0 {
            out.put_u32(self.keys as u32);
        }
        out.freeze()
    }
}

pub(super) fn row_key(id: u64) -> Bytes {
    numbered_key(LEASE, id, &[])
}

/// Decodes a lease row into its ID and the lease, without its owner.
pub(super) fn parse(row: &[u8], bytes: &[u8]) -> Result<(u64, Lease)> {
    let (id, rest) = parse_numbered(row)?;
    let mut bytes = after_version(row, bytes, 16)?;
    let ttl = Duration::from_millis(bytes.get_u64());
    let deadline = LogTime::from_millis(bytes.get_u64());
    let keys = bytes.try_into().map_or(0, u32::from_be_bytes) as usize;
    if !rest.is_empty() || (keys == 0 && !bytes.is_empty()) {
        return Err(damaged(row, "trailing bytes after the lease"));
    }
    Ok((id, Lease { keys, ..Lease::new(ttl, deadline) }))
}

/// Returns the index row key for a leased key.
pub(super) fn leased_key(id: u64, key: &[u8]) -> Bytes {
    numbered_key(LEASED_KEY, id, key)
}

/// Returns the keys attached to a lease.
pub(super) fn keys(kv: &dyn KvStore, id: u64) -> impl Iterator<Item = Result<Bytes>> + use<'_> {
    keys_from(kv, id, &[])
}

/// Returns the keys attached to a lease, starting at `first`.
pub(super) fn keys_from<'a>(
    kv: &'a dyn KvStore,
    id: u64,
    first: &[u8],
) -> impl Iterator<Item = Result<Bytes>> + use<'a> {
    let to = KeyRange::prefix(leased_key(id, &[])).to;
    let rows = ScanRange { from: std::ops::Bound::Included(leased_key(id, first)), to, reverse: false };
    RowScan::new(kv, rows).map(|row| Ok(Bytes::copy_from_slice(parse_numbered(&row?.0)?.1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_their_encoding() {
        let lease = Lease::new(Duration::from_secs(1), LogTime::from_millis(2));
        let bytes = b"\x02\0\0\0\0\0\0\x03\xe8\0\0\0\0\0\0\0\x02";
        assert_eq!((&row_key(1)[..], &lease.encode(true)[..]), (&b"l\0\0\0\0\0\0\0\x01"[..], &bytes[..]));
        assert_eq!(parse(b"l\0\0\0\0\0\0\0\x01", bytes).unwrap(), (1, lease));
        let owning = Lease { keys: 3, ..lease };
        assert_eq!((&owning.encode(false)[..], &owning.encode(true)[17..]), (&bytes[..], &b"\0\0\0\x03"[..]));
        assert_eq!(parse(&row_key(1), &owning.encode(true)).unwrap(), (1, owning));
        assert_eq!(leased_key(1, b"a")[..], *b"k\0\0\0\0\0\0\0\x01a");
        assert!(parse(b"l\0", bytes).is_err() && parse(b"l\0\0\0\0\0\0\0\x01", &bytes[..16]).is_err());
    }

    #[test]
    fn leases_count_against_their_owner_until_they_end() {
        let mut leases = Leases::default();
        let mut batch = Batch::new(false);
        let bob = Actor::Limited(UserId(1));
        let eve = Actor::Writer(UserId(2));
        let mut add =
            |leases: &mut Leases, id, actor| leases.add((id, false), Duration::ZERO, LogTime::ZERO, actor, &mut batch);
        add(&mut leases, 1, bob).unwrap();
        assert_eq!(leases.counts, [(UserId(1), 1)].into());
        // The quota depends on the count alone, so half a million real leases would only make the test slow.
        leases.counts.insert(UserId(1), LEASES_MAX - 1);
        let refused = add(&mut leases, 2, bob);
        assert!(matches!(&refused, Err(coracle_kv::Error::LimitExceeded { limit, .. }) if limit == "user_leases_max"));
        add(&mut leases, 3, eve).unwrap();
        leases.remove(3, &mut Batch::new(false));
        assert_eq!(leases.counts, [(UserId(1), LEASES_MAX - 1)].into());
    }

    #[test]
    fn leases_expire_in_the_order_of_their_deadlines() {
        let mut leases = Leases::default();
        let mut batch = Batch::new(true);
        let at = LogTime::from_millis;
        for (id, deadline) in [(1, 30), (2, 10), (3, 20)] {
            leases.add((id, false), Duration::from_millis(5), at(deadline), Actor::Anyone, &mut batch).unwrap();
        }
        leases.count_key(3, true, &mut batch);
        leases.renew(2, at(40), &mut batch);
        assert_eq!(leases.next_deadline(), Some(at(20)));
        assert_eq!(leases.expired(at(30)).collect::<Vec<_>>(), [(3, 1), (1, 0)]);
        assert!(leases.live(1, at(29)).is_some() && leases.live(1, at(30)).is_none());
        leases.remove(3, &mut batch);
        assert_eq!(leases.next_deadline(), Some(at(30)));
    }
}
