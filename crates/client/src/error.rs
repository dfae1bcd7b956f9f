//! The error for a client that cannot connect.

use std::time::Duration;

/// An error connecting to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The endpoint list is empty. Pass at least one node's client address.
    #[error("no endpoints given: expected at least one HOST:PORT")]
    NoEndpoints,
    /// An endpoint is not a valid address.
    #[error("invalid endpoint \"{address}\": {reason}; expected HOST:PORT")]
    Address {
        /// The endpoint as given.
        address: String,
        /// The reason it is invalid.
        reason: String,
    },
    /// The endpoints are split evenly between clusters. Pass endpoints from one cluster only.
    #[error("the endpoints belong to different clusters: {found}; list nodes from one cluster only")]
    Mixed {
        /// Each endpoint and its cluster ID.
        found: String,
    },
    /// Every endpoint is the wrong kind of server or has an untrusted certificate, and
    /// [`rejects_wrong_endpoints`](crate::ClientOptions::rejects_wrong_endpoints) is set. Check the endpoints and the
    /// CA.
    #[error("cannot connect to {endpoint}: {reason}")]
    Misconfigured {
        /// One of the endpoints.
        endpoint: String,
        /// The reason it is invalid.
        reason: String,
    },
    /// No node responded before the deadline. Check that the nodes are running and that the endpoints are their client
    /// addresses.
    #[error("no response from {endpoints} within {} ms", .waited.as_millis())]
    Unreachable {
        /// The endpoints, separated by commas.
        endpoints: String,
        /// Time that the client waited.
        waited: Duration,
    },
    /// A node rejected the client's credentials.
    #[error("{endpoint} denied access: {reason}")]
    Denied {
        /// The node's client address.
        endpoint: String,
        /// The reason the node gave.
        reason: String,
    },
    /// The token contains invalid characters, such as line breaks.
    #[error("invalid token: only printable ASCII characters are allowed")]
    Token,
    /// The TLS certificates or key are invalid.
    #[error("invalid TLS certificates: {reason}")]
    Certificates {
        /// The reason they are invalid.
        reason: String,
    },
}

impl ConnectError {
    pub(crate) fn address(address: &str, reason: String) -> ConnectError {
        ConnectError::Address { address: address.to_owned(), reason }
    }
}
