//! Building blocks that all commands share: connecting, input and output, value parsers and exit codes.

pub(crate) mod archive;
pub(crate) mod connect;
pub(crate) mod exit;
pub(crate) mod input;
pub(crate) mod out;
pub(crate) mod parse;
pub(crate) mod quote;
pub(crate) mod runtime;
pub(crate) mod secrets;
pub(crate) mod shutdown;
pub(crate) mod stderr;
pub(crate) mod text;

pub(crate) use coracle_service::internal::{node_state, rates};
