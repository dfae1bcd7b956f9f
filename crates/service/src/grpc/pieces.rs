//! Divides the input of a client that alternately begins and cancels many requests, so that other clients are served in between.
//!
//! The HTTP/2 layer decodes all bytes of a read, and starts a task for each request, also for a cancelled one.
//! Other clients would wait for all of them.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use memchr::memmem;
use tokio::{
    io::{AsyncRead, ReadBuf},
    task::{JoinHandle, yield_now},
};

/// Minimum size of a piece, which is a few requests.
const PIECE_BYTES_MIN: usize = 1024;

/// Beginning of the frame that cancels a request: length, type and flags (RFC 9113 §6.4).
const RESET_PREFIX: [u8; 5] = [0, 0, 4, 3, 0];
/// Length of that frame with its header.
const RESET_LEN: usize = 13;
/// Type of the frame that begins a request.
const HEADERS: u8 = 1;

/// Reader that divides a connection's input into pieces.
#[derive(Default)]
pub(super) struct Pieces {
    /// Unread bytes of the latest read, and the pause before the next piece.
    rest: Option<(Bytes, JoinHandle<()>)>,
}

impl Pieces {
    /// Reads the next piece. The runtime polls the sockets of other clients between two pieces of a read.
    pub(super) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let rest = if let Some((rest, pause)) = &mut self.rest {
            // An error means that the runtime shuts down.
            let _ = ready!(Pin::new(pause).poll(cx));
            buf.put_slice(&rest.split_to(piece_len(rest).min(buf.remaining())));
            mem::take(rest)
        } else {
            let before = buf.filled().len();
            ready!(Pin::new(stream).poll_read(cx, buf))?;
            let end = before + piece_len(&buf.filled()[before..]);
            let rest = Bytes::copy_from_slice(&buf.filled()[end..]);
            buf.set_filled(end);
            rest
        };
        // The pause needs a task of its own. Each request that ends wakes the connection's task, which would end a yield there too early.
        self.rest = (!rest.is_empty()).then(|| (rest, tokio::spawn(yield_now())));
        Poll::Ready(Ok(()))
    }
}

/// Returns the length of the first piece. A piece ends where the client has cancelled its latest request, and begins the next one.
/// A piece that ended elsewhere could separate requests from their cancellations, and these requests would reach the store.
///
/// The search ignores the boundaries of frames. A value with the same bytes only causes a further piece.
fn piece_len(bytes: &[u8]) -> usize {
    let Some(searched) = bytes.get(PIECE_BYTES_MIN..) else { return bytes.len() };
    let is_end = |at: &usize| {
        let (Some((_, cancelled)), Some((kind, stream))) = (header(bytes, *at), header(bytes, at + RESET_LEN)) else {
            return false;
        };
        // The streams of a client have odd numbers.
        kind == HEADERS && stream == cancelled.wrapping_add(2)
    };
    let mut resets = memmem::find_iter(searched, &RESET_PREFIX).map(|at| PIECE_BYTES_MIN + at);
    resets.find(is_end).map_or(bytes.len(), |at| at + RESET_LEN)
}

/// Returns the type and the stream of the frame at a position, if its header is complete.
fn header(bytes: &[u8], at: usize) -> Option<(u8, u32)> {
    let [_, _, _, kind, _, stream @ ..] = *bytes.get(at..)?.first_chunk::<9>()?;
    Some((kind, u32::from_be_bytes(stream)))
}

#[cfg(test)]
pub(super) mod tests {
    use std::{future::poll_fn, task::Waker};

    use proptest::prelude::*;
    use tokio::runtime::Builder;

    use super::{
        super::plain_client::{RESET, frame},
        *,
    };

    fn request(number: u32) -> Vec<u8> {
        frame(HEADERS, 0, 2 * number + 1, &[0; 100])
    }

    fn reset(number: u32) -> Vec<u8> {
        frame(RESET, 0, 2 * number + 1, &[0; 4])
    }

    /// Returns requests of which each is cancelled before the next one begins.
    pub(in crate::grpc) fn alternating(count: u32) -> Vec<u8> {
        (0..count).flat_map(|number| [request(number), reset(number)].concat()).collect()
    }

    /// Reads all input with buffers of these sizes in turn. Returns the bytes of each read.
    fn reads(mut input: &[u8], spaces: &[usize]) -> Vec<Vec<u8>> {
        let (mut pieces, mut reads, mut spaces) = (Pieces::default(), Vec::new(), spaces.iter().cycle());
        Builder::new_current_thread().build().unwrap().block_on(async {
            while !input.is_empty() || pieces.rest.is_some() {
                let mut bytes = vec![0; 1 + spaces.next().unwrap()];
                let mut buf = ReadBuf::new(&mut bytes);
                // A reader may pass a buffer that has bytes already.
                buf.put_slice(b"x");
                poll_fn(|cx| pieces.poll_read(&mut input, cx, &mut buf)).await.unwrap();
                reads.push(buf.filled()[1..].to_vec());
            }
        });
        reads
    }

    #[test]
    fn requests_are_read_together_with_their_later_cancellations() {
        let all_first: Vec<u8> = (0..100).map(request).chain((0..100).map(reset)).flatten().collect();
        let one_ahead = (0..100).flat_map(|number| [request(number + 1), reset(number)].concat()).collect();
        for input in [all_first, one_ahead] {
            assert_eq!(reads(&input, &[16 << 10]), [input]);
        }
    }

    #[tokio::test]
    async fn pause_continues_when_the_connection_is_polled_early() {
        let (input, mut pieces) = (alternating(100), Pieces::default());
        let mut poll = move |cx: &mut Context<'_>| {
            pieces.poll_read(&mut &input[..], cx, &mut ReadBuf::new(&mut [0; 16 << 10])).is_ready()
        };
        assert!(poll(&mut Context::from_waker(Waker::noop())));
        // This task runs with a new budget, and before the runtime has polled its sockets.
        assert!(!tokio::spawn(poll_fn(move |cx| Poll::Ready(poll(cx)))).await.unwrap());
    }

    proptest! {
        #[test]
        fn pieces_have_all_bytes_in_their_order(
            parts in prop::collection::vec(
                prop_oneof![(0..30_u32).prop_map(alternating), Just(RESET_PREFIX.to_vec()), any::<Vec<u8>>()],
                0..30,
            ),
            (first, second) in (1..8000_usize, 0..2000_usize),
        ) {
            let input = parts.concat();
            prop_assert_eq!(reads(&input, &[first, second]).concat(), input);
        }
    }
}
