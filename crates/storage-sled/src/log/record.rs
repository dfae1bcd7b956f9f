//! A log's records: its start, outline and state.

use coracle_core::{Base, HardState, Index, Term};
use coracle_storage::{Result, StorageError, files::codec};
use serde::{Deserialize, Serialize};
use sled::Batch;

use crate::engine::Engine;

/// Keys for the two state copies, at opposite ends of the tree (C18).
const STATES: [&[u8]; 2] = [b"a", b"z"];
const BASE: &[u8] = b"b";
const OUTLINE: &[u8] = b"o";
/// Maximum number of terms in an outline. The record is written whenever a term begins, so it must stay small.
const OUTLINE_TERMS_MAX: usize = 1024;
/// Record name for the state's checksum. Both copies have the same bytes.
const STATE_NAME: &[u8] = b"state";

/// State that is written with every batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct State {
    /// Number of batches that were written.
    pub(super) generation: u64,
    pub(super) last_index: Index,
    /// Term, vote, commit hint.
    pub(super) hard_state: HardState,
}

/// A log's terms and memberships, stored apart from its entries, so that a damaged entry's index and term are still
/// known (C19).
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Outline {
    /// First index of each term, in order. Terms before the log start are ignored.
    pub(super) terms: Vec<(Index, Term)>,
    /// Indexes of all membership entries, in order, or `None` if some are unknown.
    pub(super) memberships: Option<Vec<Index>>,
}

/// Stores the outline, or deletes it if it has too many terms. A damaged entry's term can then only be inferred from
/// its neighbours.
pub(super) fn put_outline(changes: &mut Batch, outline: &Outline) -> Result<()> {
    if outline.terms.len() > OUTLINE_TERMS_MAX {
        changes.remove(OUTLINE);
        return Ok(());
    }
    let mut record = Vec::new();
    codec::seal(OUTLINE, outline, &mut record)?;
    changes.insert(OUTLINE, record);
    Ok(())
}

/// Reads the outline. Returns `None` if it is missing or damaged.
pub(super) fn outline(engine: &Engine, tree: &sled::Tree, place: &str) -> Result<Option<Outline>> {
    let Some(bytes) = engine.read("read the outline", || tree.get(OUTLINE))? else { return Ok(None) };
    let opened = codec::open(OUTLINE, &bytes);
    Ok(opened.inspect_err(|what| tracing::warn!(place, what, "ignoring damaged log outline")).ok())
}

/// Stores both state copies.
pub(super) fn put_state(changes: &mut Batch, state: &State) -> Result<()> {
    let mut record = Vec::new();
    codec::seal(STATE_NAME, state, &mut record)?;
    for key in STATES {
        changes.insert(key, record.as_slice());
    }
    Ok(())
}

/// Returns the newest valid state copy, or `None` if there is no copy.
pub(super) fn state(engine: &Engine, tree: &sled::Tree, place: &str) -> Result<Option<State>> {
    let mut copies = Vec::with_capacity(STATES.len());
    for key in STATES {
        let bytes = engine.read("read the state", || tree.get(key))?;
        copies.push(bytes.map(|bytes| codec::open::<State>(STATE_NAME, &bytes)));
    }
    if copies.iter().all(Option::is_none) {
        return Ok(None);
    }
    let whole = copies.iter().filter_map(|copy| copy.as_ref()?.as_ref().ok()).max_by_key(|state| state.generation);
    let complaints: Vec<String> = copies.iter().map(complaint).filter(|text| !text.is_empty()).collect();
    if whole.is_none() {
        let what = format!("both copies of the term and vote are invalid: {}", complaints.join(", "));
        return Err(StorageError::damaged(place, what));
    }
    if !complaints.is_empty() {
        tracing::warn!(place, what = %complaints.join(", "), "one copy of the term and vote is damaged; using the other");
    }
    Ok(whole.copied())
}

fn complaint(copy: &Option<std::result::Result<State, String>>) -> String {
    match copy {
        None => "the copy is missing".into(),
        Some(Err(what)) => what.clone(),
        Some(Ok(_)) => String::new(),
    }
}

/// Stores the log start.
pub(super) fn put_base(changes: &mut Batch, base: &Base) -> Result<()> {
    let mut record = Vec::new();
    codec::seal(BASE, base, &mut record)?;
    changes.insert(BASE, record);
    Ok(())
}

/// Reads the log start. Returns the default if the log was never compacted.
pub(super) fn base(engine: &Engine, tree: &sled::Tree, place: &str) -> Result<Base> {
    match engine.read("read the log base", || tree.get(BASE))? {
        None => Ok(Base::default()),
        Some(bytes) => {
            codec::open(BASE, &bytes).map_err(|what| StorageError::damaged(place, format!("invalid log base: {what}")))
        }
    }
}
