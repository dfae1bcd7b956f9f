//! A log's metadata, stored as hash fields.

use coracle_core::{Base, HardState, Index, Term};
use coracle_storage::{Result, StorageError};
use redis::Value;
use serde::{Deserialize, Serialize};

use super::{Keys, LogMeta};
use crate::{
    codec, reply,
    script::{Commands, KeyType},
};

/// Last index in decimal. Each write checks it.
pub(super) const LAST: &str = "last";
/// Last compacted index in decimal.
const BASE: &str = "base";
/// Index in decimal up to which all rows are deleted.
const PURGED: &str = "purged";
/// Encoded [`Base`].
const START: &str = "start";
/// Two copies of term, vote and commit hint (C18).
const STATES: [&str; 2] = ["state", "state-copy"];
/// Encoded [`Outline`].
const OUTLINE: &str = "outline";
/// Maximum number of terms in an outline. A log with more terms has no outline, because it is rewritten whenever a term
/// starts.
const OUTLINE_TERMS_MAX: usize = 16_384;

/// All fields in the order in which they are read.
pub(super) const FIELDS: [&str; 7] = [LAST, BASE, PURGED, START, STATES[0], STATES[1], OUTLINE];

/// Record name for both state copies, whose bytes are equal.
const STATE_NAME: &str = "state";

/// Term, vote and commit hint, with the last index at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    last_index: Index,
    hard_state: HardState,
}

/// A log's terms and membership indexes, which remain known even if some rows are damaged (C19).
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Outline {
    /// First index of each term, in ascending order.
    pub(super) terms: Vec<(Index, Term)>,
    /// Indexes of all membership entries in ascending order, or `None` if some are unknown.
    pub(super) memberships: Option<Vec<Index>>,
}

/// A log's metadata as it is stored.
#[derive(Debug)]
pub(super) struct StoredMeta {
    pub(super) last_index: Index,
    pub(super) hard_state: HardState,
    pub(super) base: Base,
    pub(super) purged: Index,
    pub(super) outline: Option<Outline>,
}

/// Adds the commands that write the changed fields.
pub(super) fn push(
    commands: &mut Commands,
    keys: &Keys,
    before: &LogMeta,
    after: &LogMeta,
    base: Option<&Base>,
) -> Result<()> {
    let state = State { last_index: after.shape.last_index(), hard_state: after.hard_state };
    let state = codec::seal(STATE_NAME, &state)?;
    let mut fields: Vec<Vec<u8>> = vec![LAST.into(), after.last().into()];
    for name in STATES {
        fields.extend([name.into(), state.clone()]);
    }
    if after.purged != before.purged || !before.is_written {
        fields.extend([PURGED.into(), after.purged.to_string().into()]);
    }
    if let Some(base) = base {
        fields.extend([BASE.into(), base.index.to_string().into(), START.into(), codec::seal(START, base)?]);
    }
    commands.push("HSET", &keys.state, KeyType::Hash, fields);
    if after.shape.terms().len() > OUTLINE_TERMS_MAX {
        commands.push("HDEL", &keys.state, KeyType::Hash, [OUTLINE.into()]);
    } else if after.shape.terms() != before.shape.terms() || after.memberships != before.memberships {
        let outline = Outline { terms: after.shape.terms().to_vec(), memberships: after.memberships.clone() };
        commands.set(&keys.state, OUTLINE, codec::seal(OUTLINE, &outline)?);
    }
    Ok(())
}

/// Parses the values of [`FIELDS`]. Returns `None` if all fields are absent.
pub(super) fn parse(values: Vec<Value>, place: &str) -> Result<Option<StoredMeta>> {
    let damaged = |what: String| StorageError::damaged(place, what);
    let values: Vec<Option<bytes::Bytes>> =
        values.into_iter().map(reply::bytes).collect::<std::result::Result<_, _>>().map_err(damaged)?;
    if values.iter().all(Option::is_none) {
        return Ok(None);
    }
    let Ok([last, base, purged, start, state, copy, outline]) = <[_; 7]>::try_from(values) else {
        return Err(damaged("the log metadata does not have 7 fields".into()));
    };
    let state = intact_state(place, [state.as_deref(), copy.as_deref()])?;
    let start = start.map(|start| codec::open::<Base>(START, &start)).transpose();
    let start = start.map_err(|what| damaged(format!("the log base is damaged: {what}")))?.unwrap_or_default();
    for (name, field, expected) in [(LAST, &last, state.last_index), (BASE, &base, start.index)] {
        let is_absent = field.is_none() && expected == Index::ZERO;
        if !is_absent && field.as_deref() != Some(expected.to_string().as_bytes()) {
            return Err(damaged(format!("field \"{name}\" does not match index {expected} in its record")));
        }
    }
    if state.last_index < start.index {
        return Err(damaged(format!("the log starts after index {} but ends at {}", start.index, state.last_index)));
    }
    let purged = purged.and_then(|purged| std::str::from_utf8(&purged).ok()?.parse().ok().map(Index));
    let outline = outline.and_then(|bytes| {
        let opened = codec::open(OUTLINE, &bytes);
        opened.inspect_err(|what| tracing::warn!(place, what, "ignoring damaged log outline")).ok()
    });
    Ok(Some(StoredMeta {
        last_index: state.last_index,
        hard_state: state.hard_state,
        // At worst, rows are deleted a second time.
        purged: purged.unwrap_or_default().min(start.index),
        base: start,
        outline,
    }))
}

/// Returns the first intact state copy.
fn intact_state(place: &str, copies: [Option<&[u8]>; 2]) -> Result<State> {
    let open = |copy: Option<&[u8]>| copy.map_or(Err("it is missing".into()), |copy| codec::open(STATE_NAME, copy));
    match copies.map(open) {
        [Ok(state), Ok(_)] => Ok(state),
        [Ok(state), Err(what)] | [Err(what), Ok(state)] => {
            tracing::warn!(place, what, "one copy of the term and vote is damaged; using the other");
            Ok(state)
        }
        [Err(first), Err(second)] => Err(StorageError::damaged(
            place,
            format!("both copies of the term and vote are damaged: {first}; {second}"),
        )),
    }
}
