//! Work of a command on the store.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    Condition, Error, Expiry, Outcome, Revision, Step, StepResult, Transaction,
    store::{Answer, Call, WriteRequest, WriteResponse},
    wire::{Op, Txn},
};

use crate::{attempt::Attempt, blocking::Blocking, resp::Reply};

/// Work of a command.
pub(crate) enum Work {
    /// The reply does not depend on the store.
    Reply(Reply),
    Read(Read),
    Write(Write),
    Procedure(Box<dyn Procedure>),
    Blocking(Box<dyn Blocking>),
}

impl Work {
    /// Returns a read that makes its reply from the values, in the order of the keys.
    pub(crate) fn read(keys: Vec<Bytes>, reply: impl FnOnce(Vec<Option<Bytes>>) -> Reply + Send + 'static) -> Work {
        Work::Read(Read { keys, reply: Box::new(reply) })
    }

    pub(crate) fn procedure(procedure: impl Procedure + 'static) -> Work {
        Work::Procedure(Box::new(procedure))
    }
}

/// Reads keys at one revision.
pub(crate) struct Read {
    pub(crate) keys: Vec<Bytes>,
    /// Returns the reply, given the values in the order of the keys.
    pub(crate) reply: Box<dyn FnOnce(Vec<Option<Bytes>>) -> Reply + Send>,
}

/// Writes with one entry in the log, without a read before it. Writes of a connection can therefore follow each other
/// at once.
pub(crate) struct Write {
    pub(crate) change: Change,
    /// Returns the reply, given the result.
    pub(crate) reply: Box<dyn FnOnce(Written) -> Reply + Send>,
    /// Finds the reason if a value is no integer.
    pub(crate) diagnosis: Option<Box<dyn Procedure>>,
}

/// Change of a write.
pub(crate) enum Change {
    /// Operations for which the state machine has a short way.
    Plain(Vec<Op>),
    Transaction(Transaction),
}

/// Result of a write.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// Whether the conditions held.
    pub(crate) held: bool,
    /// Results of the steps. Those of plain operations are only the integers.
    pub(crate) results: Vec<StepResult>,
    /// Revision of the write, or 0 if it is not committed yet.
    pub(crate) revision: Revision,
}

impl Written {
    /// Returns the number of removed keys.
    pub(crate) fn removed(&self) -> i64 {
        let removed = |result: &StepResult| if let StepResult::Removed(keys) = result { *keys as i64 } else { 0 };
        self.results.iter().map(removed).sum()
    }

    /// Returns the value that the first step has read.
    pub(crate) fn first_value(&self) -> Option<&Bytes> {
        match self.results.first() {
            Some(StepResult::Value(Some(value))) => Some(&value.value),
            _ => None,
        }
    }
}

impl From<Outcome> for Written {
    fn from(Outcome { revision, held, results }: Outcome) -> Written {
        Written { held, results, revision }
    }
}

impl Write {
    /// Executes steps.
    pub(crate) fn steps(then: Vec<Step>, reply: impl FnOnce(Written) -> Reply + Send + 'static) -> Write {
        Write::transaction(Transaction { then, ..Transaction::default() }, reply)
    }

    /// Executes steps if the conditions hold.
    pub(crate) fn conditional(
        conditions: Vec<Condition>,
        then: Vec<Step>,
        reply: impl FnOnce(Written) -> Reply + Send + 'static,
    ) -> Write {
        Write::transaction(Transaction { conditions, then, otherwise: Vec::new() }, reply)
    }

    pub(crate) fn transaction(
        transaction: Transaction,
        reply: impl FnOnce(Written) -> Reply + Send + 'static,
    ) -> Write {
        Write { change: Change::Transaction(transaction), reply: Box::new(reply), diagnosis: None }
    }

    /// Executes puts and increments.
    pub(crate) fn plain(ops: Vec<Op>, reply: impl FnOnce(Written) -> Reply + Send + 'static) -> Write {
        Write { change: Change::Plain(ops), reply: Box::new(reply), diagnosis: None }
    }

    /// Adds a procedure that finds the reason if a value is no integer.
    pub(crate) fn with_diagnosis(self, diagnosis: impl Procedure + 'static) -> Write {
        Write { diagnosis: Some(Box::new(diagnosis)), ..self }
    }
}

impl From<Write> for Work {
    fn from(write: Write) -> Work {
        Work::Write(write)
    }
}

impl Change {
    /// Returns the request for the store.
    pub(crate) fn into_call(self) -> Call {
        match self {
            Change::Plain(ops) => Call::Commit { txn: Txn { ops }, once: None },
            Change::Transaction(transaction) => {
                Call::Update { update: WriteRequest::Transaction(transaction), once: None }
            }
        }
    }

    pub(crate) fn into_transaction(self) -> Transaction {
        match self {
            Change::Plain(ops) => {
                let then = ops.into_iter().map(Step::from).collect();
                Transaction { then, ..Transaction::default() }
            }
            Change::Transaction(transaction) => transaction,
        }
    }
}

/// Returns the result of a write from the store's answer.
pub(crate) fn written(answer: Answer) -> Result<Written, Error> {
    match answer {
        Answer::Committed(committed) => {
            let results = committed.integers.into_iter().map(StepResult::Integer).collect();
            Ok(Written { held: true, results, revision: committed.revision })
        }
        Answer::Updated(updated) => outcome(updated).map(Written::from),
        _ => Err(mismatched()),
    }
}

/// Returns the outcome of a transaction.
pub(crate) fn outcome(updated: WriteResponse) -> Result<Outcome, Error> {
    match updated {
        WriteResponse::Transaction(outcome) => Ok(outcome),
        _ => Err(mismatched()),
    }
}

pub(crate) fn mismatched() -> Error {
    Error::Unknown("unexpected response type from the store".to_owned())
}

/// Command that reads the store before it writes, or that reads more than some keys.
///
/// A procedure writes only after its last check: a command with an error has no effect.
/// It may run several times, until no other write has changed what it has read.
#[async_trait]
pub(crate) trait Procedure: Send + Sync {
    /// Returns whether the procedure never writes. Such procedures of a connection run at the same time.
    fn is_read(&self) -> bool {
        false
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure>;
}

/// Reason why a procedure has no result.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The command has an error, and this reply.
    Command(Reply),
    /// The store has failed, or another write was in between.
    Store(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Store(error)
    }
}

impl From<Reply> for Failure {
    fn from(reply: Reply) -> Failure {
        Failure::Command(reply)
    }
}

/// Returns the expiry after a time to live. The store permits ten years, which is for ever in practice.
pub(crate) fn after(ttl: Duration) -> Expiry {
    const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
    Expiry::After(ttl.min(TTL_MAX))
}
