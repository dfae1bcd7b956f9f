//! Keeps a replay busy, by preparing its input and its output on other threads.

use std::{
    collections::VecDeque,
    io::{self, Read},
    iter,
    panic::resume_unwind,
    sync::mpsc,
    thread,
};

use bytes::{Buf, Bytes};

use crate::{Archive, ArchiveError, name::Name};

/// Maximum number of objects in progress. A day has thousands of small segments, and each takes a round trip.
const OBJECTS_MAX: usize = 4;
const PIECE_BYTES: usize = 1 << 20;
/// Maximum number of pieces that wait for their reader, which pauses for each of its commits.
const PIECES_MAX: usize = 16;

impl Archive {
    /// Dropping the iterator does not wait for the reads in progress, which may be retrying.
    pub(crate) fn read_ahead<T: Send + 'static>(
        &self,
        names: impl Iterator<Item = Name>,
        read: fn(&Archive, &Name) -> Result<T, ArchiveError>,
    ) -> impl Iterator<Item = Result<T, ArchiveError>> {
        let mut reads = names.map(move |name| {
            let archive = self.clone();
            thread::spawn(move || read(&archive, &name))
        });
        let mut started = VecDeque::new();
        iter::from_fn(move || {
            started.extend(reads.by_ref().take(OBJECTS_MAX - started.len()));
            Some(started.pop_front()?.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    }
}

/// Reads a sequence of pieces as one stream.
pub(crate) struct Pieces<I> {
    rest: I,
    piece: Bytes,
}

impl<I> Pieces<I> {
    pub(crate) fn new(pieces: I) -> Pieces<I> {
        Pieces { rest: pieces, piece: Bytes::new() }
    }
}

impl<I: Iterator<Item = io::Result<Bytes>>> Read for Pieces<I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(piece) = self.rest.next() else { return Ok(0) };
            self.piece = piece?;
        }
        let len = out.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

/// The pieces that another thread reads from a stream. Dropping this waits until that stream has been dropped.
pub(crate) struct Prefetched(Option<(mpsc::Receiver<io::Result<Bytes>>, thread::JoinHandle<()>)>);

impl Prefetched {
    pub(crate) fn new(mut stream: impl Read + Send + 'static) -> Prefetched {
        let (sender, pieces) = mpsc::sync_channel(PIECES_MAX);
        let thread = thread::spawn(move || {
            loop {
                let mut piece = Vec::with_capacity(PIECE_BYTES);
                let read = stream.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece);
                let is_last = !matches!(read, Ok(PIECE_BYTES));
                if sender.send(read.map(|_| piece.into())).is_err() || is_last {
                    return;
                }
            }
        });
        Prefetched(Some((pieces, thread)))
    }
}

impl Iterator for Prefetched {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<io::Result<Bytes>> {
        let piece = self.0.as_ref()?.0.recv().ok();
        piece.or_else(|| self.0.take()?.1.join().map_or_else(|panic| resume_unwind(panic), |()| None))
    }
}

impl Drop for Prefetched {
    fn drop(&mut self) {
        if let Some((pieces, thread)) = self.0.take() {
            drop(pieces);
            // The panic has been printed, and the pieces are no longer wanted.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetched_stream_keeps_its_bytes_and_its_error() {
        for len in [0, 1, PIECE_BYTES, 2 * PIECE_BYTES + 1] {
            let bytes = Vec::from_iter((0..len).map(|at| (at % 251) as u8));
            let mut read = Vec::new();
            Pieces::new(Prefetched::new(io::Cursor::new(bytes.clone()))).read_to_end(&mut read).unwrap();
            assert!(read == bytes, "{len}");

            let failing = Read::chain(io::Cursor::new(bytes), Pieces::new(iter::once(Err(io::Error::other("lost")))));
            let error = Pieces::new(Prefetched::new(failing)).read_to_end(&mut read).unwrap_err();
            assert_eq!(error.to_string(), "lost");
        }
        drop(Prefetched::new(io::repeat(0)));
    }
}
