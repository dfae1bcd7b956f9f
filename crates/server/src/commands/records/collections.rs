//! Writes spooled Redis collections to a cluster, by default replacing whatever their keys held.
//!
//! A collection that fits into one transaction is replaced atomically. [`Copier`] describes how larger ones are
//! written.

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle::{
    level::store::KvExt,
    level::{
        Condition, Error, Expiry, KeyRange, Level, ReadAt, Revision, StepResult, Transaction,
        store::{ReadRequest, ReadResponse, WriteRequest},
    },
};
use coracle_redis::copy::{Collection, Copier, Destination, with_prefix};

use super::spool::{Marker, Spool};
use crate::common::{
    connect,
    exit::{Code, Failure, Outcome},
    out, text,
};

/// Maximum number of rows, and approximate maximum size, in one transaction. A sorted set member takes two of the
/// 10,000 steps that a node accepts by default.
const PART_ROWS: usize = 4900;
const PART_BYTES: usize = 2 << 20;
/// Maximum number of keys and elements in a batch of small collections.
const BATCH_ROWS: usize = 1000;
/// Number of rows removed per transaction from a collection that is too large to replace in one.
const PURGE_ROWS: u32 = 10_000;
/// Maximum key length for probing the cluster's format, well below the default key size limit.
const PROBE_BYTES_MAX: usize = 2048;

/// Copies the collections of a [`Spool`] in key order.
pub(crate) struct CollectionWriter<'a> {
    level: &'a Level,
    spool: &'a Spool,
    prefix: &'a [u8],
    /// The log time that hash field deadlines in the input are relative to.
    input_time: Duration,
    /// The cluster, once it is known to have the versioned layout, which is final.
    destination: Option<Destination>,
    /// The last handled collection's input key.
    last: Option<Bytes>,
    /// Whether the input is known to have all rows, so that skipping a marker without elements loses nothing.
    is_input_complete: bool,
    overwrites: bool,
    /// Number of skipped markers without elements, and the first such key.
    empty: Option<(u64, Bytes)>,
}

/// Result of one batch.
#[derive(Default)]
pub(crate) struct Written {
    /// Input key for the batch's last collection.
    pub(crate) last: Bytes,
    pub(crate) stored: u64,
    /// Number of collections that were not stored because their keys exist.
    pub(crate) kept: u64,
    /// Line numbers and failures for collections that could not be stored.
    pub(crate) rejected: Vec<(u64, Failure)>,
}

/// Collection on its way to the cluster.
struct Transfer {
    source: Collection,
    copier: Copier,
    expiry: Expiry,
    /// Line number in the input.
    line: u64,
    /// Rows that were read but not written yet.
    rows: Vec<(Bytes, Bytes)>,
    /// Unread row ranges, in reverse order. None of them is empty.
    rest: Vec<KeyRange>,
    /// The reason why the collection cannot be stored.
    failure: Option<Failure>,
}

/// Reports a head that lacks its [claims](Collection::claims).
pub(crate) fn warn_of_forged_head(key: &[u8]) {
    let key = text::line(key);
    out::message(format_args!("warning: skipped \"{key}\": its value refers to another Redis collection's elements"));
}

/// Fails a finished copy that has skipped forged heads. A collection whose claims were lost looks the same.
pub(crate) fn require_none_skipped(skipped: u64) -> Outcome {
    if skipped == 0 {
        return Ok(());
    }
    let skipped = text::count(skipped, "damaged Redis collection", "damaged Redis collections");
    Err(Failure::new(Code::Damaged, format!("skipped {skipped}")).hint("All other keys were copied."))
}

/// Returns the cluster's log time.
pub(crate) async fn log_time(level: &Level) -> Outcome<Duration> {
    match level.kv().lookup(ReadAt::Linearizable, ReadRequest::Deadlines(Vec::new())).await?.value {
        ReadResponse::Deadlines { now, .. } => Ok(now),
        _ => Err(connect::mismatched().into()),
    }
}

impl<'a> CollectionWriter<'a> {
    /// Creates a writer that prepends `prefix` to each key, and skips the collections up to the key `after`.
    pub(crate) fn new(
        level: &'a Level,
        spool: &'a Spool,
        prefix: &'a [u8],
        input_time: Duration,
        after: Option<Bytes>,
    ) -> Self {
        CollectionWriter {
            level,
            spool,
            prefix,
            input_time,
            destination: None,
            last: after,
            is_input_complete: false,
            overwrites: true,
            empty: None,
        }
    }

    /// Skips markers without elements instead of rejecting them, for an input such as a verified backup.
    pub(crate) fn with_complete_input(self) -> Self {
        CollectionWriter { is_input_complete: true, ..self }
    }

    /// Sets whether a collection replaces an existing key.
    pub(crate) fn overwriting(self, overwrites: bool) -> Self {
        CollectionWriter { overwrites, ..self }
    }

    /// Returns the condition that keeps an existing key, if one is needed.
    fn absence(&self, transfer: &Transfer) -> Option<Condition> {
        (!self.overwrites).then(|| Condition::Absent(transfer.copier.key().clone()))
    }

    /// Writes the next collections. At the end, warns about those that had no elements, and returns `None`.
    pub(crate) async fn write_batch(&mut self) -> Outcome<Option<Written>> {
        let batch = self.read_batch().await?;
        let Some(last) = batch.last() else {
            if let Some((count, first)) = self.empty.take() {
                let count = text::count(count, "collection", "collections");
                let first = text::line(&first);
                out::message(format_args!("warning: skipped {count} with no elements, starting with \"{first}\""));
            }
            return Ok(None);
        };
        let mut written = Written { last: last.source.key().clone(), ..Written::default() };
        if batch.len() > 1 {
            let steps = |transfer: &Transfer| transfer.copier.clone().next_part(&transfer.rows, Some(transfer.expiry));
            let then = batch.iter().flat_map(steps).collect();
            let conditions = batch.iter().filter_map(|transfer| self.absence(transfer)).collect();
            match self.level.transact(Transaction { conditions, then, otherwise: Vec::new() }).await {
                Ok(outcome) if outcome.succeeded() => {
                    return Ok(Some(Written { stored: batch.len() as u64, ..written }));
                }
                Ok(_) | Err(Error::LimitExceeded { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        for transfer in batch {
            let line = transfer.line;
            match self.write_one(transfer).await? {
                Ok(true) => written.stored += 1,
                Ok(false) => written.kept += 1,
                Err(failure) => written.rejected.push((line, failure)),
            }
        }
        Ok(Some(written))
    }

    /// Reads collections that fit into one transaction together, or the first part of a single large one.
    async fn read_batch(&mut self) -> Outcome<Vec<Transfer>> {
        let mut batch = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        let mut known = self.destination;
        let mut now = None;
        while let Some(marker) = self.spool.marker_after(self.last.as_deref())? {
            let key = marker.collection.key().clone();
            let mut destination = match known {
                Some(destination) => destination,
                None => *known.insert(self.probe(&key).await?),
            };
            if destination.is_versioned && marker.collection.has_deadlines() {
                destination.log_time = match now {
                    Some(now) => now,
                    None => {
                        // An idle cluster records its time only before a command.
                        self.level.kv().update(WriteRequest::KeepAlive(Vec::new()), None).await?;
                        *now.insert(log_time(self.level).await?)
                    }
                };
            }
            let Some(mut transfer) = self.open(marker, destination)? else {
                self.last = Some(key.clone());
                self.empty.get_or_insert((0, key)).0 += 1;
                continue;
            };
            bytes += self.read_part(&mut transfer)? + transfer.source.head_bytes();
            rows += 1 + transfer.rows.len();
            let is_alone = !transfer.rest.is_empty() || transfer.failure.is_some();
            let is_full = is_alone || rows > BATCH_ROWS || bytes >= PART_BYTES;
            if is_full && !batch.is_empty() {
                break;
            }
            self.last = Some(key);
            batch.push(transfer);
            if is_full {
                break;
            }
        }
        Ok(batch)
    }

    /// Finds out which layout the cluster requires. An older cluster may switch at any time.
    async fn probe(&mut self, key: &Bytes) -> Outcome<Destination> {
        let key = with_prefix(key, self.prefix);
        // A key that is too long is rejected later, along with its line. Its prefix needs the same role.
        let destination = Destination::probe(self.level, &key[..key.len().min(PROBE_BYTES_MAX)]).await?;
        self.destination = Some(destination).filter(|destination| destination.is_versioned);
        Ok(destination)
    }

    /// Prepares a collection's transfer. Returns `None` if it is skipped.
    fn open(&self, Marker { collection, ttl, line }: Marker, destination: Destination) -> Outcome<Option<Transfer>> {
        let summary = collection.summary_key().map(|key| self.spool.rows(&KeyRange::key(key), 1, 0)).transpose()?;
        let (_, summary) = summary.and_then(|mut rows| rows.pop()).unwrap_or_default();
        let elements = collection.parts(collection.elements(&summary));
        let count = elements.iter().map(|range| self.spool.count(range)).sum::<Outcome<u64>>()?;
        let missing = collection.recorded_len(&summary).map_or(0, |len| len.saturating_sub(count));
        let lacks_elements = count == 0 && missing == 0 && !collection.may_be_empty();
        // A hash without live fields does not exist, and must not replace a key.
        if self.is_input_complete && (lacks_elements || count > 0 && self.expired_fields(&collection)? == count) {
            return Ok(None);
        }
        let copier = Copier::new(collection.clone(), self.prefix, destination);
        let key = text::line(copier.key());
        let failure = if missing > 0 {
            let missing = text::count(missing, "element", "elements");
            let text = format!("collection \"{key}\" is truncated: the input is missing {missing}");
            Some(Failure::new(Code::Damaged, text))
        } else if lacks_elements {
            let text = format!("collection \"{key}\" has no elements; older versions left them out of partial dumps");
            Some(Failure::new(Code::Damaged, text))
        } else {
            copier.unsupported().map(|feature| {
                let text = format!("cannot store \"{key}\": {feature} require cluster format 9; upgrade all members");
                Failure::new(Code::Refused, text)
            })
        };
        let mut rest = Vec::new();
        let index = collection.index().map_or_else(Vec::new, |index| collection.parts(index));
        for range in elements.into_iter().chain(index).rev() {
            self.add_unless_empty(&mut rest, range)?;
        }
        let expiry = ttl.map_or(Expiry::Never, Expiry::After);
        Ok(Some(Transfer { source: collection, copier, expiry, line, rows: Vec::new(), rest, failure }))
    }

    /// Counts a hash's fields whose TTLs have ended.
    fn expired_fields(&self, hash: &Collection) -> Outcome<u64> {
        let mut rest = hash.index().filter(|_| hash.has_deadlines()).map_or_else(Vec::new, |index| hash.parts(index));
        let mut expired = 0;
        while let Some(mut range) = rest.pop() {
            for (row, value) in self.spool.rows(&range, PART_ROWS, PART_BYTES)? {
                expired += u64::from(hash.deadline_in(&row, &value).is_some_and(|it| it <= self.input_time));
                range.from = Bound::Excluded(row);
            }
            self.add_unless_empty(&mut rest, range)?;
        }
        Ok(expired)
    }

    fn add_unless_empty(&self, ranges: &mut Vec<KeyRange>, range: KeyRange) -> Outcome {
        if !self.spool.rows(&range, 1, 0)?.is_empty() {
            ranges.push(range);
        }
        Ok(())
    }

    /// Reads a collection's next rows. Returns their size.
    fn read_part(&self, transfer: &mut Transfer) -> Outcome<usize> {
        let mut bytes = 0;
        while transfer.rows.len() < PART_ROWS
            && bytes < PART_BYTES
            && let Some(mut range) = transfer.rest.pop()
        {
            for (row, value) in self.spool.rows(&range, PART_ROWS - transfer.rows.len(), PART_BYTES - bytes)? {
                bytes += row.len() + value.len();
                range.from = Bound::Excluded(row.clone());
                let value = transfer.source.with_relative_deadline(&row, value, self.input_time);
                transfer.rows.push((row, value));
            }
            self.add_unless_empty(&mut transfer.rest, range)?;
        }
        Ok(bytes)
    }

    /// Writes one collection, in as many transactions as it takes. Returns `false` if it has kept an existing key.
    /// The inner failure affects only this collection.
    async fn write_one(&self, mut transfer: Transfer) -> Outcome<Outcome<bool>> {
        if let Some(failure) = transfer.failure {
            return Ok(Err(failure));
        }
        let key = text::line(transfer.copier.key());
        let is_atomic = transfer.copier.is_atomic();
        let (mut previous, mut count_max): (Option<Revision>, _) = (None, PART_ROWS);
        loop {
            let count = transfer.rows.len().min(count_max);
            let is_last = count == transfer.rows.len() && transfer.rest.is_empty();
            if !self.overwrites && !is_atomic && !is_last {
                if self.level.contains_key(transfer.copier.key()).await? {
                    return Ok(Ok(false));
                }
                // After an interruption, a second run would take the first parts for an existing key.
                let text = format!("collection \"{key}\" is too large to restore in one step; add --overwrite");
                return Ok(Err(Failure::new(Code::Refused, text)));
            }
            let mut copier = transfer.copier.clone();
            let mut conditions = previous.map_or_else(Vec::new, |previous| copier.conditions(previous));
            conditions.extend(self.absence(&transfer));
            // The TTL comes with the last part, so that the collection cannot expire halfway.
            let then = copier.next_part(&transfer.rows[..count], is_last.then_some(transfer.expiry));
            match self.level.transact(Transaction { conditions, then, otherwise: Vec::new() }).await {
                Ok(outcome) if outcome.succeeded() && is_last => return Ok(Ok(true)),
                Ok(outcome) if outcome.succeeded() => {
                    (transfer.copier, previous) = (copier, Some(outcome.revision));
                    transfer.rows.drain(..count);
                    if transfer.rows.is_empty() {
                        self.read_part(&mut transfer)?;
                    }
                }
                // Only the key's existence can fail the first part.
                Ok(_) if previous.is_none() => return Ok(Ok(false)),
                Ok(_) => {
                    let result = if is_atomic { "was not stored" } else { "is incomplete" };
                    let text = format!("collection \"{key}\" {result}: a client modified it while it was being copied");
                    return Ok(Err(Failure::new(Code::NotHeld, text)));
                }
                Err(Error::LimitExceeded { limit, .. }) if limit == "cleared_keys_max" => self.purge(&copier).await?,
                Err(Error::LimitExceeded { limit, .. }) if count > 1 && is_batch_limit(&limit) => count_max = count / 2,
                Err(error @ Error::LimitExceeded { .. }) => {
                    if let Some(previous) = previous {
                        self.level.transact(copier.abort(previous)).await?;
                    }
                    if previous.is_none() || is_atomic {
                        let text = format!("cannot store collection \"{key}\": {error}");
                        return Ok(Err(Failure::new(Code::Refused, text)));
                    }
                    let text =
                        format!("collection \"{key}\" was deleted because it could only be partly copied: {error}");
                    return Ok(Err(Failure::new(Code::Refused, text)));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Deletes a collection in the first layout that has more rows than one transaction can clear.
    async fn purge(&self, copier: &Copier) -> Result<(), Error> {
        let purge = Transaction { then: copier.purge(PURGE_ROWS), ..Transaction::default() };
        let full_page = StepResult::Removed(PURGE_ROWS.into());
        while self.level.transact(purge.clone()).await?.results.last() == Some(&full_page) {}
        Ok(())
    }
}

/// Returns whether a smaller transaction can satisfy the limit with this name.
fn is_batch_limit(limit: &str) -> bool {
    matches!(limit, "batch_ops_max" | "batch_bytes_max" | "command_bytes_max" | "message_bytes_max")
}
