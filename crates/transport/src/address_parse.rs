//! Address parsing. Unknown components are rejected.

use std::net::{IpAddr, Ipv6Addr};

use multiaddr::Protocol;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::address::{Address, Family};

/// Maximum address length in bytes.
const TEXT_BYTES_MAX: usize = 4096;
/// Maximum DNS name length in bytes (RFC 1035 §2.3.4), without the trailing dot.
const NAME_BYTES_MAX: usize = 253;
/// Prefix for addresses of application-defined transports.
const CUSTOM: &str = "custom:";
const NO_TLS: &str = "TLS is only supported over TCP";

/// Parses an address.
///
/// # Errors
/// Returns the invalid component and what is wrong with it.
pub(crate) fn parse(text: &str) -> Result<Address, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("too long: {} bytes, maximum {TEXT_BYTES_MAX}", text.len()));
    }
    if text.is_empty() || text == "/" {
        return Err("it is empty".to_owned());
    }
    if let Some(text) = text.strip_prefix(CUSTOM) {
        return Address::custom(text).map_err(|error| error.reason);
    }
    match text.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => parse_url(scheme, rest),
        _ => parse_multiaddr(text),
    }
}

fn parse_url(scheme: &str, rest: &str) -> Result<Address, String> {
    let (grpc, tls) = match scheme {
        "tcp+msgpack" => (false, false),
        "tcp+tls+msgpack" => (false, true),
        "grpc" => (true, false),
        "grpcs" => (true, true),
        _ => return Err(format!("unknown scheme \"{scheme}\"")),
    };
    let address = parse_authority(rest, grpc)?;
    Ok(if tls { address.over_tls() } else { address })
}

fn parse_authority(rest: &str, grpc: bool) -> Result<Address, String> {
    if let Some(bracketed) = rest.strip_prefix('[') {
        let (host, port) = bracketed.split_once("]:").ok_or_else(|| format!("\"{rest}\" is not [host]:port"))?;
        let ip: Ipv6Addr = host.parse().map_err(|_| format!("\"{host}\" is not an IPv6 address"))?;
        return Ok(Address::from_ip(ip.into(), parse_port(port)?, grpc));
    }
    let (host, port) = rest.split_once(':').ok_or_else(|| format!("\"{rest}\" has no port"))?;
    if port.contains(':') {
        return Err(format!("\"{rest}\" is not host:port; enclose an IPv6 address in brackets"));
    }
    Address::from_host(host, parse_port(port)?, grpc)
}

fn parse_port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("invalid port \"{text}\""))
}

/// Iterates over a multiaddr's protocols.
struct Parts<'a> {
    words: Vec<&'a str>,
    next: usize,
}

impl<'a> Parts<'a> {
    fn new(text: &'a str) -> Result<Parts<'a>, String> {
        let body = text.strip_prefix('/').ok_or("it must start with \"/\" or a URL scheme")?;
        if body.ends_with('/') {
            return Err("it ends with \"/\"".to_owned());
        }
        let words: Vec<&str> = body.split('/').collect();
        match words.iter().position(|part| part.is_empty()) {
            Some(at) => Err(format!("part {} is empty", at + 1)),
            None => Ok(Parts { words, next: 0 }),
        }
    }

    /// Returns the next protocol and its text, or `None` at the end.
    fn next(&mut self) -> Result<Option<(Protocol<'a>, String)>, String> {
        let remaining = &self.words[self.next..];
        if remaining.is_empty() {
            return Ok(None);
        }
        let mut words = remaining.iter().copied();
        let parsed = Protocol::from_str_parts(&mut words);
        let taken = remaining.len() - words.len();
        self.next += taken;
        let text = format!("/{}", remaining[..taken].join("/"));
        match parsed {
            Ok(protocol) => Ok(Some((protocol, text))),
            Err(error) => Err(format!("cannot parse \"{text}\": {error}")),
        }
    }

    /// Checks that no protocol follows. Ignoring it would produce a different address than the user wrote.
    fn expect_end(&mut self) -> Result<(), String> {
        match self.next()? {
            None => Ok(()),
            Some((_, text)) => Err(unexpected(&text)),
        }
    }
}

fn unexpected(text: &str) -> String {
    format!("unexpected \"{text}\"")
}

fn parse_multiaddr(text: &str) -> Result<Address, String> {
    let mut parts = Parts::new(text)?;
    let Some((first, first_text)) = parts.next()? else { return Err("it is empty".to_owned()) };
    let address = match first {
        Protocol::Ip4(ip) => return parse_tcp(ip.to_string(), Family::V4, parts),
        Protocol::Ip6(ip) => return parse_tcp(ip.to_string(), Family::V6, parts),
        Protocol::Dns(name) => return parse_tcp(checked_name(&name)?, Family::Any, parts),
        Protocol::Dns4(name) => return parse_tcp(checked_name(&name)?, Family::V4, parts),
        Protocol::Dns6(name) => return parse_tcp(checked_name(&name)?, Family::V6, parts),
        Protocol::Memory(id) => Address::memory(id),
        Protocol::Unix(path) => Address::unix(&decode_path(&path)?).map_err(|error| error.reason)?,
        _ => return Err(format!("an address cannot start with \"{first_text}\"")),
    };
    match parts.next()? {
        None => Ok(address),
        Some((Protocol::Tls, text)) => Err(format!("\"{text}\": {NO_TLS}")),
        Some((_, text)) => Err(unexpected(&text)),
    }
}

fn parse_tcp(host: String, family: Family, mut parts: Parts<'_>) -> Result<Address, String> {
    let port = match parts.next()? {
        Some((Protocol::Tcp(port), _)) => port,
        Some((_, text)) => return Err(format!("expected \"/tcp/PORT\", found \"{text}\"")),
        None => return Err("missing \"/tcp/PORT\"".to_owned()),
    };
    let (grpc, tls) = match parts.next()? {
        None => (false, false),
        Some((Protocol::Http, _)) => (true, false),
        Some((Protocol::Https, _)) => (true, true),
        Some((Protocol::Tls, _)) => match parts.next()? {
            None => (false, true),
            Some((Protocol::Http, _)) => (true, true),
            Some((_, text)) => return Err(unexpected(&text)),
        },
        Some((_, text)) => return Err(unexpected(&text)),
    };
    parts.expect_end()?;
    let address = Address::from_name(host, port, grpc, family);
    Ok(if tls { address.over_tls() } else { address })
}

/// Validates a host name, and returns it in lower case.
pub(crate) fn checked_name(name: &str) -> Result<String, String> {
    if name.parse::<IpAddr>().is_ok() {
        return Err(format!("\"{name}\" is an IP address; use /ip4 or /ip6"));
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(allowed) {
        return Err(format!("invalid host name \"{name}\""));
    }
    Ok(name.to_ascii_lowercase())
}

pub(crate) fn checked_path(path: &str) -> Result<(), String> {
    match path {
        "" => Err("the socket path is empty".to_owned()),
        _ if path.contains('\0') => Err("the socket path contains a NUL byte".to_owned()),
        _ => Ok(()),
    }
}

/// Validates a custom address, which logs and listings show verbatim.
pub(crate) fn checked_text(text: &str) -> Result<(), String> {
    match text {
        "" => Err("it is empty".to_owned()),
        _ if text.len() > TEXT_BYTES_MAX - CUSTOM.len() => Err(format!("too long: {} bytes", text.len())),
        _ if text.contains(char::is_control) => Err("it contains a control character".to_owned()),
        _ => Ok(()),
    }
}

/// Encodes a path as one multiaddr segment, percent-encoding everything except RFC 3986's unreserved characters.
pub(crate) fn encode_path(path: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(path, RESERVED).to_string()
}

fn decode_path(segment: &str) -> Result<String, String> {
    // The library passes malformed escapes through.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !segment.split('%').skip(1).all(is_escape) {
        return Err(format!("\"{segment}\" is not percent-encoded"));
    }
    let decoded = percent_decode_str(segment).decode_utf8();
    decoded.map(String::from).map_err(|_| format!("\"{segment}\" is not UTF-8 once decoded"))
}
