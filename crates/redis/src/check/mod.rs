//! Finds and repairs collections whose head, rows and index disagree, through the key-value API.
//!
//! The check starts at each collection's key, so it never reads rows that are staged for a later head or wait for
//! garbage collection. A repair is an ordinary transaction that requires an unchanged head and writes a new one, like
//! any other change to the collection.

mod plan;
mod repair;
mod sorted_set;
mod stream;

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use coracle_kv::{
    Error, KeyRange, Level, Result, Revision, Snapshot,
    collections::ListPositions,
    internal::within,
    procedure::{SPACES, elements_prefix},
};
use futures_util::{TryStreamExt, future::ready};

use self::plan::Plan;
pub use self::repair::{Repair, repair};
use crate::{
    copy::without_reserved,
    data::{Head, Kind, element_prefix, keys},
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

    fn element_prefix(&self) -> Vec<u8> {
        element_prefix(self.kind, &self.key, self.head.as_ref())
    }

    fn index_prefix(&self) -> Option<Vec<u8>> {
        self.head.as_ref().map(|head| [&elements_prefix(&self.key, head.version)[..], b"i"].concat())
    }

    /// Returns whether the row with the empty suffix is the first layout's summary, and not an element.
    fn has_summary(&self) -> bool {
        matches!(self.kind, Kind::List | Kind::SortedSet)
    }

    /// Reads the collection and cross-checks its parts. The values of moved rows are kept only if `for_repair` is set.
    async fn plan(&self, snapshot: &Snapshot, for_repair: bool) -> Result<Plan> {
        if self.head.is_none() && self.value != self.kind.marker() {
            return Ok(Plan::refusal("the head cannot be decoded".to_owned()));
        }
        let (prefix, has_marker) = (self.element_prefix(), self.head.is_none());
        let has_values = self.kind == Kind::SortedSet || self.kind == Kind::List && (for_repair || has_marker);
        let mut elements = read_rows(snapshot, &prefix, has_values).await?;
        let summary = self.has_summary().then(|| elements.remove(&b""[..])).flatten().unwrap_or_default();
        let index = match self.index_prefix() {
            Some(prefix) => read_rows(snapshot, &prefix, true).await?,
            None => RowMap::new(),
        };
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

/// A collection in either layout.
#[derive(Debug)]
struct Stored {
    kind: Kind,
    size: Size,
    has_index: bool,
    elements: RowMap,
    index: RowMap,
}

async fn read_rows(snapshot: &Snapshot, prefix: &[u8], has_values: bool) -> Result<RowMap> {
    let (scan, mut rows, mut bytes) = (snapshot.prefix(prefix), RowMap::new(), 0);
    let mut scan = if has_values { scan } else { scan.keys_only() };
    while let Some((row, value)) = scan.try_next().await? {
        bytes += ROW_BYTES + row.len() + value.len();
        within("collection size in memory", ROWS_BYTES_MAX, bytes)?;
        rows.insert(row.slice(prefix.len()..), value);
    }
    Ok(rows)
}

/// Returns the rows whose suffixes start with `prefix`.
fn under<'a>(rows: &'a RowMap, prefix: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
    let from = rows.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
    from.take_while(move |(row, _)| row.starts_with(prefix))
}
