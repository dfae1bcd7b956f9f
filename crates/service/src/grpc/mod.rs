//! The gRPC API for applications and operators.
//!
//! [`connections`] speaks HTTP/2, [`gate`] authenticates clients, and [`service`] dispatches each request.
//! To add a service, give it a file here and a row in [`routes`].

// From a connection to a call.
mod authority;
mod client_stream;
mod connections;
mod gate;
mod goaway;
mod protocol;
mod quota;
mod routes;
mod service;
mod spool;
mod unary;

// Services.
mod cluster;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
mod health;
mod kv;
mod maintenance;
mod not_ready;
mod outbox;
mod pipeline;
mod ready_queue;
mod space;
mod typed;
mod users;
mod verification;
mod watch;
mod watch_many;

#[cfg(test)]
mod kv_tests;
#[cfg(test)]
mod protocol_tests;
#[cfg(test)]
mod store_tests;
#[cfg(test)]
mod test_client;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod unary_tests;

#[cfg(feature = "etcd")]
use coracle_etcd::is_etcd_path;
pub(crate) use not_ready::reject_requests;
pub(crate) use service::{ApiLimits, OptionalApis, serve};

use crate::admin::NodeControl;

#[cfg(not(feature = "etcd"))]
fn is_etcd_path(_: &str) -> bool {
    false
}
