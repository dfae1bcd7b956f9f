//! Selects features of other projects' crates in its `Cargo.toml`, and has no code.
//!
//! The features are those of a build of the whole workspace. A command that also selects this package therefore finds
//! most of these crates compiled.
