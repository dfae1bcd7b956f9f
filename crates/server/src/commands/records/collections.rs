//! Writes spooled Redis collections to a cluster, replacing whatever their keys held.
//!
//! A collection that fits into one transaction is replaced atomically. A larger one starts with its marker and grows,
//! because the Redis port sweeps away elements that have no marker.

use std::ops::Bound;

use bytes::Bytes;
use coracle::level::{Error, Expiry, KeyRange, Level, Revision, Step, StepResult, Transaction};
use coracle_redis::copy::{Collection, Copier};

use super::spool::{Marker, Spool};
use crate::common::{
    exit::{Code, Failure, Outcome},
    out, text,
};

/// Maximum number of elements, and approximate maximum size, in one transaction. A sorted set member takes two of the
/// 10,000 steps that a node accepts by default.
const PART_ELEMENTS: usize = 4900;
const PART_BYTES: usize = 2 << 20;
/// Maximum number of keys and elements in a batch of small collections.
const BATCH_ROWS: usize = 1000;
/// Number of rows removed per transaction from a collection that is too large to replace in one.
const PURGE_ROWS: u32 = 10_000;

/// Copies the collections of a [`Spool`] in key order.
pub(crate) struct CollectionWriter<'a> {
    level: &'a Level,
    spool: &'a Spool,
    prefix: &'a [u8],
    /// Key in the input of the last collection that was handled.
    last: Option<Bytes>,
    /// Number of markers without elements, and the first such key.
    empty: Option<(u64, Bytes)>,
}

/// Result of one batch.
#[derive(Default)]
pub(crate) struct Written {
    /// Key in the input of the batch's last collection.
    pub(crate) last: Bytes,
    pub(crate) stored: u64,
    /// Line numbers and failures of the collections that could not be stored.
    pub(crate) rejected: Vec<(u64, Failure)>,
}

/// Collection on its way to the cluster.
struct Transfer {
    copier: Copier,
    expiry: Expiry,
    /// Key and line number in the input.
    key: Bytes,
    line: u64,
    /// Elements that were read but not written yet.
    elements: Vec<(Bytes, Bytes)>,
    /// Range of the elements that were not read yet.
    rest: Option<KeyRange>,
    /// Number of elements that the input lacks, as far as the collection records its size.
    missing: u64,
}

impl<'a> CollectionWriter<'a> {
    /// Creates a writer that prepends `prefix` to each key, and skips the collections up to the key `after`.
    pub(crate) fn new(level: &'a Level, spool: &'a Spool, prefix: &'a [u8], after: Option<Bytes>) -> Self {
        CollectionWriter { level, spool, prefix, last: after, empty: None }
    }

    /// Writes the next collections. At the end, warns about those that had no elements, and returns `None`.
    pub(crate) async fn write_batch(&mut self) -> Outcome<Option<Written>> {
        let batch = self.read_batch()?;
        let Some(last) = batch.last() else {
            if let Some((count, first)) = self.empty.take() {
                let (count, first) = (text::count(count, "collection", "collections"), text::line(&first));
                out::message(format_args!(
                    "warning: skipped {count} with no elements, starting with \"{first}\"; older versions left Redis elements out of partial dumps"
                ));
            }
            return Ok(None);
        };
        let mut written = Written { last: last.key.clone(), ..Written::default() };
        if batch.len() > 1 {
            let steps = |transfer: &Transfer| transfer.copier.clone().next_part(&transfer.elements, transfer.expiry);
            let then = batch.iter().flat_map(steps).collect();
            match self.level.transact(Transaction { then, ..Transaction::default() }).await {
                Ok(_) => return Ok(Some(Written { stored: batch.len() as u64, ..written })),
                Err(Error::LimitExceeded { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        for transfer in batch {
            let line = transfer.line;
            match self.write_one(transfer).await? {
                Ok(()) => written.stored += 1,
                Err(failure) => written.rejected.push((line, failure)),
            }
        }
        Ok(Some(written))
    }

    /// Reads collections that fit into one transaction together, or the first part of a single large one.
    fn read_batch(&mut self) -> Outcome<Vec<Transfer>> {
        let (mut batch, mut rows, mut bytes) = (Vec::new(), 0, 0);
        while let Some(Marker { collection, ttl, line }) = self.spool.marker_after(self.last.as_deref())? {
            let key = collection.key().clone();
            let summary = self.spool.rows(&KeyRange::key(collection.summary_key()), 1, 0)?.pop();
            let (_, summary) = summary.unwrap_or_default();
            let rest = collection.elements(&summary);
            let missing = match collection.recorded_len(&summary) {
                Some(len) => len.saturating_sub(self.spool.count(&rest)?),
                None => 0,
            };
            let (copier, expiry) = (Copier::new(collection, self.prefix), ttl.map_or(Expiry::Never, Expiry::After));
            let mut transfer =
                Transfer { copier, expiry, key: key.clone(), line, elements: Vec::new(), rest: Some(rest), missing };
            bytes += self.read_part(&mut transfer)?;
            rows += 1 + transfer.elements.len();
            let is_full = transfer.rest.is_some() || missing > 0 || rows > BATCH_ROWS || bytes >= PART_BYTES;
            if is_full && !batch.is_empty() {
                break;
            }
            self.last = Some(key.clone());
            if transfer.elements.is_empty() && missing == 0 {
                self.empty.get_or_insert((0, key)).0 += 1;
                continue;
            }
            batch.push(transfer);
            if is_full {
                break;
            }
        }
        Ok(batch)
    }

    /// Reads the next elements of a collection. Returns their size.
    fn read_part(&self, transfer: &mut Transfer) -> Outcome<usize> {
        let Some(mut rest) = transfer.rest.take() else { return Ok(0) };
        let rows = self.spool.rows(&rest, PART_ELEMENTS, PART_BYTES)?;
        let bytes = rows.iter().map(|(row, value)| row.len() + value.len()).sum();
        if let Some((last, _)) = rows.last() {
            rest.from = Bound::Excluded(last.clone());
            transfer.rest = (!self.spool.rows(&rest, 1, 0)?.is_empty()).then_some(rest);
        }
        transfer.elements.extend(rows.into_iter().filter(|(_, value)| transfer.copier.is_element(value)));
        Ok(bytes)
    }

    /// Writes one collection, in as many transactions as it takes. The inner failure affects only this collection.
    async fn write_one(&self, mut transfer: Transfer) -> Outcome<Outcome> {
        let target = transfer.copier.target().clone();
        let key = text::line(target.key());
        if transfer.missing > 0 {
            let missing = text::count(transfer.missing, "element", "elements");
            return Ok(Err(Failure::new(
                Code::Damaged,
                format!("collection \"{key}\" is truncated: the input is missing {missing}"),
            )));
        }
        let (mut previous, mut count_max): (Option<Revision>, _) = (None, PART_ELEMENTS);
        while !transfer.elements.is_empty() {
            let count = transfer.elements.len().min(count_max);
            let is_last = count == transfer.elements.len() && transfer.rest.is_none();
            // The TTL comes with the last part, so that the collection cannot expire halfway.
            let expiry = if is_last { transfer.expiry } else { Expiry::Never };
            let mut copier = transfer.copier.clone();
            let conditions = previous.map_or_else(Vec::new, |previous| copier.guard(previous));
            let then = copier.next_part(&transfer.elements[..count], expiry);
            match self.level.transact(Transaction { conditions, then, otherwise: Vec::new() }).await {
                Ok(outcome) if outcome.succeeded() => {
                    (transfer.copier, previous) = (copier, Some(outcome.revision));
                    transfer.elements.drain(..count);
                    if transfer.elements.is_empty() {
                        self.read_part(&mut transfer)?;
                    }
                }
                Ok(_) => {
                    let text =
                        format!("collection \"{key}\" is incomplete: a client modified it while it was being copied");
                    return Ok(Err(Failure::new(Code::NotHeld, text)));
                }
                Err(Error::LimitExceeded { limit, .. }) if limit == "cleared_keys_max" => self.purge(&target).await?,
                Err(Error::LimitExceeded { limit, .. }) if count > 1 && is_batch_limit(&limit) => count_max = count / 2,
                Err(error @ Error::LimitExceeded { .. }) => {
                    let Some(previous) = previous else { return Ok(Err(error.into())) };
                    let (conditions, then) = (transfer.copier.guard(previous), vec![Step::del(target.key())]);
                    self.level.transact(Transaction { conditions, then, otherwise: Vec::new() }).await?;
                    let text =
                        format!("collection \"{key}\" was deleted because it could only be partly copied: {error}");
                    return Ok(Err(Failure::new(Code::Refused, text)));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Ok(()))
    }

    /// Deletes a collection that has more rows than one transaction can clear.
    async fn purge(&self, target: &Collection) -> Result<(), Error> {
        let clear = Step::Clear { range: target.rows(), limit: Some(PURGE_ROWS), reverse: false };
        let purge = Transaction { then: vec![Step::del(target.key()), clear], ..Transaction::default() };
        let full_page = StepResult::Removed(PURGE_ROWS.into());
        while self.level.transact(purge.clone()).await?.results.last() == Some(&full_page) {}
        Ok(())
    }
}

/// Returns whether a smaller transaction can satisfy the limit with this name.
fn is_batch_limit(limit: &str) -> bool {
    matches!(limit, "batch_ops_max" | "batch_bytes_max" | "command_bytes_max" | "message_bytes_max")
}
