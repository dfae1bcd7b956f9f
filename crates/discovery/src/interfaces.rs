//! Network interfaces for the messages.

use std::net::{IpAddr, UdpSocket};

use coracle_transport::Address;
use mdns_sd::{Error, IfKind, ServiceDaemon};

/// Restricts a service to the interfaces with these addresses of the node.
pub(crate) fn select(service: &ServiceDaemon, addresses: &[Address]) -> Result<(), Error> {
    let selected: Option<Vec<Vec<IfKind>>> = addresses.iter().map(interfaces).collect();
    match selected {
        Some(selected) => {
            service.disable_interface(IfKind::All)?;
            service.enable_interface(selected.concat())
        }
        // One of the addresses may be on any interface.
        None => service.disable_interface(loopback()),
    }
}

fn loopback() -> Vec<IfKind> {
    vec![IfKind::LoopbackV4, IfKind::LoopbackV6]
}

/// Returns the interfaces with an address. Returns `None` for a name, and for an address that this machine does not
/// have, as behind a router.
fn interfaces(address: &Address) -> Option<Vec<IfKind>> {
    if address.is_loopback() {
        return Some(loopback());
    }
    let ip: IpAddr = address.host()?.parse().ok()?;
    // Only an own address can be bound. This sends nothing.
    UdpSocket::bind((ip, 0)).ok().map(|_| vec![IfKind::Addr(ip)])
}
