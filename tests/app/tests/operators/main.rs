//! Runs applications as their operators do.
#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod calls;
mod cluster;
mod program;
mod recovery;
mod site;
