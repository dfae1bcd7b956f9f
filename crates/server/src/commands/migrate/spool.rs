//! A queue of bytes in temporary files, between a thread that must never wait and a slower reader.

use std::{
    fs::File,
    io::{self, Read, Write},
    mem,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::Duration,
};

use bytes::{Buf, Bytes};

use super::deadlines::unix_millis;

/// Size at which the next file is started. A file is deleted once it has been read.
const FILE_BYTES: u64 = 64 << 20;
/// Size at which a chunk is passed on without a flush.
const CHUNK_BYTES: usize = 1 << 20;

struct Chunk {
    file: Arc<File>,
    offset: u64,
    len: usize,
    received_at: i64,
}

pub(super) fn spool() -> io::Result<(Writer, Reader)> {
    let (sender, receiver) = mpsc::channel();
    let writer = Writer { sender, file: Arc::new(tempfile::tempfile()?), offset: 0, buffer: Vec::new() };
    Ok((writer, Reader { receiver, next: None, rest: Bytes::new(), received_at: unix_millis(), position: 0 }))
}

pub(super) struct Writer {
    sender: Sender<Chunk>,
    file: Arc<File>,
    offset: u64,
    buffer: Vec<u8>,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if self.offset >= FILE_BYTES {
            (self.file, self.offset) = (Arc::new(tempfile::tempfile()?), 0);
        }
        let bytes = mem::take(&mut self.buffer);
        self.file.write_all_at(&bytes, self.offset)?;
        let chunk =
            Chunk { file: self.file.clone(), offset: self.offset, len: bytes.len(), received_at: unix_millis() };
        self.offset += bytes.len() as u64;
        // A reader that has gone needs no more.
        let _ = self.sender.send(chunk);
        Ok(())
    }
}

/// The reading end. Its input ends once the writer has been dropped.
pub(super) struct Reader {
    receiver: Receiver<Chunk>,
    next: Option<Chunk>,
    rest: Bytes,
    /// The Unix time at which the last bytes that were read had arrived, in milliseconds.
    pub(super) received_at: i64,
    /// The number of bytes that have been read.
    pub(super) position: u64,
}

impl Reader {
    /// Waits until a read would not block. Returns `false` after the timeout.
    pub(super) fn wait(&mut self, timeout: Duration) -> bool {
        if self.rest.is_empty() && self.next.is_none() {
            match self.receiver.recv_timeout(timeout) {
                Err(RecvTimeoutError::Timeout) => return false,
                chunk => self.next = chunk.ok(),
            }
        }
        true
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty()
            && let Some(chunk) = self.next.take().or_else(|| self.receiver.recv().ok())
        {
            let mut bytes = vec![0; chunk.len];
            chunk.file.read_exact_at(&mut bytes, chunk.offset)?;
            (self.rest, self.received_at) = (bytes.into(), chunk.received_at);
        }
        let len = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..len]);
        self.position += len as u64;
        Ok(len)
    }
}
