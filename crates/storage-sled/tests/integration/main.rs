//! Integration tests in one binary, because linking one is faster than linking one for each file.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod conformance;
mod damage;
mod oversized;
mod recovery;
