//! Generated clients, waits, timers and the context, on a test cluster with a paused clock.

#![allow(clippy::unwrap_used, reason = "tests")]

mod context;
mod deploys;
mod timers;
mod waits;
