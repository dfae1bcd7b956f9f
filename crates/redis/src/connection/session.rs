//! A connection's settings, and the commands that change them.

use std::time::Duration;

use bytes::Bytes;
use coracle_level::ReadAt;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, Transaction, calls::Muted};
use crate::{
    command::Arguments,
    error,
    options::PortKind,
    resp::{self, Protocol, Reply},
};

/// Maximum length for client names, library names and library versions.
const NAME_BYTES_MAX: usize = 1 << 10;

#[derive(Default)]
pub(super) struct Session {
    pub(super) protocol: Protocol,
    pub(super) database: u32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn session_command(&mut self, args: Arguments<'_>) -> Result<Reply, Reply> {
        match args.command {
            "auth" => self.auth(args).await.map(|()| Reply::OK),
            "client" => self.client_command(args).await,
            "hello" => self.hello(args).await,
            "monitor" => self.start_monitor(),
            // Every node serves linearizable reads, so `READONLY` has nothing to permit.
            "asking" | "readonly" => self.node.kind.check_has_cluster().map(|()| Reply::OK),
            "readwrite" => self.node.kind.check_has_cluster().map(|()| self.read_at(ReadAt::Linearizable)),
            "reset" => {
                (self.session, self.transaction) = (Session::default(), Transaction::default());
                (self.mailbox, self.monitor) = (None, None);
                self.client.details.lock().name = Bytes::new();
                self.calls.mute(Muted::None);
                self.log_out();
                self.read_at(ReadAt::Linearizable);
                Ok(Reply::status("RESET"))
            }
            "quit" => {
                self.is_closing = true;
                Ok(Reply::OK)
            }
            other => Err(Reply::error(format!("ERR unknown command '{other}'"))),
        }
    }

    /// Returns whether the client has asked for reads that need no leader.
    pub(super) fn is_stale(&self) -> bool {
        matches!(self.flow.at, ReadAt::Stale | ReadAt::Bounded(_))
    }

    fn read_at(&mut self, at: ReadAt) -> Reply {
        self.flow.at = at;
        Reply::OK
    }

    async fn hello(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        let mut protocol = self.session.protocol;
        if let Some(version) = args.next() {
            protocol = match str::from_utf8(version).ok().and_then(|version| version.parse::<i64>().ok()) {
                Some(2) => Protocol::Two,
                Some(3) => Protocol::Three,
                Some(_) => return Err(Reply::error("NOPROTO unsupported protocol version")),
                None => return Err(Reply::error("ERR Protocol version is not an integer or out of range")),
            };
        }
        let mut name = None;
        let mut credentials = None;
        while let Some(option) = args.next() {
            match (&*option.to_ascii_uppercase(), args.len()) {
                (b"AUTH", 2..) => credentials = Some((args.word()?.clone(), args.word()?.clone())),
                (b"SETNAME", 1..) => name = Some(checked_name(args.word()?)?),
                _ => {
                    let option = option.escape_ascii();
                    return Err(Reply::error(format!("ERR Syntax error in HELLO option '{option}'")));
                }
            }
        }
        if let Some((user, password)) = credentials {
            self.authenticate(Some(user), password).await?;
        }
        if let Some(denied) = &self.denied {
            return Err(error::from_store(denied));
        }
        self.session.protocol = protocol;
        if let Some(name) = name {
            self.client.details.lock().name = name;
        }
        let is_replica = self.node.has_replicas && !self.node.discovery.last_view(None).is_own_master;
        let fields = [
            ("server", Reply::copy("redis")),
            ("version", Reply::copy(resp::REDIS_VERSION)),
            ("proto", Reply::Integer(if protocol == Protocol::Two { 2 } else { 3 })),
            ("id", Reply::count(self.client.id)),
            ("mode", Reply::copy(self.node.kind.name())),
            ("role", Reply::copy(if is_replica { "replica" } else { "master" })),
            ("modules", Reply::Array(Vec::new())),
        ];
        Ok(Reply::map(fields.into_iter().filter(|(name, _)| *name != "role" || self.node.kind != PortKind::Sentinel)))
    }
}

pub(super) fn checked_name(name: &[u8]) -> Result<Bytes, Reply> {
    error::check_size("name", name.len(), NAME_BYTES_MAX)?;
    if name.iter().all(u8::is_ascii_graphic) {
        // A slice would keep the whole input buffer in memory.
        return Ok(Bytes::copy_from_slice(name));
    }
    Err(Reply::error("ERR Client names cannot contain spaces, newlines or special characters."))
}

/// Parses a consistency level such as `BOUNDED 500`, with an age in milliseconds.
pub(super) fn consistency(args: &mut Arguments<'_>) -> Result<ReadAt, Reply> {
    match args.option().as_deref() {
        Some("LINEARIZABLE") => Ok(ReadAt::Linearizable),
        Some("LEASE") => Ok(ReadAt::Lease),
        Some("STALE") => Ok(ReadAt::Stale),
        Some("BOUNDED") => {
            let age = u64::try_from(args.integer()?).map_err(|_| Reply::error(error::NOT_AN_INTEGER))?;
            Ok(ReadAt::Bounded(Duration::from_millis(age)))
        }
        _ => Err(Reply::error("ERR expected LINEARIZABLE, LEASE, BOUNDED milliseconds or STALE")),
    }
}
