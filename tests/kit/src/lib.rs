//! Server processes and a proxy for Coracle's tests, tools and benchmarks.
//!
//! The kit depends on no product crate and needs no async runtime. It compiles on Windows, but signals, guards and
//! Redis servers need Unix.

mod address;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod redis;

pub use self::address::Address;
