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
//! # Smaller builds
//!
//! This crate always includes Redis and etcd. `coracle-service-base` has the same API, with a cargo feature for each.

#[doc(hidden)]
pub use coracle_service_base::internal;
#[doc(inline)]
pub use coracle_service_base::{Builder, Error, Listeners, Port, RedisMode, Server, TypedAccess};

#[cfg(all(doctest, feature = "tls"))]
#[doc = include_str!("../../../docs/guides/embedding.md")]
struct EmbeddingGuide;
