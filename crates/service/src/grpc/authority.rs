//! Strips the invalid `:authority` header that old etcd clients send, which the HTTP/2 library would reject.
//!
//! Go's etcd client up to 3.5.0, which is in CoreDNS 1.8, sends values such as `#initially=[http://…]`. A connection
//! whose first request is valid passes through unchanged.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, BytesMut};
use loona_hpack::{Decoder, Encoder};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::codegen::http::uri::Authority;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
/// HTTP/2's default frame size limit, which also applies to a request's decoded headers here.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum fields in a decoded block, because the decoder rebuilds its Huffman table for each string.
const FIELDS_MAX: usize = 32;
/// HTTP/2's default header table size.
const TABLE_BYTES: usize = 4096;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

pub(super) struct AuthorityFilter<S> {
    inner: S,
    /// `None` once the connection is known to need no changes.
    rewriter: Option<Box<Rewriter>>,
    output: BytesMut,
}

struct Rewriter {
    input: BytesMut,
    has_preface: bool,
    /// Whether a request was changed. The client's and the server's header tables differ from then on.
    is_needed: bool,
    decoder: Decoder<'static>,
    encoder: Encoder<'static>,
}

enum Step {
    NeedsInput,
    Advanced,
    /// The remaining input needs no changes.
    Done,
}

impl<S> AuthorityFilter<S> {
    pub(super) fn new(inner: S, is_enabled: bool) -> AuthorityFilter<S> {
        let rewriter = is_enabled.then(|| {
            let mut decoder = Decoder::new();
            decoder.set_max_allowed_table_size(TABLE_BYTES);
            let input = BytesMut::new();
            let encoder = Encoder::new();
            Box::new(Rewriter { input, has_preface: false, is_needed: false, decoder, encoder })
        });
        AuthorityFilter { inner, rewriter, output: BytesMut::new() }
    }
}

impl Rewriter {
    /// Moves the preface or the next frame to `output`. Returns `None` for input that this filter cannot handle.
    fn step(&mut self, output: &mut BytesMut) -> Option<Step> {
        if !self.has_preface {
            if !self.input.starts_with(PREFACE) {
                return PREFACE.starts_with(&self.input).then_some(Step::NeedsInput);
            }
            self.has_preface = true;
            output.put(self.input.split_to(PREFACE.len()));
            return Some(Step::Advanced);
        }
        let Some(&[high, middle, low, kind, flags, ..]) = self.input.first_chunk::<FRAME_HEAD_BYTES>() else {
            return Some(Step::NeedsInput);
        };
        let len = Some(u32::from_be_bytes([0, high, middle, low]) as usize).filter(|len| *len <= FRAME_BYTES_MAX)?;
        let Some(frame) = self.input.get(..FRAME_HEAD_BYTES + len) else { return Some(Step::NeedsInput) };
        if kind != HEADERS {
            output.put(self.input.split_to(FRAME_HEAD_BYTES + len));
            return Some(Step::Advanced);
        }
        // Go's client uses no padding or priorities, and its headers fit in one frame.
        let block = frame.get(FRAME_HEAD_BYTES..).filter(|_| flags & !END_STREAM == END_HEADERS)?;
        check_field_count(block)?;
        let mut headers = Vec::new();
        let mut bytes = 0;
        let decoded = self.decoder.decode_with_cb(block, |name, value| {
            bytes += 32 + name.len() + value.len();
            if *name == *b":authority" && Authority::try_from(&*value).is_err() {
                self.is_needed = true;
            } else if bytes <= FRAME_BYTES_MAX {
                headers.push((name.into_owned(), value.into_owned()));
            }
        });
        decoded.ok().filter(|()| bytes <= FRAME_BYTES_MAX)?;
        if !self.is_needed {
            return Some(Step::Done);
        }
        let block = self.encoder.encode(headers.iter().map(|(name, value)| (&name[..], &value[..])));
        output.put_uint(block.len() as u64, 3);
        output.put_slice(&self.input.split_to(FRAME_HEAD_BYTES + len)[3..FRAME_HEAD_BYTES]);
        output.put_slice(&block);
        Some(Step::Advanced)
    }
}

/// Skips over a block's fields (RFC 7541, section 6). Returns `None` if there are too many, or one is truncated.
fn check_field_count(mut block: &[u8]) -> Option<()> {
    for _ in 0..FIELDS_MAX {
        let (mask, is_literal) = match block.first().copied() {
            None => break,
            Some(0x80..) => (0x7f, false),
            Some(0x40..=0x7f) => (0x3f, true),
            Some(0x20..=0x3f) => (0x1f, false),
            Some(_) => (0x0f, true),
        };
        let has_name = take_integer(&mut block, mask)? == 0;
        let strings = if is_literal { 1 + usize::from(has_name) } else { 0 };
        for _ in 0..strings {
            let len = take_integer(&mut block, 0x7f)?;
            block = block.get(len..)?;
        }
    }
    block.is_empty().then_some(())
}

/// Reads an HPACK integer that starts in the `mask` bits of the first byte.
fn take_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(*block.split_off_first()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFilter<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let AuthorityFilter { inner, rewriter: slot, output } = self.get_mut();
        while output.is_empty() && buffer.remaining() > 0 {
            let Some(rewriter) = slot else { return Pin::new(inner).poll_read(cx, buffer) };
            match rewriter.step(output) {
                Some(Step::Advanced) => {}
                Some(Step::NeedsInput) => {
                    let before = buffer.filled().len();
                    ready!(Pin::new(&mut *inner).poll_read(cx, buffer))?;
                    if buffer.filled().len() == before {
                        return Poll::Ready(Ok(()));
                    }
                    rewriter.input.put_slice(&buffer.filled()[before..]);
                    buffer.set_filled(before);
                }
                None if rewriter.is_needed => return Poll::Ready(Err(io::Error::other("unsupported HTTP/2 frame"))),
                Some(Step::Done) | None => (*output, *slot) = (rewriter.input.split(), None),
            }
        }
        buffer.put_slice(&output.split_to(output.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFilter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// Returns a connection's bytes: two requests with this authority, if any, each followed by a data frame.
    fn connection(authority: Option<&str>) -> Vec<u8> {
        let mut bytes = PREFACE.to_vec();
        let mut encoder = Encoder::new();
        for stream in [1, 3] {
            let headers = authority.map(|it| (":authority", it)).into_iter().chain([(":path", "/a"), ("token", "t")]);
            let block = encoder.encode(headers.map(|(name, value)| (name.as_bytes(), value.as_bytes())));
            bytes.put_uint(block.len() as u64, 3);
            bytes.extend([HEADERS, END_HEADERS, 0, 0, 0, stream].into_iter().chain(block));
            bytes.extend([0, 0, 1, 0, END_STREAM, 0, 0, 0, stream, 7]);
        }
        bytes
    }

    /// Filters input that arrives in two parts.
    fn filter(input: &[u8], split: usize) -> io::Result<Vec<u8>> {
        let (mut output, (first, second)) = (Vec::new(), input.split_at(split));
        let mut filter = AuthorityFilter::new(AsyncReadExt::chain(first, second), true);
        filter.read_to_end(&mut output).now_or_never().unwrap().map(|_| output)
    }

    #[test]
    fn only_an_invalid_authority_is_removed() {
        let valid = connection(Some("a:1"));
        let invalid = connection(Some("#initially=[http://a:1]"));
        for (input, expected) in [(&invalid[..], &connection(None)[..]), (&valid, &valid), (b"POST /v3", b"POST /v3")] {
            (0..=input.len()).for_each(|split| assert_eq!(filter(input, split).unwrap(), expected, "{split}"));
        }
    }

    #[test]
    fn block_with_too_many_fields_is_not_decoded() {
        // The name "a", and a value whose length takes two bytes.
        let field = [&[0, 1, b'a', 0x7f, 1][..], &[b'v'; 128][..]].concat();
        let request = |mut bytes: Vec<u8>, fields: usize| {
            bytes.put_uint((fields * field.len()) as u64, 3);
            bytes.extend([HEADERS, END_HEADERS, 0, 0, 0, 5].into_iter().chain(field.repeat(fields)));
            bytes
        };
        let valid = request(PREFACE.to_vec(), FIELDS_MAX + 1);
        assert_eq!(filter(&valid, 0).unwrap(), valid);
        let rewrite = |fields| filter(&request(connection(Some("#initially=[http://a:1]")), fields), 0);
        assert!(rewrite(FIELDS_MAX).is_ok());
        assert!(rewrite(FIELDS_MAX + 1).is_err());
    }

    #[test]
    fn any_damaged_byte_gives_an_error_or_bounded_output() {
        let input = connection(Some("http://a:1"));
        for (at, byte) in (0..input.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut damaged = input.clone();
            damaged[at] = byte;
            assert!(filter(&damaged, at).map_or(at >= PREFACE.len(), |output| output.len() < FRAME_BYTES_MAX));
        }
    }
}
