//! Tests of the public interface, in one binary because that links faster than one for each file.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod added_field;
mod brute_force;
mod deadlines;
mod histories;
mod own_machine;
mod seeds;
mod simple;
mod typed;
