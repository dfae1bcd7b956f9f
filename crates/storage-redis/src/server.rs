//! Requests to the server: retries, numbered writes, and shutdown.

use std::{
    collections::HashMap,
    io, mem,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use coracle_storage::{Result, StorageError};
use parking_lot::{Condvar, Mutex, MutexGuard};
use redis::Value;

use crate::{
    RedisOptions,
    connection::Connection,
    fence::RenewalThread,
    guarantees::Guarantees,
    open_mark::OpenMark,
    reply::{self, ScriptReply},
    request_error::{RequestError, RequestResult},
    script::{self, Call, Commands},
    url::{Login, RedisUrl},
};

/// Minimum and maximum retry backoff.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];
/// Maximum number of idle connections that are kept.
const IDLE_MAX: usize = 16;
/// Connection name prefix, followed by the store's token. Other processes use it to see whether the holder is
/// connected.
pub(crate) const CLIENT_NAME_PREFIX: &str = "coracle:";

/// One namespace on a server.
pub(crate) struct Server {
    pub(crate) place: String,
    pub(crate) options: RedisOptions,
    pub(crate) client: redis::Client,
    pub(crate) login: Login,
    /// Random token that identifies this store instance.
    pub(crate) token: String,
    /// This store's open mark, if the OS supports it.
    pub(crate) open_mark: Option<OpenMark>,
    prefix: String,
    epoch: Mutex<Option<String>>,
    /// Another store may take the fence after seeing no renewal for this long.
    pub(crate) takeover: Duration,
    /// Number of renewals that were sent.
    pub(crate) renewals: AtomicU64,
    created: Instant,
    /// No other store takes the fence before this time, in milliseconds after `created`.
    held_until: AtomicU64,
    /// Whether `state` has a stop reason. This can be read without a lock.
    has_stopped: AtomicBool,
    pub(crate) renewal_thread: OnceLock<RenewalThread>,
    /// Whether the server allowed the command that counts keys when the store opened.
    pub(crate) can_count: AtomicBool,
    idle: Mutex<Vec<Connection>>,
    /// Each lane's last acknowledged write number. The server must have all these writes.
    acknowledged: Mutex<HashMap<String, u64>>,
    state: Mutex<State>,
    changed: Condvar,
}

/// State that can change while the store is open.
pub(crate) struct State {
    /// Reason why all further requests are refused.
    stop_reason: Option<StopReason>,
    pub(crate) guarantees: Guarantees,
}

/// Reason why a store stopped.
enum StopReason {
    /// The server lost acknowledged writes. All later requests report this, not only the first one.
    Lost(String),
    /// Any other reason.
    Stopped(String),
}

/// A sequence of consecutively numbered writes, which lets the server detect duplicate and missing writes.
#[derive(Debug)]
pub(crate) struct Lane {
    name: String,
    /// Held during a write, since the next one needs its number.
    writing: Mutex<()>,
}

impl Lane {
    pub(crate) fn new(name: impl Into<String>) -> Lane {
        Lane { name: name.into(), writing: Mutex::default() }
    }
}

impl Server {
    /// Creates a server without connections.
    pub(crate) fn new(
        url: &RedisUrl,
        client: redis::Client,
        options: RedisOptions,
        takeover: Duration,
        token: String,
    ) -> Server {
        Server {
            place: url.to_string(),
            options,
            client,
            login: url.login.clone(),
            open_mark: OpenMark::new(&token),
            token,
            // A Redis Cluster keeps all keys with the same tag in braces on one node.
            prefix: format!("coracle:{{{}}}:", url.namespace()),
            epoch: Mutex::default(),
            takeover,
            renewals: AtomicU64::new(0),
            created: Instant::now(),
            held_until: AtomicU64::new(0),
            has_stopped: AtomicBool::new(false),
            renewal_thread: OnceLock::new(),
            can_count: AtomicBool::new(false),
            idle: Mutex::default(),
            acknowledged: Mutex::default(),
            state: Mutex::new(State { stop_reason: None, guarantees: Guarantees::none() }),
            changed: Condvar::new(),
        }
    }

    /// Prefixes a key name with the namespace.
    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    pub(crate) fn owner_key(&self) -> String {
        self.key("owner")
    }

    pub(crate) fn lanes_key(&self) -> String {
        self.key("lanes")
    }

    /// Returns the epoch in which this store holds the fence, or `None` before it took the fence.
    pub(crate) fn epoch(&self) -> Option<String> {
        self.epoch.lock().clone()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn acknowledged(&self) -> HashMap<String, u64> {
        self.acknowledged.lock().clone()
    }

    /// Allows requests after the fence was taken. `lanes` holds each lane's last write number, and `claimed` is when
    /// the claim was sent.
    pub(crate) fn activate(&self, epoch: String, lanes: HashMap<String, u64>, claimed: Instant) {
        *self.acknowledged.lock() = lanes;
        self.extend_hold(claimed);
        *self.epoch.lock() = Some(epoch);
    }

    /// Extends the hold on the fence after a renewal that was sent at `sent`.
    pub(crate) fn extend_hold(&self, sent: Instant) {
        let until = millis(sent.saturating_duration_since(self.created) + self.takeover / 2);
        self.held_until.fetch_max(until, Ordering::Release);
    }

    /// Returns whether another store may take the fence soon, or already has it.
    pub(crate) fn has_hold_expired(&self) -> bool {
        millis(self.created.elapsed()) >= self.held_until.load(Ordering::Acquire)
    }

    /// Returns whether this store definitely holds the fence.
    pub(crate) fn may_answer(&self) -> bool {
        !self.has_stopped.load(Ordering::Acquire) && !self.has_hold_expired()
    }

    /// Fails all waiting requests and rejects new ones.
    pub(crate) fn close(&self) {
        self.stop(StopReason::Stopped("the store was closed".to_owned()));
    }

    fn stop(&self, reason: StopReason) {
        self.state().stop_reason.get_or_insert(reason);
        let had_stopped = self.has_stopped.swap(true, Ordering::AcqRel);
        self.changed.notify_all();
        let connection = mem::take(&mut *self.idle.lock()).pop();
        if let Some(connection) = connection.filter(|_| !had_stopped) {
            self.release(connection);
        }
    }

    /// Stops the store because of `error` and returns the error.
    pub(crate) fn stop_with(&self, error: StorageError) -> StorageError {
        self.stop(match &error {
            StorageError::Lost { what, .. } => StopReason::Lost(what.clone()),
            error => StopReason::Stopped(error.to_string()),
        });
        error
    }

    /// Checks that the store has not stopped.
    ///
    /// # Errors
    /// Fails with [`StorageError::Lost`] if the server lost acknowledged writes.
    /// Fails with [`StorageError::Stopped`] after another fatal error, or if the store was closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        match &self.state().stop_reason {
            Some(StopReason::Lost(what)) => Err(self.lost(what.clone())),
            Some(StopReason::Stopped(text)) => Err(StorageError::Stopped(text.clone())),
            None => Ok(()),
        }
    }

    /// Runs read-only commands in one request.
    pub(crate) fn read(&self, commands: Commands) -> Result<Vec<Value>> {
        let call = commands.read(&self.owner_key(), &self.lanes_key(), &self.current_epoch()?);
        self.call(&call)
    }

    /// Calls a read-only script. The owner key and the epoch are prepended to `keys` and `args`.
    pub(crate) fn query(
        &self,
        script: script::Script,
        keys: impl IntoIterator<Item = String>,
        args: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<Vec<Value>> {
        let keys = [self.owner_key()].into_iter().chain(keys).collect();
        let args = [self.current_epoch()?.into_bytes()].into_iter().chain(args).collect();
        self.call(&Call { script, keys, args })
    }

    /// Runs commands as a lane's next write. They were applied exactly once if this returns `Ok`.
    pub(crate) fn write(&self, lane: &Lane, commands: Commands) -> Result<()> {
        let _writing = lane.writing.lock();
        let number = self.acknowledged.lock().get(&lane.name).copied().unwrap_or(0) + 1;
        let call = commands.write(&self.owner_key(), &self.lanes_key(), &self.current_epoch()?, &lane.name, number);
        self.call(&call)?;
        self.acknowledged.lock().insert(lane.name.clone(), number);
        Ok(())
    }

    fn current_epoch(&self) -> Result<String> {
        self.epoch().ok_or_else(|| StorageError::Stopped("the store is not open".into()))
    }

    /// Retries a call until it receives a reply or the store stops. A retried write keeps its number.
    fn call(&self, call: &Call) -> Result<Vec<Value>> {
        self.retry(None, || {
            let mut connection = self.connection()?;
            let result = self.call_once(&mut connection, call);
            // After a complete reply, even an error, the connection can be used again.
            if !matches!(result, Err(RequestError::Disconnected(_))) {
                self.put_back(connection);
            } else {
                self.idle.lock().clear();
            }
            result
        })
    }

    /// Sends a call. Its reply is valid only if no other store could take the fence meanwhile.
    fn call_once(&self, connection: &mut Connection, call: &Call) -> RequestResult<Vec<Value>> {
        let reply = if call.script == script::Script::Write {
            self.write_durably(connection, call)
        } else {
            connection.call(call)
        };
        let values = self.check_reply(reply?)?;
        if self.has_hold_expired() {
            self.renew(connection)?;
        }
        Ok(values)
    }

    /// Retries a request while the server is unreachable, loading its data, or rejecting the request without side
    /// effects. Such a server is treated like a slow disk (C18). Without `until`, retries continue until the store is
    /// closed.
    pub(crate) fn retry<T>(&self, until: Option<Instant>, mut attempt: impl FnMut() -> RequestResult<T>) -> Result<T> {
        let mut pause = Duration::ZERO;
        let mut waiting_since = None;
        let mut refusal = None;
        loop {
            self.check_open()?;
            let reason = match attempt() {
                Ok(done) => {
                    if let Some(since) = waiting_since {
                        let waited: Duration = Instant::now() - since;
                        tracing::info!(place = self.place, ?waited, "the Redis server is available again");
                    }
                    return Ok(done);
                }
                Err(RequestError::Fatal(error)) => {
                    self.record_loss(&error);
                    return Err(self.stop_with(error));
                }
                Err(RequestError::Misconfigured(text)) if until.is_some() => {
                    return Err(self.stop_with(StorageError::Invalid(text)));
                }
                Err(RequestError::Temporary(text) | RequestError::Misconfigured(text)) => {
                    refusal = Some(text.clone());
                    text
                }
                // A server that refuses a connection closes it, sometimes before the client reads the reason.
                Err(RequestError::Disconnected(text)) => refusal.clone().unwrap_or(text),
            };
            if until.is_some_and(|until| Instant::now() >= until) {
                let source = io::Error::new(io::ErrorKind::TimedOut, reason);
                return Err(StorageError::io(format!("open {}", self.place), source));
            }
            // The first attempt may have used a stale connection, so retry immediately and without a warning.
            if pause > Duration::ZERO && waiting_since.is_none() {
                waiting_since = Some(Instant::now());
                tracing::warn!(place = self.place, reason, "waiting for the Redis server");
            }
            self.pause(pause);
            pause = (pause * 2).clamp(RETRY_PAUSES[0], RETRY_PAUSES[1]);
        }
    }

    /// Waits for the given time, or until the store stops.
    pub(crate) fn pause(&self, pause: Duration) {
        let mut state = self.state();
        let is_open = |state: &mut State| state.stop_reason.is_none();
        self.changed.wait_while_for(&mut state, is_open, pause);
    }

    /// Returns an idle connection, or opens and checks a new one.
    pub(crate) fn connection(&self) -> RequestResult<Connection> {
        let idle = self.idle.lock().pop();
        idle.map_or_else(|| self.connect(), Ok)
    }

    /// Keeps a connection for the next request.
    pub(crate) fn put_back(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX && self.check_open().is_ok() {
            idle.push(connection);
        }
    }

    /// Returns the values in a script reply, or the error that its status indicates.
    pub(crate) fn check_reply(&self, reply: Value) -> RequestResult<Vec<Value>> {
        self.check_status(reply::parse(reply).map_err(|what| RequestError::Fatal(self.malformed(&what)))?)
    }

    pub(crate) fn check_status(&self, reply: ScriptReply) -> RequestResult<Vec<Value>> {
        let ScriptReply { status, rest } = reply;
        let text = |at: usize| rest.get(at).map(reply::to_text).unwrap_or_default();
        Err(RequestError::Fatal(match status.as_str() {
            script::DONE => return Ok(rest),
            script::FENCED => self.fenced(&text(0)),
            script::SEQUENCE => self.lost(format!("the last write in a lane is number {}", text(0))),
            "type" => {
                StorageError::damaged(&self.place, format!("{} is a {}, expected a {}", text(0), text(1), text(2)))
            }
            "state" => StorageError::damaged(
                &self.place,
                format!("field {} of {} is \"{}\", expected \"{}\"", text(1), text(0), text(2), text(3)),
            ),
            // In place of a status, a mismatched reply may contain a key or a value.
            _ => self.malformed("unexpected status"),
        }))
    }

    /// Returns the error for an epoch mismatch. A higher epoch means that another store took the fence, and a lower
    /// epoch that the server lost data.
    fn fenced(&self, found: &str) -> StorageError {
        if found.is_empty() {
            return self.lost("the namespace is empty".into());
        }
        let number = |epoch: &str| epoch.parse::<u64>().unwrap_or(0);
        let own = self.epoch().unwrap_or_default();
        if number(found) < number(&own) {
            return self.lost(format!("the namespace epoch is {found}, expected {own}"));
        }
        self.taken_over()
    }

    pub(crate) fn taken_over(&self) -> StorageError {
        StorageError::Stopped(format!("another process has opened {}", self.place))
    }

    /// Returns the error for a server that lost acknowledged writes.
    pub(crate) fn lost(&self, what: String) -> StorageError {
        StorageError::Lost { place: self.place.clone(), what }
    }

    pub(crate) fn malformed(&self, what: &str) -> StorageError {
        StorageError::damaged(&self.place, format!("the server sent an invalid reply: {what}"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.close();
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}
