//! Reads rows as they will be once some changes have been written.

use std::{cmp::Ordering, collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use crate::{Page, Result, ScanRange};

/// Like [`KvStore::scan`](crate::KvStore::scan), for the rows from `base` with `changes` on top. `None` deletes a row.
///
/// # Errors
/// Fails if `base` does.
pub fn scan_with_changes(
    changes: &BTreeMap<Bytes, Option<Bytes>>,
    range: &ScanRange,
    count_max: usize,
    bytes_max: usize,
    base: impl Fn(&ScanRange) -> Result<Page>,
) -> Result<Page> {
    let mut rest = range.clone();
    while !rest.is_empty() {
        let page = base(&rest)?;
        let last = page.last().map(|(key, _)| key.clone());
        let merged = merge(page, changes, &until(&rest, last.as_ref()), count_max, bytes_max);
        if !merged.is_empty() || last.is_none() {
            return Ok(merged);
        }
        // Every row on this page is deleted.
        let after = last.map_or(Bound::Unbounded, Bound::Excluded);
        *if rest.reverse { &mut rest.to } else { &mut rest.from } = after;
    }
    Ok(Page::new())
}

/// Truncates a range at the last key that the base returned, in scan order.
fn until(range: &ScanRange, last: Option<&Bytes>) -> ScanRange {
    let Some(last) = last.cloned().map(Bound::Included) else { return range.clone() };
    if range.reverse { ScanRange { from: last, ..range.clone() } } else { ScanRange { to: last, ..range.clone() } }
}

/// Merges the base's first rows in a range with their changes, within the scan limits.
fn merge(
    page: Page,
    changes: &BTreeMap<Bytes, Option<Bytes>>,
    range: &ScanRange,
    count_max: usize,
    bytes_max: usize,
) -> Page {
    let changed = changes.range((range.from.clone(), range.to.clone()));
    let changed: Box<dyn Iterator<Item = (&Bytes, &Option<Bytes>)>> =
        if range.reverse { Box::new(changed.rev()) } else { Box::new(changed) };
    let mut page = page.into_iter().peekable();
    let mut changed = changed.peekable();
    let mut rows = Page::new();
    let mut bytes = 0;
    while rows.len() < count_max && (rows.is_empty() || bytes < bytes_max) {
        let order = match (page.peek(), changed.peek()) {
            (Some((row, _)), Some((key, _))) if range.reverse => (*key).cmp(row),
            (Some((row, _)), Some((key, _))) => row.cmp(key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => break,
        };
        // A change replaces the base row with the same key.
        let unchanged = if order.is_le() { page.next() } else { None };
        let change = if order.is_ge() { changed.next() } else { None };
        let row = match change {
            Some((key, value)) => value.clone().map(|value| (key.clone(), value)),
            None => unchanged,
        };
        if let Some((key, value)) = row {
            bytes += key.len() + value.len();
            rows.push((key, value));
        }
    }
    rows
}
