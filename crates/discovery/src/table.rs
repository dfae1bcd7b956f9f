//! The nodes discovered for a cluster.

use std::collections::{BTreeMap, BTreeSet};

use coracle_transport::{Address, LogLimit, links::LOG_INTERVAL};
use mdns_sd::TxtProperties;

use crate::record;

/// Maximum number of nodes, since any host on the network can announce nodes.
const NODES_MAX: usize = 64;
/// Maximum number of log lines about discovered nodes per [`LOG_INTERVAL`], for the same reason.
const LOG_LINES_MAX: u32 = 10;

/// Discovered nodes, keyed by announcement name.
pub(crate) struct Table {
    cluster: String,
    /// Addresses of this node.
    own: Vec<Address>,
    nodes: BTreeMap<String, Vec<Address>>,
    log: LogLimit,
}

impl Table {
    pub(crate) fn new(cluster: &str, own: &[Address]) -> Table {
        let log = LogLimit::new(LOG_LINES_MAX, LOG_INTERVAL);
        Table { cluster: cluster.to_owned(), own: own.to_vec(), nodes: BTreeMap::new(), log }
    }

    /// Adds a node, or replaces its addresses. Ignores nodes from other clusters.
    pub(crate) fn insert(&mut self, name: &str, properties: &TxtProperties) {
        let mut addresses = record::decode(&self.cluster, properties);
        addresses.retain(|address| !self.own.contains(address) && self.own.iter().any(|own| fits(address, own)));
        if addresses.is_empty() {
            self.nodes.remove(name);
        } else if self.nodes.len() < NODES_MAX || self.nodes.contains_key(name) {
            let texts: Vec<String> = addresses.iter().map(Address::to_string).collect();
            if self.nodes.insert(name.to_owned(), addresses).is_none()
                && let Some(suppressed) = self.log.permit()
            {
                tracing::info!(addresses = texts.join(", "), suppressed, "discovered a peer");
            }
        } else {
            tracing::debug!(node = name, max = NODES_MAX, "ignored a discovered peer: too many peers");
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.nodes.remove(name);
    }

    /// Returns all nodes' addresses, sorted and deduplicated.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        let addresses: BTreeSet<&Address> = self.nodes.values().flatten().collect();
        addresses.into_iter().cloned().collect()
    }
}

/// Returns whether a node with the address `own` may connect to `found`. An announcement must not point a TLS node to a
/// plaintext address, nor a loopback node to another machine.
fn fits(found: &Address, own: &Address) -> bool {
    found.is_loopback() == own.is_loopback() && (found.is_tls() || !own.is_tls())
}

#[cfg(test)]
mod tests {
    use mdns_sd::IntoTxtProperties;

    use super::*;

    fn table(own: &str) -> Table {
        Table::new("chat", &[own.parse().unwrap()])
    }

    fn insert(table: &mut Table, name: &str, cluster: &str, address: &str) {
        let properties: &[(String, String)] = &record::encode(cluster, &[address.parse().unwrap()]).unwrap();
        table.insert(name, &properties.into_txt_properties());
    }

    fn texts(table: &Table) -> Vec<String> {
        table.addresses().iter().map(Address::to_string).collect()
    }

    #[test]
    fn table_has_the_other_nodes_of_the_cluster() {
        let mut table = table("/ip4/10.0.0.1/tcp/1");
        insert(&mut table, "own", "chat", "/ip4/10.0.0.1/tcp/1");
        insert(&mut table, "a", "chat", "/ip4/10.0.0.2/tcp/1");
        insert(&mut table, "b", "other", "/ip4/10.0.0.3/tcp/1");
        insert(&mut table, "c", "chat", "/ip4/10.0.0.4/tcp/1");
        insert(&mut table, "c", "chat", "/ip4/10.0.0.5/tcp/1");
        assert_eq!(texts(&table), ["/ip4/10.0.0.2/tcp/1", "/ip4/10.0.0.5/tcp/1"]);
        table.remove("a");
        insert(&mut table, "c", "other", "/ip4/10.0.0.5/tcp/1");
        assert_eq!(texts(&table), [""; 0]);
    }

    #[test]
    fn announcement_does_not_lead_to_a_less_protected_address() {
        for (own, found, is_used) in [
            ("/ip4/10.0.0.1/tcp/1/tls", "/ip4/10.0.0.2/tcp/1", false),
            ("/ip4/10.0.0.1/tcp/1/tls", "/ip4/10.0.0.2/tcp/1/tls", true),
            ("/ip4/10.0.0.1/tcp/1", "/ip4/10.0.0.2/tcp/1", true),
            ("/ip4/127.0.0.1/tcp/1", "/ip4/10.0.0.2/tcp/1", false),
            ("/ip4/127.0.0.1/tcp/1", "/ip4/127.0.0.1/tcp/2", true),
            ("/ip4/10.0.0.1/tcp/1", "/ip4/127.0.0.1/tcp/2", false),
        ] {
            let mut table = table(own);
            insert(&mut table, "a", "chat", found);
            assert_eq!(texts(&table).len(), usize::from(is_used), "{own} {found}");
        }
    }

    #[test]
    fn number_of_nodes_is_limited() {
        let mut table = table("/ip4/10.0.0.1/tcp/1");
        for port in 2..1000 {
            insert(&mut table, &port.to_string(), "chat", &format!("/ip4/10.0.0.2/tcp/{port}"));
        }
        assert_eq!(texts(&table).len(), NODES_MAX);
        // A known node can still change.
        insert(&mut table, "2", "chat", "/ip4/10.0.0.3/tcp/1");
        assert!(texts(&table).contains(&"/ip4/10.0.0.3/tcp/1".to_owned()));
    }
}
