//! A client of a Coracle cluster over gRPC.
//!
//! [`Client`] connects to some nodes of the cluster, finds the leader, and switches to another node after a failure.
//! Most programs wrap the client in a [`coracle_level::Level`], whose retried writes take effect once:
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
//! The client also manages the cluster: [`Client::members`], [`Client::join`], [`Client::leave`], [`Client::transfer`], [`Client::weaken`], [`Client::take_snapshot`].
//! [`Client::set_user`] and [`Client::remove_user`] administer its users, and [`ClientOptions::credentials`] logs the client in.
//! [`Client::backup`] returns all data of the cluster.
//! [`Client::set_quota`] limits its size, and [`Client::defragment`] returns unused disk space.
//! [`Client::verify`] compares the replicas.
//! [`Client::missing_nodes`] and [`Client::leave_out`] are for a cluster that waits for some of its first nodes.
//!
//! [`pb`] has the messages and services of the gRPC interface, for servers and other clients.
//! [`wire`] and [`status`] convert between them and the types of [`coracle_level`].

mod bootstrap;
mod client;
mod cluster;
mod cluster_pin;
mod compat;
mod credentials;
mod discovery;
mod endpoint;
mod failure;
mod kv;
mod leases;
mod maintenance;
mod members;
mod monitoring;
mod options;
mod pipeline;
mod refusal;
mod restored;
mod routing;
mod rpc_status;
mod space;
pub mod status;
#[cfg(feature = "tls")]
mod tls;
mod users;
mod verification;
mod watch;
mod watch_connections;
mod watch_many;
pub mod wire;

/// The interface, generated from `proto/coracle/v1` by `cargo xtask proto`.
pub use coracle_proto::client as pb;
use coracle_proto::codec;

pub use client::{Client, ConnectError, NodeView};
pub use cluster::ClusterError;
pub use cluster_pin::{ANSWER_BYTES_HEADER, CLUSTER_ID_HEADER};
pub use credentials::Credentials;
pub use maintenance::Backup;
pub use options::ClientOptions;
pub use refusal::{Refusal, RefusalKind};
#[cfg(feature = "tls")]
pub use tls::ClientTls;
