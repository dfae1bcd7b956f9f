//! gRPC API for clients and operators.
//!
//! [`connections`] serves the connections, [`gate`] logs their clients in, and [`service`] finds the gRPC service for each call.
//! Each service has a file of its own. A new one also needs its place in [`service`], and its right in [`gate`].

// From a connection to a call.
mod cancelled;
mod client_stream;
mod connections;
mod gate;
mod goaway;
#[expect(clippy::module_inception, reason = "the wire protocol, as opposed to the services")]
mod grpc;
mod metered;
mod pieces;
mod service;
mod unary;

// Services.
mod cluster;
mod exchange;
mod kv;
mod maintenance;
mod not_ready;
mod space;
mod standard;
mod store;
mod users;
mod verification;
mod watch;
mod watch_many;
mod woken;

#[cfg(test)]
mod grpc_tests;
#[cfg(test)]
mod plain_client;
#[cfg(test)]
mod store_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod unary_tests;

pub(crate) use cluster::{ClusterService, MetadataService, MonitoringService};
pub(crate) use kv::KvService;
pub(crate) use not_ready::reject_requests;
pub(crate) use service::{ApiLimits, serve};

use crate::admin::NodeControl;
