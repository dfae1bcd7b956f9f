//! Server connections: authentication, script loading, and the checks before the first request.

use std::{collections::HashMap, time::Duration};

use coracle_storage::StorageError;
use redis::{Cmd, ConnectionLike, RedisResult, Value};

use crate::{
    RedisOptions,
    info::Info,
    reply,
    request_error::{RequestError, RequestResult, classify},
    script::{Call, Commands, KeyType, Script},
    server::{CLIENT_NAME_PREFIX, Server},
    settings::{self, Settings},
    url::Login,
};

/// A connection to a server that has loaded the scripts.
pub(crate) struct Connection {
    inner: redis::Connection,
    place: String,
    /// Hash of each script, in the order of [`Script::ALL`].
    hashes: Vec<String>,
}

impl Connection {
    fn new(server: &Server) -> RequestResult<Connection> {
        let RedisOptions { connect_timeout, response_timeout, .. } = server.options;
        let place = server.place.clone();
        let inner = server
            .client
            .get_connection_with_timeout(connect_timeout)
            .map_err(|error| classify(&place, "connect", &error))?;
        let mut connection = Connection { inner, place, hashes: Vec::new() };
        connection.set_timeout(response_timeout)?;
        connection.log_in(&server.login)?;
        let name = format!("{CLIENT_NAME_PREFIX}{}", server.token);
        connection.command(redis::cmd("CLIENT").arg("SETNAME").arg(name))?;
        connection.load_scripts()?;
        Ok(connection)
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) -> RequestResult<()> {
        for set in [redis::Connection::set_read_timeout, redis::Connection::set_write_timeout] {
            set(&self.inner, Some(timeout)).map_err(|error| classify(&self.place, "connect", &error))?;
        }
        Ok(())
    }

    /// Authenticates and selects the database. The client library would do the same, but hides the server's errors.
    fn log_in(&mut self, login: &Login) -> RequestResult<()> {
        if let Some(password) = &login.password {
            let mut with_user = redis::cmd("AUTH");
            with_user.arg(&login.user).arg(password);
            match self.send(&with_user) {
                // Redis before 6 has no users.
                Err(error) if error.detail().is_some_and(|detail| detail.contains("wrong number of arguments")) => {
                    self.command(redis::cmd("AUTH").arg(password))?
                }
                other => other.map_err(|error| classify(&self.place, "authenticate", &error))?,
            };
        }
        if login.db != 0 {
            self.command(redis::cmd("SELECT").arg(login.db))?;
        }
        Ok(())
    }

    fn load_scripts(&mut self) -> RequestResult<()> {
        self.hashes.clear();
        for script in Script::ALL {
            let hash = self.command(redis::cmd("SCRIPT").arg("LOAD").arg(script.text()))?;
            self.hashes.push(reply::to_text(&hash));
        }
        Ok(())
    }

    pub(crate) fn command(&mut self, command: &Cmd) -> RequestResult<Value> {
        self.send(command).map_err(|error| classify(&self.place, "send a command", &error))
    }

    fn send(&mut self, command: &Cmd) -> RedisResult<Value> {
        self.inner.req_command(command).and_then(Value::extract_error)
    }

    /// Calls a script. If the server no longer has the scripts, the call had no effect, and they are reloaded.
    pub(crate) fn call(&mut self, call: &Call) -> RequestResult<Value> {
        let at = call.script as usize;
        match self.send(&call.command(&self.hashes[at])) {
            Err(error) if error.code() == Some("NOSCRIPT") => {
                self.load_scripts()?;
                self.command(&call.command(&self.hashes[at]))
            }
            other => other.map_err(|error| classify(&self.place, "call a script", &error)),
        }
    }

    /// Calls a script, and reads the persistence settings that followed it in the same round trip.
    pub(crate) fn call_with_settings(&mut self, call: &Call) -> RequestResult<(Value, Settings)> {
        let mut both = redis::pipe();
        both.add_command(call.command(&self.hashes[call.script as usize])).cmd("CONFIG").arg("GET").arg("*append*");
        let mut exchange = || {
            self.inner.send_packed_command(&both.get_packed_pipeline())?;
            Ok((self.inner.recv_response()?, self.inner.recv_response()?))
        };
        let exchanged: RedisResult<(Value, Value)> = exchange();
        // A reply may still be unread, so the connection cannot be used again.
        let (reply, settings) = exchanged.map_err(|error| RequestError::Disconnected(error.to_string()))?;
        let reply = match reply.extract_error() {
            Err(error) if error.code() == Some("NOSCRIPT") => return Ok((self.call(call)?, self.settings()?)),
            other => other.map_err(|error| classify(&self.place, "call a script", &error))?,
        };
        let settings = if let Value::Array(values) = settings { reply::pairs(&values).ok() } else { None };
        Ok((reply, Settings::new(settings.unwrap_or_default())))
    }

    /// Sends a command that the server may deny. Returns `None` if it does.
    fn optional(&mut self, command: &Cmd) -> RequestResult<Option<Value>> {
        match self.command(command) {
            Ok(value) => Ok(Some(value)),
            Err(RequestError::Fatal(StorageError::Io { .. }) | RequestError::Misconfigured(_)) => Ok(None),
            Err(other) => Err(other),
        }
    }

    /// Returns the settings that the server exposes.
    pub(crate) fn settings(&mut self) -> RequestResult<Settings> {
        let mut found = Vec::new();
        for name in settings::NAMES {
            if let Some(Value::Array(values)) = self.optional(redis::cmd("CONFIG").arg("GET").arg(name))? {
                found.extend(reply::pairs(&values).unwrap_or_default());
            }
        }
        Ok(Settings::new(found))
    }

    /// Returns the server's state. It is empty if the server denies `INFO`.
    pub(crate) fn info(&mut self) -> RequestResult<Info> {
        Ok(match self.optional(redis::cmd("INFO").arg("all"))? {
            Some(Value::BulkString(info)) => Info::parse(&String::from_utf8_lossy(&info)),
            _ => Info::default(),
        })
    }

    /// Returns whether the store with this token has an open connection, or `None` if the server does not expose that.
    pub(crate) fn has_client(&mut self, token: &str) -> RequestResult<Option<bool>> {
        let Some(Value::BulkString(clients)) = self.optional(redis::cmd("CLIENT").arg("LIST"))? else {
            return Ok(None);
        };
        let name = format!("name={CLIENT_NAME_PREFIX}{token}");
        Ok(Some(String::from_utf8_lossy(&clients).split_whitespace().any(|word| word == name)))
    }
}

impl Server {
    /// Connects and checks the settings. If the store is open, also checks that the server still has all acknowledged
    /// writes.
    pub(crate) fn connect(&self) -> RequestResult<Connection> {
        let mut connection = Connection::new(self)?;
        self.check_guarantees(&mut connection)?;
        self.check_acknowledged(&mut connection)?;
        Ok(connection)
    }

    /// Records on the server that it lost acknowledged writes, if it can be reached. The next process that opens the
    /// store is then refused.
    pub(crate) fn record_loss(&self, error: &StorageError) {
        let (StorageError::Lost { what, .. }, Some(epoch)) = (error, self.epoch()) else { return };
        let keys = vec![self.owner_key()];
        let args = vec![epoch.into(), what.as_bytes().to_vec()];
        let call = Call { script: Script::RecordLoss, keys, args };
        if let Err(error) = Connection::new(self).and_then(|mut connection| connection.call(&call)) {
            tracing::warn!(
                place = self.place,
                %error,
                "failed to record the data loss on the Redis server; do not start this node against it again"
            );
        }
    }

    /// Checks that the server has all acknowledged writes.
    fn check_acknowledged(&self, connection: &mut Connection) -> RequestResult<()> {
        // Read this before the request: a write that is acknowledged later may be missing from the reply.
        let expected = self.acknowledged();
        let Some(epoch) = self.epoch() else { return Ok(()) };
        let mut commands = Commands::default();
        commands.push("HGETALL", &self.lanes_key(), KeyType::Hash, []);
        commands.push("HGET", &self.owner_key(), KeyType::Hash, ["token".into()]);
        let call = commands.read(&self.owner_key(), &self.lanes_key(), &epoch);
        let rest = self.check_reply(connection.call(&call)?)?;
        let Some(Value::Array(lanes)) = rest.first() else {
            return Err(RequestError::Fatal(self.malformed("the lanes are not a list")));
        };
        // If the server lost this store's claim, it gave the same epoch to the next store.
        if rest.get(1).map(reply::to_text).unwrap_or_default() != self.token {
            return Err(RequestError::Fatal(self.taken_over()));
        }
        let found = self.parse_lanes(lanes)?;
        for (lane, number) in expected {
            let last = found.get(&lane).copied().unwrap_or(0);
            if last < number {
                let what = format!("the last write in lane \"{lane}\" is number {last}, expected number {number}");
                return Err(RequestError::Fatal(self.lost(what)));
            }
        }
        Ok(())
    }

    /// Parses each lane's last write number.
    pub(crate) fn parse_lanes(&self, values: &[Value]) -> RequestResult<HashMap<String, u64>> {
        let malformed = |what: String| RequestError::Fatal(self.malformed(&what));
        let pairs = reply::pairs(values).map_err(malformed)?;
        let number = |(lane, text): (String, String)| match text.parse() {
            Ok(number) => Ok((lane, number)),
            Err(_) => Err(malformed(format!("lane \"{lane}\" has the invalid sequence number \"{text}\""))),
        };
        pairs.into_iter().map(number).collect()
    }
}
