//! Integration tests, in one binary: linking one is faster than linking one for each file.
#![cfg(feature = "memory")]
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod admin;
mod any_backup;
mod combined;
mod committed;
mod common;
mod conformance;
mod damaged_state;
mod examples;
mod format_floor;
mod format_hold;
mod groups;
mod guards;
mod join;
mod leading;
mod locks;
mod lone_cluster;
mod machines;
mod many_groups;
mod memory;
mod migrating;
mod observing;
mod options;
mod page_checksums;
mod pins;
mod portable;
mod reads;
mod recovery;
mod released;
mod salvage;
mod slow_state;
mod streamed_snapshots;
mod swaps;
mod tcp;
mod test_cluster;
mod typed;
mod udp;
mod updates;
mod verify;
mod volumes;
mod without_sled;
mod wrappers;
