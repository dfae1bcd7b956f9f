//! Tests of the binary. All are in one test binary, since linking one is faster than linking one for each file.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[cfg(feature = "tls")]
mod certificates;
mod cli;
mod collections;
mod damage;
mod embedded;
mod following;
mod moving;
mod open_files;
mod privacy;
mod scripts;
mod terminal;
mod user_keys;
