//! A node's HTTP port: Prometheus metrics, health checks and the dashboard.
//!
//! All requests are read-only. [`respond`] lists the paths.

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
mod samples;
#[cfg(test)]
mod tests;
mod viewer;

pub(crate) use port::HttpPort;
