//! Keeps peer traffic from crossing a network without TLS.

use coracle_node::BootstrapMode;
use coracle_transport::{Address, Route};

use crate::BuildError;

/// Checks the peer addresses that a node advertises, binds or dials. Each must be on loopback or use TLS, except for a
/// `custom:` address, whose transport is the application's to secure.
///
/// # Errors
/// Fails with [`BuildError::PlaintextPeers`].
pub fn check_peer_addresses<'a>(addresses: impl IntoIterator<Item = &'a Address>) -> Result<(), BuildError> {
    let is_open = |address: &&Address| {
        !address.is_loopback() && !address.is_tls() && !matches!(address.route(), Route::Custom { .. })
    };
    let open = addresses.into_iter().find(is_open);
    open.map_or(Ok(()), |address| Err(BuildError::PlaintextPeers { address: address.to_string() }))
}

/// Returns the configured addresses of other nodes.
pub(crate) fn listed(mode: &BootstrapMode) -> &[Address] {
    match mode {
        BootstrapMode::Peers(listed) | BootstrapMode::Join(listed) => listed,
        _ => &[],
    }
}
