//! Serves gRPC, and HTTP metrics with a dashboard, from an embedded [`coracle::Node`].
//!
//! This crate implements `coracle-service`, which re-exports it with Redis and etcd enabled and documents its use.
//! Depend on it directly to compile only the protocols that you need:
//!
//! | Feature | Adds |
//! |---|---|
//! | `etcd` | etcd's v3 API on the gRPC port |
//! | `redis` | The Redis port, with its Lua interpreter |
//! | `tls` | TLS on the client ports |
//!
//! If any node has a Redis port, enable `redis` on all voters: the leader executes the other nodes' Redis commands,
//! which otherwise conflict more often.

#![cfg_attr(
    not(all(feature = "etcd", feature = "redis")),
    allow(dead_code, reason = "helpers for an omitted protocol; the full build still reports dead code")
)]

// Imports point one way: `server`, then the protocols (`grpc`, `redis`, `dashboard`), then `admin` and `auth`, then
// `listener`.
mod admin;
mod auth;
mod dashboard;
mod error;
mod grpc;
mod listener;
#[cfg(feature = "redis")]
mod redis;
mod server;
mod text;
mod typed;

#[cfg(feature = "redis")]
pub use coracle_redis::Mode as RedisMode;

pub use self::{
    error::{Error, Port},
    server::{Builder, Listeners, Server},
    typed::TypedAccess,
};

/// Code shared with the `coracle` binary. Not part of the public API: it can change in any release.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use crate::{
        admin::{name, node_state, rates},
        auth::{recovery::RecoveryToken, secret::new_token},
        listener::open_files,
    };

    /// Text notation for bytes.
    pub mod text {
        pub use crate::text::{bytes, json, line, printable, printable_field, put_escapes};
    }
}
