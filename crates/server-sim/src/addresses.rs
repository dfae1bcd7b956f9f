//! The peer addresses in a node's configuration, while its cluster changes the transport.

use std::collections::BTreeMap;

use crate::os::Host;

/// Distance from a node's first peer port to the port for the other transport.
const NEW_PORT_OFFSET: u16 = 50;

/// The transports on which a node listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Transports {
    #[default]
    Old,
    Both,
    New,
}

/// One process's endpoint for peers.
#[derive(Clone, Copy)]
pub(crate) struct Listener {
    pub(crate) host: Host,
    pub(crate) port: u16,
    pub(crate) is_grpc_at_first: bool,
    pub(crate) transports: Transports,
}

impl Listener {
    pub(crate) fn address(self, is_new: bool) -> String {
        let port = if is_new { self.port + NEW_PORT_OFFSET } else { self.port };
        format!("/ip4/10.0.0.{}/tcp/{port}{}", self.host, if self.is_grpc_at_first != is_new { "/http" } else { "" })
    }

    pub(crate) fn addresses(self) -> Vec<String> {
        let old = (self.transports != Transports::New).then(|| self.address(false));
        old.into_iter().chain((self.transports != Transports::Old).then(|| self.address(true))).collect()
    }
}

#[derive(Clone)]
pub(crate) struct Addresses {
    pub(crate) own: Vec<String>,
    /// One address for each other node.
    pub(crate) others: Vec<String>,
}

impl Addresses {
    pub(crate) fn of(host: Host, listeners: &BTreeMap<Host, Listener>) -> Addresses {
        let own = listeners[&host];
        let reach = |other: &Listener| other.address([own.transports, other.transports].contains(&Transports::New));
        let others = listeners.values().filter(|other| other.host != host).map(reach).collect();
        Addresses { own: own.addresses(), others }
    }
}
