//! Integration tests in one binary, which links faster than one binary for each file.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod blocking;
mod collections;
mod commands;
mod common;
mod connections;
mod failover;
mod failures;
mod library;
mod limits;
mod logins;
mod messages;
mod order;
mod scripts;
mod several_nodes;
mod slow_store;
