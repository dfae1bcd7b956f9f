//! Validates the `Host` header in browser requests.
//!
//! Any website can point a browser at a name that resolves to the node's IP address, and then read the responses as its
//! own (DNS rebinding). Host names that do not belong to the node are therefore rejected, unless the request has valid
//! credentials, which browsers send only to the right site.

use std::net::IpAddr;

use coracle::transport::Address;

/// Returns the host names in a node's peer addresses and client address.
pub(super) fn names(addresses: &[Address], client_address: Option<&str>) -> Vec<String> {
    let of_peers = addresses.iter().filter_map(Address::host);
    of_peers.chain(client_address.map(host_of)).map(str::to_ascii_lowercase).collect()
}

/// Returns the host in `HOST:PORT`.
fn host_of(address: &str) -> &str {
    let host = match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => address.split(':').next(),
    };
    host.unwrap_or_default()
}

/// Returns whether a `Host` header names this node: by an IP address, as `localhost`, or by one of its names.
pub(super) fn is_own(header: &str, names: &[String]) -> bool {
    let host = host_of(header).to_ascii_lowercase();
    host == "localhost" || host.parse::<IpAddr>().is_ok() || names.contains(&host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ip_addresses_and_own_names_are_accepted() {
        let addresses: [Address; 2] = ["/dns4/Node-1.example/tcp/9490".parse().unwrap(), "/memory/1".parse().unwrap()];
        let names = names(&addresses, Some("a.example:9590"));
        for own in ["127.0.0.1:9790", "10.0.0.1", "[::1]:9790", "localhost:9790", "node-1.example:9790", "A.example"] {
            assert!(is_own(own, &names), "{own}");
        }
        for other in ["", "example.com:9790", "1.example", "127.0.0.1.example.com", "[example]"] {
            assert!(!is_own(other, &names), "{other}");
        }
    }
}
