//! Connections for watches that need their own stream: large requests, and nodes without the shared one.
//!
//! Each watch keeps an HTTP/2 stream open, and a node limits the streams per connection. Other calls would have to wait
//! for a free stream.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;
use tokio_stream::Stream;
use tonic::Streaming;

use super::{ClusterChannel, connector::Connector, failure::RpcResult};
use crate::pb::{self, key_value_store_client::KeyValueStoreClient};

/// Maximum number of watches on a connection. Nodes permit 1,024 streams.
const WATCHES_MAX: u32 = 1000;
/// Flow control window: the bytes that a node may send before the application reads the watch. The connection window
/// covers all its watches, so that an unread watch does not block the others.
const WINDOW_BYTES: u32 = 256 << 10;

/// Connections to one node. Each connects on its first watch, and reconnects after a failure.
pub(crate) struct WatchConnections {
    connector: Connector,
    message_bytes_max: usize,
    connections: Mutex<Vec<WatchConnection>>,
}

#[derive(Clone)]
struct WatchConnection {
    channel: ClusterChannel,
    /// Each watch on the connection has a clone.
    place: Arc<()>,
}

pub(crate) struct WatchStream {
    responses: Streaming<pb::WatchResponse>,
    _place: Arc<()>,
}

impl WatchConnections {
    pub(crate) fn new(mut connector: Connector, message_bytes_max: usize) -> WatchConnections {
        connector.endpoint = connector
            .endpoint
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES * WATCHES_MAX);
        WatchConnections { connector, message_bytes_max, connections: Mutex::default() }
    }

    /// Opens a watch. Must be called within a tokio runtime.
    pub(crate) async fn open(&self, request: pb::WatchRequest) -> RpcResult<WatchStream> {
        let WatchConnection { channel, place } = self.choose();
        let mut stub = KeyValueStoreClient::new(channel).max_decoding_message_size(self.message_bytes_max);
        Ok(WatchStream { responses: stub.watch(request).await?.into_inner(), _place: place })
    }

    /// Returns the first connection with room for another watch.
    fn choose(&self) -> WatchConnection {
        let mut connections = self.connections.lock();
        let has_room = |connection: &&WatchConnection| Arc::strong_count(&connection.place) <= WATCHES_MAX as usize;
        if let Some(connection) = connections.iter().find(has_room) {
            return connection.clone();
        }
        let connection = WatchConnection { channel: self.connector.channel(), place: Arc::new(()) };
        connections.push(connection.clone());
        connection
    }
}

impl WatchStream {
    /// Returns the next message, or `None` at the end.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<RpcResult<pb::WatchResponse>>> {
        Pin::new(&mut self.responses).poll_next(cx)
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;
    use crate::{
        ClientOptions,
        connection::{cluster_pin::ClusterPin, connector::Origin},
    };

    #[tokio::test]
    async fn full_connection_is_followed_by_another_until_it_has_room_again() {
        let endpoint = Endpoint::from_static("http://127.0.0.1:1");
        let connector = Connector::new(endpoint, Origin::Configured, &ClientOptions::default(), &ClusterPin::default());
        let watches = WatchConnections::new(connector, 1000);
        let mut places: Vec<_> = (0..WATCHES_MAX).map(|_| watches.choose().place).collect();
        let count = || watches.connections.lock().len();
        assert_eq!(count(), 1);
        let second = watches.choose().place;
        assert!(count() == 2 && !Arc::ptr_eq(&second, &places[0]));
        places.pop();
        assert!(Arc::ptr_eq(&watches.choose().place, &places[0]));
    }
}
