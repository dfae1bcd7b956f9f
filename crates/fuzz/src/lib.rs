//! Fuzz targets for Coracle's decoders and its recovery from damage.
//!
//! A [`Target`] accepts any bytes, and panics if it finds an error. `cargo test` runs the corpus in `seeds/`, and
//! `cargo xtask fuzz` starts from it (see `docs/internals/testing.md`). Targets that need private items of a crate are
//! in that crate's module `fuzzing`, behind the feature of the same name.

mod addresses;
mod backups;
mod calls;
mod client;
mod cluster;
mod consensus;
mod etcd;
mod files;
mod histories;
mod level;
mod oracle;
mod peers;
mod questions;
mod side_messages;
mod source;
mod store_messages;
mod stores;
mod tables;
mod typed;
mod untyped;

/// Fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name of the target, of its binary in `fuzz/`, and of its folder in `seeds/`.
    pub name: &'static str,
    /// Function that tests an input. It panics if it finds an error.
    pub body: fn(&[u8]),
    /// Returns the first inputs of the corpus, made from real values.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target { name: "address", body: addresses::address, seeds: addresses::address_seeds },
    Target {
        name: "archive",
        body: coracle_archive::internal::check_object,
        seeds: coracle_archive::internal::object_seeds,
    },
    Target { name: "backup", body: backups::backup, seeds: backups::seeds },
    Target { name: "client_messages", body: client::messages, seeds: client::seeds },
    Target { name: "core_cluster", body: cluster::cluster, seeds: cluster::cluster_seeds },
    Target { name: "core_entries", body: consensus::entries, seeds: consensus::entries_seeds },
    Target { name: "core_hostile", body: cluster::hostile, seeds: cluster::hostile_seeds },
    Target { name: "core_membership", body: consensus::membership, seeds: consensus::membership_seeds },
    Target { name: "core_side_messages", body: side_messages::carrier, seeds: side_messages::seeds },
    Target { name: "datagrams", body: coracle_transport::datagram::fuzzing::datagrams, seeds: peers::datagram_seeds },
    Target { name: "etcd_requests", body: etcd::requests, seeds: etcd::seeds },
    Target { name: "file_log", body: files::log, seeds: files::log_seeds },
    Target {
        name: "file_records",
        body: coracle_storage_file::fuzzing::records,
        seeds: coracle_storage_file::fuzzing::records_seeds,
    },
    Target { name: "file_recovery", body: files::recovery, seeds: files::recovery_seeds },
    Target { name: "grpc_envelope", body: coracle_transport_grpc::fuzzing::envelope, seeds: peers::envelope_seeds },
    Target { name: "level_messages", body: level::messages, seeds: level::messages_seeds },
    Target { name: "level_rows", body: coracle_kv_machine::fuzzing::rows, seeds: level::rows_seeds },
    Target { name: "level_snapshot", body: level::snapshot, seeds: level::snapshot_seeds },
    Target { name: "rdb_file", body: coracle_rdb::fuzzing::file, seeds: coracle_rdb::fuzzing::file_seeds },
    Target {
        name: "redb_pages",
        body: coracle_storage_redb::salvage::fuzzing::pages,
        seeds: coracle_storage_redb::salvage::fuzzing::pages_seeds,
    },
    Target { name: "redis_records", body: coracle_storage_redis::fuzzing::records, seeds: stores::redis_records_seeds },
    Target {
        name: "redis_requests",
        body: coracle_redis::fuzzing::requests,
        seeds: coracle_redis::fuzzing::requests_seeds,
    },
    Target { name: "redis_restore", body: coracle_redis::fuzzing::restore, seeds: coracle_rdb::fuzzing::value_seeds },
    Target { name: "redis_rows", body: coracle_storage_redis::fuzzing::rows, seeds: stores::redis_rows_seeds },
    Target { name: "redis_script", body: coracle_redis::fuzzing::script, seeds: coracle_redis::fuzzing::script_seeds },
    Target {
        name: "redis_script_libraries",
        body: coracle_redis::fuzzing::script_libraries,
        seeds: coracle_redis::fuzzing::script_libraries_seeds,
    },
    Target { name: "replica_questions", body: questions::questions, seeds: questions::seeds },
    Target { name: "sim_histories", body: histories::histories, seeds: histories::seeds },
    Target { name: "sled_log", body: coracle_storage_sled::fuzzing::log, seeds: stores::sled_log_seeds },
    Target { name: "sled_records", body: coracle_storage_sled::fuzzing::records, seeds: stores::sled_records_seeds },
    Target { name: "storage_url", body: addresses::storage_url, seeds: addresses::storage_url_seeds },
    Target { name: "store_messages", body: store_messages::messages, seeds: store_messages::seeds },
    Target { name: "tcp_frame", body: coracle_transport_tcp::fuzzing::frame, seeds: peers::frame_seeds },
    Target { name: "tcp_greeting", body: coracle_transport_tcp::fuzzing::greeting, seeds: peers::greeting_seeds },
    Target { name: "tcp_stream", body: coracle_transport_tcp::fuzzing::stream, seeds: peers::stream_seeds },
    Target { name: "typed_calls", body: calls::calls, seeds: calls::seeds },
    Target { name: "typed_machine", body: typed::typed, seeds: typed::seeds },
    Target { name: "typed_tables", body: tables::tables, seeds: tables::seeds },
    Target { name: "typed_transcoder", body: untyped::transcode, seeds: untyped::seeds },
];

/// Returns the target with the given name.
pub fn find(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Runs a target with an input. The binaries of the fuzzer call this.
///
/// # Panics
/// Panics if there is no target with this name, or if the target finds an error.
pub fn run(name: &str, data: &[u8]) {
    let Some(target) = find(name) else { panic!("there is no target {name}") };
    (target.body)(data);
}
