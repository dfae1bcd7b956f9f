//! Real processes on real sockets and disks, for the tests across crates.
//!
//! The tests run the binary that `CORACLE_BIN` names, or build it. No test sleeps for a fixed time. Each one waits for
//! conditions with [`wait::eventually`], which has a long deadline because machines may be busy. A failed test prints
//! the end of its nodes' logs.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

pub mod binary;
pub mod browser;
pub mod certs;
pub mod cli;
pub mod cluster;
pub mod demo;
pub mod files;
pub mod history;
pub mod http;
pub mod inject;
pub mod ledger;
pub mod load;
pub mod network;
pub mod node;
pub mod peer;
pub mod power;
pub mod program;
pub mod prometheus;
pub mod recorder;
pub mod redis;
pub mod release;
pub mod resp;
pub mod rng;
pub mod s3;
pub mod small_disk;
pub mod state;
pub mod tools;
pub mod trace;

pub use coracle_test_kit::{ports, process, proxy};
pub use coracle_test_scope as scope;
pub use coracle_wait as wait;
