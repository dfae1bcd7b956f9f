//! Model of strings by key.

use super::Model;

/// A map of strings, each initially empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Strings;

/// Operation on [`Strings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StringsInput {
    /// Key of the string.
    pub key: String,
    /// Operation on the string.
    pub op: StringsOp,
}

/// Operation on one string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringsOp {
    /// Read the string.
    Get,
    /// Replace the string.
    Put(String),
    /// Append to the string.
    Append(String),
}

/// Response from [`Strings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringsOutput {
    /// The value read.
    Value(String),
    /// The put or append succeeded.
    Done,
}

impl Model for Strings {
    type Key = String;
    type State = String;
    type Input = StringsInput;
    type Output = StringsOutput;

    fn key(&self, input: &StringsInput) -> String {
        input.key.clone()
    }

    fn initial(&self, _key: &String) -> String {
        String::new()
    }

    fn step(&self, state: &String, input: &StringsInput, output: Option<&StringsOutput>) -> Option<String> {
        let fits = match (&input.op, output) {
            (StringsOp::Get, Some(StringsOutput::Value(value))) => value == state,
            (StringsOp::Put(_) | StringsOp::Append(_), Some(StringsOutput::Done)) | (_, None) => true,
            _ => false,
        };
        fits.then(|| match &input.op {
            StringsOp::Get => state.clone(),
            StringsOp::Put(value) => value.clone(),
            StringsOp::Append(value) => format!("{state}{value}"),
        })
    }

    fn is_read(&self, input: &StringsInput, _output: Option<&StringsOutput>) -> bool {
        input.op == StringsOp::Get
    }
}
