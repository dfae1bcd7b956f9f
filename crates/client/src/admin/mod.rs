//! The [`Client`](crate::Client) methods for operators, one file per gRPC service.

mod bootstrap;
mod cluster;
mod maintenance;
mod monitoring;
mod space;
mod users;
mod verification;

pub use self::{cluster::ClusterError, maintenance::Backup};
