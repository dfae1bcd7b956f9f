//! Conversions between gRPC messages and the types of [`coracle_level`].

mod store;

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Answer, Call, Committed, Error, IdempotencyKey, Op, ReadAt, Result, Revision, ScanPage, ScanSpec, SessionId, Txn,
    Value, Versioned,
};

use prost::Message;

pub use self::store::{
    change_to_wire, changes_from_wire, found_from_wire, found_to_wire, lookup_from_wire, lookup_to_wire,
    store_answer_to_wire, store_call_from_wire, update_from_wire, update_to_wire, updated_from_wire, updated_to_wire,
    watch_from_wire, watch_to_wire,
};
pub use crate::codec::decode;
use crate::{
    pb::{self, Consistency},
    status,
};

/// Converts the consistency of a read to its message.
///
/// # Errors
/// [`Error::Protocol`] if the gRPC interface does not support this consistency.
pub fn read_at_to_wire(at: ReadAt) -> Result<pb::ReadAt> {
    let wire = pb::ReadAt::default();
    let (consistency, wire) = match at {
        ReadAt::Linearizable => (Consistency::Linearizable, wire),
        ReadAt::Lease => (Consistency::Lease, wire),
        // Rounding down keeps the state at least as fresh as requested.
        ReadAt::Bounded(max_age) => (Consistency::Bounded, pb::ReadAt { max_age_ms: whole_ms(max_age), ..wire }),
        ReadAt::Stale => (Consistency::Stale, wire),
        ReadAt::Revision(revision) => (Consistency::Revision, pb::ReadAt { revision: revision.0, ..wire }),
        _ => return Err(Error::Protocol("the gRPC interface does not support this consistency".to_owned())),
    };
    Ok(pb::ReadAt { consistency: consistency.into(), ..wire })
}

pub(crate) fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts the consistency of a read from its message. A missing one is linearizable.
///
/// # Errors
/// [`Error::Protocol`] if the consistency is unknown, or if the message has a revision or an age that belongs to another one.
pub fn read_at_from_wire(at: Option<pb::ReadAt>) -> Result<ReadAt> {
    let Some(pb::ReadAt { consistency, revision, max_age_ms }) = at else { return Ok(ReadAt::Linearizable) };
    let at = match Consistency::try_from(consistency) {
        Ok(Consistency::Unspecified | Consistency::Linearizable) => ReadAt::Linearizable,
        Ok(Consistency::Lease) => ReadAt::Lease,
        Ok(Consistency::Bounded) => ReadAt::Bounded(Duration::from_millis(max_age_ms)),
        Ok(Consistency::Stale) => ReadAt::Stale,
        Ok(Consistency::Revision) => ReadAt::Revision(Revision(revision)),
        Err(_) => return Err(Error::Protocol(format!("unknown consistency {consistency}, expected 0 to 5"))),
    };
    // The read would otherwise show another state than its client expects.
    let contradiction = if revision != 0 && !matches!(at, ReadAt::Revision(_)) {
        "`revision` needs CONSISTENCY_REVISION"
    } else if max_age_ms != 0 && !matches!(at, ReadAt::Bounded(_)) {
        "`max_age_ms` needs CONSISTENCY_BOUNDED"
    } else {
        return Ok(at);
    };
    Err(Error::Protocol(contradiction.to_owned()))
}

/// Converts a scan to the request for one page.
///
/// # Errors
/// [`Error::Protocol`] if the gRPC interface does not support the consistency `at`.
pub fn scan_to_wire(at: ReadAt, scan: ScanSpec) -> Result<pb::PageRequest> {
    Ok(pb::PageRequest {
        at: Some(read_at_to_wire(at)?),
        from: bound_to_wire(scan.from),
        to: bound_to_wire(scan.to),
        reverse: scan.reverse,
        limit: scan.limit,
        keys_only: !scan.values,
    })
}

/// Converts the request for a page to its scan.
pub fn scan_from_wire(page: pb::PageRequest) -> ScanSpec {
    ScanSpec {
        from: bound_from_wire(page.from),
        to: bound_from_wire(page.to),
        reverse: page.reverse,
        limit: page.limit,
        values: !page.keys_only,
    }
}

fn bound_to_wire(bound: Bound<Bytes>) -> Option<pb::Bound> {
    match bound {
        Bound::Included(key) => Some(pb::Bound { key, exclusive: false }),
        Bound::Excluded(key) => Some(pb::Bound { key, exclusive: true }),
        Bound::Unbounded => None,
    }
}

fn bound_from_wire(bound: Option<pb::Bound>) -> Bound<Bytes> {
    match bound {
        Some(pb::Bound { key, exclusive: false }) => Bound::Included(key),
        Some(pb::Bound { key, exclusive: true }) => Bound::Excluded(key),
        None => Bound::Unbounded,
    }
}

/// Converts a page to its response.
pub fn page_to_wire(page: Versioned<ScanPage>) -> pb::PageResponse {
    let entries = page.value.entries.into_iter().map(|(key, value)| pb::KeyValue { key, value }).collect();
    pb::PageResponse { entries, more: page.value.more, revision: page.revision.0 }
}

/// Converts a page from its response.
pub fn page_from_wire(page: pb::PageResponse) -> Versioned<ScanPage> {
    let entries = page.entries.into_iter().map(|entry| (entry.key, entry.value)).collect();
    Versioned { value: ScanPage { entries, more: page.more }, revision: Revision(page.revision) }
}

/// Converts values to their response.
pub fn values_to_wire(read: Versioned<Vec<Option<Value>>>) -> pb::GetManyResponse {
    let values = read.value.into_iter().map(|value| pb::MaybeValue { value: value.map(value_to_wire) }).collect();
    pb::GetManyResponse { values, revision: read.revision.0 }
}

/// Converts values from their response.
pub fn values_from_wire(response: pb::GetManyResponse) -> Versioned<Vec<Option<Value>>> {
    let value = response.values.into_iter().map(|value| value.value.map(value_from_wire)).collect();
    Versioned { value, revision: Revision(response.revision) }
}

fn value_to_wire(value: Value) -> pb::Value {
    let Value { value, created, modified, version } = value;
    pb::Value { value, created: created.0, modified: modified.0, version }
}

fn value_from_wire(value: pb::Value) -> Value {
    let pb::Value { value, created, modified, version } = value;
    Value { value, created: Revision(created), modified: Revision(modified), version }
}

/// Converts a transaction and its idempotency key to a request.
pub fn commit_to_wire(txn: Txn, once: Option<IdempotencyKey>) -> pb::CommitRequest {
    let ops = txn.ops.into_iter().map(|op| pb::Op { op: Some(op_to_wire(op)) }).collect();
    pb::CommitRequest { ops, once: once.map(once_to_wire) }
}

fn once_to_wire(once: IdempotencyKey) -> pb::Once {
    pb::Once { session: once.session.0, sequence: once.sequence, floor: once.floor }
}

fn once_from_wire(once: pb::Once) -> IdempotencyKey {
    IdempotencyKey { session: SessionId(once.session), sequence: once.sequence, floor: once.floor }
}

/// Converts a transaction and its idempotency key from a request.
///
/// # Errors
/// [`Error::Protocol`] if the kind of an operation is unknown.
pub fn commit_from_wire(commit: pb::CommitRequest) -> Result<(Txn, Option<IdempotencyKey>)> {
    let ops = commit.ops.into_iter().enumerate().map(|(at, op)| op_from_wire(at, op)).collect::<Result<_>>()?;
    Ok((Txn { ops }, commit.once.map(once_from_wire)))
}

fn op_to_wire(op: Op) -> pb::op::Op {
    match op {
        Op::Put { key, value } => pb::op::Op::Put(pb::Put { key, value }),
        Op::Delete { key } => pb::op::Op::Delete(pb::Delete { key }),
        Op::Increment { key, by } => pb::op::Op::Increment(pb::Increment { key, by }),
    }
}

fn op_from_wire(at: usize, op: pb::Op) -> Result<Op> {
    match op.op {
        Some(pb::op::Op::Put(pb::Put { key, value })) => Ok(Op::Put { key, value }),
        Some(pb::op::Op::Delete(pb::Delete { key })) => Ok(Op::Delete { key }),
        Some(pb::op::Op::Increment(pb::Increment { key, by })) => Ok(Op::Increment { key, by }),
        None => Err(Error::Protocol(format!("unknown operation at position {at}, expected put, delete or increment"))),
    }
}

/// Converts the result of a transaction to its response.
pub fn committed_to_wire(committed: Committed) -> pb::CommitResponse {
    pb::CommitResponse { revision: committed.revision.0, integers: committed.integers }
}

/// Converts the result of a transaction from its response.
pub fn committed_from_wire(response: pb::CommitResponse) -> Committed {
    Committed { revision: Revision(response.revision), integers: response.integers }
}

/// Converts a call on a stream.
///
/// # Errors
/// [`Error::Protocol`] if the kind of the call, its consistency or one of its operations is unknown.
pub fn call_from_wire(call: Option<pb::call::Call>) -> Result<Call> {
    match call {
        Some(pb::call::Call::Commit(commit)) => {
            let (txn, once) = commit_from_wire(commit)?;
            Ok(Call::Commit { txn, once })
        }
        Some(pb::call::Call::GetMany(get)) => Ok(Call::GetMany { at: read_at_from_wire(get.at)?, keys: get.keys }),
        Some(pb::call::Call::ContainsMany(contains)) => {
            Ok(Call::ContainsMany { at: read_at_from_wire(contains.at)?, keys: contains.keys })
        }
        Some(pb::call::Call::Page(page)) => {
            Ok(Call::Page { at: read_at_from_wire(page.at)?, scan: scan_from_wire(page) })
        }
        None => Err(Error::Protocol("unknown call, expected get_many, contains_many, page or commit".to_owned())),
    }
}

/// Converts the result of a call to an answer on a stream.
pub fn answer_to_wire(answer: Result<Answer>) -> pb::answer::Answer {
    match answer {
        Ok(Answer::Committed(committed)) => pb::answer::Answer::Commit(committed_to_wire(committed)),
        Ok(Answer::Values(read)) => pb::answer::Answer::GetMany(values_to_wire(read)),
        Ok(Answer::Contained(read)) => pb::answer::Answer::ContainsMany(contained_to_wire(read)),
        Ok(Answer::Page(page)) => pb::answer::Answer::Page(page_to_wire(page)),
        Ok(_) => {
            let error = Error::Protocol("the gRPC interface does not support this kind of answer".to_owned());
            pb::answer::Answer::Error(status::to_wire(&error))
        }
        Err(error) => pb::answer::Answer::Error(status::to_wire(&error)),
    }
}

/// Returns the encoded length of an answer, without its tag and length in the message.
pub fn answer_len(answer: &pb::Answer) -> usize {
    answer.encoded_len()
}

/// Converts the result of `contains_many` to its response.
pub fn contained_to_wire(read: Versioned<Vec<bool>>) -> pb::ContainsManyResponse {
    pb::ContainsManyResponse { present: read.value, revision: read.revision.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Bytes {
        Bytes::from_static(b"k\xff")
    }

    #[test]
    fn consistencies_survive_conversion() {
        let bounded = ReadAt::Bounded(Duration::from_millis(500));
        for at in [ReadAt::Linearizable, ReadAt::Lease, bounded, ReadAt::Stale, ReadAt::Revision(Revision(9))] {
            assert_eq!(read_at_from_wire(Some(read_at_to_wire(at).unwrap())).unwrap(), at);
        }
        assert_eq!(read_at_from_wire(None).unwrap(), ReadAt::Linearizable);
        let unknown = pb::ReadAt { consistency: 77, ..Default::default() };
        assert!(matches!(read_at_from_wire(Some(unknown)), Err(Error::Protocol(text)) if text.contains("77")));
        for contradictory in [
            pb::ReadAt { revision: 9, ..Default::default() },
            pb::ReadAt { revision: 9, consistency: Consistency::Stale.into(), ..Default::default() },
            pb::ReadAt { max_age_ms: 9, ..Default::default() },
        ] {
            let error = read_at_from_wire(Some(contradictory)).unwrap_err();
            assert!(matches!(&error, Error::Protocol(text) if text.contains("needs CONSISTENCY_")), "{error}");
        }
        let long = read_at_to_wire(ReadAt::Bounded(Duration::MAX)).unwrap();
        let fine = read_at_to_wire(ReadAt::Bounded(Duration::from_micros(1999))).unwrap();
        assert_eq!((long.max_age_ms, fine.max_age_ms), (u64::MAX, 1), "the bound is rounded down");
    }

    #[test]
    fn scans_survive_conversion() {
        for (from, to) in [
            (Bound::Included(key()), Bound::Excluded(key())),
            (Bound::Excluded(Bytes::new()), Bound::Included(Bytes::new())),
            (Bound::Unbounded, Bound::Unbounded),
        ] {
            let scan = ScanSpec { from, to, reverse: true, limit: 7, values: false };
            let wire = scan_to_wire(ReadAt::Stale, scan.clone()).unwrap();
            assert_eq!(scan_from_wire(wire), scan);
        }
    }

    #[test]
    fn results_survive_conversion() {
        let value = Value { value: key(), created: Revision(1), modified: Revision(2), version: 3 };
        let values = Versioned { value: vec![None, Some(value)], revision: Revision(4) };
        assert_eq!(values_from_wire(values_to_wire(values.clone())), values);
        let page = ScanPage { entries: vec![(key(), Bytes::new())], more: true };
        let page = Versioned { value: page, revision: Revision(5) };
        assert_eq!(page_from_wire(page_to_wire(page.clone())), page);
        let committed = Committed { revision: Revision(6), integers: vec![i64::MIN, 0, i64::MAX] };
        assert_eq!(committed_from_wire(committed_to_wire(committed.clone())), committed);
    }

    #[test]
    fn transactions_survive_conversion() {
        let ops = vec![
            Op::Put { key: key(), value: Bytes::new() },
            Op::Delete { key: key() },
            Op::Increment { key: key(), by: -3 },
        ];
        let once = IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 };
        let sent = (Txn { ops }, Some(once));
        assert_eq!(commit_from_wire(commit_to_wire(sent.0.clone(), sent.1)).unwrap(), sent);
        let unknown = pb::CommitRequest { ops: vec![pb::Op { op: None }], once: None };
        assert!(matches!(commit_from_wire(unknown), Err(Error::Protocol(_))));
    }
}
