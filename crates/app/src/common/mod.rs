//! Building blocks that all commands share: connecting, input and output, value parsers and exit codes.

pub(crate) mod archive;
pub mod connect;
pub mod exit;
pub mod input;
pub mod out;
pub mod parse;
pub(crate) mod program;
pub(crate) mod quote;
pub mod runtime;
pub mod secrets;
pub mod shutdown;
pub mod stderr;
pub mod text;

pub(crate) use coracle_service::internal::{node_state, rates};
