//! `coracle import redis` and `coracle export`, which move data in from Redis, and out to Redis or etcd.
//!
//! Redis data passes through the cluster's Redis port as ordinary commands, so one [`loader`] serves both directions.
//!
//! `RESTORE` for every key would fail above the request limit, and writing rows through gRPC would depend on the
//! layout. With `--overwrite`, a value is written under a temporary name and then renamed, because only the target
//! knows whether it accepts every element. A switch-over asks the master, because a replica cannot tell how far it
//! lags.

/// Builds a request from anything that converts to bytes.
macro_rules! request {
    ($($word:expr),+ $(,)?) => { Vec::from([$(bytes::Bytes::from($word)),+]) };
}

mod batch;
mod checkpoint;
mod connection;
mod deadlines;
mod differences;
mod etcd;
mod export_etcd;
mod export_redis;
mod fingerprints;
mod follow;
mod import;
mod info;
mod loader;
mod remote;
mod replica;
mod report;
mod rewrite;
mod spool;
mod staging;
mod target;

use clap::Subcommand;

pub(crate) use self::{
    etcd::Etcd,
    import::{ImportRedisArgs, import_redis},
    report::{key_name, require_unchanged},
};
use self::{export_etcd::ExportEtcdArgs, export_redis::ExportRedisArgs};
use crate::common::{connect::ClusterArgs, exit::Outcome};

#[derive(Debug, Subcommand)]
pub(crate) enum Export {
    /// Copy all keys and functions to a Redis or Valkey server
    Redis(ExportRedisArgs),
    /// Copy all keys and leases to etcd
    Etcd(ExportEtcdArgs),
}

pub(crate) async fn export(cluster: &ClusterArgs, command: Export) -> Outcome {
    match command {
        Export::Redis(args) => export_redis::run(cluster, &args),
        Export::Etcd(args) => export_etcd::run(cluster, &args).await,
    }
}
