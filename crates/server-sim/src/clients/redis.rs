//! A connection to one node's Redis port. It never sends a command twice.

use std::{io, net::SocketAddr, time::Duration};

use redis::{Parser, Value};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Handle,
    time::timeout,
};

use super::{Clients, Failure, Outcome, User};
use crate::{node::redis_address, os::Host};

/// Errors that say nothing about the command, and mean that it has had no effect.
const REFUSALS: [&str; 6] = ["CLUSTERDOWN", "TRYAGAIN", "EXECABORT", "OOM", "MISCONF", "LOADING"];

/// A reply in RESP2.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Nil,
    Int(i64),
    /// A bulk or simple string.
    Text(String),
    List(Vec<Reply>),
    /// The code of an error that the command itself has caused.
    Error(String),
}

impl Reply {
    pub(crate) fn text(text: impl AsRef<[u8]>) -> Reply {
        Reply::Text(String::from_utf8_lossy(text.as_ref()).into_owned())
    }

    pub(crate) fn optional(text: Option<impl AsRef<[u8]>>) -> Reply {
        text.map_or(Reply::Nil, Reply::text)
    }

    fn of(value: Value) -> Outcome<Reply> {
        Ok(match value {
            Value::Nil => Reply::Nil,
            Value::Okay => Reply::text("OK"),
            Value::Int(number) => Reply::Int(number),
            Value::BulkString(bytes) => Reply::text(bytes),
            Value::SimpleString(text) => Reply::Text(text),
            Value::Array(values) => Reply::List(values.into_iter().map(Reply::of).collect::<Outcome<_>>()?),
            Value::ServerError(error) => {
                let text = format!("{} {}", error.code(), error.details().unwrap_or_default());
                match error.code() {
                    "UNKNOWN" => return Err(Failure::Unknown(text)),
                    "NOAUTH" | "WRONGPASS" | "NOPERM" => return Err(Failure::Denied(text)),
                    code if REFUSALS.contains(&code) => return Err(Failure::Rejected(text)),
                    // A script's time limit includes stalls, and its earlier writes may stay.
                    "ERR" if text.contains("script timed out") => return Err(Failure::Unknown(text)),
                    "ERR" => Reply::Error(text),
                    code => Reply::Error(code.to_owned()),
                }
            }
            other => Reply::Error(format!("not RESP2: {other:?}")),
        })
    }
}

struct Socket {
    runtime: Handle,
    stream: TcpStream,
    timeout: Duration,
    has_timed_out: bool,
}

impl io::Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.runtime.block_on(async { timeout(self.timeout, self.stream.read(buffer)).await });
        self.has_timed_out = read.is_err();
        read?
    }
}

pub(crate) struct Redis {
    clients: Clients,
    socket: Socket,
    parser: Parser,
    /// Set once a reply is missing, so that later ones cannot be matched to their commands.
    is_broken: bool,
}

impl Redis {
    /// Connects without sending anything.
    pub(crate) fn open(clients: &Clients, host: Host) -> Outcome<Redis> {
        let stream = clients.runtime.block_on(TcpStream::connect(SocketAddr::from(redis_address(host))));
        let stream = stream.map_err(|error| Failure::Rejected(error.to_string()))?;
        let runtime = clients.runtime.clone();
        let timeout = clients.shape.client_timeout;
        let socket = Socket { runtime, stream, timeout, has_timed_out: false };
        Ok(Redis { clients: clients.clone(), socket, parser: Parser::new(), is_broken: false })
    }

    pub(crate) fn connect(clients: &Clients, user: User, host: Host) -> Outcome<Redis> {
        let mut redis = Redis::open(clients, host)?;
        redis
            .call(&clients.greeting(user).split(' ').collect::<Vec<_>>())
            .map(|_| redis)
            .map_err(Failure::before_request)
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.socket.has_timed_out
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Sets the time after which a silent connection counts as broken.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.socket.timeout = timeout;
    }

    /// Waits until more bytes have arrived, or the connection is closed. The parser may have buffered earlier replies.
    pub(crate) fn is_readable_within(&self, patience: Duration) -> bool {
        let Socket { runtime, stream, .. } = &self.socket;
        self.is_broken || runtime.block_on(async { timeout(patience, stream.peek(&mut [0])).await.is_ok() })
    }

    pub(crate) fn call(&mut self, command: &[impl AsRef<str>]) -> Outcome<Reply> {
        self.send(&[command]);
        self.receive()
    }

    /// Sends commands in one write. A failure shows in their replies.
    pub(crate) fn send<S: AsRef<str>>(&mut self, commands: &[impl AsRef<[S]>]) {
        let mut pipeline = redis::pipe();
        for command in commands {
            pipeline.add_command(redis::Cmd::new()).arg(command.as_ref().iter().map(S::as_ref).collect::<Vec<_>>());
        }
        let (bytes, Socket { stream, timeout: limit, .. }) = (pipeline.get_packed_pipeline(), &mut self.socket);
        let sent = self.clients.block_on(async { timeout(*limit, stream.write_all(&bytes)).await? });
        self.is_broken |= sent.is_err();
    }

    pub(crate) fn receive(&mut self) -> Outcome<Reply> {
        if self.is_broken {
            return Err(Failure::Unknown("the connection is broken".to_owned()));
        }
        let value = self.parser.parse_value(&mut self.socket);
        self.is_broken = value.is_err();
        Reply::of(value.map_err(|error| Failure::Unknown(error.to_string()))?)
    }
}
