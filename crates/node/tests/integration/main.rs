//! Integration tests, in one binary: linking one is faster than linking one for each file.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod carrier;
mod common;
mod diagnosis;
mod discover;
mod disk;
mod external;
mod format;
mod full;
mod groups;
mod identity;
mod join;
mod long_queries;
mod measurements;
mod member_requests;
mod metadata;
mod moved;
mod observe;
mod pipeline;
