//! Typed state machines whose state is in tables (C45).
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod limits;
mod model;
mod recovery;
mod releases;
mod space;
mod transactions;
