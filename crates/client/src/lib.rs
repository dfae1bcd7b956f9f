//! The gRPC client for Coracle clusters.
//!
//! [`Client`] connects to any of the cluster's nodes, finds the leader, and fails over when a node goes down.
//! Most applications wrap it in a [`coracle_level::Level`], which applies retried writes exactly once:
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use coracle_client::{Client, ClientOptions};
//! use coracle_level::Level;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(["127.0.0.1:9590", "127.0.0.1:9591"], ClientOptions::default()).await?;
//! let db = Level::new(Arc::new(client));
//! let revision = db.put("boat", "coracle").await?;
//! println!("written at revision {revision}");
//! # Ok(())
//! # }
//! ```
//!
//! The client also manages the cluster: [`Client::members`], [`Client::join`], [`Client::leave`], [`Client::transfer`],
//! [`Client::weaken`], [`Client::take_snapshot`]. [`Client::set_user`] and [`Client::remove_user`] manage users, and
//! [`ClientOptions::credentials`] authenticates the client. [`Client::backup`] streams a backup. [`Client::set_quota`]
//! limits the data size, and [`Client::defragment`] reclaims unused disk space. [`Client::verify`] checks that the
//! replicas agree. [`Client::missing_nodes`] and [`Client::leave_out`] unblock a bootstrap that is waiting for missing
//! nodes.
//!
//! With the `typed` feature, `typed::RemoteHandle` calls an application's typed state machine. The attribute `machine`
//! defines one in a crate that workers share with the members, without compiling a node.
//!
//! To write your own client or server, use the generated messages and stubs in [`pb`].
//! [`wire`] and [`status`] convert them to and from [`coracle_level`] types.

// Imports point one way: `admin`, `kv` and `watch`, then `client`, `routing`, `connection`, and finally `wire`.
mod admin;
mod client;
mod connection;
mod credentials;
mod error;
mod kv;
mod options;
mod refusal;
mod restored;
mod routing;
mod rpc_status;
pub mod status;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "typed")]
pub mod typed;
mod watch;
pub mod wire;

pub use crate::connection::address_endpoint;
#[cfg(feature = "typed")]
pub use coracle_macros::client_machine as machine;
/// Messages and stubs generated from `proto/coracle/v1`.
pub use coracle_proto::client as pb;
use coracle_proto::codec;

pub use admin::{Backup, ClusterError};
pub use client::{Client, NodeView};
pub use connection::{
    cluster_pin::{ANSWER_BYTES_HEADER, CLUSTER_ID_HEADER},
    connector::PROBE_HEADER,
};
pub use credentials::Credentials;
pub use error::ConnectError;
pub use options::ClientOptions;
pub use refusal::{Refusal, RefusalKind};
#[cfg(feature = "tls")]
pub use tls::ClientTls;
