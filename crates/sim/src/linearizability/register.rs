//! Model of a register.

use super::Model;

/// An integer register, initially empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Register;

/// Operation on a [`Register`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterInput {
    /// Read the value.
    Read,
    /// Write a value.
    Write(i64),
    /// Write a value if the register has the expected one (compare-and-swap).
    Cas {
        /// Expected value.
        from: i64,
        /// New value.
        to: i64,
    },
}

/// Response from a [`Register`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOutput {
    /// The value read.
    Value(Option<i64>),
    /// The write or compare-and-swap succeeded.
    Done,
    /// The compare-and-swap failed because the register held a different value.
    Differs,
}

impl Model for Register {
    type Key = ();
    type State = Option<i64>;
    type Input = RegisterInput;
    type Output = RegisterOutput;

    fn key(&self, _input: &RegisterInput) {}

    fn initial(&self, (): &()) -> Option<i64> {
        None
    }

    fn step(&self, state: &Option<i64>, input: &RegisterInput, output: Option<&RegisterOutput>) -> Option<Option<i64>> {
        use RegisterInput::{Cas, Read, Write};
        let (answer, after) = match input {
            Read => (RegisterOutput::Value(*state), *state),
            Write(value) => (RegisterOutput::Done, Some(*value)),
            Cas { from, to } if *state == Some(*from) => (RegisterOutput::Done, Some(*to)),
            Cas { .. } => (RegisterOutput::Differs, *state),
        };
        output.is_none_or(|output| *output == answer).then_some(after)
    }

    fn is_read(&self, input: &RegisterInput, output: Option<&RegisterOutput>) -> bool {
        *input == RegisterInput::Read || output == Some(&RegisterOutput::Differs)
    }
}
