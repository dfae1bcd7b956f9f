//! Coracle's gRPC messages, clients and servers, generated from `proto/coracle/v1`.
//!
//! Each module has a cargo feature of the same name, so you compile only what you use:
//!
//! | Module and feature | Services |
//! |---|---|
//! | `client` | `KeyValueStore`, `Cluster` and the other services for applications and operators |
//! | `etcd` | The messages of etcd's v3 API, from `proto/etcd` |
//! | `peer` | `Peer`, which carries Raft messages between nodes |
//!
//! The generated code is committed, so building needs no `protoc`. `cargo xtask proto` regenerates it.
//! Clients and servers check each message's size in memory before decoding it; see [`codec`].

#[cfg(any(feature = "client", feature = "peer"))]
pub mod codec;
#[cfg(any(feature = "client", feature = "etcd", feature = "peer"))]
mod fields;
pub mod framing;
#[cfg(feature = "client")]
mod item_limit;
#[cfg(feature = "peer")]
mod memory_limit;
#[cfg(feature = "client")]
mod roles;
#[cfg(any(feature = "client", feature = "peer"))]
mod unary;

/// The services for applications and operators, generated from every proto file except `raft.proto`.
#[cfg(feature = "client")]
pub mod client {
    #![allow(missing_docs, unreachable_pub, reason = "generated")]
    #![allow(clippy::all, clippy::unwrap_used, clippy::allow_attributes_without_reason, reason = "generated")]
    include!("pb/client.rs");

    pub use crate::roles::{MemberRole, MemberState, Right};

    /// An encoded `google.protobuf.FileDescriptorSet` without comments, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("pb/client.binpb");
}

/// The messages of etcd's v3 API, by package.
#[cfg(feature = "etcd")]
pub mod etcd {
    #![allow(missing_docs, unreachable_pub, reason = "generated")]
    #![allow(clippy::all, clippy::unwrap_used, clippy::allow_attributes_without_reason, reason = "generated")]
    include!("pb/etcd.rs");

    /// An encoded `google.protobuf.FileDescriptorSet` without comments, from which the JSON form is derived.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("pb/etcd.binpb");

    /// Counts the comparisons and operations in an encoded `TxnRequest`, including the nested ones, without decoding
    /// it.
    ///
    /// # Errors
    /// Fails if the message is malformed.
    pub fn count_operations(request: &[u8]) -> Result<usize, tonic::Status> {
        const REQUEST_TXN: u64 = 4;
        Ok(crate::fields::count_nested(request, REQUEST_TXN, 0)?)
    }
}

/// The service between nodes, generated from `raft.proto`.
#[cfg(feature = "peer")]
pub mod peer {
    #![allow(missing_docs, unreachable_pub, reason = "generated")]
    #![allow(clippy::all, clippy::unwrap_used, clippy::allow_attributes_without_reason, reason = "generated")]
    include!("pb/peer.rs");
}
