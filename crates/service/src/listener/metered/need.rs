//! Estimates the memory and the work that a call needs.

use bincode::{config, enc::write::SizeWriter};
use coracle::level::{
    Condition, KeyRange, Step, Transaction,
    store::{Call, Limits, ReadRequest, WriteRequest},
};

/// The first cap for a read that probably has a small answer.
pub(super) const FIRST_CAP: usize = 16 << 10;
/// Number of keys that the first cap is meant for.
const FIRST_KEYS: usize = 64;
/// The first cap for other reads, if the memory is free. It is the default limit for an answer.
const FULL_CAP: usize = 4 << 20;
/// The size to expect for a value that a write returns.
const VALUE_BYTES: usize = 2 << 20;
/// A call's share of the node's queue besides its bytes, which limits the number of calls too.
const CALL_BYTES: usize = 1 << 10;
/// The share for each step or condition. Many small steps take much longer than their bytes suggest.
const OPERATION_BYTES: usize = 512;
/// The share for each key range that a transaction reads or clears.
const RANGE_BYTES: usize = 128 << 10;

/// The memory that a call needs.
#[derive(Clone, Copy)]
pub(super) struct Need {
    /// The call's share of the node's queue, which stands for its size and its work.
    pub(super) queue_bytes: usize,
    /// The part of that share that counts toward the write throttle.
    pub(super) written_bytes: usize,
    pub(super) answer: AnswerSize,
}

#[derive(Clone, Copy)]
pub(super) enum AnswerSize {
    /// No more than the request, or limited by the session that stores it.
    Negligible,
    /// At most this size. The call has an effect, so it cannot run twice.
    AtMost(usize),
    /// Any size, and probably within this cap.
    Capped(usize),
}

impl Need {
    pub(super) fn of(call: &Call) -> Need {
        let few = |keys: usize| AnswerSize::Capped(if keys <= FIRST_KEYS { FIRST_CAP } else { FULL_CAP });
        let (bytes, answer) = match call {
            Call::After { write, .. } => return Need::of(write),
            Call::GetMany { keys, .. } | Call::ContainsMany { keys, .. } => (size(keys), few(keys.len())),
            Call::Page { scan, .. } => (size(scan), few(scan.limit as usize)),
            Call::Lookup { lookup, .. } => {
                let answer = match lookup {
                    ReadRequest::Open { .. } => AnswerSize::AtMost(FULL_CAP),
                    ReadRequest::Range(query) if query.range.is_empty() || query.range.single_key().is_some() => few(1),
                    ReadRequest::Range(query) => few(usize::try_from(query.limit).unwrap_or(usize::MAX)),
                    _ => few(1),
                };
                (size(lookup), answer)
            }
            Call::Commit { txn, .. } => (size(txn) + share(txn.ops.len(), 0), AnswerSize::Negligible),
            Call::Update { update: update @ WriteRequest::Transaction(transaction), once: None } => {
                let returned = |steps: &[Step]| steps.iter().map(returned_bytes).fold(0, usize::saturating_add);
                let bytes = returned(&transaction.then).max(returned(&transaction.otherwise));
                (size(update) + work(transaction), AnswerSize::AtMost(bytes.min(Limits::CEILING.answer_bytes_max)))
            }
            Call::Update { update: update @ WriteRequest::Transaction(transaction), .. } => {
                (size(update) + work(transaction), AnswerSize::Negligible)
            }
            Call::Update { update: update @ WriteRequest::Revoke(_), .. } => {
                (size(update) + share(0, 1), AnswerSize::Negligible)
            }
            Call::Update { update, .. } => (size(update), AnswerSize::Negligible),
            _ => (0, AnswerSize::Negligible),
        };
        // A single range is usually short, as when a lock is taken or released.
        let written_bytes = match call {
            Call::Update { update: WriteRequest::Revoke(_), .. } => 0,
            Call::Update { update: WriteRequest::Transaction(transaction), .. } if bytes > RANGE_BYTES => {
                bytes - share(0, ranges(transaction).min(1))
            }
            Call::Commit { .. } | Call::Update { .. } => bytes,
            _ => 0,
        };
        Need { queue_bytes: CALL_BYTES + bytes, written_bytes, answer }
    }
}

/// Returns the share of the queue for applying a transaction, which all later writes wait for.
fn work(transaction: &Transaction) -> usize {
    let steps = transaction.then.len() + transaction.otherwise.len();
    share(transaction.all_conditions().count() + steps, ranges(transaction))
}

/// Counts the key ranges that a transaction reads or clears.
fn ranges(transaction: &Transaction) -> usize {
    let compared = transaction.all_conditions().filter_map(|condition| match condition {
        Condition::Unchanged(range, _) | Condition::Compare(range, ..) => Some(range),
        _ => None,
    });
    let stepped = transaction.then.iter().chain(&transaction.otherwise).filter_map(|step| match step {
        Step::Clear { range, .. } => Some(range),
        Step::Range(query) => Some(&query.range),
        _ => None,
    });
    let is_wide = |range: &&KeyRange| !range.is_empty() && range.single_key().is_none();
    compared.chain(stepped).filter(is_wide).count()
}

fn share(operations: usize, ranges: usize) -> usize {
    OPERATION_BYTES * operations + RANGE_BYTES * ranges
}

fn size(request: &impl serde::Serialize) -> usize {
    let mut writer = SizeWriter::default();
    // Cannot fail: these are plain data, and the writer only counts.
    let _ = bincode::serde::encode_into_writer(request, &mut writer, config::legacy());
    writer.bytes_written
}

/// Returns the size to expect for a step's result.
fn returned_bytes(step: &Step) -> usize {
    match step {
        Step::Get(_) | Step::TryIncrement(..) | Step::Create { .. } | Step::Rank { .. } => VALUE_BYTES,
        Step::Range(query) if query.range.is_empty() => 0,
        Step::Range(query) if query.range.single_key().is_some() => VALUE_BYTES,
        Step::Range(_) | Step::Trim { values: true, .. } | Step::Unrank { values: true, .. } => usize::MAX,
        _ => 0,
    }
}
