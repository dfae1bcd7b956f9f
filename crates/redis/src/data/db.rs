//! A procedure's view of the store, which tracks its reads, writes and cost.

use std::{
    cell::Cell,
    collections::{BTreeMap, HashSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_level::{
    Error, Expiry, KeyRange,
    auth::User,
    internal::within,
    procedure::{CollectionHead, Effect, Expected, Margin, Patch, fingerprint},
    store::ScanPage,
};

use super::{Clock, ClockReading, Failure, Kind, Overlay, Result, Source};
use crate::{cpu, internal::probes, resp::Reply};

/// Maximum memory for the data that one command collects.
const KEPT_BYTES_MAX: usize = 256 << 20;
/// Maximum memory for a procedure's reads and writes. A sorted set with two million members fits.
const WRITTEN_BYTES_MAX: usize = 1 << 30;
/// Approximate memory overhead per row, excluding its key and value.
pub(super) const ROW_BYTES: usize = 64;
/// Size above which the undo log drops a value as soon as no rollback needs it.
const UNDO_VALUE_BYTES_MAX: usize = 256;
/// A key that never holds a value.
const REMOVAL: &[u8] = b"!redis!q3";
/// [Cost](cpu) of one lookup or seek.
const READ_COST: usize = 10 * cpu::ITEM;

/// A procedure's execution environment.
#[derive(Clone, Copy)]
pub(crate) struct Settings<'a> {
    pub(crate) source: &'a dyn Source,
    pub(crate) clock: &'a Clock,
    /// Whether the cluster format permits packed collections, gaps in lists and [claims](super::relocation).
    pub(crate) has_third_layout: bool,
    /// Whether the cluster format permits [`Effect::Edit`].
    pub(crate) has_edits: bool,
    /// Whether the store keeps history.
    pub(crate) has_history: bool,
    /// Whether an earlier attempt was too large for its entry, so that even small collections are staged as rows.
    pub(crate) is_oversized: bool,
    /// The node's value limit, which also applies to a packed collection as a whole.
    pub(crate) value_bytes_max: usize,
    /// Returns whether no user's roles distinguish two store keys.
    pub(crate) has_same_roles: &'a dyn Fn(&[u8], &[u8]) -> bool,
    /// The client's user, or `None` if access is unrestricted.
    pub(crate) user: Option<&'a User>,
    /// Maximum [cost](cpu), above which the procedure fails with a conflict and runs again on another thread.
    pub(crate) budget: usize,
    /// Reserves memory up to this total for the procedure. If that fails, so does the procedure.
    pub(crate) reserve: &'a dyn Fn(usize) -> coracle_level::Result<()>,
    /// Whether the writes commit as an ordinary transaction, which holds fewer than an executor's entry.
    pub(crate) is_portable: bool,
    /// Whether writes cannot be committed.
    pub(crate) is_read_only: bool,
    /// Whether to record keyspace events.
    pub(crate) has_events: bool,
    /// Returns how many elements under a key are promised to clients that have been blocked for longer.
    pub(crate) promised: &'a dyn Fn(&[u8]) -> u64,
    /// Whether keys can be scanned and counted. If not, the attempt ends with a conflict and [`Changes::has_scan`].
    pub(crate) may_scan: bool,
    /// Returns a log clock reading taken after the procedure was requested, if the procedure can commit a deadline.
    pub(crate) read_clock: &'a dyn Fn() -> coracle_level::Result<Option<ClockReading>>,
    /// Returns the number of bytes by which the data may probably still grow.
    pub(crate) room: &'a dyn Fn(Margin) -> u64,
    /// Returns the reply for a command that would empty database 0, if other APIs depend on its keys.
    pub(crate) flush_refusal: &'a dyn Fn() -> coracle_level::Result<Option<Reply>>,
}

impl<'a> Settings<'a> {
    /// Creates settings without a user, a budget, events or other restrictions.
    pub(crate) fn new(source: &'a dyn Source, clock: &'a Clock) -> Settings<'a> {
        Settings {
            source,
            clock,
            has_third_layout: false,
            has_edits: false,
            has_history: false,
            is_oversized: false,
            value_bytes_max: usize::MAX,
            has_same_roles: &|_, _| false,
            user: None,
            budget: usize::MAX,
            reserve: &|_| Ok(()),
            is_portable: false,
            is_read_only: false,
            has_events: false,
            promised: &|_| 0,
            may_scan: true,
            read_clock: &|| Ok(None),
            room: &|_| u64::MAX,
            flush_refusal: &|| Ok(None),
        }
    }
}

/// A message published by a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) channel: Bytes,
    pub(crate) payload: Bytes,
    pub(crate) is_sharded: bool,
}

/// A keyspace event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// The event's letter in `notify-keyspace-events`.
    pub(crate) class: u8,
    pub(crate) name: &'static str,
    pub(crate) database: u32,
    pub(crate) key: Bytes,
}

/// A procedure's read set and effects.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) expected: Vec<Expected>,
    /// The ranges read in first-layout collections, whose markers do not change with their elements.
    pub(crate) ranges: Vec<KeyRange>,
    /// Whether the procedure has tried to scan or count keys.
    pub(crate) has_scan: bool,
    /// The key ranges that it has scanned or counted.
    pub(crate) scanned: Vec<KeyRange>,
    /// The key ranges in which no key may have a lease when it commits.
    pub(crate) unleased: Vec<KeyRange>,
    /// The writes, in key order.
    pub(crate) writes: Vec<(Bytes, Effect)>,
    /// Shorter forms of some writes to strings and packed collections, in key order.
    pub(crate) patches: Vec<Patch>,
    /// Shorter forms of other writes to packed collections.
    pub(crate) edits: BTreeMap<Bytes, Effect>,
    /// Row prefixes for the collections that the procedure has created.
    pub(crate) created: Vec<Bytes>,
    pub(crate) messages: Vec<Message>,
    pub(crate) events: Vec<Event>,
    /// The margin above the quota that all of the procedure's writes may fill.
    pub(crate) margin: Margin,
}

/// A key as the procedure first read it.
pub(super) struct Seen {
    pub(super) value: Option<Bytes>,
    expiry: Option<Expiry>,
}

/// A point to which a procedure can roll back.
#[derive(Clone, Copy)]
pub(crate) struct Savepoint {
    undo: usize,
    created: usize,
    messages: usize,
    events: usize,
}

/// The data as one procedure sees it, including its own writes. Nothing reaches the store until the procedure ends.
pub(crate) struct Db<'a> {
    pub(super) settings: Settings<'a>,
    /// The selected database.
    pub(super) database: u32,
    /// Whether the current command is part of a transaction or script.
    pub(crate) is_nested: bool,
    /// Whether the current script may call commands that the quota would otherwise refuse.
    pub(crate) allows_oom: bool,
    /// The time at which the first script began. All of a transaction's scripts share one timeout.
    pub(crate) scripts_started: Option<Instant>,
    /// The heap size that is reserved for scripts, once they have outgrown their first.
    pub(crate) script_heap: Option<usize>,
    pub(super) seen: BTreeMap<Bytes, Seen>,
    pub(super) writes: Overlay,
    /// The undo log: the previous effect for each write, oldest first.
    undo: Vec<(Bytes, Option<Effect>)>,
    /// The number of commands that are running: a script, and the command that it has called.
    depth: usize,
    /// The keys for which the undo log holds a large value from an earlier command in the current script.
    restorable: HashSet<Bytes>,
    /// Total size of the elements that trims have found.
    pub(super) trimmed_bytes: usize,
    pub(super) changes: Changes,
    /// The current command's [time](Db::probable_time), once it has asked for it.
    pub(super) time: Cell<Option<Duration>>,
    spent: usize,
    kept_bytes: usize,
    written_bytes: usize,
    /// Memory for the encoded replies and the script heap.
    held_bytes: usize,
}

impl<'a> Db<'a> {
    pub(crate) fn new(settings: Settings<'a>, database: u32) -> Db<'a> {
        Db {
            settings,
            database,
            is_nested: false,
            allows_oom: false,
            scripts_started: None,
            script_heap: None,
            seen: BTreeMap::new(),
            writes: Overlay::default(),
            undo: Vec::new(),
            depth: 0,
            restorable: HashSet::new(),
            trimmed_bytes: 0,
            changes: Changes { margin: Margin::Full, ..Changes::default() },
            time: Cell::new(None),
            spent: 0,
            kept_bytes: 0,
            written_bytes: 0,
            held_bytes: 0,
        }
    }

    pub(crate) fn finish(self) -> Changes {
        let expected = |(key, seen): (Bytes, Seen)| Expected {
            key,
            value: seen.value.as_deref().map(fingerprint),
            expiry: seen.expiry,
        };
        let edits = self.edits();
        let patch = |(key, seen): (&Bytes, &Seen)| match self.writes.effect(key)? {
            Effect::Put(new, Expiry::Keep) if CollectionHead::parse(new).is_none() && !edits.contains_key(key) => {
                Patch::between(key, seen.value.as_ref()?, new)
            }
            _ => None,
        };
        let patches = self.seen.iter().filter_map(patch).collect();
        let expected = self.seen.into_iter().map(expected).collect();
        Changes { expected, patches, edits, writes: self.writes.into_writes(), ..self.changes }
    }

    pub(crate) fn settings(&self) -> &Settings<'a> {
        &self.settings
    }

    /// Returns the total [cost](cpu) so far.
    pub(crate) fn spent(&self) -> usize {
        self.spent
    }

    /// Charges for work whose [cost](cpu) the client controls. Reads and writes charge for themselves.
    pub(crate) fn spend(&mut self, cost: usize) -> Result<()> {
        self.spent = self.spent.saturating_add(cost);
        if self.spent > self.settings.budget { Err(Error::Conflict.into()) } else { Ok(()) }
    }

    /// Accounts for memory that the current command holds until it ends, such as its reply.
    pub(crate) fn keep(&mut self, bytes: usize) -> Result<()> {
        self.kept_bytes = self.kept_bytes.saturating_add(bytes);
        within("bytes read per command", KEPT_BYTES_MAX, self.kept_bytes)?;
        self.spend(bytes.saturating_mul(2))?;
        Ok(self.hold(0)?)
    }

    /// Reserves further memory until the procedure ends, and whatever it has kept or written so far.
    pub(crate) fn hold(&mut self, bytes: usize) -> coracle_level::Result<()> {
        self.held_bytes += bytes;
        (self.settings.reserve)(self.kept_bytes + self.written_bytes + self.held_bytes)
    }

    /// Starts a command, which can be undone by rolling back to the result.
    pub(crate) fn begin_command(&mut self) -> Savepoint {
        self.depth += 1;
        self.kept_bytes = 0;
        self.time.set(None);
        let Changes { created, messages, events, .. } = &self.changes;
        Savepoint { undo: self.undo.len(), created: created.len(), messages: messages.len(), events: events.len() }
    }

    /// Ends a command, and frees the values that only it could restore. Each change to a packed collection replaces the
    /// whole head, so a long script would otherwise hold thousands of copies.
    pub(crate) fn end_command(&mut self, savepoint: Savepoint) {
        self.depth -= 1;
        let unneeded = self.undo.extract_if(savepoint.undo.., |(key, previous)| {
            let Some(Effect::Put(value, _)) = previous else { return false };
            let is_unneeded =
                value.len() > UNDO_VALUE_BYTES_MAX && (self.depth == 0 || !self.restorable.insert(key.clone()));
            self.written_bytes -= if is_unneeded { value.len() } else { 0 };
            is_unneeded
        });
        unneeded.for_each(drop);
        if self.depth == 0 {
            self.restorable.clear();
        }
    }

    pub(crate) fn has_written_since(&self, savepoint: Savepoint) -> bool {
        self.undo.len() > savepoint.undo || self.changes.messages.len() > savepoint.messages
    }

    /// Lowers the procedure's margin. Its writes commit together, so the strictest command decides.
    pub(crate) fn limit_margin(&mut self, margin: Margin) {
        self.changes.margin = self.changes.margin.min(margin);
    }

    /// Discards the writes since a savepoint. The reads stay, because the reply depends on them.
    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        for (key, effect) in self.undo.drain(savepoint.undo..).rev() {
            self.writes.replace(key, effect);
        }
        self.changes.created.truncate(savepoint.created);
        self.changes.messages.truncate(savepoint.messages);
        self.changes.events.truncate(savepoint.events);
    }

    /// Checks that the user may read or write a store key.
    pub(crate) fn check_access(&self, key: &[u8], is_write: bool) -> Result<()> {
        Ok(self.settings.user.map_or(Ok(()), |user| user.check_key(key, is_write))?)
    }

    /// Records a keyspace event for a key in the selected database. `class` is its letter in `notify-keyspace-events`.
    pub(crate) fn notify(&mut self, class: u8, name: &'static str, key: &Bytes) {
        if self.settings.has_events {
            self.changes.events.push(Event { class, name, database: self.database, key: key.clone() });
        }
    }

    /// Records the event that subscribers would [derive](crate::pubsub) from a change to a collection's element rows,
    /// for a change that those rows do not show.
    pub(super) fn notify_change(&mut self, kind: Kind, key: &Bytes, is_written: bool) {
        if !self.settings.has_events {
            let class = kind.letter();
            let name = kind.change_event(is_written);
            self.changes.events.push(Event { class, name, database: self.database, key: key.clone() });
        }
    }

    /// Shows that the procedure removes elements without deleting rows, which the leader admits on a full disk (C30).
    pub(super) fn mark_removal(&mut self) -> Result<()> {
        if self.settings.has_third_layout {
            self.write_row(Bytes::from_static(REMOVAL), Effect::Release)
        } else {
            Ok(())
        }
    }

    /// Calls `run` without recording its keyspace events.
    pub(crate) fn without_events<T>(&mut self, run: impl FnOnce(&mut Db<'a>) -> T) -> T {
        let events = self.changes.events.len();
        let result = run(self);
        // Hints for derived events stay.
        self.changes.events.truncate(if self.settings.has_events { events } else { usize::MAX });
        result
    }

    /// Publishes a message when the procedure commits.
    pub(crate) fn publish(&mut self, message: Message) -> Result<()> {
        self.count_write(message.channel.len() + message.payload.len())?;
        self.changes.messages.push(message);
        Ok(())
    }

    /// Returns the time in the log's last time entry. A log-time deadline has passed once this reaches it (C27).
    pub(crate) fn log_time(&self) -> Result<Duration> {
        Ok(self.settings.source.times()?.0)
    }

    /// Returns the log time that has probably been reached, in whole steps. It is frozen during a command.
    pub(crate) fn probable_time(&self) -> Result<Duration> {
        let time = self.time.get().map_or_else(|| self.settings.source.times().map(|times| times.1), Ok)?;
        self.time.set(Some(time));
        Ok(time)
    }

    /// Returns the Unix time of [`Db::probable_time`], in milliseconds. Add a TTL to it for a stable deadline.
    pub(crate) fn probable_unix_millis(&self) -> Result<i64> {
        Ok(self.settings.clock.unix_millis(self.probable_time()?, self.settings.source.unix_start()))
    }

    /// Reads a row by its store key, without a permission check. The procedure commits only if it is unchanged.
    pub(crate) fn read_row(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        self.spend(cpu::ITEM)?;
        match self.writes.effect(key) {
            Some(Effect::Put(value, _)) => Ok(Some(value.clone())),
            Some(Effect::Delete | Effect::Release) => Ok(None),
            Some(Effect::Expire(_)) | None => self.read_stored(key),
            Some(Effect::Edit(..)) => unreachable!("only log entries hold edits"),
        }
    }

    /// Reads a row as it was before the procedure.
    pub(super) fn read_stored(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        if let Some(seen) = self.seen.get(key) {
            return Ok(seen.value.clone());
        }
        let value = self.fetch(key)?;
        self.depend_on(key, value.clone()).map(|()| value)
    }

    /// Adds a row to the read set, unless the procedure has already read it.
    pub(super) fn depend_on(&mut self, key: &Bytes, value: Option<Bytes>) -> Result<()> {
        self.count_write(key.len() + value.as_ref().map_or(0, Bytes::len))?;
        self.seen.entry(key.clone()).or_insert(Seen { value, expiry: None });
        Ok(())
    }

    /// Reads a row from the source, without adding it to the read set.
    pub(super) fn fetch(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        let value = self.settings.source.get(key)?.map(|(value, _)| value);
        probes::ROW_READ.widen();
        self.spend(READ_COST + value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    /// Returns a row's expiry, or `None` if the row is absent. It is never [`Expiry::Keep`].
    pub(crate) fn row_expiry(&mut self, key: &Bytes) -> Result<Option<Expiry>> {
        let is_put = match self.writes.effect(key) {
            Some(Effect::Put(_, Expiry::Keep)) => true,
            Some(Effect::Put(_, expiry) | Effect::Expire(expiry)) => return Ok(Some(*expiry)),
            Some(Effect::Delete | Effect::Release) => return Ok(None),
            Some(Effect::Edit(..)) => unreachable!("only log entries hold edits"),
            None => false,
        };
        let exists = self.read_stored(key)?.is_some();
        let Some(seen) = self.seen.get_mut(key).filter(|_| exists) else { return Ok(is_put.then_some(Expiry::Never)) };
        if seen.expiry.is_none() {
            seen.expiry = Some(self.settings.source.expiry(key)?.ok_or_else(Failure::inconsistent)?);
        }
        Ok(seen.expiry)
    }

    /// Writes a row by its store key, without a permission check.
    pub(crate) fn write_row(&mut self, key: Bytes, effect: Effect) -> Result<()> {
        self.count_write(key.len() + if let Effect::Put(value, _) = &effect { value.len() } else { 0 })?;
        let is_expiry = matches!(effect, Effect::Expire(_));
        let previous = self.writes.write(key.clone(), effect, 0);
        // A new expiry leaves the value in both places, and `end_command` subtracts it for each.
        if let (true, Some(Effect::Put(value, _))) = (is_expiry, &previous) {
            self.written_bytes += value.len();
        }
        self.undo.push((key, previous));
        Ok(())
    }

    /// Accounts for memory that the procedure holds until it ends.
    fn count_write(&mut self, bytes: usize) -> Result<()> {
        self.written_bytes += 2 * ROW_BYTES + bytes;
        within("transaction or script size", WRITTEN_BYTES_MAX, self.written_bytes)?;
        self.hold(0)?;
        self.spend(cpu::ITEM)
    }

    /// Discards the procedure's writes to a removed collection's rows.
    pub(super) fn discard(&mut self, prefix: &[u8]) {
        let keys: Vec<Bytes> = self.writes.range(&KeyRange::prefix(prefix)).map(|(key, _)| key.clone()).collect();
        for key in keys {
            let previous = self.writes.replace(key.clone(), None);
            self.undo.push((key, previous));
        }
    }

    /// Returns the first rows in a range. If `is_new`, only the procedure's own writes count.
    pub(super) fn page(&mut self, range: &KeyRange, reverse: bool, limit: usize, is_new: bool) -> Result<ScanPage> {
        let source = self.settings.source;
        let mut cost = READ_COST;
        let page = self.writes.page(range, reverse, limit, |range, limit| {
            let page = if is_new { ScanPage::default() } else { source.page(range, reverse, limit)? };
            cost += page.entries.iter().map(|(key, value)| 2 * cpu::ITEM + key.len() + value.len()).sum::<usize>();
            Ok(page)
        })?;
        self.spend(cost + cpu::ITEM * page.entries.len())?;
        Ok(page)
    }
}
