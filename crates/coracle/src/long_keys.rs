//! Refuses writes that would prevent a rollback to an earlier release while an upgrade is not final (C26).
//!
//! A row with a long key stops a `sled:` node that lacks cluster format 19. This version stores it, but has to lock
//! those releases out of the store.

use coracle_core::ClusterFormat;
use coracle_level::{
    Error, Result, Step,
    machine::wire::Op,
    procedure::{CollectionHead, Effect, is_client_key, split_claim},
    store::{Call, WriteRequest},
};
use coracle_node::Group;

/// First cluster format in which every member stores long keys.
const FORMAT: u32 = ClusterFormat::V0_1_4.number();

/// Bytes that a history row adds to its escaped key: the row kind, a terminator and a revision. No row adds more, and
/// any key can receive one, because snapshots and scans keep old values too.
const HISTORY_ROW_BYTES: usize = 1 + 2 + 8;
/// Maximum escaped size of the position or score that a list or ranking appends to its key.
const SUFFIX_BYTES: usize = 1 + 2 * 8;
/// Maximum number of bytes by which a rename may lengthen a large collection's key. Its rows move later, so their sizes
/// are unknown here, and an earlier release would stop if one of them outgrew the limit.
const RENAME_GROWTH_MAX: usize = 256;

/// Checks that a call writes no key whose rows can exceed `bytes_max`, unless the cluster format allows that.
pub(crate) fn check(call: &Call, bytes_max: usize, node: &Group) -> Result<()> {
    if node.format() >= FORMAT {
        return Ok(());
    }
    if let Some(growth) = rename_growth(call).filter(|growth| *growth > RENAME_GROWTH_MAX) {
        return Err(Error::Unsupported(format!(
            "new key too large for this storage before cluster format {FORMAT}: {growth} bytes longer than the old key, maximum {RENAME_GROWTH_MAX}; use COPY, or upgrade all members and remove the format hold"
        )));
    }
    let bytes = longest_key(call).unwrap_or(0) + HISTORY_ROW_BYTES;
    if bytes <= bytes_max {
        return Ok(());
    }
    Err(Error::Unsupported(format!(
        "key or member too large for this storage before cluster format {FORMAT}: {bytes} bytes when stored, maximum {bytes_max}; upgrade all members and remove the format hold"
    )))
}

/// Returns the most bytes that the rows of a collection will gain because a call renames it.
fn rename_growth(call: &Call) -> Option<usize> {
    let Call::Update { update: WriteRequest::Effects(effects), .. } = call.uncapped() else { return None };
    let growths = effects.writes.iter().filter_map(|(row, effect)| {
        let Effect::Put(claim, _) = effect else { return None };
        let (old_key, _) = split_claim(row)?;
        escaped_len(CollectionHead::parse(claim)?.body).checked_sub(escaped_len(old_key))
    });
    growths.max()
}

/// Returns the escaped size of the longest key that a call writes. Deleting a key can write a history row too.
fn longest_key(call: &Call) -> Option<usize> {
    match call.uncapped() {
        Call::Commit { txn, .. } => txn.ops.iter().map(op_key).max(),
        Call::Update { update: WriteRequest::Transaction(transaction), .. } => {
            transaction.then.iter().chain(&transaction.otherwise).filter_map(step_key).max()
        }
        Call::Update { update: WriteRequest::Effects(effects), .. } => {
            // Background work must stay able to delete elements.
            let stored = effects.writes.iter().filter(|(key, effect)| is_client_key(key) || *effect != Effect::Delete);
            let patched = effects.patches.iter().map(|patch| &patch.key);
            stored.map(|(key, _)| key).chain(patched).map(|key| escaped_len(key)).max()
        }
        _ => None,
    }
}

fn op_key(op: &Op) -> usize {
    let (Op::Put { key, .. } | Op::Increment { key, .. } | Op::Delete { key }) = op;
    escaped_len(key)
}

fn step_key(step: &Step) -> Option<usize> {
    let suffix = match step {
        Step::Push { .. } => SUFFIX_BYTES,
        Step::Rank { name, score: Some(_), .. } => escaped_len(name) + SUFFIX_BYTES,
        _ => 0,
    };
    Some(escaped_len(step.written_key()?) + suffix)
}

/// Returns a key's size in a history row, where each zero byte takes two.
fn escaped_len(key: &[u8]) -> usize {
    key.len() + key.iter().filter(|byte| **byte == 0).count()
}
