//! Receives a snapshot and the changes after it, as a replica of a Redis server does.
//!
//! A thread copies everything to [spools](super::spool) as it arrives. However slow the target is, the source's output
//! buffer therefore stays empty, and its timeouts never expire.

use std::{
    io::{ErrorKind, Read, Write},
    net::Shutdown,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, Receiver},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    connection::{Connection, RETRY_PAUSE, Server, encode},
    info::{Info, Position},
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
/// The offset that is acknowledged instead of the real one. `FAILOVER` promotes any replica whose offset equals the
/// master's, which starts at 0 and grows by whole commands.
const UNREACHED_OFFSET: u64 = 1;
/// Silence after which the source's state is checked on a second connection.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a switch-over waits for a source that is unreachable or has no master.
const OUTAGE_MAX: Duration = Duration::from_secs(5);
/// Maximum length of a chain of replicas.
const CHAIN_LEN_MAX: usize = 8;

/// Positions in the source's replication stream.
struct Offsets {
    received: Mutex<Position>,
    /// The source shows this position in `INFO replication`, and uses it for `WAIT` and `FAILOVER`.
    acknowledged: AtomicU64,
}

pub(super) struct Replica {
    pub(super) source: Server,
    pub(super) changes: spool::Reader,
    /// The snapshot's position.
    pub(super) start: u64,
    offsets: Arc<Offsets>,
    failures: Receiver<Failure>,
}

impl Replica {
    /// Requests a snapshot and the changes after it. Returns the snapshot's bytes as well.
    pub(super) fn start(mut connection: Connection) -> Outcome<(Replica, spool::Reader)> {
        let reply = request_sync(&mut connection, "?", "-1")?;
        let source = connection.server.clone();
        let position = reply.strip_prefix("+FULLRESYNC ").and_then(|rest| rest.split_once(' '));
        let position = position.and_then(|(id, offset)| Some((id.to_owned(), offset.parse().ok()?)));
        let (history, start) = position.ok_or_else(|| connection.unexpected(b"PSYNC"))?;
        let offsets = Arc::new(Offsets {
            received: Mutex::new(Position { history, offset: start }),
            acknowledged: AtomicU64::new(UNREACHED_OFFSET),
        });
        let mut link = Link { connection, probe: None, offsets: offsets.clone() };
        let (snapshot_writer, snapshot) = spool().map_err(temporary_file_failure)?;
        let (mut changes_writer, changes) = spool().map_err(temporary_file_failure)?;
        let (sender, failures) = mpsc::channel();
        let thread = thread::Builder::new().name("replica".to_owned()).spawn(move || {
            let received = link.receive_snapshot(snapshot_writer);
            let followed = received.and_then(|()| link.follow(&mut changes_writer));
            followed.map_err(|failure| sender.send(failure).is_ok())
        });
        thread.map_err(|error| Failure::io("could not start a thread", &error))?;
        Ok((Replica { source, changes, start, offsets, failures }, snapshot))
    }

    pub(super) fn received(&self) -> u64 {
        self.offsets.received.lock().offset
    }

    /// Lets the source count the changes up to `offset` as replicated.
    pub(super) fn acknowledge(&self, offset: u64) {
        self.offsets.acknowledged.fetch_max(offset, Ordering::Relaxed);
    }

    /// Returns the end of the source's own replication stream, unless that no longer continues from the snapshot.
    pub(super) fn source_offset(&self) -> Outcome<u64> {
        let received = self.offsets.received.lock().clone();
        let info = self.source.connect()?.info()?;
        let restarted =
            || Failure::new(Code::Unavailable, format!("{} has restarted or resynchronized", self.source.name));
        Ok(info.position().filter(|_| info.includes(&received)).ok_or_else(restarted)?.offset)
    }

    /// Waits until every write that the source's master has accepted so far has arrived. Returns their end.
    pub(super) fn catch_up(&self) -> Outcome<u64> {
        let started = Instant::now();
        let mut goal = None;
        loop {
            let received = self.offsets.received.lock().clone();
            let is_comparable = |goal: &Position| goal.history == received.history;
            if !goal.as_ref().is_some_and(is_comparable) {
                match master_info(&self.source) {
                    Ok(info) => goal = info.position().filter(|_| info.includes(&received)),
                    Err(failure) if started.elapsed() >= OUTAGE_MAX.min(self.source.timeout) => return Err(failure),
                    Err(_) => {}
                }
            }
            if let Some(goal) = goal.as_ref().filter(|goal| is_comparable(goal) && goal.offset <= received.offset) {
                return Ok(goal.offset);
            }
            if let Ok(failure) = self.failures.recv_timeout(RETRY_PAUSE) {
                return Err(failure);
            }
            if started.elapsed() >= self.source.timeout {
                let problem =
                    format!("{} has not sent them within {:?} (--timeout)", self.source.name, self.source.timeout);
                return Err(Failure::new(Code::Unavailable, problem));
            }
        }
    }

    /// Returns the reason why a spool has ended early, if it has.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.failures.recv_timeout(Duration::from_secs(1)).ok()
    }
}

/// Returns the state of the server that accepts the source's writes. A replica cannot tell how far it lags.
pub(super) fn master_info(source: &Server) -> Outcome<Info> {
    let mut server = source.clone();
    for _ in 0..CHAIN_LEN_MAX {
        let info = server.connect()?.info()?;
        match info.master() {
            None => return Ok(info),
            Some(master) if info.field("master_link_status") == Some("up") => server = server.at(master),
            Some(_) => break,
        }
    }
    Err(Failure::new(Code::Unavailable, format!("{} is a replica that has lost its master", server.name)))
}

/// Sends `PSYNC`, and returns its reply.
fn request_sync(connection: &mut Connection, id: &str, offset: &str) -> Outcome<String> {
    // Valkey refuses to send field TTLs to a replica of unknown version. Redis rejects the option, which is harmless.
    connection.ask(&request!["REPLCONF", "version", "9.0.0"])?;
    connection.ask(&request!["REPLCONF", "capa", "eof", "capa", "psync2"])?;
    let sync = request!["PSYNC", id.to_owned(), offset.to_owned()];
    // Until its first acknowledgement, a replica's offset is 0, like that of a master without recent writes.
    let ack = request!["REPLCONF", "ACK", UNREACHED_OFFSET.to_string()];
    connection.send(&[encode(&sync), encode(&ack)].concat())?;
    let reply = read_line(connection)?;
    let Some(error) = reply.strip_prefix('-') else { return Ok(reply) };
    Err(connection.server.refused(b"PSYNC", error).hint(
        "The user needs the commands PSYNC, REPLCONF, PING and INFO. \
         If the server does not permit replicas, import one of its RDB files instead.",
    ))
}

/// Reads a line without reading beyond it. The source sends empty lines while it prepares a snapshot.
fn read_line(connection: &mut Connection) -> Outcome<String> {
    let mut line = Vec::new();
    let mut byte = [0];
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
    /// A second connection, because the first accepts no more commands.
    probe: Option<Connection>,
    offsets: Arc<Offsets>,
}

impl Link {
    /// The snapshot either has a length, or ends with a random mark. In that case, nothing follows until the next
    /// acknowledgement.
    fn receive_snapshot(&mut self, mut spool: spool::Writer) -> Outcome {
        let header = read_line(&mut self.connection)?;
        let mark = header.strip_prefix("$EOF:").map(str::as_bytes);
        let len = mark.map_or_else(|| header.strip_prefix('$')?.parse().ok(), |_| Some(u64::MAX));
        let mut left: u64 = len.ok_or_else(|| self.connection.server.refused(b"PSYNC", &header))?;
        let mut buffer = vec![0; 256 << 10];
        let mut tail = Vec::new();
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
        let connection = &mut self.connection;
        let mut buffer = vec![0; 256 << 10];
        let mut heard = Instant::now();
        let mut flushed = Instant::now();
        let mut next_ack = Instant::now();
        connection.socket.set_read_timeout(Some(TICK)).map_err(|error| connection.server.lost(error))?;
        let mut probed = Instant::now();
        while heard.elapsed() < SILENCE_MAX {
            if Instant::now() >= next_ack {
                let offset = self.offsets.acknowledged.load(Ordering::Relaxed).to_string();
                if let Err(failure) = connection.send(&encode(&request!["REPLCONF", "ACK", offset])) {
                    return Ok(failure);
                }
                next_ack = Instant::now() + ACK_INTERVAL;
            }
            match connection.stream.read(&mut buffer) {
                Ok(0) => return Ok(connection.server.lost("it was closed")),
                Ok(len) => {
                    spool.write_all(&buffer[..len]).map_err(temporary_file_failure)?;
                    self.offsets.received.lock().offset += len as u64;
                    heard = Instant::now();
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Ok(connection.server.lost(error)),
            }
            if flushed.elapsed() >= TICK {
                spool.flush().map_err(temporary_file_failure)?;
                flushed = Instant::now();
            }
            if heard.max(probed).elapsed() >= PROBE_INTERVAL {
                if let Some(info) = probe(&mut self.probe, &connection.server)
                    && let Some(reason) = reason_to_leave(&info, &self.offsets.received.lock())
                {
                    return Ok(connection.server.lost(reason));
                }
                probed = Instant::now();
            }
        }
        Ok(connection.server.lost(format_args!("nothing has arrived for {SILENCE_MAX:?}")))
    }

    /// Reconnects, and continues with the next byte.
    fn resume(&mut self, lost: Failure) -> Outcome {
        let server = self.connection.server.clone();
        let started = Instant::now();
        // A source that is shutting down waits for the old connection, which may also be closed already.
        let _ = self.connection.socket.shutdown(Shutdown::Both);
        let received = self.offsets.received.lock().clone();
        let next = received.offset + 1;
        let gone = |reason| Failure::new(Code::Unavailable, format!("{}, and {reason}", lost.message));
        let overrun =
            || gone("the server no longer has the changes since then").hint("Raise repl-backlog-size on the server.");
        while started.elapsed() < server.timeout {
            thread::sleep(RETRY_PAUSE);
            let Ok(mut connection) = server.connect() else { continue };
            let Ok(info) = connection.info() else { continue };
            if info.is_loading() || info.is_shutting_down() || info.field("master_link_status") == Some("down") {
                continue;
            }
            // A `PSYNC` that cannot continue would make the server fork for a snapshot that nobody reads.
            if !info.includes(&received) {
                return Err(gone("its data no longer continues from the copy, as after a restart"));
            }
            if info.number("repl_backlog_first_byte_offset") > Some(next) {
                return Err(overrun());
            }
            let Ok(reply) = request_sync(&mut connection, &received.history, &next.to_string()) else { continue };
            let new_id = reply.strip_prefix("+CONTINUE").map(str::trim).ok_or_else(overrun)?;
            if !new_id.is_empty() {
                self.offsets.received.lock().history = new_id.to_owned();
            }
            self.connection = connection;
            return Ok(());
        }
        Err(lost)
    }
}

/// Reads the source's state. The connection is kept for as long as it works.
fn probe(kept: &mut Option<Connection>, source: &Server) -> Option<Info> {
    let mut connection = kept.take().or_else(|| Server { timeout: PROBE_TIMEOUT, ..source.clone() }.connect().ok())?;
    let info = connection.info().ok()?;
    *kept = Some(connection);
    Some(info)
}

/// Returns why a silent replication link must be closed, if it must.
fn reason_to_leave(source: &Info, received: &Position) -> Option<&'static str> {
    if source.is_shutting_down() {
        // The server has paused its clients, and waits for an acknowledgement that will not come.
        Some("it is shutting down")
    } else if source.position().is_some_and(|it| it.history != received.history || it.offset < received.offset) {
        Some("its replication history has changed")
    } else {
        (source.number("connected_slaves") == Some(0)).then_some("it has dropped the link")
    }
}
