//! Finds and repairs collections whose head, rows and index disagree, through the key-value API.
//!
//! The check starts at each collection's key, so it never reads rows that are staged for a later head or wait for
//! garbage collection. A repair is an ordinary transaction that requires an unchanged head and writes a new one, like
//! any other change to the collection.

mod plan;
mod rank_index;
mod repair;
mod sorted_set;
mod stream;

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use coracle_level::{
    Error, KeyRange, Level, Result, Revision, Snapshot,
    collections::ListPositions,
    internal::within,
    procedure::{SPACES, claim_row},
};
use futures_util::{TryStreamExt, future::ready};

use self::plan::Plan;
pub use self::repair::{Repair, repair};
use crate::{
    copy::without_reserved,
    data::{
        Head, Kind, Placement, claim, keys, long_name_row, new_head,
        placement::{ELEMENT, INDEX},
        sorted_set::score_row,
    },
    number,
};

/// Number of collections to read concurrently.
const CONCURRENT_READS: usize = 8;
/// Maximum memory for a collection's elements, and for its index.
const ROWS_BYTES_MAX: usize = 1 << 30;
/// Approximate memory overhead per row, excluding its key and value.
const ROW_BYTES: usize = 96;

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The revision that was checked.
    pub revision: Revision,
    /// The number of collections, including damaged and skipped ones.
    pub collections: u64,
    /// The damaged collections.
    pub damaged: Vec<(Name, Vec<Problem>)>,
    /// The collections that are too large to check.
    pub skipped: Vec<Name>,
}

/// Identifies a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Name {
    /// The Redis database number.
    pub database: u32,
    /// Its key in that database.
    pub key: Bytes,
    /// The name that `TYPE` reports.
    pub type_name: &'static str,
}

/// One way in which a collection is damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// Describes the damage.
    pub found: String,
    /// Describes the repair, or is `None` if the rows contain too little information for one.
    pub remedy: Option<String>,
}

/// Checks all collections at one revision, without blocking writes. This reads every key and value.
///
/// # Errors
/// Any store error. The user must be allowed to read all keys.
pub async fn check(db: &Level) -> Result<Report> {
    let snapshot = &db.snapshot().await?;
    let mut report = Report { revision: snapshot.revision(), collections: 0, damaged: Vec::new(), skipped: Vec::new() };
    for range in without_reserved(KeyRange::all()).into_iter().chain([KeyRange::prefix(SPACES)]) {
        let collections = snapshot.scan(range).try_filter_map(|(key, value)| ready(Ok(Located::new(key, value))));
        let examine = |located: Located| async move { Ok((located.plan(snapshot, false).await, located.name)) };
        let mut plans = collections.map_ok(examine).try_buffered(CONCURRENT_READS);
        while let Some((plan, name)) = plans.try_next().await? {
            report.collections += 1;
            match plan {
                Ok(plan) if plan.problems.is_empty() => {}
                Ok(plan) => report.damaged.push((name, plan.problems)),
                Err(Error::LimitExceeded { .. }) => report.skipped.push(name),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(report)
}

/// A collection's rows, by key suffix.
type RowMap = BTreeMap<Bytes, Bytes>;

/// A collection's key and value.
struct Located {
    name: Name,
    kind: Kind,
    /// The store key.
    key: Bytes,
    value: Bytes,
    /// `None` for a marker.
    head: Option<Head>,
}

impl Located {
    /// Returns `None` if the key holds no collection.
    fn new(key: Bytes, value: Bytes) -> Option<Located> {
        let (kind, (database, name)) = (Kind::of(&value)?, keys::named(&key)?);
        // A slice would keep the scan's whole page in memory.
        let name = Name { database, key: Bytes::copy_from_slice(&name), type_name: kind.name() };
        Some(Located { name, kind, key, head: Head::decode(&value), value })
    }

    /// Returns `None` if the head is invalid.
    fn placement(&self) -> Option<Placement> {
        match &self.head {
            Some(head) => Placement::of(&self.key, head),
            None => Placement::of(&self.key, &new_head(self.kind, true)).filter(|_| self.value == self.kind.marker()),
        }
    }

    /// Returns whether the row with the empty suffix is the first layout's summary, and not an element.
    fn has_summary(&self) -> bool {
        matches!(self.kind, Kind::List | Kind::SortedSet)
    }

    /// Reads the collection and cross-checks its parts. The values of moved rows are kept only if `for_repair` is set.
    async fn plan(&self, snapshot: &Snapshot, for_repair: bool) -> Result<Plan> {
        let Some(placement) = self.placement() else {
            return Ok(Plan::refusal("the head cannot be decoded".to_owned()));
        };
        if let Some(Head { packed: Some(packed), len, extra, .. }) = &self.head {
            let size = Size { len: *len, extra: extra.clone() };
            let elements = packed.rows(|_| true).into_iter().collect();
            let plan = Plan::new(&Stored { kind: self.kind, size, has_index: false, elements, index: RowMap::new() });
            // Only a raw write can damage a single value, and a repair could only guess.
            return Ok(plan.problems.into_iter().next().map_or_else(Plan::default, |it| Plan::refusal(it.found)));
        }
        let version = self.head.as_ref().map_or(0, |head| head.version);
        for former in placement.former_keys() {
            if snapshot.get(claim_row(&former, version)).await? != Some(claim(version, &self.key)) {
                return Ok(Plan::refusal("the head refers to rows under a key that it has not claimed".to_owned()));
            }
        }
        let has_marker = self.head.is_none();
        let has_values = self.kind == Kind::SortedSet || self.kind == Kind::List && (for_repair || has_marker);
        let mut elements = read_rows(snapshot, &placement, ELEMENT, has_values).await?;
        let summary = self.has_summary().then(|| elements.remove(&b""[..])).flatten().unwrap_or_default();
        let mut index = if has_marker { RowMap::new() } else { read_rows(snapshot, &placement, INDEX, true).await? };
        if self.kind == Kind::SortedSet && placement.has_dead_rows() {
            let is_gone = |entry: Bytes| placement.may_be_dead(ELEMENT, &entry) && !elements.contains_key(&entry);
            let stale = elements.iter().filter(|(row, value)| score_row(row, value).is_some_and(is_gone));
            for row in Vec::from_iter(stale.map(|(row, _)| row.clone())) {
                elements.remove(&row);
                long_name_row(&row[1..]).and_then(|row| index.remove(&row[..]));
            }
        }
        let (len, extra) = match (&self.head, self.kind) {
            (Some(head), _) => (head.len, head.extra.clone()),
            (None, Kind::List) => {
                let positions = ListPositions::decode(&summary);
                (positions.len().unsigned_abs(), positions.range().start.to_be_bytes().to_vec().into())
            }
            (None, Kind::SortedSet) => (number::integer(&summary).map_or(0, i64::unsigned_abs), Bytes::new()),
            (None, _) => (elements.len() as u64, Bytes::new()),
        };
        let has_index = self.head.as_ref().is_some_and(|head| head.has_index);
        Ok(Plan::new(&Stored { kind: self.kind, size: Size { len, extra }, has_index, elements, index }))
    }
}

/// The element metadata recorded in a head or summary row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Size {
    len: u64,
    /// See [`Head::extra`].
    extra: Bytes,
}

/// A collection in any layout.
#[derive(Debug)]
struct Stored {
    kind: Kind,
    size: Size,
    has_index: bool,
    elements: RowMap,
    index: RowMap,
}

async fn read_rows(snapshot: &Snapshot, placement: &Placement, tag: u8, has_values: bool) -> Result<RowMap> {
    let mut rows = RowMap::new();
    let mut bytes = 0;
    for stretch in placement.stretches(tag, &KeyRange::all()) {
        let scan = snapshot.scan(stretch.keys);
        let mut scan = if has_values { scan } else { scan.keys_only() };
        while let Some((row, value)) = scan.try_next().await? {
            bytes += ROW_BYTES + row.len() + value.len();
            within("collection size in memory", ROWS_BYTES_MAX, bytes)?;
            rows.insert(row.slice(stretch.prefix_len..), value);
        }
    }
    Ok(rows)
}

/// Returns the rows whose suffixes start with `prefix`.
fn under<'a>(rows: &'a RowMap, prefix: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
    let from = rows.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
    from.take_while(move |(row, _)| row.starts_with(prefix))
}
