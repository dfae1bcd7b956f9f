//! Receives a snapshot and the changes after it, as a replica of a Redis server does.
//!
//! A thread copies everything to [spools](super::spool) as it arrives. However slow the target is, the source's output
//! buffer therefore stays empty, and its timeouts never expire.

use std::{
    io::{ErrorKind, Read, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, Receiver},
    },
    thread,
    time::{Duration, Instant},
};

use super::{
    connection::{Connection, Server, encode},
    loader::temporary_file_failure,
    spool::{self, spool},
};
use crate::common::exit::{Code, Failure, Outcome};

/// Longest time for which received changes are collected before they are passed on.
const TICK: Duration = Duration::from_millis(10);
const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// Silence after which a connection counts as lost, as in Redis's default configuration.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: usize = 1024;
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// Positions in the source's replication stream.
#[derive(Default)]
pub(super) struct Offsets {
    pub(super) received: AtomicU64,
    /// The source shows this position in `INFO replication`, and counts it for `WAIT`.
    pub(super) applied: AtomicU64,
}

pub(super) struct Replica {
    pub(super) source: Server,
    pub(super) changes: spool::Reader,
    /// The snapshot's position.
    pub(super) start: u64,
    pub(super) offsets: Arc<Offsets>,
    failures: Receiver<Failure>,
}

impl Replica {
    /// Requests a snapshot and, if `follows`, the changes after it. Returns the snapshot's bytes as well.
    pub(super) fn start(mut connection: Connection, follows: bool) -> Outcome<(Replica, spool::Reader)> {
        let (reply, source) = (request_sync(&mut connection, "?", "-1")?, connection.server.clone());
        let position = reply.strip_prefix("+FULLRESYNC ").and_then(|rest| rest.split_once(' '));
        let position = position.and_then(|(id, offset)| Some((id.to_owned(), offset.parse().ok()?)));
        let (id, start) = position.ok_or_else(|| connection.unexpected(b"PSYNC"))?;
        let offsets = Arc::new(Offsets { received: AtomicU64::new(start), applied: AtomicU64::new(0) });
        let mut link = Link { connection, id, offsets: offsets.clone() };
        let (snapshot_writer, snapshot) = spool().map_err(temporary_file_failure)?;
        let (mut changes_writer, changes) = spool().map_err(temporary_file_failure)?;
        let (sender, failures) = mpsc::channel();
        let thread = thread::Builder::new().name("replica".to_owned()).spawn(move || {
            let received = link.receive_snapshot(snapshot_writer);
            let followed = received.and_then(|()| if follows { link.follow(&mut changes_writer) } else { Ok(()) });
            followed.map_err(|failure| sender.send(failure).is_ok())
        });
        thread.map_err(|error| Failure::io("could not start a thread", &error))?;
        Ok((Replica { source, changes, start, offsets, failures }, snapshot))
    }

    /// Returns the reason why a spool has ended early, if it has.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.failures.recv_timeout(Duration::from_secs(1)).ok()
    }
}

/// Sends `PSYNC`, and returns its reply.
fn request_sync(connection: &mut Connection, id: &str, offset: &str) -> Outcome<String> {
    // Valkey refuses to send field TTLs to a replica of unknown version. Redis rejects the option, which is harmless.
    connection.ask(&request!["REPLCONF", "version", "9.0.0"])?;
    connection.ask(&request!["REPLCONF", "capa", "eof", "capa", "psync2"])?;
    connection.send(&encode(&request!["PSYNC", id.to_owned(), offset.to_owned()]))?;
    let reply = read_line(connection)?;
    let Some(error) = reply.strip_prefix('-') else { return Ok(reply) };
    Err(connection.server.refused(b"PSYNC", error).hint(
        "The user needs the commands PSYNC, REPLCONF, PING and INFO. \
         If the server does not permit replicas, import one of its RDB files instead.",
    ))
}

/// Reads a line without reading beyond it. The source sends empty lines while it prepares a snapshot.
fn read_line(connection: &mut Connection) -> Outcome<String> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() < LINE_BYTES_MAX {
        connection.stream.read_exact(&mut byte).map_err(|error| connection.server.lost(error))?;
        match byte {
            [b'\n'] if line.is_empty() => {}
            [b'\n'] => return Ok(String::from_utf8_lossy(&line).trim_end().to_owned()),
            [byte] => line.push(byte),
        }
    }
    Err(connection.unexpected(b"PSYNC"))
}

/// The receiving thread's state.
struct Link {
    connection: Connection,
    /// The ID of the source's history.
    id: String,
    offsets: Arc<Offsets>,
}

impl Link {
    /// The snapshot either has a length, or ends with a random mark. In that case, nothing follows until the first
    /// acknowledgement.
    fn receive_snapshot(&mut self, mut spool: spool::Writer) -> Outcome {
        let header = read_line(&mut self.connection)?;
        let mark = header.strip_prefix("$EOF:").map(str::as_bytes);
        let len = mark.map_or_else(|| header.strip_prefix('$')?.parse().ok(), |_| Some(u64::MAX));
        let mut left: u64 = len.ok_or_else(|| self.connection.server.refused(b"PSYNC", &header))?;
        let (mut buffer, mut tail) = (vec![0; 256 << 10], Vec::new());
        while left > 0 && mark.is_none_or(|mark| tail != mark) {
            let room = left.min(buffer.len() as u64) as usize;
            let bytes = match self.connection.stream.read(&mut buffer[..room]) {
                Ok(0) => return Err(self.connection.server.lost("it was closed during the snapshot")),
                Ok(len) => &buffer[..len],
                Err(error) => return Err(self.connection.server.lost(error)),
            };
            spool.write_all(bytes).map_err(temporary_file_failure)?;
            left -= bytes.len() as u64;
            tail.extend_from_slice(bytes);
            tail.drain(..tail.len().saturating_sub(mark.map_or(0, <[u8]>::len)));
        }
        spool.flush().map_err(temporary_file_failure)
    }

    /// Receives changes until the source is gone for good.
    fn follow(&mut self, spool: &mut spool::Writer) -> Outcome {
        loop {
            let lost = self.receive_changes(spool)?;
            spool.flush().map_err(temporary_file_failure)?;
            self.resume(lost)?;
        }
    }

    /// Returns the reason why the connection has ended.
    fn receive_changes(&mut self, spool: &mut spool::Writer) -> Outcome<Failure> {
        let (connection, mut buffer) = (&mut self.connection, vec![0; 256 << 10]);
        let (mut heard, mut flushed, mut next_ack) = (Instant::now(), Instant::now(), Instant::now());
        connection.socket.set_read_timeout(Some(TICK)).map_err(|error| connection.server.lost(error))?;
        while heard.elapsed() < SILENCE_MAX {
            if Instant::now() >= next_ack {
                let applied = self.offsets.applied.load(Ordering::Relaxed).to_string();
                if let Err(failure) = connection.send(&encode(&request!["REPLCONF", "ACK", applied])) {
                    return Ok(failure);
                }
                next_ack = Instant::now() + ACK_INTERVAL;
            }
            match connection.stream.read(&mut buffer) {
                Ok(0) => return Ok(connection.server.lost("it was closed")),
                Ok(len) => {
                    spool.write_all(&buffer[..len]).map_err(temporary_file_failure)?;
                    self.offsets.received.fetch_add(len as u64, Ordering::Relaxed);
                    heard = Instant::now();
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Ok(connection.server.lost(error)),
            }
            if flushed.elapsed() >= TICK {
                spool.flush().map_err(temporary_file_failure)?;
                flushed = Instant::now();
            }
        }
        Ok(connection.server.lost(format_args!("nothing has arrived for {SILENCE_MAX:?}")))
    }

    /// Reconnects, and continues with the next byte.
    fn resume(&mut self, lost: Failure) -> Outcome {
        let (server, started) = (self.connection.server.clone(), Instant::now());
        let next = (self.offsets.received.load(Ordering::Relaxed) + 1).to_string();
        while started.elapsed() < server.timeout {
            thread::sleep(RECONNECT_PAUSE);
            let Ok(mut connection) = server.connect() else { continue };
            let Ok(reply) = request_sync(&mut connection, &self.id, &next) else { continue };
            let Some(new_id) = reply.strip_prefix("+CONTINUE").map(str::trim) else {
                let problem = format!("{}, and the server no longer has the changes since then", lost.message);
                return Err(Failure::new(Code::Unavailable, problem).hint("Raise repl-backlog-size on the server."));
            };
            if !new_id.is_empty() {
                self.id = new_id.to_owned();
            }
            self.connection = connection;
            return Ok(());
        }
        Err(lost)
    }
}
