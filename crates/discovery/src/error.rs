//! Discovery errors.

/// The reason discovery failed to start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster name is empty or too long to announce.
    #[error("invalid cluster name for discovery: {got} bytes, expected 1 to {max}")]
    ClusterName {
        /// The name's length in bytes.
        got: usize,
        /// Maximum length.
        max: usize,
    },
    /// The node has too many addresses, or none.
    #[error("cannot announce {got} addresses: discovery supports 1 to {max} per node")]
    AddressCount {
        /// Number of addresses.
        got: usize,
        /// Maximum number.
        max: usize,
    },
    /// An address is not usable from other machines.
    #[error("discovery cannot announce {address}: expected an IP address or host name with a non-zero port")]
    Address {
        /// The address.
        address: String,
    },
    /// The mDNS service failed to start.
    #[error("failed to start mDNS: {reason}")]
    Service {
        /// The reason.
        reason: String,
    },
}

impl From<mdns_sd::Error> for Error {
    fn from(error: mdns_sd::Error) -> Error {
        Error::Service { reason: error.to_string() }
    }
}
