//! Serves a Coracle key-value store through etcd's v3 API: gRPC, and its JSON gateway.
//!
//! [`Server`] turns HTTP requests into responses, and leaves connections and TLS to its caller. `coracle-service` puts
//! it on a node's gRPC port.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::sync::Arc;
//!
//! use coracle_etcd::{Server, SingleNode};
//! use coracle_level::MemoryKv;
//! use http_body_util::BodyExt;
//! use tonic::{body::Body, codegen::http::Request};
//!
//! let server = Server::new(Arc::new(MemoryKv::new()), Arc::new(SingleNode));
//! let json = r#"{"key": "Ym9hdA==", "value": "Y29yYWNsZQ=="}"#;
//! let request = Request::post("/v3/kv/put").body(Body::new(json.to_owned()))?;
//! let response = server.respond(request, None).await.into_body().collect().await?;
//! assert!(response.to_bytes().starts_with(br#"{"header""#));
//! # Ok(())
//! # }
//! ```

mod client;
mod cluster;
mod convert;
mod error;
mod grpc;
mod health;
mod json;
mod kv;
mod lease;
mod lock;
mod method;
mod origin;
mod range;
mod read_txn;
mod server;
mod store;
mod txn;
mod watch;

pub use self::{
    cluster::{Cluster, Identity, LeaderStatus, Member, NodeState, SingleNode},
    health::is_probe,
    method::{has_request_stream, is_etcd_path, is_stream},
    server::{Login, Operation, Server, refuse},
};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use tonic::{Code, Status};

    pub use crate::client::Client;
}

/// The protocol's messages.
pub mod pb {
    pub use coracle_proto::etcd::{etcdserverpb::*, mvccpb::*, v3electionpb::*, v3lockpb::*};
}
