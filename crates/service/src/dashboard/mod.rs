//! The HTTP port of a node: metrics for Prometheus, health checks, and the dashboard.
//!
//! No request changes anything. [`respond`] has the paths.

mod events;
mod feed;
mod folder;
mod host;
mod keys;
mod login;
mod messages;
mod page;
mod port;
mod respond;
#[cfg(test)]
mod tests;
mod viewer;

pub(crate) use port::HttpPort;
