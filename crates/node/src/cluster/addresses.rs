//! A node's configured addresses, which its member record follows, and the order in which a member's are dialed.

use std::{collections::BTreeSet, mem, sync::OnceLock};

use coracle_core::{Incarnation, Membership, NodeId, NodeRecord};
use coracle_replica::{Founder, Wire};
use coracle_transport::{Address, Introduction, network};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cluster::{applied::MemberQuestion, shared_state::SharedNodeState};

/// Maximum number of former addresses that a node remembers.
const FORMER_MAX: usize = 32;

/// The peer and client addresses that a node has been configured with, starting with the latest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressHistory(Vec<String>);

impl Wire for AddressHistory {}

impl AddressHistory {
    /// Adds the addresses of the current configuration.
    pub(crate) fn with(&self, own: &Founder) -> AddressHistory {
        let client = Some(&own.client_address).filter(|address| !address.is_empty());
        let current: Vec<String> = own.addresses.iter().chain(client).cloned().collect();
        let former = self.0.iter().filter(|address| !current.contains(address)).take(FORMER_MAX);
        AddressHistory(current.iter().chain(former).cloned().collect())
    }
}

/// A process's answer to the question for its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Configured {
    pub(crate) incarnation: Incarnation,
    pub(crate) boot_nonce: u64,
    addresses: Vec<String>,
    client_address: String,
    history: AddressHistory,
}

impl Wire for Configured {}

impl Configured {
    /// Returns the record that matches this configuration. An address that the node has never been configured with may
    /// belong to a proxy, and stays.
    pub(crate) fn apply_to(&self, record: &NodeRecord) -> NodeRecord {
        let is_own = |address: &String| address.is_empty() || self.history.0.contains(address);
        let mut record = self.add_to(record);
        record.addresses.retain(|address| self.addresses.contains(address) || !is_own(address));
        if is_own(&record.client_address) {
            record.client_address.clone_from(&self.client_address);
        }
        record
    }

    /// Returns the record with the configured peer addresses that it lacks.
    pub(crate) fn add_to(&self, record: &NodeRecord) -> NodeRecord {
        let added = self.addresses.iter().filter(|address| !record.addresses.contains(address));
        NodeRecord { addresses: record.addresses.iter().chain(added).cloned().collect(), ..record.clone() }
    }
}

#[derive(Default)]
pub(crate) struct AddressUpdates {
    /// Set when the store has been read.
    pub(crate) history: OnceLock<AddressHistory>,
    /// On the leader, the members that have reported an outdated record.
    outdated: Mutex<BTreeSet<NodeId>>,
}

impl AddressUpdates {
    pub(crate) fn mark_outdated(&self, member: NodeId) {
        self.outdated.lock().insert(member);
    }

    pub(crate) fn is_any_outdated(&self) -> bool {
        !self.outdated.lock().is_empty()
    }

    pub(crate) fn take_outdated(&self) -> BTreeSet<NodeId> {
        mem::take(&mut self.outdated.lock())
    }
}

impl SharedNodeState {
    pub(crate) fn configured(&self) -> Configured {
        let own = self.own();
        Configured {
            incarnation: own.incarnation,
            boot_nonce: own.boot_nonce,
            addresses: own.addresses.clone(),
            client_address: own.client_address.clone(),
            history: self.addresses.history.get().cloned().unwrap_or_default(),
        }
    }

    /// Returns whether this node's record differs from its configuration.
    pub(crate) fn has_outdated_record(&self, membership: &Membership) -> bool {
        let own = self.own();
        let differs = |it: &&NodeRecord| it.addresses != own.addresses || it.client_address != own.client_address;
        membership.node(own.id).filter(differs).is_some_and(|record| self.configured().apply_to(record) != *record)
    }

    /// Handles a member's report that its record is outdated. Anyone can send one, so it only prompts a question.
    pub(crate) fn note_outdated_record(&self, report: MemberQuestion) {
        let Some(status) = self.status().filter(|status| status.leader == Some(status.id)) else { return };
        if status.membership.cluster == report.cluster && status.membership.node(report.member).is_some() {
            self.addresses.mark_outdated(report.member);
            self.record_work.notify_waiters();
        }
    }

    /// Returns those of a member's addresses that this node may dial, in the order to try.
    pub(crate) fn dial_order(&self, addresses: Vec<Address>) -> Vec<Address> {
        if !addresses.iter().any(Address::is_tls) {
            return addresses;
        }
        dial_order(&Introduction::parse_addresses(&self.own().addresses), addresses)
    }
}

/// Puts plain text last if both nodes can use TLS, and leaves it out if this node has no plain-text address itself.
pub(crate) fn dial_order(own: &[Address], mut addresses: Vec<Address>) -> Vec<Address> {
    let is_usable = |address: &Address| address.is_tls() && own.iter().any(|own| network(own) == network(address));
    if own.iter().any(Address::is_tls) && addresses.iter().any(is_usable) {
        addresses.retain(|address| !address.is_plain_text() || own.iter().any(Address::is_plain_text));
        addresses.sort_by_key(Address::is_plain_text);
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{founder, record};

    fn texts(addresses: &str) -> Vec<String> {
        addresses.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns a node that has been started with each of these peer and client addresses in turn.
    fn configured(starts: &[(&str, &str)]) -> Configured {
        let mut own = founder(1, 1);
        let mut history = AddressHistory::default();
        for (addresses, client) in starts {
            own = Founder { addresses: texts(addresses), client_address: (*client).to_owned(), ..own };
            history = history.with(&own);
        }
        let Founder { incarnation, boot_nonce, addresses, client_address, .. } = own;
        Configured { incarnation, boot_nonce, addresses, client_address, history }
    }

    #[test]
    fn c01_record_loses_only_addresses_that_its_node_has_configured() {
        let node = configured(&[("old both", "api-1"), ("new both", "api-2")]);
        let recorded = |addresses, client: &str| NodeRecord {
            addresses: texts(addresses),
            client_address: client.to_owned(),
            ..record(1)
        };
        assert_eq!(node.apply_to(&recorded("proxy old both", "api-1")), recorded("proxy both new", "api-2"));
        assert_eq!(node.apply_to(&recorded("both new", "balancer")), recorded("both new", "balancer"));
        assert_eq!(node.apply_to(&recorded("both new", "")), recorded("both new", "api-2"));
        assert_eq!(node.add_to(&recorded("old both", "api-1")), recorded("old both new", "api-1"));
    }

    #[test]
    fn history_is_bounded() {
        let addresses: Vec<String> = (0..100).map(|port| port.to_string()).collect();
        let starts: Vec<_> = addresses.iter().map(|address| (address.as_str(), "")).collect();
        let history = configured(&starts).history.0;
        assert_eq!((history.len(), history[0].as_str()), (FORMER_MAX + 1, "99"));
    }

    #[test]
    fn plain_text_comes_after_tls_and_only_on_a_node_that_still_accepts_it() {
        let order = |own, theirs| {
            let parse = |suffixes: &[&str]| -> Vec<Address> {
                suffixes.iter().map(|suffix| format!("/ip4/10.0.0.1/tcp/{suffix}").parse().unwrap()).collect()
            };
            dial_order(&parse(own), parse(theirs)).iter().map(|address| address.port().unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(order(&["1"], &["1", "2/tls"]), [1, 2]);
        assert_eq!(order(&["1", "2/tls"], &["1", "2/tls"]), [2, 1]);
        assert_eq!(order(&["2/tls"], &["1", "2/tls"]), [2]);
        assert_eq!(order(&["2/tls"], &["1", "3/tls/http"]), [1, 3], "this node has no gRPC transport");
    }
}
