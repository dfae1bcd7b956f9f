//! History of the operations of all clients.

/// All clients' operations, with their times and responses.
///
/// Times can be in any unit, but must come from one clock shared by all clients. Equal times do not imply an order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History<I, O> {
    /// `None` for operations that certainly never happened.
    calls: Vec<Option<Call<I, O>>>,
}

/// Operation in a [`History`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call<I, O> {
    /// The operation's input.
    pub input: I,
    /// Invocation time.
    pub invoked: u64,
    /// Response time and value, or `None` if the outcome is unknown.
    pub answer: Option<(u64, O)>,
}

/// Identifies an operation. IDs count up from 0 in [`History::invoke`] order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub usize);

/// Invalid change to a history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// The operation was never invoked or has already completed.
    #[error("operation {call} cannot complete: it was never invoked or has already completed")]
    NotWaiting {
        /// Operation ID.
        call: usize,
    },
    /// The response time precedes the invocation time.
    #[error("operation {call} cannot complete at {answered}, before its invocation at {invoked}")]
    TooEarly {
        /// Operation ID.
        call: usize,
        /// Invocation time.
        invoked: u64,
        /// Response time.
        answered: u64,
    },
}

impl<I, O> Default for History<I, O> {
    fn default() -> History<I, O> {
        History::new()
    }
}

impl<I, O> History<I, O> {
    /// Creates an empty history.
    pub fn new() -> History<I, O> {
        History { calls: Vec::new() }
    }

    /// Records an operation's invocation.
    pub fn invoke(&mut self, at: u64, input: I) -> CallId {
        self.calls.push(Some(Call { input, invoked: at, answer: None }));
        CallId(self.calls.len() - 1)
    }

    /// Records an operation's response.
    ///
    /// # Errors
    /// Returns an error if the operation is not pending, or was invoked after `at`.
    pub fn answer(&mut self, call: CallId, at: u64, output: O) -> Result<(), HistoryError> {
        let waiting = self.waiting(call)?;
        if at < waiting.invoked {
            return Err(HistoryError::TooEarly { call: call.0, invoked: waiting.invoked, answered: at });
        }
        waiting.answer = Some((at, output));
        Ok(())
    }

    /// Records that an operation definitely did not take effect and never will.
    ///
    /// # Errors
    /// Returns an error if the operation is not pending.
    pub fn reject(&mut self, call: CallId) -> Result<(), HistoryError> {
        self.waiting(call)?;
        self.calls[call.0] = None;
        Ok(())
    }

    /// Returns an operation that has not been rejected.
    pub fn call(&self, call: CallId) -> Option<&Call<I, O>> {
        self.calls.get(call.0)?.as_ref()
    }

    /// Returns all operations that have not been rejected.
    pub fn calls(&self) -> impl Iterator<Item = (CallId, &Call<I, O>)> {
        self.calls.iter().enumerate().filter_map(|(id, call)| Some((CallId(id), call.as_ref()?)))
    }

    fn waiting(&mut self, call: CallId) -> Result<&mut Call<I, O>, HistoryError> {
        let waiting = self.calls.get_mut(call.0).and_then(Option::as_mut);
        waiting.filter(|waiting| waiting.answer.is_none()).ok_or(HistoryError::NotWaiting { call: call.0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_ends_only_once_and_not_before_it_began() {
        let mut history = History::new();
        let call = history.invoke(5, "question");
        assert_eq!(history.answer(call, 4, "answer"), Err(HistoryError::TooEarly { call: 0, invoked: 5, answered: 4 }));
        assert_eq!(history.answer(call, 5, "answer"), Ok(()));
        assert_eq!(history.answer(call, 6, "answer"), Err(HistoryError::NotWaiting { call: 0 }));
        assert_eq!(history.reject(call), Err(HistoryError::NotWaiting { call: 0 }));
        assert_eq!(history.reject(CallId(9)), Err(HistoryError::NotWaiting { call: 9 }));
        let other = history.invoke(7, "question");
        assert_eq!(history.reject(other), Ok(()));
        assert_eq!(history.call(other), None);
        assert_eq!(history.calls().count(), 1);
    }
}
