//! Node addresses. An address also selects the transport.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::address_parse::{checked_name, checked_path, checked_text, encode_path, parse};

/// A node address: a multiaddr, an equivalent URL, or `custom:` followed by arbitrary text. Unknown components are
/// rejected.
///
/// Addresses are canonicalized: a URL becomes the equivalent multiaddr, so equal addresses compare equal.
///
/// ```
/// use coracle_transport::{Address, Route};
///
/// let address: Address = "tcp+msgpack://[::1]:9490".parse()?;
/// assert_eq!(address.to_string(), "/ip6/::1/tcp/9490");
/// assert!(address.is_loopback());
///
/// // Only the application's own transport interprets the text after `custom:`.
/// let address: Address = "custom:room 7, seat 3".parse()?;
/// assert_eq!(address.route(), &Route::Custom { text: "room 7, seat 3".to_owned() });
/// # Ok::<(), coracle_transport::AddressError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    text: String,
    route: Route,
    family: Family,
    tls: bool,
}

/// The transport and endpoint that an address selects. See [`Address::is_tls`] for whether it uses TLS.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Route {
    /// MessagePack over TCP.
    Tcp {
        /// IP address or host name.
        host: String,
        /// The port. Listening on port 0 picks a free port.
        port: u16,
    },
    /// MessagePack over a Unix socket.
    Unix {
        /// The socket's path.
        path: String,
    },
    /// The in-process network.
    Memory {
        /// The node's address on that network.
        id: u64,
    },
    /// gRPC over TCP.
    Grpc {
        /// IP address or host name.
        host: String,
        /// The port.
        port: u16,
    },
    /// An application-defined transport, such as a [`DatagramTransport`](crate::datagram::DatagramTransport).
    Custom {
        /// The address, in whatever form that transport expects.
        text: String,
    },
}

/// The IP versions that a host name may resolve to, or an IP address's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Family {
    Any,
    V4,
    V6,
}

/// Error from parsing an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid address \"{text}\": {reason}; expected /ip4/1.2.3.4/tcp/9490, /dns4/host/tcp/9490/tls, /unix/%2Frun%2Fc.sock, /memory/7 or tcp+msgpack://host:port"
)]
pub struct AddressError {
    /// The rejected input.
    pub text: String,
    /// The reason it is invalid.
    pub reason: String,
}

impl Address {
    /// Returns a MessagePack-over-TCP address.
    ///
    /// # Errors
    /// Fails if `host` is neither an IP address nor a host name.
    pub fn tcp(host: &str, port: u16) -> Result<Address, AddressError> {
        Address::from_host(host, port, false).map_err(|reason| AddressError { text: host.to_owned(), reason })
    }

    /// Returns a gRPC address.
    ///
    /// # Errors
    /// Fails if `host` is neither an IP address nor a host name.
    pub fn grpc(host: &str, port: u16) -> Result<Address, AddressError> {
        Address::from_host(host, port, true).map_err(|reason| AddressError { text: host.to_owned(), reason })
    }

    /// Returns the TLS form of this address. Unix socket and in-process addresses have none and are returned unchanged.
    #[must_use]
    pub fn over_tls(&self) -> Address {
        Address { tls: self.host().is_some(), ..self.clone() }.canonical()
    }

    /// Returns the same host and port with gRPC instead of MessagePack. Other addresses are returned unchanged.
    #[must_use]
    pub fn over_grpc(&self) -> Address {
        let route = match &self.route {
            Route::Tcp { host, port } => Route::Grpc { host: host.clone(), port: *port },
            other => other.clone(),
        };
        Address { route, ..self.clone() }.canonical()
    }

    /// Returns whether connections to the address use TLS.
    pub fn is_tls(&self) -> bool {
        self.tls
    }

    /// Returns whether traffic to the address may cross a network unprotected: it is a TCP address without TLS, or a
    /// custom address, about which nothing is known.
    pub fn is_plain_text(&self) -> bool {
        !self.tls && !matches!(self.route, Route::Unix { .. } | Route::Memory { .. })
    }

    /// Returns the port, if the address has one.
    pub fn port(&self) -> Option<u16> {
        match self.route {
            Route::Tcp { port, .. } | Route::Grpc { port, .. } => Some(port),
            _ => None,
        }
    }

    /// Returns the IP address or host name, if the address has one.
    pub fn host(&self) -> Option<&str> {
        match &self.route {
            Route::Tcp { host, .. } | Route::Grpc { host, .. } => Some(host),
            Route::Unix { .. } | Route::Memory { .. } | Route::Custom { .. } => None,
        }
    }

    /// Returns the in-process address `id`.
    pub fn memory(id: u64) -> Address {
        Address::from_route(Route::Memory { id }, Family::Any)
    }

    /// Returns an address for the Unix socket at `path`.
    ///
    /// # Errors
    /// Fails if `path` is empty or contains a NUL byte.
    pub fn unix(path: &str) -> Result<Address, AddressError> {
        checked_path(path).map_err(|reason| AddressError { text: path.to_owned(), reason })?;
        Ok(Address::from_route(Route::Unix { path: path.to_owned() }, Family::Any))
    }

    /// Returns an address for an application-defined transport, written `custom:TEXT`.
    ///
    /// # Errors
    /// Fails if `text` is empty, too long or contains control characters.
    pub fn custom(text: &str) -> Result<Address, AddressError> {
        checked_text(text).map_err(|reason| AddressError { text: text.to_owned(), reason })?;
        Ok(Address::from_route(Route::Custom { text: text.to_owned() }, Family::Any))
    }

    /// Returns this address with a different port. An address without a port is returned unchanged.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Address {
        let route = match &self.route {
            Route::Tcp { host, .. } => Route::Tcp { host: host.clone(), port },
            Route::Grpc { host, .. } => Route::Grpc { host: host.clone(), port },
            other => other.clone(),
        };
        Address { route, ..self.clone() }.canonical()
    }

    /// Returns the transport and endpoint.
    pub fn route(&self) -> &Route {
        &self.route
    }

    /// Returns whether the address is always local: a loopback IP address, `localhost`, a Unix socket or an in-process
    /// address.
    ///
    /// Returns `false` for other host names, even if they resolve to loopback, and for custom addresses.
    pub fn is_loopback(&self) -> bool {
        match &self.route {
            Route::Unix { .. } | Route::Memory { .. } => true,
            Route::Custom { .. } => false,
            Route::Tcp { host, .. } | Route::Grpc { host, .. } => {
                host.parse::<IpAddr>().map_or(host == "localhost", |ip| ip.to_canonical().is_loopback())
            }
        }
    }

    /// Returns whether a resolved IP address may be used: `/dns4` allows only IPv4, and `/dns6` only IPv6.
    pub fn accepts(&self, ip: IpAddr) -> bool {
        match self.family {
            Family::Any => true,
            Family::V4 => ip.is_ipv4(),
            Family::V6 => ip.is_ipv6(),
        }
    }

    pub(crate) fn from_host(host: &str, port: u16, grpc: bool) -> Result<Address, String> {
        Ok(match host.parse::<IpAddr>() {
            Ok(ip) => Address::from_ip(ip, port, grpc),
            Err(_) => Address::from_name(checked_name(host)?, port, grpc, Family::Any),
        })
    }

    pub(crate) fn from_ip(ip: IpAddr, port: u16, grpc: bool) -> Address {
        let family = if ip.is_ipv4() { Family::V4 } else { Family::V6 };
        Address::from_name(ip.to_string(), port, grpc, family)
    }

    pub(crate) fn from_name(host: String, port: u16, grpc: bool, family: Family) -> Address {
        let route = if grpc { Route::Grpc { host, port } } else { Route::Tcp { host, port } };
        Address::from_route(route, family)
    }

    fn from_route(route: Route, family: Family) -> Address {
        Address { text: String::new(), route, family, tls: false }.canonical()
    }

    /// Rebuilds the canonical text from the other fields.
    fn canonical(self) -> Address {
        let family = self.family;
        let tls = if self.tls { "/tls" } else { "" };
        let text = match &self.route {
            Route::Memory { id } => format!("/memory/{id}"),
            Route::Custom { text } => format!("custom:{text}"),
            Route::Unix { path } => format!("/unix/{}", encode_path(path)),
            Route::Tcp { host, port } => format!("/{}/{host}/tcp/{port}{tls}", protocol(host, family)),
            Route::Grpc { host, port } => format!("/{}/{host}/tcp/{port}{tls}/http", protocol(host, family)),
        };
        Address { text, ..self }
    }
}

fn protocol(host: &str, family: Family) -> &'static str {
    match (host.parse::<IpAddr>(), family) {
        (Ok(IpAddr::V4(_)), _) => "ip4",
        (Ok(IpAddr::V6(_)), _) => "ip6",
        (Err(_), Family::Any) => "dns",
        (Err(_), Family::V4) => "dns4",
        (Err(_), Family::V6) => "dns6",
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<SocketAddr> for Address {
    /// Returns a MessagePack-over-TCP address for the socket address.
    fn from(address: SocketAddr) -> Address {
        Address::from_ip(address.ip(), address.port(), false)
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        parse(text).map_err(|reason| AddressError { text: text.to_owned(), reason })
    }
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Address, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn reason(text: &str) -> String {
        text.parse::<Address>().expect_err(text).reason
    }

    #[test]
    fn every_form_has_its_route() {
        let tcp = |host: &str| Route::Tcp { host: host.to_owned(), port: 9490 };
        for (text, route) in [
            ("/ip4/10.0.0.1/tcp/9490", tcp("10.0.0.1")),
            ("/ip6/fe80::1/tcp/9490", tcp("fe80::1")),
            ("/dns/a.example/tcp/9490", tcp("a.example")),
            ("/dns4/a.example/tcp/9490", tcp("a.example")),
            ("/dns6/a.example/tcp/9490", tcp("a.example")),
            ("/dns4/a.example/tcp/9490/http", Route::Grpc { host: "a.example".into(), port: 9490 }),
            ("/ip4/10.0.0.1/tcp/9490/tls", tcp("10.0.0.1")),
            ("/dns4/a.example/tcp/9490/tls/http", Route::Grpc { host: "a.example".into(), port: 9490 }),
            ("/unix/%2Frun%2Fc.sock", Route::Unix { path: "/run/c.sock".into() }),
            ("/memory/7", Route::Memory { id: 7 }),
            ("custom:/ip4/1.2.3.4/udp/1", Route::Custom { text: "/ip4/1.2.3.4/udp/1".into() }),
            ("custom:custom:7", Route::Custom { text: "custom:7".into() }),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!((address.route(), address.to_string().as_str()), (&route, text));
            assert_eq!(address.is_tls(), text.contains("/tls"));
        }
    }

    #[test]
    fn equivalent_texts_give_equal_addresses() {
        for (written, canonical) in [
            ("tcp+msgpack://127.0.0.1:9490", "/ip4/127.0.0.1/tcp/9490"),
            ("tcp+msgpack://[0:0::1]:9490", "/ip6/::1/tcp/9490"),
            ("tcp+msgpack://A.Example:1", "/dns/a.example/tcp/1"),
            ("grpc://a.example:1", "/dns/a.example/tcp/1/http"),
            ("grpc://[::1]:1", "/ip6/::1/tcp/1/http"),
            ("grpcs://[::1]:1", "/ip6/::1/tcp/1/tls/http"),
            ("/ip6/::1/tcp/1/https", "/ip6/::1/tcp/1/tls/http"),
            ("tcp+tls+msgpack://a:1", "/dns/a/tcp/1/tls"),
            ("/dns4/A.example/tcp/1", "/dns4/a.example/tcp/1"),
            ("/ip6/0:0:0:0:0:0:0:1/tcp/1", "/ip6/::1/tcp/1"),
            ("/ip4/1.2.3.4/tcp/09", "/ip4/1.2.3.4/tcp/9"),
            ("/unix/%2frun%2Fc%2esock", "/unix/%2Frun%2Fc.sock"),
        ] {
            let (a, b): (Address, Address) = (written.parse().unwrap(), canonical.parse().unwrap());
            assert_eq!((&a, a.to_string().as_str()), (&b, canonical));
        }
    }

    #[test]
    fn errors_name_the_wrong_part() {
        for (text, part) in [
            ("", "empty"),
            ("/", "empty"),
            ("nonsense", "start"),
            ("/ip4/1.2.3.4", "\"/tcp/"),
            ("/ip4/1.2.3/tcp/1", "\"/ip4/1.2.3\""),
            ("/ip4/1.2.3.4/tcp/99999", "\"/tcp/99999\""),
            ("/ip4/1.2.3.4/tcp/1/", "ends with \"/\""),
            ("/ip4/1.2.3.4/tcp/1/tls/tls", "\"/tls\""),
            ("/ip4/1.2.3.4/tcp/1/tls/https", "\"/https\""),
            ("/ip4/1.2.3.4/tcp/1/http/tls", "\"/tls\""),
            ("/ip4/1.2.3.4/tls/tcp/1", "\"/tls\""),
            ("/unix/a/tls", "TLS is only supported over TCP"),
            ("/memory/1/tls", "TLS is only supported over TCP"),
            ("/ip4/1.2.3.4/tcp/1/http/ws", "\"/ws\""),
            ("/ip4/1.2.3.4/tcp/1/tcp/2", "\"/tcp/2\""),
            ("/ip4/1.2.3.4/udp/1", "\"/udp/1\""),
            ("/ip4/1.2.3.4/tcp/1/grpc", "\"/grpc\""),
            ("/tcp/1", "\"/tcp/1\""),
            ("/dns4//tcp/1", "empty"),
            ("/dns4/1.2.3.4/tcp/1", "/ip4"),
            ("/dns4/a b/tcp/1", "\"a b\""),
            ("/unix/run/c.sock", "\"/c.sock\""),
            ("/unix/%2", "percent"),
            ("/unix/%00", "NUL"),
            ("/unix/%ff", "UTF-8"),
            ("/memory/x", "\"/memory/x\""),
            ("/memory/7/tcp/1", "\"/tcp/1\""),
            ("tcp+msgpack://host", "port"),
            ("tcp+msgpack://host:70000", "\"70000\""),
            ("tcp+msgpack://:1", "name"),
            ("tcp+msgpack://[::1:1", "\"[::1:1\""),
            ("tcp+msgpack://[1.2.3.4]:1", "IPv6"),
            ("tcp+msgpack://::1:1", "brackets"),
            ("tcp+msgpack://a:1/", "\"1/\""),
            ("http://a:1", "\"http\""),
            ("custom:", "empty"),
            ("custom:a\nb", "control character"),
        ] {
            assert!(reason(text).contains(part), "{text}: {}", reason(text));
        }
        assert!(reason(&"/".repeat(5000)).contains("4096"));
    }

    #[test]
    fn changing_the_port_keeps_the_other_parts() {
        let address: Address = "/dns6/a/tcp/0".parse().unwrap();
        assert_eq!(address.with_port(5).to_string(), "/dns6/a/tcp/5");
        assert_eq!(address.over_tls().with_port(5).to_string(), "/dns6/a/tcp/5/tls");
        assert_eq!(Address::memory(3).over_tls(), Address::memory(3));
        assert!(address.accepts("::1".parse().unwrap()));
        assert!(!address.accepts("127.0.0.1".parse().unwrap()));
        assert_eq!(Address::memory(3).with_port(5), Address::memory(3));
    }

    #[test]
    fn only_addresses_of_this_machine_are_loopback() {
        for (text, loopback) in [
            ("/ip4/127.8.0.1/tcp/1", true),
            ("/ip6/::1/tcp/1/http", true),
            ("/ip6/::ffff:127.0.0.1/tcp/1", true),
            ("/dns/LOCALHOST/tcp/1", true),
            ("/unix/a", true),
            ("/memory/1", true),
            ("/ip4/0.0.0.0/tcp/1", false),
            ("/ip6/::/tcp/1", false),
            ("custom:127.0.0.1:1", false),
            ("/dns4/a.localhost.example/tcp/1", false),
        ] {
            assert_eq!(text.parse::<Address>().unwrap().is_loopback(), loopback, "{text}");
        }
    }

    fn addresses() -> impl Strategy<Value = Address> {
        let host = prop_oneof![
            any::<std::net::Ipv4Addr>().prop_map(|ip| ip.to_string()),
            any::<std::net::Ipv6Addr>().prop_map(|ip| ip.to_string()),
            "[a-z][a-z0-9-]{0,9}(\\.[a-z0-9_]{1,5}){0,3}",
        ];
        prop_oneof![
            (host, any::<u16>(), any::<bool>(), any::<bool>()).prop_map(|(host, port, grpc, tls)| {
                let address = Address::from_host(&host, port, grpc).unwrap();
                if tls { address.over_tls() } else { address }
            }),
            any::<u64>().prop_map(Address::memory),
            "[^\\x00]{1,20}".prop_map(|path| Address::unix(&path).unwrap()),
            "[ -~é]{1,20}".prop_map(|text| Address::custom(&text).unwrap()),
        ]
    }

    proptest! {
        #[test]
        fn text_and_serde_round_trip(address in addresses()) {
            prop_assert_eq!(&address.to_string().parse::<Address>().unwrap(), &address);
            let json = serde_json::to_string(&address).unwrap();
            prop_assert_eq!(&serde_json::from_str::<Address>(&json).unwrap(), &address);
        }

        #[test]
        fn any_text_is_rejected_or_becomes_canonical(text in "(/?(ip4|ip6|dns4|tcp|unix|memory|http|tls|[0-9a-f:.%]{0,6})){0,6}|.{0,30}") {
            if let Ok(address) = text.parse::<Address>() {
                prop_assert_eq!(&address.to_string().parse::<Address>().unwrap(), &address);
            }
        }
    }
}
