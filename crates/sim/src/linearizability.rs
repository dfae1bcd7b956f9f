//! A general-purpose linearizability checker.
//!
//! A [`History`] records all clients' operations with their times and responses. A [`Model`] specifies how an object
//! responds when it executes one operation at a time. [`check`] searches for an ordering of the operations in which the
//! model gives the same responses. The ordering must respect real time: an operation cannot precede one that completed
//! before it was invoked. An operation without a response may have taken effect at any time after its invocation, or
//! never.
//!
//! The search uses Wing and Gong's algorithm ("Testing and verifying concurrent objects", 1993), with Lowe's cache of
//! dead-end configurations ("Testing for linearizability", 2016). Each key is checked separately, because a history is
//! linearizable if and only if each object's subhistory is.
//!
//! ```
//! use coracle_sim::linearizability::{History, Register, RegisterInput, RegisterOutput, STEPS_MAX, check};
//!
//! let mut history = History::new();
//! let write = history.invoke(1, RegisterInput::Write(7));
//! let read = history.invoke(3, RegisterInput::Read);
//! history.answer(write, 2, RegisterOutput::Done)?;
//! history.answer(read, 4, RegisterOutput::Value(Some(7)))?;
//! assert!(check(&Register, &history, STEPS_MAX).is_linearizable());
//!
//! let stale = history.invoke(5, RegisterInput::Read);
//! history.answer(stale, 6, RegisterOutput::Value(None))?;
//! assert!(check(&Register, &history, STEPS_MAX).is_not_linearizable());
//! # Ok::<(), coracle_sim::linearizability::HistoryError>(())
//! ```

mod bits;
mod history;
mod parse;
mod register;
mod search;
mod store;
mod strings;

use std::{
    collections::BTreeMap,
    fmt::{self, Debug},
    hash::Hash,
};

pub use history::{Call, CallId, History, HistoryError};
pub use parse::{ParseError, parse_register, parse_strings};
pub use register::{Register, RegisterInput, RegisterOutput};
pub(crate) use store::integer;
pub use store::{Store, StoreInput, StoreOp, StoreOutput};
pub use strings::{Strings, StringsInput, StringsOp, StringsOutput};

/// Default step limit. Reaching it takes a few seconds and, if no legal order exists, a few hundred megabytes.
pub const STEPS_MAX: u64 = 2_000_000;

/// The sequential specification of an object.
pub trait Model {
    /// Identifies an independent part of the object. Use `()` if there is only one.
    type Key: Ord + Clone + Debug;
    /// State of one part.
    type State: Clone + Eq + Hash + Debug;
    /// An operation.
    type Input: PartialEq + Debug;
    /// A response.
    type Output: Debug;

    /// Returns the part that an operation affects.
    fn key(&self, input: &Self::Input) -> Self::Key;

    /// Returns the initial state of a part.
    fn initial(&self, key: &Self::Key) -> Self::State;

    /// Returns the state after `input` produced `output`, or `None` if the object cannot give that response in this
    /// state. Without an output, any response is allowed, but the resulting state must be unique.
    fn step(&self, state: &Self::State, input: &Self::Input, output: Option<&Self::Output>) -> Option<Self::State>;

    /// Returns whether this operation is read-only. If so, the search tries it in only one position.
    fn is_read(&self, _input: &Self::Input, _output: Option<&Self::Output>) -> bool {
        false
    }
}

/// Result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict<K, S> {
    /// The history has a legal order.
    Linearizable,
    /// The history has no legal order.
    NotLinearizable(Obstacle<K, S>),
    /// The search reached its step limit. Tests must treat this as a failure.
    Unknown {
        /// The key whose search reached the limit.
        key: K,
        /// Number of steps.
        steps: u64,
    },
}

/// The furthest point that the search for a legal order reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle<K, S> {
    /// Key of the operations.
    pub key: K,
    /// Number of operations on the key.
    pub calls: usize,
    /// Length of the longest legal prefix.
    pub ordered: usize,
    /// State after that prefix.
    pub state: S,
    /// The operation that had to come next but did not fit.
    pub stuck: CallId,
}

impl<K, S> Verdict<K, S> {
    /// Returns whether the history has a legal order.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Verdict::Linearizable)
    }

    /// Returns whether the history definitely has no legal order.
    pub fn is_not_linearizable(&self) -> bool {
        matches!(self, Verdict::NotLinearizable(_))
    }
}

impl<K: Debug, S: Debug> fmt::Display for Verdict<K, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable => f.write_str("linearizable"),
            Verdict::NotLinearizable(Obstacle { key, calls, ordered, state, stuck }) => {
                write!(f, "not linearizable: at most {ordered} of {calls} operations on {key:?} have a legal order, ")?;
                write!(f, "which ends with {state:?} before operation {}", stuck.0)
            }
            Verdict::Unknown { key, steps } => {
                write!(f, "unknown: no verdict on the operations on {key:?} after {steps} steps")
            }
        }
    }
}

/// Searches for a legal order of `history`, with at most `steps_max` steps for each key.
///
/// The limit counts steps rather than time, so the result is the same on every machine. Memory use grows with the
/// number of steps. A single key without a legal order decides the result, even if another key's result is unknown.
pub fn check<M: Model>(model: &M, history: &History<M::Input, M::Output>, steps_max: u64) -> Verdict<M::Key, M::State> {
    let mut keys: BTreeMap<M::Key, search::Calls<'_, M>> = BTreeMap::new();
    for (id, call) in history.calls() {
        keys.entry(model.key(&call.input)).or_default().push((id, call));
    }
    let mut verdict = Verdict::Linearizable;
    for (key, calls) in keys {
        match search::search(model, key, calls, steps_max) {
            Verdict::Linearizable => {}
            found @ Verdict::NotLinearizable(_) => return found,
            unknown @ Verdict::Unknown { .. } => verdict = unknown,
        }
    }
    verdict
}
