//! Model of the level store, for operations on single keys.

use bytes::Bytes;

use super::Model;

/// A model of the key-value store's values and counters. It starts empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Store;

/// Operation on a [`Store`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreInput {
    /// Key of the value.
    pub key: Bytes,
    /// Operation on the value.
    pub op: StoreOp,
}

/// Operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreOp {
    /// Read the value.
    Get,
    /// Write a value.
    Put(Bytes),
    /// Add this number to the value. A missing key counts as 0.
    Increment(i64),
}

/// Response from a [`Store`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreOutput {
    /// The value read.
    Value(Option<Bytes>),
    /// The put succeeded.
    Done,
    /// The value after an increment.
    Integer(i64),
    /// The increment failed: the value is not an integer, or the result would overflow.
    NotAnInteger,
}

impl Model for Store {
    type Key = Bytes;
    type State = Option<Bytes>;
    type Input = StoreInput;
    type Output = StoreOutput;

    fn key(&self, input: &StoreInput) -> Bytes {
        input.key.clone()
    }

    fn initial(&self, _key: &Bytes) -> Option<Bytes> {
        None
    }

    fn step(&self, state: &Option<Bytes>, input: &StoreInput, output: Option<&StoreOutput>) -> Option<Option<Bytes>> {
        let (answer, after) = match &input.op {
            StoreOp::Get => (StoreOutput::Value(state.clone()), state.clone()),
            StoreOp::Put(value) => (StoreOutput::Done, Some(value.clone())),
            StoreOp::Increment(by) => match integer(state.as_ref()).and_then(|old| old.checked_add(*by)) {
                Some(sum) => (StoreOutput::Integer(sum), Some(sum.to_string().into())),
                None => (StoreOutput::NotAnInteger, state.clone()),
            },
        };
        output.is_none_or(|output| *output == answer).then_some(after)
    }

    fn is_read(&self, input: &StoreInput, output: Option<&StoreOutput>) -> bool {
        input.op == StoreOp::Get || output == Some(&StoreOutput::NotAnInteger)
    }
}

/// Parses a value as an integer in its shortest decimal form.
pub(crate) fn integer(value: Option<&Bytes>) -> Option<i64> {
    let Some(value) = value else { return Some(0) };
    let text = std::str::from_utf8(value).ok()?;
    let number: i64 = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}
