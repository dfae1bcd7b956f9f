//! `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`, which visit names in order. A small collection is returned at once, in
//! Redis's order.

use std::ops::Bound;

use bytes::Bytes;
use coracle_level::{KeyRange, collections::Score, procedure::fingerprint};

use super::{Arguments, Keys, Outcome, Services, Spec, keys::type_name, sets::ORDERED_LEN_MAX};
use crate::{
    cursors::{Cursor, Cursors},
    data::{
        Collection, Db, Failure, Kind, Result, Scan,
        hash::Hash,
        keys, packed,
        sorted_set::{self, KEYS, SCORES_END, SCORES_START},
    },
    error,
    glob::Pattern,
    number,
    resp::Reply,
    score,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::serviced("scan", -2, Keys::None, scan),
    Spec::serviced("hscan", -3, Keys::ONE, scan_collection),
    Spec::serviced("sscan", -3, Keys::ONE, scan_collection),
    Spec::serviced("zscan", -3, Keys::ONE, scan_collection),
];

/// Maximum number and total size of rows visited per call.
const PAGE_MAX: (usize, usize) = (100_000, 16 << 20);
/// Size up to which Redis returns a whole collection, whatever the count.
const SMALL_LEN: usize = packed::LEN_MAX;

type Row = (Bytes, Bytes);

struct Options<'a> {
    cursor: Option<Cursor>,
    pattern: Option<Pattern>,
    count: usize,
    type_name: Option<&'a Bytes>,
    has_values: bool,
}

/// Parses a cursor. A number that no node has returned restarts the scan.
fn cursor(args: &mut Arguments<'_>) -> Result<Option<Cursor>> {
    let number = str::from_utf8(args.word()?).ok().and_then(|cursor| cursor.parse::<i128>().ok());
    let number = number.filter(|number| number.unsigned_abs() <= u64::MAX.into());
    Ok(Cursor::parse(number.ok_or_else(|| Reply::error("ERR invalid cursor"))? as u64))
}

impl<'a> Options<'a> {
    fn parse(cursor: Option<Cursor>, mut args: Arguments<'a>) -> Result<Options<'a>> {
        let mut options = Options { cursor, pattern: None, count: 10, type_name: None, has_values: true };
        while let Some(option) = args.option() {
            match (&*option, args.command) {
                ("MATCH", _) => options.pattern = Some(Pattern::new(args.word()?)?),
                ("COUNT", _) => {
                    let count = usize::try_from(args.integer()?).ok().filter(|count| *count > 0);
                    options.count = count.ok_or_else(error::syntax)?.min(PAGE_MAX.0);
                }
                ("TYPE", "scan") => options.type_name = Some(args.word()?),
                ("NOVALUES", "hscan") => options.has_values = false,
                _ => return Err(error::syntax().into()),
            }
        }
        Ok(options)
    }

    /// Returns the prefix that all matching names share.
    fn prefix(&self) -> Vec<u8> {
        self.pattern.as_ref().map(Pattern::prefix).unwrap_or_default()
    }

    fn matches(&self, db: &mut Db<'_>, name: &[u8]) -> Result<bool> {
        let Some(pattern) = &self.pattern else { return Ok(true) };
        db.spend(pattern.cost().of(name))?;
        Ok(pattern.matches(name))
    }
}

/// The rows that a scan visits.
enum Target {
    Keys,
    Hash(Hash),
    Members(Collection),
}

impl Target {
    fn collection(&self) -> Option<&Collection> {
        match self {
            Target::Keys => None,
            Target::Hash(hash) => Some(hash.collection()),
            Target::Members(collection) => Some(collection),
        }
    }

    fn scan(&self, db: &mut Db<'_>, range: KeyRange) -> Result<Scan> {
        match self.collection() {
            Some(collection) => Ok(collection.elements().scan(range, false)),
            None => db.keys(range, false),
        }
    }

    fn next(&self, db: &mut Db<'_>, scan: &mut Scan) -> Result<Option<Row>> {
        if let Target::Hash(hash) = self { hash.next(db, scan) } else { scan.next(db) }
    }

    /// Returns the rows of a collection with `len` elements in Redis's order, unless Redis would not keep one.
    fn whole(&self, db: &mut Db<'_>, len: u64) -> Result<Option<Vec<Row>>> {
        let Some(collection) = self.collection().filter(|_| len <= ORDERED_LEN_MAX as u64) else { return Ok(None) };
        let kind = collection.kind();
        let mut rows = Vec::new();
        let mut scan = match kind {
            Kind::SortedSet => collection.elements().scan(SCORES_START..SCORES_END, false),
            _ => collection.scan(),
        };
        while let Some((row, value)) = self.next(db, &mut scan)? {
            let (name, row) = match kind {
                Kind::SortedSet => {
                    let (name, score) = KEYS.parse_entry(&row).ok_or_else(Failure::inconsistent)?;
                    (name.clone(), (KEYS.member(&name), Bytes::copy_from_slice(&score.encode())))
                }
                _ => (row.clone(), (row, value)),
            };
            let needs_integers = kind == Kind::Set && len > SMALL_LEN as u64;
            if name.len().max(row.1.len()) > packed::PART_BYTES_MAX
                || needs_integers && number::integer(&name).is_none()
            {
                return Ok(None);
            }
            rows.push(row);
        }
        if kind == Kind::Set && rows.iter().all(|(member, _)| number::integer(member).is_some()) {
            rows.sort_by_cached_key(|(member, _)| number::integer(member));
        }
        Ok(Some(rows))
    }

    /// Finds the row at which a scan continues. Returns `None` if the row is gone and this node does not remember it.
    fn search(&self, db: &mut Db<'_>, all: &KeyRange, near: Option<Bytes>, cursor: Cursor) -> Result<Option<Bytes>> {
        let ranges = match near.filter(|near| all.contains(near)) {
            Some(near) if cursor.points_to(&near) => return Ok(Some(near)),
            Some(near) => vec![
                KeyRange { from: Bound::Included(near.clone()), to: all.to.clone() },
                KeyRange { from: all.from.clone(), to: Bound::Excluded(near) },
            ],
            None => vec![all.clone()],
        };
        for range in ranges {
            let mut scan = self.scan(db, range)?;
            while let Some((row, _)) = scan.next(db)? {
                if cursor.points_to(&row) {
                    return Ok(Some(row));
                }
            }
        }
        Ok(None)
    }

    /// Returns the next cursor, and the rows under a prefix that precede it. If the position is lost, the scan restarts
    /// and returns some rows twice.
    fn page(
        &self,
        db: &mut Db<'_>,
        cursors: &Cursors,
        prefix: &[u8],
        options: &Options<'_>,
    ) -> Result<(u64, Vec<Row>)> {
        let key = self.collection().map(Collection::name).cloned().unwrap_or_default();
        let scope = fingerprint(&keys::with_len(keys::stored(db.database(), &key).into(), prefix));
        let mut range = KeyRange::prefix(prefix);
        if let Some(cursor) = options.cursor
            && let Some(row) = self.search(db, &range, cursors.nearest(scope, cursor), cursor)?
        {
            range.from = Bound::Included(row);
        }
        let mut scan = self.scan(db, range)?.expecting(options.count + 1);
        let mut rows = Vec::new();
        let mut bytes = 0;
        loop {
            let Some((row, value)) = self.next(db, &mut scan)? else { return Ok((0, rows)) };
            // The cursor names a row that the client has not seen, and so is unlikely to delete.
            if rows.len() == options.count || bytes >= PAGE_MAX.1 {
                let cursor = Cursor::new(options.cursor, &row);
                cursors.add(scope, cursor, &row);
                return Ok((cursor.number(), rows));
            }
            bytes += row.len() + value.len();
            rows.push((row, value));
        }
    }
}

fn reply(cursor: u64, items: Vec<Bytes>) -> Outcome {
    Ok(Reply::Array(vec![Reply::Bulk(cursor.to_string().into()), Reply::values(items)]))
}

fn scan(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let options = Options::parse(cursor(&mut args)?, args)?;
    let (cursor, rows) = Target::Keys.page(db, &services.cursors, &options.prefix(), &options)?;
    let mut keys = Vec::new();
    for (key, value) in rows {
        let has_type = options.type_name.is_none_or(|name| name.eq_ignore_ascii_case(type_name(&value).as_bytes()));
        if has_type && options.matches(db, &key)? {
            keys.push(key);
        }
    }
    reply(cursor, keys)
}

fn scan_collection(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    // A sorted set's by-name rows start with `m`.
    let (kind, start) = match args.command {
        "hscan" => (Kind::Hash, &b""[..]),
        "sscan" => (Kind::Set, &b""[..]),
        _ => (Kind::SortedSet, &b"m"[..]),
    };
    let key = args.word()?;
    let cursor = cursor(&mut args)?;
    let Some(mut collection) = Collection::open(db, kind, key)? else { return reply(0, Vec::new()) };
    let options = Options::parse(cursor, args)?;
    let len = collection.len(db)?;
    let is_whole = collection.is_packed() || cursor.is_none() && len <= SMALL_LEN as u64;
    let target =
        if kind == Kind::Hash { Target::Hash(Hash::new(db, collection)?) } else { Target::Members(collection) };
    let whole = if is_whole || cursor.is_none() && kind == Kind::Set { target.whole(db, len)? } else { None };
    let (cursor, rows) = match whole {
        Some(rows) => (0, rows),
        None => target.page(db, &services.cursors, &[start, &options.prefix()].concat(), &options)?,
    };
    let collection = target.collection().ok_or_else(Failure::inconsistent)?;
    let mut items = Vec::new();
    for (row, value) in rows {
        if sorted_set::is_stale(db, collection, &row, &value)? {
            continue;
        }
        let name = collection.decode_name(db, row.slice(start.len()..))?;
        if !options.matches(db, &name)? {
            continue;
        }
        items.push(name);
        if kind == Kind::SortedSet {
            items.push(score::text(Score::decode(&value).ok_or_else(Failure::inconsistent)?).into());
        } else if kind == Kind::Hash && options.has_values {
            items.push(value);
        }
    }
    reply(cursor, items)
}
