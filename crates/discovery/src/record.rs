//! A node's TXT record: its cluster name and its addresses.

use std::net::IpAddr;

use coracle_transport::Address;
use mdns_sd::TxtProperties;

use crate::Error;

const CLUSTER: &str = "cluster";
/// Maximum length for a cluster name or an address. A TXT property holds at most 255 bytes, including its key.
pub(crate) const TEXT_BYTES_MAX: usize = 240;
/// Maximum number of addresses per node.
pub(crate) const ADDRESSES_MAX: usize = 4;

/// Encodes a node's TXT properties.
pub(crate) fn encode(cluster: &str, addresses: &[Address]) -> Result<Vec<(String, String)>, Error> {
    if cluster.is_empty() || cluster.len() > TEXT_BYTES_MAX {
        return Err(Error::ClusterName { got: cluster.len(), max: TEXT_BYTES_MAX });
    }
    if addresses.is_empty() || addresses.len() > ADDRESSES_MAX {
        return Err(Error::AddressCount { got: addresses.len(), max: ADDRESSES_MAX });
    }
    let mut properties = vec![(CLUSTER.to_owned(), cluster.to_owned())];
    for (number, address) in addresses.iter().enumerate() {
        if !is_usable(address) {
            return Err(Error::Address { address: address.to_string() });
        }
        properties.push((address_key(number), address.to_string()));
    }
    Ok(properties)
}

/// Returns the usable addresses in a node's record, or none if it belongs to another cluster.
pub(crate) fn decode(cluster: &str, properties: &TxtProperties) -> Vec<Address> {
    if properties.get_property_val_str(CLUSTER) != Some(cluster) {
        return Vec::new();
    }
    let texts = (0..ADDRESSES_MAX).filter_map(|number| properties.get_property_val_str(&address_key(number)));
    texts.filter_map(|text| text.parse().ok()).filter(is_usable).collect()
}

fn address_key(number: usize) -> String {
    format!("address{number}")
}

/// Returns whether other processes can connect to the address.
fn is_usable(address: &Address) -> bool {
    let has_port = address.port().is_some_and(|port| port != 0);
    let ip = address.host().and_then(|host| host.parse::<IpAddr>().ok()).map(|ip| ip.to_canonical());
    let is_one_host = ip.is_none_or(|ip| !ip.is_unspecified() && !ip.is_multicast());
    has_port && is_one_host && address.to_string().len() <= TEXT_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use mdns_sd::IntoTxtProperties;

    use super::*;

    fn decoded(cluster: &str, properties: &[(String, String)]) -> Vec<String> {
        decode(cluster, &properties.into_txt_properties()).iter().map(Address::to_string).collect()
    }

    #[test]
    fn record_of_the_same_cluster_has_the_nodes_addresses() {
        let addresses = ["/ip4/10.0.0.1/tcp/9490", "/dns4/a.example/tcp/9491/tls/http"];
        let properties = encode("chat", &addresses.map(|text| text.parse().unwrap())).unwrap();
        assert_eq!(decoded("chat", &properties), addresses);
        assert_eq!(decoded("Chat", &properties), [""; 0]);
        assert_eq!(decoded("chat", &properties[1..]), [""; 0]);
    }

    #[test]
    fn invalid_addresses_of_other_nodes_are_ignored() {
        let long = format!("/dns4/{}/tcp/1", ["a"; 130].join("."));
        let mut properties = vec![("cluster".to_owned(), "chat".to_owned())];
        for (number, text) in ["nonsense", &long, "/ip4/10.0.0.1/tcp/1", "/ip4/0.0.0.0/tcp/1", "/ip4/10.0.0.2/tcp/1"]
            .into_iter()
            .enumerate()
        {
            properties.push((address_key(number), text.to_owned()));
        }
        // The last address exceeds the limit.
        assert_eq!(decoded("chat", &properties), ["/ip4/10.0.0.1/tcp/1"]);
    }

    #[test]
    fn names_and_addresses_that_do_not_fit_are_rejected() {
        let address: Address = "/ip4/10.0.0.1/tcp/9490".parse().unwrap();
        let encoded = |cluster: &str, addresses: &[Address]| encode(cluster, addresses).unwrap_err();
        assert_eq!(encoded("", std::slice::from_ref(&address)), Error::ClusterName { got: 0, max: 240 });
        assert_eq!(
            encoded(&"é".repeat(121), std::slice::from_ref(&address)),
            Error::ClusterName { got: 242, max: 240 }
        );
        assert_eq!(encoded("chat", &[]), Error::AddressCount { got: 0, max: 4 });
        assert_eq!(encoded("chat", &vec![address.clone(); 5]), Error::AddressCount { got: 5, max: 4 });
        for text in ["/ip4/10.0.0.1/tcp/0", "/ip4/0.0.0.0/tcp/1", "/ip4/224.0.0.251/tcp/1", "/unix/a", "/memory/1"] {
            let expected = Error::Address { address: text.to_owned() };
            assert_eq!(encoded("chat", &[address.clone(), text.parse().unwrap()]), expected);
        }
    }
}
