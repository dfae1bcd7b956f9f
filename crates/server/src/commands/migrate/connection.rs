//! A blocking connection to a Redis server, or to the cluster's Redis port.
//!
//! The `redis` crate parses the replies. Its own connections cannot become a replication stream.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io::{self, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use redis::{FromRedisValue, Parser, Value};
use rustls::{ClientConfig, ClientConnection, StreamOwned, pki_types::ServerName};

use super::info::Info;
use crate::common::exit::{Code, Failure, Outcome};

/// A command's words.
pub(super) type Request = Vec<Bytes>;

/// Number of request bytes that a pipeline sends before it reads. They fit into the socket's buffers, so sending cannot
/// block on a server that waits for its replies to be read.
const WINDOW_BYTES: usize = 32 << 10;
/// Number of databases in a cluster.
const DATABASES: u64 = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Everything that is needed to connect to a server.
#[derive(Clone)]
pub(super) struct Server {
    /// Name for messages.
    pub(super) name: String,
    pub(super) address: String,
    /// Other nodes in the same cluster, in the order in which they take over.
    pub(super) fallbacks: Vec<String>,
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// The arguments for `AUTH`, if any.
    pub(super) login: Vec<String>,
    pub(super) timeout: Duration,
    /// Next step if the connection fails.
    pub(super) hint: &'static str,
}

impl Server {
    /// Connects and authenticates.
    pub(super) fn connect(&self) -> Outcome<Connection> {
        let log_in = || {
            let cannot = |error| Failure::new(Code::Unavailable, format!("cannot connect to {}: {error}", self.name));
            let mut connection = self.open().map_err(cannot)?;
            let words = self.login.iter().map(|word| Bytes::from(word.clone()));
            let first = if self.login.is_empty() {
                request!["PING"]
            } else {
                ["AUTH".into()].into_iter().chain(words).collect()
            };
            connection.call::<()>(&first).map(|()| connection)
        };
        log_in().map_err(|failure| failure.hint(self.hint))
    }

    /// Describes another Redis server with the same credentials.
    pub(super) fn at(&self, address: String) -> Server {
        Server { name: format!("Redis at {address}"), address, ..self.clone() }
    }

    /// Describes the node that takes over from this one, which is the same server if there are no fallbacks.
    fn fallback(&self) -> Server {
        let Some((address, rest)) = self.fallbacks.split_first() else { return self.clone() };
        let fallbacks = rest.iter().chain([&self.address]).cloned().collect();
        Server { name: format!("Coracle at {address}"), address: address.clone(), fallbacks, ..self.clone() }
    }

    fn open(&self) -> io::Result<Connection> {
        let mut socket = Err(io::Error::other("the name has no address"));
        for address in self.address.to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, self.timeout.min(CONNECT_TIMEOUT)));
        }
        let socket = socket?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(self.timeout))?;
        socket.set_write_timeout(Some(self.timeout))?;
        let mut plain = Uninterrupted(socket.try_clone()?);
        let stream: Box<dyn Stream> = match &self.tls {
            None => Box::new(plain),
            Some(config) => {
                let host = self.address.rsplit_once(':').unwrap_or_default().0.trim_matches(['[', ']']);
                let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                let mut tls = ClientConnection::new(config.clone(), host).map_err(io::Error::other)?;
                tls.complete_io(&mut plain)?;
                Box::new(StreamOwned::new(tls, plain))
            }
        };
        Ok(Connection {
            server: self.clone(),
            socket,
            stream,
            parser: Parser::new(),
            pinned: None,
            follows_master: false,
            selection: None,
        })
    }

    /// Returns the failure for a broken connection.
    pub(super) fn lost(&self, error: impl Display) -> Failure {
        Failure::new(Code::Unavailable, format!("lost the connection to {}: {error}", self.name))
    }

    /// Returns the failure for an error reply.
    pub(super) fn refused(&self, command: &[u8], error: &str) -> Failure {
        let code = match error.split(' ').next() {
            Some("UNKNOWN") => Code::Unknown,
            Some(
                "CLUSTERDOWN" | "TRYAGAIN" | "LOADING" | "BUSY" | "MISCONF" | "NOMASTERLINK" | "MASTERDOWN"
                | "NOREPLICAS",
            ) => Code::Unavailable,
            _ => Code::Refused,
        };
        Failure::new(code, format!("{} refused {}: {error}", self.name, command.escape_ascii()))
    }
}

pub(super) trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// A socket whose reads continue after a signal. With a timeout, the system does not restart them, and neither does the
/// parser.
struct Uninterrupted(TcpStream);

impl Read for Uninterrupted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

impl Write for Uninterrupted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub(super) struct Connection {
    pub(super) server: Server,
    /// The socket beneath `stream`, for its timeouts.
    pub(super) socket: TcpStream,
    pub(super) stream: Box<dyn Stream>,
    parser: Parser,
    /// The server's last known state. If it is set, reads reconnect to a server that continues from it.
    pinned: Option<Info>,
    /// Whether the server was a master at first. The writes for a replica must never move to its master.
    follows_master: bool,
    /// The last `SELECT` before a read.
    selection: Option<Request>,
}

impl Connection {
    /// Records the server's state, and makes later reads survive elections, restarts and expired logins.
    /// Fails if the server has lost data since the last call.
    pub(super) fn pin(&mut self) -> Outcome<&Info> {
        let info = self.info()?;
        self.check_continuity(&info)?;
        self.follows_master |= self.pinned.is_none() && info.master().is_none();
        Ok(self.pinned.insert(info))
    }

    fn check_continuity(&self, info: &Info) -> Outcome {
        if self.pinned.as_ref().is_none_or(|pinned| info.continues(pinned)) {
            return Ok(());
        }
        let problem = format!("{} was restarted or replaced, and may have lost data", self.server.name);
        Err(Failure::new(Code::Unavailable, problem))
    }

    /// Opens a second connection to the same data.
    pub(super) fn duplicate(&self) -> Outcome<Connection> {
        self.reopen(self.server.clone(), Instant::now())
    }

    /// Connects to the same data, which may have moved from `server` to a fallback or a new Redis master. Retries until
    /// the timeout has passed after `since`.
    fn reopen(&self, mut server: Server, since: Instant) -> Outcome<Connection> {
        loop {
            let opened = server.connect().and_then(|mut connection| {
                self.selection.iter().try_for_each(|select| connection.call::<()>(select))?;
                let info = connection.info()?;
                // A node that has no leader yet may not know its cluster either.
                if info.is_coracle() {
                    connection.require_coracle()?;
                    connection.ask(&request!["DBSIZE"])?;
                    return Ok((connection.info()?, connection));
                }
                Ok((info, connection))
            });
            let failure = match opened {
                Ok((info, connection)) => match info.master().filter(|_| self.follows_master) {
                    None if !info.is_loading() => {
                        self.check_continuity(&info)?;
                        return Ok(Connection {
                            pinned: Some(info),
                            follows_master: self.follows_master,
                            selection: self.selection.clone(),
                            ..connection
                        });
                    }
                    master => {
                        server = master.map_or(server, |master| self.server.at(master));
                        self.server.lost("no master is ready")
                    }
                },
                Err(failure) => {
                    server = if server.fallbacks.is_empty() { self.server.clone() } else { server.fallback() };
                    failure
                }
            };
            if failure.code != Code::Unavailable || since.elapsed() >= self.server.timeout {
                return Err(failure);
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Replaces the connection after `failure`, unless the timeout has passed since the first failure in a row.
    pub(super) fn recover(&mut self, failure: Failure, first: &mut Option<Instant>) -> Outcome {
        let since = *first.get_or_insert_with(Instant::now);
        if self.pinned.is_none() || since.elapsed() >= self.server.timeout {
            return Err(failure);
        }
        thread::sleep(RETRY_PAUSE);
        *self = self.reopen(self.server.fallback(), since)?;
        Ok(())
    }

    /// Returns whether an error reply means that the command had no effect, and may succeed on a new connection.
    pub(super) fn is_transient(&self, error: &str) -> bool {
        matches!(error.split(' ').next(), Some("NOAUTH" | "READONLY"))
            || self.server.refused(b"", error).code == Code::Unavailable
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> Outcome {
        self.stream.write_all(bytes).and_then(|()| self.stream.flush()).map_err(|error| self.server.lost(error))
    }

    pub(super) fn receive(&mut self) -> Outcome<Value> {
        self.parser.parse_value(&mut self.stream).map_err(|error| match error.is_timeout() {
            true => self.server.lost(format_args!("no reply within {:?} (--timeout)", self.server.timeout)),
            false if error.is_io_error() => self.server.lost(error),
            false => self.server.lost("its reply is not in the Redis protocol"),
        })
    }

    /// Sends a request and returns its reply, which may be an error.
    pub(super) fn ask(&mut self, request: &[Bytes]) -> Outcome<Value> {
        let mut answer = Value::Nil;
        self.pipeline(&[request.to_vec()], |_, reply| {
            answer = reply;
            Ok(())
        })?;
        Ok(answer)
    }

    /// Sends a request that must succeed.
    pub(super) fn call<T: FromRedisValue>(&mut self, request: &[Bytes]) -> Outcome<T> {
        let reply = self.ask(request)?;
        self.convert(request, reply)
    }

    /// Pipelines requests that must succeed.
    pub(super) fn call_all<T: FromRedisValue>(&mut self, requests: &[Request]) -> Outcome<Vec<T>> {
        let mut replies = Vec::with_capacity(requests.len());
        self.pipeline(requests, |_, reply| {
            replies.push(reply);
            Ok(())
        })?;
        requests.iter().zip(replies).map(|(request, reply)| self.convert(request, reply)).collect()
    }

    /// Pipelines idempotent requests, and calls `each` with each one's position and reply.
    pub(super) fn pipeline(&mut self, requests: &[Request], mut each: impl FnMut(usize, Value) -> Outcome) -> Outcome {
        let mut sent = 0;
        for (at, request) in requests.iter().enumerate() {
            let mut first_failure = None;
            let reply = loop {
                let mut window = Vec::new();
                let is_drained = sent == at;
                while is_drained && sent < requests.len() && window.len() < WINDOW_BYTES {
                    window.extend(encode(&requests[sent]));
                    sent += 1;
                }
                let failure = match self.send(&window).and_then(|()| self.receive()) {
                    Ok(reply) => match error_text(&reply) {
                        Some(error) if self.is_transient(&error) || error.starts_with("UNKNOWN ") => {
                            self.server.refused(&request[0], &error)
                        }
                        _ => break reply,
                    },
                    Err(failure) => failure,
                };
                self.recover(failure, &mut first_failure)?;
                sent = at;
            };
            if request[0] == "SELECT" && reply == Value::Okay {
                self.selection = Some(request.clone());
            }
            each(at, reply)?;
        }
        Ok(())
    }

    fn convert<T: FromRedisValue>(&self, request: &[Bytes], reply: Value) -> Outcome<T> {
        if let Some(error) = error_text(&reply) {
            return Err(self.server.refused(&request[0], &error));
        }
        T::from_redis_value(reply).map_err(|_| self.unexpected(&request[0]))
    }

    pub(super) fn unexpected(&self, command: &[u8]) -> Failure {
        let name = &self.server.name;
        let command = command.escape_ascii();
        Failure::new(Code::Internal, format!("{name} sent an unexpected reply to {command}"))
    }

    pub(super) fn info(&mut self) -> Outcome<Info> {
        self.call(&request!["INFO"]).map(Info)
    }

    /// Fails unless the server is Coracle. This catches swapped addresses.
    pub(super) fn require_coracle(&mut self) -> Outcome {
        let info = self.info()?;
        if info.is_coracle() && info.field("redis_mode") == Some("cluster") {
            let problem = format!("the port at {} runs with --redis-mode cluster", self.server.address);
            let hint = "That mode has only one database, and no transactions across slots. \
                        Restart one node without the option, and use its port.";
            return Err(Failure::new(Code::Usage, problem).hint(hint));
        }
        if info.is_coracle() {
            return Ok(());
        }
        let problem = format!("the server at {} is not a Coracle node", self.server.address);
        Err(Failure::new(Code::Usage, problem).hint(self.server.hint))
    }

    /// Returns the numbers of the databases that contain keys, each with its number of keys.
    pub(super) fn databases(&mut self) -> Outcome<Vec<(u64, u64)>> {
        let parse = |line: &str| {
            let (database, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((database.parse().ok()?, rest.split(',').next()?.parse().ok()?))
        };
        let info = self.info()?;
        let mut databases: BTreeMap<u64, u64> = info.0.lines().filter_map(parse).collect();
        // A node's `INFO` may be stale, and leaves out the databases that the user cannot read.
        for database in (0..DATABASES).filter(|_| info.is_coracle()) {
            match error_text(&self.ask(&select(database))?) {
                None => _ = databases.insert(database, self.call(&request!["DBSIZE"])?),
                // An old cluster format has fewer databases.
                Some(error) if error.starts_with("ERR ") => {}
                Some(error) => return Err(self.server.refused(b"SELECT", &error)),
            }
        }
        Ok(databases.into_iter().filter(|(_, keys)| *keys > 0).collect())
    }

    /// Runs a `SCAN` or one of its relatives, and calls `each` with each page. The cursor follows `command`.
    pub(super) fn scan(
        &mut self,
        command: &[Bytes],
        mut each: impl FnMut(&mut Connection, Vec<Bytes>) -> Outcome,
    ) -> Outcome {
        let mut cursor = "0".to_owned();
        loop {
            let (next, page): (String, _) = self.call(&[command, &request![cursor, "COUNT", "1000"]].concat())?;
            each(self, words(page))?;
            if next == "0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Calls `each` with pages of the keys in one of Coracle's databases. No key appears twice.
    pub(super) fn scan_keys(
        &mut self,
        database: u64,
        mut each: impl FnMut(&mut Connection, Vec<Bytes>) -> Outcome,
    ) -> Outcome {
        self.call::<()>(&select(database))?;
        let mut last = None;
        self.scan(&request!["SCAN"], |connection, mut keys| {
            // Coracle returns keys in order, but starts again if it cannot find its cursor.
            keys.retain(|key| last.as_ref().is_none_or(|last| key > last));
            last = keys.last().cloned().or(last.take());
            each(connection, keys)
        })
    }
}

pub(super) fn select(database: u64) -> Request {
    request!["SELECT", database.to_string()]
}

pub(super) fn encode(request: &[Bytes]) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(request));
    out.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
    for word in request {
        // Writing to a vector cannot fail.
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
    out
}

pub(super) fn encoded_len(request: &[Bytes]) -> usize {
    let header = |number: usize| 4 + number.checked_ilog10().unwrap_or(0) as usize;
    header(request.len()) + request.iter().map(|word| header(word.len()) + word.len() + 2).sum::<usize>()
}

/// Parses a request. Returns `None` if the input ends or contains anything else.
pub(super) fn read_request(parser: &mut Parser, input: impl Read) -> Option<Request> {
    let Value::Array(words) = parser.parse_value(input).ok()? else { return None };
    let word = |word| if let Value::BulkString(bytes) = word { Some(Bytes::from(bytes)) } else { None };
    words.into_iter().map(word).collect::<Option<Request>>().filter(|request| !request.is_empty())
}

pub(super) fn words(words: Vec<Vec<u8>>) -> Vec<Bytes> {
    words.into_iter().map(Bytes::from).collect()
}

pub(super) fn number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// Returns an error reply's code and message.
pub(super) fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
}
