//! Random elements of sets and hashes.
//!
//! Sampling is uniform if the collection is small, or if the sample is a large fraction of it. Otherwise a full scan
//! would be too slow, so rows are picked near random names, which favors sparse regions of the key space.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use coracle_level::KeyRange;

use crate::{
    command::Arguments,
    cpu,
    data::{Db, Failure, Result, Rows},
    resp::Reply,
};

/// Collections up to this size are always sampled uniformly.
const SMALL_LEN: u64 = 512;
/// Sampling is also uniform if it takes at least one in this many elements.
const DENSE_RATIO: u64 = 16;
/// Number of random positions from which a large sample is drawn.
const PLACES: u64 = 64;
/// Minimum number of candidate rows at each position.
const WINDOW_LEN: usize = 32;
/// Maximum number of name bytes that are chosen at random.
const DEPTH_MAX: usize = 16;
/// Number of attempts to hit a byte that occurs in some name, before rounding up to the next such byte.
const TRIES: usize = 4;

/// A row's suffix and value.
type Row = (Bytes, Bytes);

/// Parses the count of `SRANDMEMBER` or `HRANDFIELD`.
pub(in crate::command) fn parse_count(args: &mut Arguments<'_>) -> Result<i64> {
    let count = args.integer()?;
    let max = i64::MAX;
    if count == i64::MIN {
        return Err(Reply::error(format!("ERR value is out of range, value must between -{max} and {max}")).into());
    }
    Ok(count)
}

/// Chooses `count` distinct rows out of `len`, or all of them. A negative count allows duplicates.
pub(in crate::command) fn sample(db: &mut Db<'_>, rows: &Rows, len: u64, count: i64) -> Result<Vec<Row>> {
    let wanted = count.unsigned_abs();
    if len > SMALL_LEN
        && wanted < len / DENSE_RATIO
        && let Some(sample) = sample_sparsely(db, rows, wanted)?
    {
        return Ok(sample);
    }
    let mut scan = rows.scan(.., false).expecting(64);
    sample_uniformly(db, |db| scan.next(db), len, count)
}

/// Like [`sample`], for the `len` rows that `next` returns.
pub(in crate::command) fn sample_uniformly(
    db: &mut Db<'_>,
    mut next: impl FnMut(&mut Db<'_>) -> Result<Option<Row>>,
    len: u64,
    count: i64,
) -> Result<Vec<Row>> {
    let wanted = if count < 0 && len > 0 { count.unsigned_abs() } else { count.unsigned_abs().min(len) };
    let size = usize::try_from(wanted).unwrap_or(usize::MAX);
    db.keep(size.saturating_mul(size_of::<Row>() + size_of::<Reply>()))?;
    db.spend(size.saturating_mul(cpu::ITEM))?;
    let mut repeated: Vec<u64> = (0..if count < 0 { wanted } else { 0 }).map(|_| fastrand::u64(..len)).collect();
    repeated.sort_unstable();
    let mut sample = Vec::with_capacity(size);
    for index in 0..len {
        let missing = wanted - sample.len() as u64;
        if missing == 0 {
            break;
        }
        let row = next(db)?.ok_or_else(Failure::inconsistent)?;
        let times = if count < 0 {
            repeated[sample.len()..].partition_point(|chosen| *chosen == index)
        } else {
            (fastrand::u64(..len - index) < missing).into()
        };
        db.keep(times.saturating_mul(row.0.len() + row.1.len()))?;
        sample.resize(sample.len() + times, row);
    }
    fastrand::shuffle(&mut sample);
    Ok(sample)
}

/// Chooses distinct rows near random names. Returns `None` if it keeps finding the same rows.
fn sample_sparsely(db: &mut Db<'_>, rows: &Rows, count: u64) -> Result<Option<Vec<Row>>> {
    let per_place = count.div_ceil(PLACES) as usize;
    let mut chosen = BTreeMap::new();
    let window_len = WINDOW_LEN + 4 * per_place;
    for _ in 0..4 * PLACES {
        let missing = count as usize - chosen.len();
        if missing == 0 {
            let mut sample = Vec::from_iter(chosen);
            fastrand::shuffle(&mut sample);
            return Ok(Some(sample));
        }
        let mut window = rows.scan(random_name(db, rows)?.., false).take(db, window_len)?;
        window.extend(rows.scan(.., false).take(db, window_len - window.len())?);
        window.retain(|(suffix, _)| !chosen.contains_key(suffix));
        chosen.extend(fastrand::choose_multiple(window, per_place.min(missing)));
    }
    Ok(None)
}

/// Returns a row's suffix, by choosing a byte wherever the remaining suffixes start to differ.
fn random_name(db: &mut Db<'_>, rows: &Rows) -> Result<Bytes> {
    let edge = |db: &mut Db<'_>, range: KeyRange, reverse| {
        Ok::<_, Failure>(rows.scan(range, reverse).expecting(1).next(db)?.ok_or_else(Failure::inconsistent)?.0)
    };
    let mut low = edge(db, KeyRange::all(), false)?;
    let mut high = edge(db, KeyRange::all(), true)?;
    for _ in 0..DEPTH_MAX {
        let shared = low.iter().zip(&high).take_while(|(one, other)| one == other).count();
        let (Some(&last), true) = (high.get(shared), low < high) else { break };
        // If `low` is a prefix of the others, it has no byte here.
        let first = match low.get(shared) {
            Some(first) => *first,
            None if fastrand::usize(..WINDOW_LEN) == 0 => break,
            None => {
                let rest = KeyRange { from: Bound::Excluded(low.clone()), to: Bound::Unbounded };
                edge(db, rest, false)?.get(shared).map_or(last, |first| last.min(*first))
            }
        };
        for _ in 0..TRIES {
            let start = Bytes::from([&high[..shared], &[fastrand::u8(first..=last)]].concat());
            low = edge(db, KeyRange::new(start.clone()..), false)?;
            if low.starts_with(&start) {
                break;
            }
        }
        high = edge(db, KeyRange::prefix(low.get(..=shared).ok_or_else(Failure::inconsistent)?), true)?;
    }
    Ok(low)
}
