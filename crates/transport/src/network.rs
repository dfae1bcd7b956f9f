//! The networks that addresses belong to.

use crate::{Address, Route};

/// The network that an address belongs to. A node can reach every address in the networks that it listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// Channels within the process.
    Memory,
    /// MessagePack over TCP or Unix sockets.
    Sockets,
    /// gRPC over TCP.
    Grpc,
}

/// Returns an address's network, or `None` for a custom address.
pub fn network(address: &Address) -> Option<Network> {
    match address.route() {
        Route::Memory { .. } => Some(Network::Memory),
        Route::Tcp { .. } | Route::Unix { .. } => Some(Network::Sockets),
        Route::Grpc { .. } => Some(Network::Grpc),
        _ => None,
    }
}
