//! Tests of the etcd API on real connections.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod alarms;
mod common;
mod differential;
mod expiry;
mod faults;
mod gateway;
mod isolation;
mod locks;
mod maintenance;
mod origin;
mod races;
mod users;
mod watch;
