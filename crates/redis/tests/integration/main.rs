//! Integration tests in one binary, which links faster than one binary for each file.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod blocking;
mod check;
mod collections;
mod commands;
mod common;
mod connections;
mod differential;
mod events;
mod failover;
mod failures;
mod follower;
mod functions;
mod geo;
mod hashes;
mod isolation;
mod layout;
mod library;
mod limits;
mod lists;
mod logins;
mod lua;
mod memory;
mod messages;
mod migration;
mod order;
mod procedures;
mod quota;
mod scripts;
mod sentinel;
mod server;
mod sets;
mod several_nodes;
mod slow_store;
mod sorted_sets;
mod streams;
