//! Checks whether nodes can reach each other, based on the networks that their addresses belong to.

use coracle_core::{MemberRole, Membership, NodeRecord};
use coracle_replica::JoinRefusal;
use coracle_transport::{Network, network};

/// Returns a refusal if a member shares no network with the node in `record`. An address that this version cannot parse
/// may be in any network.
pub(super) fn conflict(membership: &Membership, record: &NodeRecord) -> Option<JoinRefusal> {
    let own = networks(record)?;
    // A restored cluster's first member has no addresses until it records them.
    let remains =
        |node: &&NodeRecord| node.id != record.id && node.role != MemberRole::Retiring && !node.addresses.is_empty();
    let is_apart = |node: &&NodeRecord| networks(node).is_some_and(|theirs| theirs.iter().all(|it| !own.contains(it)));
    let apart = membership.nodes.iter().filter(remains).find(is_apart)?;
    Some(JoinRefusal::OutOfReach {
        addresses: record.addresses.join(", "),
        member: apart.id,
        member_addresses: apart.addresses.join(", "),
    })
}

fn networks(record: &NodeRecord) -> Option<Vec<Network>> {
    record.addresses.iter().map(|address| network(&address.parse().ok()?)).collect()
}

#[cfg(test)]
mod tests {
    use coracle_core::ClusterId;

    use super::*;

    fn record(id: u64, addresses: &[&str]) -> NodeRecord {
        let addresses = addresses.iter().map(|&address| address.to_owned()).collect();
        NodeRecord { addresses, ..crate::tests::record(id) }
    }

    #[test]
    fn a_node_needs_a_network_in_common_with_each_member_but_not_the_same_with_all() {
        let (tcp, grpc) = ("/ip4/127.0.0.1/tcp/1", "/ip4/127.0.0.1/tcp/2/http");
        let membership = Membership::new(ClusterId(1), vec![record(1, &[tcp, grpc]), record(2, &[grpc])]);
        let refused = |addresses: &[&str]| conflict(&membership, &record(3, addresses)).map(|why| why.to_string());
        let why = refused(&[tcp]).unwrap();
        assert!(why.contains(tcp) && why.contains(grpc) && why.contains("0000000000000002"), "{why}");
        assert_eq!(refused(&["/unix/%2Fs", "/ip4/127.0.0.1/tcp/3/tls/http"]), None);
        assert_eq!(refused(&["/something/else"]), None);
        let restored = Membership::new(ClusterId(1), vec![record(1, &[])]);
        assert_eq!(conflict(&restored, &record(3, &[tcp])), None);
        // The node's own record does not count: it is about to be replaced.
        assert_eq!(conflict(&Membership { nodes: vec![record(3, &[grpc])], ..membership }, &record(3, &[tcp])), None);
    }
}
