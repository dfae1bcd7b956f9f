//! Selects the network interfaces for mDNS traffic.

use std::net::{IpAddr, UdpSocket};

use coracle_transport::Address;
use mdns_sd::{Error, IfKind, ServiceDaemon};

/// Restricts a service to the interfaces that have the node's addresses.
pub(crate) fn select(service: &ServiceDaemon, addresses: &[Address]) -> Result<(), Error> {
    let selected: Option<Vec<Vec<IfKind>>> = addresses.iter().map(interfaces).collect();
    match selected {
        Some(selected) => {
            service.disable_interface(IfKind::All)?;
            service.enable_interface(selected.concat())
        }
        // At least one address could be on any interface.
        None => service.disable_interface(loopback()),
    }
}

fn loopback() -> Vec<IfKind> {
    vec![IfKind::LoopbackV4, IfKind::LoopbackV6]
}

/// Returns the interfaces that have an address. Returns `None` for a host name, and for a non-local address, as behind
/// NAT.
fn interfaces(address: &Address) -> Option<Vec<IfKind>> {
    if address.is_loopback() {
        return Some(loopback());
    }
    let ip: IpAddr = address.host()?.parse().ok()?;
    // Only a local address can be bound. This sends nothing.
    UdpSocket::bind((ip, 0)).ok().map(|_| vec![IfKind::Addr(ip)])
}
