//! A blocking connection to a Redis server, or to the cluster's Redis port.
//!
//! The `redis` crate parses the replies. Its own connections cannot become a replication stream.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io::{self, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use redis::{FromRedisValue, Parser, Value};
use rustls::{ClientConfig, ClientConnection, StreamOwned, pki_types::ServerName};

use crate::common::exit::{Code, Failure, Outcome};

/// A command's words.
pub(super) type Request = Vec<Bytes>;

/// Number of request bytes that a pipeline sends before it reads. They fit into the socket's buffers, so sending cannot
/// block on a server that waits for its replies to be read.
const WINDOW_BYTES: usize = 32 << 10;
/// Number of databases in a cluster.
const DATABASES: u64 = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that is needed to connect to a server.
#[derive(Clone)]
pub(super) struct Server {
    /// Name for messages.
    pub(super) name: String,
    pub(super) address: String,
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
        Ok(Connection { server: self.clone(), socket, stream, parser: Parser::new() })
    }

    /// Returns the failure for a broken connection.
    pub(super) fn lost(&self, error: impl Display) -> Failure {
        Failure::new(Code::Unavailable, format!("lost the connection to {}: {error}", self.name))
    }

    /// Returns the failure for an error reply.
    pub(super) fn refused(&self, command: &[u8], error: &str) -> Failure {
        let code = match error.split(' ').next() {
            Some("UNKNOWN") => Code::Unknown,
            Some("CLUSTERDOWN" | "TRYAGAIN" | "LOADING" | "BUSY" | "MISCONF" | "NOMASTERLINK") => Code::Unavailable,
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
}

impl Connection {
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
        self.send(&encode(request))?;
        self.receive()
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

    /// Pipelines requests, and calls `each` with each one's position and reply.
    pub(super) fn pipeline(&mut self, requests: &[Request], mut each: impl FnMut(usize, Value) -> Outcome) -> Outcome {
        let (mut window, mut answered) = (Vec::new(), 0);
        for (at, request) in requests.iter().enumerate() {
            window.extend(encode(request));
            if window.len() >= WINDOW_BYTES || at + 1 == requests.len() {
                self.send(&window)?;
                (answered..=at).try_for_each(|at| each(at, self.receive()?))?;
                (window, answered) = (Vec::new(), at + 1);
            }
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
        let (name, command) = (&self.server.name, command.escape_ascii());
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
            if self.ask(&request!["SELECT", database.to_string()])? == Value::Okay {
                databases.insert(database, self.call(&request!["DBSIZE"])?);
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
        self.call::<()>(&request!["SELECT", database.to_string()])?;
        let mut last = None;
        self.scan(&request!["SCAN"], |connection, mut keys| {
            // Coracle returns keys in order, but starts again if it cannot find its cursor.
            keys.retain(|key| last.as_ref().is_none_or(|last| key > last));
            last = keys.last().cloned().or(last.take());
            each(connection, keys)
        })
    }
}

/// The reply to `INFO`.
pub(super) struct Info(String);

impl Info {
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn is_coracle(&self) -> bool {
        self.field("raft_role").is_some()
    }

    pub(super) fn is_redis_cluster(&self) -> bool {
        self.field("cluster_enabled") == Some("1") && !self.is_coracle()
    }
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
