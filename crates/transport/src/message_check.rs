//! Checks that a correct replica could have sent a message.

use coracle_core::{
    AppendResult, Body, EntryBatch, EntryKind, Forwarded, Index, InstallSnapshot, Membership, Message, Term,
};

/// The reason a message cannot have come from a correct replica, and so is forged or corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Impossible {
    /// A term is higher than any election can reach.
    #[error("term {term} is above the maximum {max}", max = Term::MAX)]
    Term {
        /// The term.
        term: Term,
    },
    /// An index is higher than any log can reach.
    #[error("index {index} is above the maximum {max}", max = Index::MAX)]
    Index {
        /// The index.
        index: Index,
    },
    /// The term decreases, within a log or between a sender's consecutive messages.
    #[error("the term decreases from {from} to {to}")]
    Falls {
        /// The earlier term.
        from: Term,
        /// The later term.
        to: Term,
    },
    /// A membership is malformed.
    #[error("malformed membership")]
    Membership,
}

/// Checks that a correct replica could have sent `message`: its terms and indexes are in range, its terms never
/// decrease, and its memberships decode.
///
/// # Errors
/// Returns the first violation.
pub fn check_message(message: &Message) -> Result<(), Impossible> {
    check_term(message.term)?;
    match &message.body {
        Body::PreVote { next_term, last_log_index, last_log_term } => {
            check_term(*next_term)?;
            check_position(*last_log_index, *last_log_term)
        }
        Body::PreVoteResponse { next_term, .. } => check_term(*next_term),
        Body::RequestVote { last_log_index, last_log_term, .. } => check_position(*last_log_index, *last_log_term),
        Body::AppendEntries { prev_log_index, prev_log_term, leader_commit, entries } => {
            check_position(*prev_log_index, *prev_log_term)?;
            check_index(*leader_commit)?;
            check_entries(*prev_log_term, entries, message.term)
        }
        Body::AppendEntriesResponse { result, .. } => check_result(result),
        Body::Heartbeat { leader_commit, .. } => check_index(*leader_commit),
        Body::ReadIndexResponse { index, .. } => index.map_or(Ok(()), check_index),
        Body::InstallSnapshot(piece) => check_snapshot(piece, message.term),
        Body::FetchEntries { first, last, entry_term } => {
            check_index(*first)?;
            check_position(*last, *entry_term)
        }
        Body::FetchEntriesResponse { entries, base, .. } => {
            let (index, term) = base.as_ref().map_or_else(Default::default, |base| (base.index, base.term));
            check_position(index, term)?;
            check_order(term, message.term)?;
            check_entries(Term(0), entries, message.term)
        }
        Body::ProposeResponse { outcomes, .. } => outcomes.iter().try_for_each(|outcome| match outcome {
            Forwarded::Applied { index, .. } => check_index(*index),
            _ => Ok(()),
        }),
        _ => Ok(()),
    }
}

fn check_term(term: Term) -> Result<(), Impossible> {
    if term > Term::MAX { Err(Impossible::Term { term }) } else { Ok(()) }
}

fn check_index(index: Index) -> Result<(), Impossible> {
    if index > Index::MAX { Err(Impossible::Index { index }) } else { Ok(()) }
}

fn check_position(index: Index, term: Term) -> Result<(), Impossible> {
    check_index(index)?;
    check_term(term)
}

fn check_order(from: Term, to: Term) -> Result<(), Impossible> {
    if to < from { Err(Impossible::Falls { from, to }) } else { Ok(()) }
}

/// Checks entries. Decoding has already checked that the batches are consecutive.
fn check_entries(prev_log_term: Term, entries: &[EntryBatch], term: Term) -> Result<(), Impossible> {
    let mut last = prev_log_term;
    for run in entries {
        check_index(run.first())?;
        check_index(run.last())?;
        check_order(last, run.term())?;
        last = run.term();
        let mut memberships = run.entries().iter().filter(|entry| entry.kind == EntryKind::Membership);
        if memberships.any(|entry| Membership::decode(entry.data.clone()).is_err()) {
            return Err(Impossible::Membership);
        }
    }
    check_order(last, term)
}

fn check_result(result: &AppendResult) -> Result<(), Impossible> {
    match result {
        AppendResult::Matched { index } => check_index(*index),
        AppendResult::Rejected { prev_log_index, hint_index, hint_term } => {
            check_index(*prev_log_index)?;
            check_position(*hint_index, *hint_term)
        }
    }
}

fn check_snapshot(piece: &InstallSnapshot, term: Term) -> Result<(), Impossible> {
    let meta = &piece.meta;
    check_position(meta.last_included_index, meta.last_included_term)?;
    check_index(meta.membership_index)?;
    check_order(meta.last_included_term, term)?;
    // Round-trip through the encoding, so that `decode` checks the rules: sorted, no duplicates, at least one voter.
    Membership::decode(meta.membership.encode()).map(drop).map_err(|_| Impossible::Membership)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{Base, Entry, EntryBatches, NodeId, SnapshotMeta};

    use super::*;

    fn message(term: u64, body: Body) -> Message {
        Message { from: NodeId(2), to: NodeId(1), term: Term(term), body }
    }

    #[test]
    fn c20_messages_that_no_replica_sends_are_refused() {
        let term = Term(u64::MAX);
        let index = Index(u64::MAX);
        let append = |prev_log_term, entries| Body::AppendEntries {
            prev_log_index: Index(1),
            prev_log_term: Term(prev_log_term),
            leader_commit: Index(0),
            entries: EntryBatches::from(entries),
        };
        let run = |term, entry| vec![EntryBatch::new(Index(2), Term(term), vec![entry])];
        let damaged = Entry { kind: EntryKind::Membership, data: Bytes::from_static(b"?") };
        let base = Base { index: Index(9), term: Term(6), ..Base::default() };
        let meta = SnapshotMeta {
            content: 0,
            last_included_index: Index(1),
            last_included_term: Term(1),
            membership_index: Index(1),
            membership: Membership::of_voters([]),
            size: 0,
            checksum: 0,
        };
        for body in [
            Body::PreVote { next_term: term, last_log_index: Index(1), last_log_term: Term(1) },
            Body::PreVoteResponse { next_term: term, granted: true },
            Body::RequestVote { last_log_index: index, last_log_term: Term(1), is_transfer: false },
            Body::Heartbeat { round: 0, leader_commit: index },
            Body::AppendEntriesResponse { result: AppendResult::Matched { index }, needs_snapshot: false },
            Body::ReadIndexResponse { nonce: 0, sequence: 0, index: Some(index) },
            Body::ProposeResponse {
                nonce: 0,
                sequence: 0,
                outcomes: vec![Forwarded::Applied { index, reply: Bytes::new() }],
            },
            Body::FetchEntries { first: Index(1), last: index, entry_term: Term(1) },
            Body::FetchEntries { first: Index(1), last: Index(1), entry_term: term },
            Body::FetchEntriesResponse { first: Index(2), entries: run(6, Entry::noop()), base: None },
            Body::FetchEntriesResponse { first: Index(2), entries: run(4, damaged.clone()), base: None },
            Body::FetchEntriesResponse { first: Index(2), entries: vec![], base: Some(Box::new(base)) },
            append(4, run(3, Entry::noop())),
            append(4, run(9, Entry::noop())),
            append(4, run(4, damaged)),
            Body::InstallSnapshot(Box::new(InstallSnapshot { meta, offset: 0, data: Bytes::new() })),
        ] {
            let message = message(5, body);
            assert!(check_message(&message).is_err(), "{message:?}");
        }
        assert!(check_message(&message(u64::MAX, Body::HeartbeatResponse { round: 1, promise: 0 })).is_err());
        assert_eq!(check_message(&message(5, append(4, run(5, Entry::noop())))), Ok(()));
    }
}
