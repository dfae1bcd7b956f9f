//! Recognizes a protocol by its first bytes, so that errors about a wrong address can name it.

/// Magic bytes that open a MessagePack connection in both directions.
/// The first byte is not ASCII, so no text protocol starts this way. The line ending detects newline conversion.
pub const MESSAGEPACK_MAGIC: [u8; 8] = *b"\xC0RACLE\r\n";

/// The HTTP/2 client preface (RFC 9113 §3.4), which also opens gRPC connections.
pub const HTTP2_PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A minimal HTTP/2 server preface (RFC 9113 §6.5): an empty settings frame.
pub const HTTP2_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

/// A peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spoken {
    /// MessagePack over TCP, at addresses with `/tcp/N`.
    MessagePack,
    /// HTTP/2, and therefore gRPC, at addresses with `/tcp/N/http`.
    Http2,
    /// Either protocol over TLS, at addresses with `/tcp/N/tls` or `/tcp/N/tls/http`.
    Tls,
}

impl Spoken {
    /// Detects the protocol from a connection's `first` bytes. Returns `None` if it is unknown or `first` is too short.
    pub fn of(first: &[u8]) -> Option<Spoken> {
        /// Length of the HTTP/2 preface prefix that no other protocol starts with.
        const PREFACE_LEN: usize = 4;
        let is_settings = matches!(first, [0, 0, _, 4, ..]);
        if first.starts_with(&MESSAGEPACK_MAGIC) {
            Some(Spoken::MessagePack)
        } else if is_settings || first.starts_with(&HTTP2_PREFACE[..PREFACE_LEN]) {
            Some(Spoken::Http2)
        } else if matches!(first, [0x15 | 0x16, 3, ..]) {
            // A handshake record or an alert.
            Some(Spoken::Tls)
        } else {
            None
        }
    }

    /// Returns the protocol's name.
    pub fn name(self) -> &'static str {
        match self {
            Spoken::MessagePack => "MessagePack over TCP",
            Spoken::Http2 => "gRPC",
            Spoken::Tls => "TLS",
        }
    }

    /// Returns an error message saying that `address` uses this protocol rather than `expected`, with the correct
    /// address for each.
    pub fn instead_of(self, expected: Spoken, address: &str) -> String {
        let place = address.strip_suffix("/http").unwrap_or(address);
        format!(
            "this address speaks {} ({place}{}), not {} ({place}{})",
            self.name(),
            self.suffix(),
            expected.name(),
            expected.suffix()
        )
    }

    fn suffix(self) -> &'static str {
        match self {
            Spoken::MessagePack => "",
            Spoken::Http2 => "/http",
            Spoken::Tls => "/tls/http",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocols_are_recognized_by_their_first_bytes() {
        assert_eq!(Spoken::of(&MESSAGEPACK_MAGIC), Some(Spoken::MessagePack));
        assert_eq!(Spoken::of(&HTTP2_PREFACE), Some(Spoken::Http2));
        assert_eq!(Spoken::of(&HTTP2_SETTINGS), Some(Spoken::Http2));
        assert_eq!(Spoken::of(&[0x16, 3, 1, 0]), Some(Spoken::Tls));
        for other in [&b"GET / HTTP/1.1\r\n"[..], b"SSH-2.0-", b"", b"PR", &[0x16]] {
            assert_eq!(Spoken::of(other), None, "{other:?}");
        }
    }

    #[test]
    fn error_has_the_right_address_for_each_protocol() {
        let text = Spoken::MessagePack.instead_of(Spoken::Http2, "/ip4/10.0.0.1/tcp/9490/http");
        assert!(text.contains("MessagePack over TCP (/ip4/10.0.0.1/tcp/9490), not gRPC"), "{text}");
        let text = Spoken::Http2.instead_of(Spoken::MessagePack, "/ip4/10.0.0.1/tcp/9490");
        assert!(text.contains("gRPC (/ip4/10.0.0.1/tcp/9490/http), not MessagePack"), "{text}");
    }
}
