//! Store requests and responses as values, and the conversions from a response to its typed result.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Committed, Error, IdempotencyKey, LeaseId, LeaseStatus, Outcome, ReadAt, ReadRequest, ReadResponse, Result,
    Revision, ScanPage, ScanSpec, SessionId, Step, Transaction, Txn, Value, Versioned, WriteRequest, WriteResponse,
    history::{EventPage, HistoryStatus, RangePage},
};

/// A request to a store, for [`Kv::call`](crate::Kv::call) or a [`Pipeline`](crate::Pipeline).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Call {
    /// Reads keys. Returns [`Answer::Values`].
    GetMany {
        /// Read consistency.
        at: ReadAt,
        /// Keys to read.
        keys: Vec<Bytes>,
    },
    /// Checks whether keys exist. Returns [`Answer::Contained`].
    ContainsMany {
        /// Read consistency.
        at: ReadAt,
        /// Keys to check.
        keys: Vec<Bytes>,
    },
    /// Reads one page of a scan. Returns [`Answer::Page`].
    Page {
        /// Read consistency.
        at: ReadAt,
        /// Range, direction and page size.
        scan: ScanSpec,
    },
    /// An unconditional write in the compact encoding, as built by [`Call::write`]. Returns [`Answer::Committed`].
    ///
    /// A store with no faster path can execute `Transaction::from(txn)` and return [`Answer::Updated`] instead.
    Commit {
        /// The puts, deletes and increments.
        txn: Txn,
        /// Idempotency key, which makes retries safe.
        once: Option<IdempotencyKey>,
    },
    /// Executes a transaction, or changes a lease or a pin. Returns [`Answer::Updated`].
    Update {
        /// The request.
        update: WriteRequest,
        /// Idempotency key, which makes retries safe.
        once: Option<IdempotencyKey>,
    },
    /// Reads key or lease metadata, or opens a scan. Returns [`Answer::Found`].
    Lookup {
        /// Read consistency.
        at: ReadAt,
        /// The request.
        lookup: ReadRequest,
    },
    /// Applies a write only if an earlier write in its session has been applied, and fails with [`Error::Unavailable`]
    /// otherwise. Requires a pipeline that [supports ordering](crate::Pipeline::supports_order).
    After {
        /// Sequence number of the earlier write. Must be above the session's floor.
        previous: u64,
        /// A `Commit` or `Update` with an idempotency key.
        write: Box<Call>,
    },
    /// Takes a snapshot of the latest revision on one node. Returns [`Answer::Snapshot`].
    Snapshot {
        /// Snapshot idle timeout.
        hold: Duration,
    },
    /// Releases a snapshot. Returns [`Answer::Done`].
    Release(Revision),
    /// Opens a session. Returns [`Answer::Session`].
    OpenSession,
    /// Closes a session. Returns [`Answer::Done`].
    CloseSession(SessionId),
    /// Runs a read only if its answer, and each value that it loads, fits in memory that the caller has reserved.
    /// Otherwise it fails with [`Error::LimitExceeded`] for [`Call::CAP`], which names the size to try next. Only a
    /// local replica supports this. Values are not checked if the cap is at least `answer_bytes_max`.
    Capped {
        /// Maximum encoded answer size.
        bytes_max: usize,
        /// A read that takes no snapshot.
        read: Box<Call>,
    },
}

impl Call {
    /// The limit's name in the error from [`Call::Capped`].
    pub const CAP: &str = "reserved_bytes";

    /// Returns the read inside a [`Call::Capped`], or else this call.
    pub fn uncapped(&self) -> &Call {
        if let Call::Capped { read, .. } = self { read } else { self }
    }

    /// Builds an unconditional, atomic write. Its answer converts to [`Committed`].
    ///
    /// Deletes, increments and puts without an expiry use the compact encoding, which is cheaper and works in every
    /// cluster format. Any other step makes the write a [`Transaction`].
    pub fn write(steps: Vec<Step>, once: Option<IdempotencyKey>) -> Call {
        if steps.iter().all(Step::is_plain) {
            return Call::Commit { txn: Txn::from_plain(steps), once };
        }
        Call::Update { update: WriteRequest::Transaction(Transaction { then: steps, ..Transaction::default() }), once }
    }

    /// Returns the consistency of a read, or `None` for any other call.
    pub fn read_at(&self) -> Option<ReadAt> {
        match self.uncapped() {
            Call::GetMany { at, .. }
            | Call::ContainsMany { at, .. }
            | Call::Page { at, .. }
            | Call::Lookup { at, .. } => Some(*at),
            _ => None,
        }
    }

    /// Returns the snapshot idle timeout if the call may take a snapshot.
    pub fn hold(&self) -> Option<Duration> {
        match self {
            Call::Snapshot { hold } | Call::Lookup { lookup: ReadRequest::Open { hold, .. }, .. } => Some(*hold),
            _ => None,
        }
    }

    /// Sets the idempotency key of a write. Other calls are unchanged.
    pub fn with_idempotency_key(mut self, key: IdempotencyKey) -> Call {
        if let Call::Commit { once, .. } | Call::Update { once, .. } = &mut self {
            *once = Some(key);
        }
        self
    }
}

/// The response to a [`Call`].
///
/// Use `try_into` to extract the expected payload. The same works for [`WriteResponse`] and [`ReadResponse`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// Response to [`Call::GetMany`].
    Values(Versioned<Vec<Option<Value>>>),
    /// Response to [`Call::ContainsMany`].
    Contained(Versioned<Vec<bool>>),
    /// Response to [`Call::Page`].
    Page(Versioned<ScanPage>),
    /// Response to [`Call::Commit`].
    Committed(Committed),
    /// Response to [`Call::Update`].
    Updated(WriteResponse),
    /// Response to [`Call::Lookup`].
    Found(Versioned<ReadResponse>),
    /// Response to [`Call::Snapshot`].
    Snapshot(Revision),
    /// Response to [`Call::OpenSession`].
    Session(SessionId),
    /// Response to a call that returns nothing.
    Done,
}

impl Answer {
    /// Returns the snapshot revision if the call took a snapshot. The caller must release it.
    pub fn held_revision(&self) -> Option<Revision> {
        match self {
            Answer::Snapshot(revision)
            | Answer::Found(Versioned { value: ReadResponse::Opened(ScanPage { more: true, .. }), revision }) => {
                Some(*revision)
            }
            _ => None,
        }
    }
}

/// Implements `TryFrom<$response>` for each payload type. Any other variant fails with `$error`.
macro_rules! payloads {
    ($response:ty, $error:path { $($payload:ty: $($pattern:pat => $value:expr),+;)+ }) => {$(
        impl TryFrom<$response> for $payload {
            type Error = Error;

            fn try_from(response: $response) -> Result<$payload> {
                match response {
                    $($pattern => Ok($value),)+
                    _ => Err($error("unexpected response type".to_owned())),
                }
            }
        }
    )+};
}

payloads!(Answer, Error::Protocol {
    Versioned<Vec<Option<Value>>>: Answer::Values(values) => values;
    Versioned<Vec<bool>>: Answer::Contained(found) => found;
    Versioned<ScanPage>: Answer::Page(page) => page;
    Versioned<ReadResponse>: Answer::Found(response) => response;
    Revision: Answer::Snapshot(revision) => revision;
    SessionId: Answer::Session(session) => session;
});

payloads!(ReadResponse, Error::Protocol {
    u64: ReadResponse::Count(keys) => keys;
    Vec<Option<Option<Duration>>>: ReadResponse::TimesToLive(ttls) => ttls;
    Option<LeaseStatus>: ReadResponse::Lease(status) => status;
    ScanPage: ReadResponse::Opened(page) => page;
    RangePage: ReadResponse::Range(page) => page;
    EventPage: ReadResponse::Events(page) => page;
    Option<HistoryStatus>: ReadResponse::History(status) => status;
    Vec<(LeaseId, LeaseStatus)>: ReadResponse::Leases(leases) => leases;
});

// A write that received the wrong response may still have been applied, so its outcome is unknown.
payloads!(Answer, Error::Unknown {
    WriteResponse: Answer::Updated(response) => response;
    Committed:
        Answer::Committed(committed) => committed,
        Answer::Updated(WriteResponse::Transaction(outcome)) => Committed::from(&outcome);
});

payloads!(WriteResponse, Error::Unknown {
    Outcome: WriteResponse::Transaction(outcome) => outcome;
    LeaseId: WriteResponse::Granted(lease) => lease;
    Vec<bool>: WriteResponse::KeptAlive(renewed) => renewed;
    u64: WriteResponse::Revoked(keys) => keys;
    Revision: WriteResponse::Pinned(revision) => revision;
    Option<HistoryStatus>: WriteResponse::History(status) => status;
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StepResult;

    #[test]
    fn only_plain_steps_use_the_compact_encoding() {
        let plain = vec![Step::put("a", "1"), Step::del("b"), Step::increment("c", 2)];
        let Call::Commit { txn, .. } = Call::write(plain.clone(), None) else { panic!("expected a commit") };
        assert_eq!(Transaction::from(txn).then, plain);
        for other in [Step::put_with("a", "1", Duration::from_secs(1)), Step::clear(..), Step::get("a")] {
            let then = [plain.clone(), vec![other]].concat();
            let update = WriteRequest::Transaction(Transaction { then: then.clone(), ..Transaction::default() });
            assert_eq!(Call::write(then, None), Call::Update { update, once: None });
        }
    }

    #[test]
    fn transaction_outcome_answers_a_plain_write() {
        let results = vec![StepResult::Done, StepResult::Integer(7), StepResult::Removed(1)];
        let outcome = Outcome { revision: Revision(3), held: true, results };
        let committed = Committed::try_from(Answer::Updated(WriteResponse::Transaction(outcome)));
        assert_eq!(committed, Ok(Committed { revision: Revision(3), integers: vec![7] }));
    }

    #[test]
    fn wrong_response_leaves_only_a_write_in_doubt() {
        assert!(Committed::try_from(Answer::Done).unwrap_err().has_unknown_outcome());
        assert!(Outcome::try_from(WriteResponse::Unpinned).unwrap_err().has_unknown_outcome());
        assert!(matches!(Versioned::<ScanPage>::try_from(Answer::Done), Err(Error::Protocol(_))));
        assert!(matches!(ScanPage::try_from(ReadResponse::Count(1)), Err(Error::Protocol(_))));
    }
}
