//! Write buffers, and the in-memory indexes that speed up reading them.

pub(crate) mod changes;
pub(crate) mod filter;
pub(crate) mod gaps;
