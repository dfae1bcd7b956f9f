//! `LCS`, the longest common subsequence of two strings.

use bytes::Bytes;

use crate::{
    command::{Arguments, Outcome},
    cpu,
    data::{Db, Kind},
    error,
    resp::Reply,
};

/// Maximum size of the length table, enough for two 5,700-byte strings.
const TABLE_BYTES_MAX: usize = 128 << 20;

/// A run of subsequence bytes that is contiguous in both strings.
struct Run {
    starts: [usize; 2],
    len: usize,
}

pub(super) fn lcs(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let [one, other] = [db.value(args.word()?)?, db.value(args.word()?)?].map(Option::unwrap_or_default);
    if Kind::of(&one).or(Kind::of(&other)).is_some() {
        return Err(Reply::error("ERR The specified keys must contain string values").into());
    }
    let mut wants_len = false;
    let mut wants_runs = false;
    let mut wants_run_lens = false;
    let mut run_len_min = 0;
    while let Some(option) = args.option() {
        match &*option {
            "LEN" => wants_len = true,
            "IDX" => wants_runs = true,
            "WITHMATCHLEN" => wants_run_lens = true,
            "MINMATCHLEN" => run_len_min = usize::try_from(args.integer()?).unwrap_or(0),
            _ => return Err(error::syntax().into()),
        }
    }
    if wants_len && wants_runs {
        return Err(Reply::error("ERR If you want both the length and indexes, please just use IDX.").into());
    }
    let table_bytes = (one.len() + 1).saturating_mul(other.len() + 1).saturating_mul(size_of::<u32>());
    error::check_size("LCS table", table_bytes, TABLE_BYTES_MAX)?;
    db.keep(table_bytes + cpu::ITEM * one.len().min(other.len()))?;
    let runs = runs(&one, &other);
    let len = Reply::count(runs.iter().map(|run| run.len).sum::<usize>());
    if wants_len {
        return Ok(len);
    }
    if !wants_runs {
        let bytes = runs.iter().rev().flat_map(|run| &one[run.starts[0]..][..run.len]);
        return Ok(Reply::Bulk(bytes.copied().collect::<Bytes>()));
    }
    let matches = runs.iter().filter(|run| run.len >= run_len_min).map(|run| {
        let ranges = run.starts.map(|start| Reply::Array([start, start + run.len - 1].map(Reply::count).into()));
        Reply::Array(ranges.into_iter().chain(wants_run_lens.then(|| Reply::count(run.len))).collect())
    });
    Ok(Reply::Map(vec![(Reply::copy("matches"), Reply::Array(matches.collect())), (Reply::copy("len"), len)]))
}

/// Returns the subsequence's runs, last first. Ties are broken as in Redis.
fn runs(one: &[u8], other: &[u8]) -> Vec<Run> {
    // The cell in row `i` and column `j` is the answer for `one[..i]` and `other[..j]`.
    let width = other.len() + 1;
    let mut lens = vec![0_u32; (one.len() + 1) * width];
    for (row, byte) in one.iter().enumerate() {
        let (above, cells) = lens[row * width..].split_at_mut(width);
        for (column, other) in other.iter().enumerate() {
            cells[column + 1] = if byte == other { above[column] + 1 } else { above[column + 1].max(cells[column]) };
        }
    }
    let mut row = one.len();
    let mut column = other.len();
    let mut runs = Vec::<Run>::new();
    while row > 0 && column > 0 {
        if one[row - 1] == other[column - 1] {
            let adjacent = runs.pop_if(|run| run.starts == [row, column]);
            (row, column) = (row - 1, column - 1);
            runs.push(Run { starts: [row, column], len: 1 + adjacent.map_or(0, |run| run.len) });
        } else if lens[(row - 1) * width + column] > lens[row * width + column - 1] {
            row -= 1;
        } else {
            column -= 1;
        }
    }
    runs
}
