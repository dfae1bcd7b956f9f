//! Integration tests against fake nodes, in one binary, because linking a binary for each file takes longer.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod common;
mod examples;
mod exchange;
mod failover;
mod large_reads;
mod members;
mod misconfigured;
mod operations;
mod single_requests;
