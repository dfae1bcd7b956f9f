//! History of the clients' operations, which has to be linearizable (I9).

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_core::Time;
use coracle_level::handle::Committed;

use crate::{
    Invariant, Operation, Violation,
    linearizability::{CallId, History, Store, StoreInput, StoreOp, StoreOutput, Verdict, check},
};

/// Maximum number of recorded operations on one key.
const CALLS_MAX: usize = 1000;
/// Maximum number of search steps for one key. A history of unique values takes about one step for each operation, and
/// a complex one many more.
const STEPS_MAX: u64 = 5_000_000;

/// History of the run, up to a limit for each key.
///
/// After a key has reached the limit, later operations are not recorded. Later answers are ignored as well, because
/// they may depend on those operations. If the whole history is linearizable, so is the recorded part.
#[derive(Debug, Default)]
pub(super) struct Record {
    history: History<StoreInput, StoreOutput>,
    now: Time,
    /// Number of operations on each key.
    asked: BTreeMap<Bytes, usize>,
    /// Operations without an answer, with their calls in the history.
    running: BTreeMap<Operation, Vec<CallId>>,
}

impl Record {
    /// Sets the virtual time of the next calls.
    pub(super) fn time(&mut self, now: Time) {
        self.now = now;
    }

    /// Records the beginning of an operation on the given keys.
    pub(super) fn begins(&mut self, operation: Operation, asked: impl IntoIterator<Item = (Bytes, StoreOp)>) {
        let mut running = Vec::new();
        for (key, op) in asked {
            let times = self.asked.entry(key.clone()).or_default();
            *times += 1;
            if *times <= CALLS_MAX {
                running.push(self.history.invoke(self.now.0, StoreInput { key, op }));
            }
        }
        self.running.insert(operation, running);
    }

    /// Records an attempt of a read. An earlier attempt had no effect and is removed.
    pub(super) fn begins_to_read(&mut self, operation: Operation, keys: impl IntoIterator<Item = Bytes>) {
        let Some(running) = self.running.get_mut(&operation) else {
            return self.begins(operation, keys.into_iter().map(|key| (key, StoreOp::Get)));
        };
        for call in running {
            let Some(input) = self.history.call(*call).map(|call| call.input.clone()) else { continue };
            // This cannot fail, because the operation is still running.
            drop(self.history.reject(*call));
            *call = self.history.invoke(self.now.0, input);
        }
    }

    /// Records the answer to an operation. `output` returns the answer for each key.
    pub(super) fn ends(&mut self, operation: Operation, output: impl Fn(&StoreInput) -> StoreOutput) {
        for id in self.running.remove(&operation).unwrap_or_default() {
            let Some(call) = self.history.call(id) else { continue };
            if self.asked[&call.input.key] <= CALLS_MAX {
                let output = output(&call.input);
                // This cannot fail, because the operation is running and time does not go back.
                drop(self.history.answer(id, self.now.0, output));
            }
        }
    }

    /// Checks I9 for the recorded history.
    pub(super) fn finish(&self) -> Result<(), Violation> {
        let verdict = check(&Store, &self.history, STEPS_MAX);
        let mut what = verdict.to_string();
        match verdict {
            Verdict::Linearizable => return Ok(()),
            Verdict::NotLinearizable(obstacle) => what.push_str(&self.shown(obstacle.stuck)),
            Verdict::Unknown { .. } => {}
        }
        Err(Violation::new(Invariant::Linearizability, what))
    }

    fn shown(&self, stuck: CallId) -> String {
        let Some(call) = self.history.call(stuck) else { return String::new() };
        let asked = format!(": {:?} at {}", call.input.op, Time(call.invoked));
        match &call.answer {
            Some((at, output)) => format!("{asked}, answered at {} with {output:?}", Time(*at)),
            None => asked,
        }
    }
}

/// Returns the answer for one operation of a transaction, which has at most one increment and one put.
pub(super) fn written(asked: &StoreInput, committed: &Committed) -> StoreOutput {
    match (&asked.op, committed.integers.first()) {
        (StoreOp::Increment(_), Some(sum)) => StoreOutput::Integer(*sum),
        // The sum is missing, which no history allows.
        (StoreOp::Increment(_), None) => StoreOutput::Done,
        (StoreOp::Put(_) | StoreOp::Get, _) => StoreOutput::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(record: &mut Record, operation: u64, value: &'static str) {
        record.time(Time(10 * operation));
        record.begins(Operation(operation), [("key".into(), StoreOp::Put(value.into()))]);
    }

    fn got(record: &mut Record, operation: u64, value: &'static str) {
        record.time(Time(10 * operation));
        record.begins_to_read(Operation(operation), ["key".into()]);
        record.ends(Operation(operation), |_| StoreOutput::Value(Some(value.into())));
    }

    #[test]
    fn stale_read_is_reported_with_its_answer() {
        let mut record = Record::default();
        for (operation, value) in [(1, "a"), (2, "b")] {
            put(&mut record, operation, value);
            record.ends(Operation(operation), |_| StoreOutput::Done);
        }
        assert_eq!(record.finish(), Ok(()));
        got(&mut record, 3, "a");
        let violation = record.finish().unwrap_err();
        assert_eq!(violation.invariant, Invariant::Linearizability);
        assert!(violation.what.contains("Get at") && violation.what.contains("b\"a\""), "{violation}");
    }

    #[test]
    fn read_counts_from_its_last_attempt() {
        let mut record = Record::default();
        put(&mut record, 1, "a");
        record.begins_to_read(Operation(2), ["key".into()]);
        record.ends(Operation(1), |_| StoreOutput::Done);
        got(&mut record, 2, "a");
        assert_eq!(record.history.calls().count(), 2);
        assert_eq!(record.finish(), Ok(()));
    }

    #[test]
    fn operations_beyond_the_limit_are_ignored_with_their_effects() {
        let mut record = Record::default();
        put(&mut record, 0, "first");
        record.begins_to_read(Operation(1), ["key".into()]);
        for operation in 2..=CALLS_MAX as u64 {
            put(&mut record, operation, "middle");
        }
        put(&mut record, CALLS_MAX as u64 + 1, "last");
        record.ends(Operation(1), |_| StoreOutput::Value(Some("last".into())));
        assert_eq!(record.history.calls().count(), CALLS_MAX);
        assert_eq!(record.finish(), Ok(()));
    }
}
