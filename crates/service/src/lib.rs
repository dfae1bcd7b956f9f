//! Serves gRPC, etcd, Redis, and HTTP metrics with a dashboard from an embedded [`coracle::Node`].
//!
//! `coracle serve` is built on this crate, so the `coracle` CLI, `coracle-client`, Redis clients and Prometheus work
//! the same against your application.
//!
//! ```
//! use coracle::Node;
//! use coracle_service::{Port, Server};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let listeners = Server::builder().grpc("127.0.0.1:0").redis("127.0.0.1:0").http("127.0.0.1:0").bind().await?;
//! let node = Node::builder().address("/ip4/127.0.0.1/tcp/0").storage("memory:");
//! let node = listeners.configure(node).build().await?;
//! let server = listeners.serve(&node).await?;
//! println!("dashboard: http://{}", server.address(Port::Http).unwrap());
//!
//! server.shutdown().await;
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Security
//!
//! Ports refuse to listen on non-loopback addresses without TLS, which needs the `tls` feature. Until the cluster has
//! users, a TLS port admits only clients with a certificate from the cluster's CA. After `coracle user add`, every port
//! requires authentication. [`Builder::insecure`] opts out of the first rule, and [`Builder::client_cert_auth`]
//! requires a certificate from every client.
//!
//! # Features
//!
//! `etcd` and `redis` are enabled by default.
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
mod json;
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

    /// Calls to a typed state machine in JSON.
    pub mod json {
        pub use crate::json::{CallError, Request, call, methods};
    }

    /// Text notation for bytes.
    pub mod text {
        pub use crate::text::{bytes, json, line, printable, printable_field, put_escapes};
    }
}

#[cfg(all(doctest, feature = "tls"))]
#[doc = include_str!("../../../docs/guides/embedding.md")]
struct EmbeddingGuide;
