//! The fence: a store's exclusive lock on a namespace.
//!
//! The `owner` hash on the server contains an epoch and the holder's token, and every script checks the epoch. The
//! holder renews ten times per takeover timeout, and releases the fence on shutdown by deleting its token. Another
//! store takes the fence by incrementing the epoch. It may do so at once if there is no token, or if the holder's
//! process has exited on the same machine. Otherwise it must see the same renewal for the whole takeover timeout. A
//! holder that has not renewed for half that time completes no storage request, and its node sends nothing to its
//! peers, until it renews. Closed connections alone do not prove that the holder has exited, because a proxy restart
//! also closes them.

use std::{
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use coracle_storage::{Result, StorageError};
use redis::Value;

use crate::{
    connection::Connection,
    open_mark, reply,
    request_error::{RequestError, RequestResult},
    script::{self, Call, Commands, KeyType, Script},
    server::{Lane, Server},
};

/// Version of keys and scripts. A store refuses a namespace of another version.
const FORMAT: &str = "1";
/// Timeout for a holder that is still renewing to shut down. A shorter wait would reject a namespace whose holder is
/// about to exit.
const HOLDER_END_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for releasing the fence.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which an opening store reads the `owner` hash.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Owner {
    epoch: String,
    token: String,
    format: String,
    /// Description of acknowledged writes that the server lost; empty if it lost none.
    lost: String,
    renewal: String,
    /// Non-empty if another store has watched the holder since the last renewal.
    watched: String,
}

impl Owner {
    /// Returns the takeover timeout from the holder's last renewal, or `None` if the holder runs an earlier version,
    /// which does not renew.
    fn takeover(&self) -> Option<Duration> {
        let mut words = self.renewal.split(' ');
        // If an earlier version took the fence after that renewal, the token differs.
        words.next().filter(|token| *token == self.token)?;
        Some(Duration::from_millis(words.next()?.parse().ok()?))
    }

    /// Returns the holder's machine, if the holder has marked itself there.
    fn machine(&self) -> Option<&str> {
        let mut words = self.renewal.split(' ');
        words.next().filter(|token| *token == self.token)?;
        words.nth(2)
    }
}

/// The reason for opening a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Run,
    /// To read or recover the data, even if the server has lost writes.
    Recover,
}

fn describe_loss(recorded: &str) -> String {
    format!(
        "{recorded} (detected by an earlier process); replace this node, or if its cluster has no quorum, use `coracle \
         recover` or Recovery::accept_data_loss"
    )
}

/// An opening store's observations about the holder.
#[derive(Default)]
struct Watch {
    /// Time when the namespace was first found in use.
    started: Option<Instant>,
    /// The last `owner` hash that was read, and when it was first seen.
    seen: Option<(Owner, Instant)>,
}

impl Server {
    /// Takes the fence. Waits if another store holds it and may be about to shut down.
    pub(crate) fn open(&self, purpose: Purpose) -> Result<()> {
        let mut watch = Watch::default();
        loop {
            let until = Instant::now() + self.options.open_timeout;
            let is_taken = self.retry(Some(until), || {
                let claimed = self.claim(&mut watch, purpose);
                if claimed.is_err() {
                    // The holder may not have reached the server either, so this time does not count.
                    watch.seen = None;
                }
                claimed
            })?;
            if is_taken {
                return Ok(());
            }
            self.pause(POLL_INTERVAL);
        }
    }

    /// Takes the fence if it is free. Returns `false` if another store may hold it.
    fn claim(&self, watch: &mut Watch, purpose: Purpose) -> RequestResult<bool> {
        let mut connection = self.connection()?;
        let owner = self.read_owner(&mut connection)?;
        if !owner.lost.is_empty() && purpose == Purpose::Run {
            // A node on this store would vote and acknowledge as if no write were missing (C18).
            return Err(RequestError::Fatal(self.lost(describe_loss(&owner.lost))));
        }
        let is_free = owner.token.is_empty()
            || owner.token == self.token
            || self.has_ended_here(&mut connection, &owner)?
            || self.may_take_over(&mut connection, &owner, watch)?;
        if !is_free {
            self.put_back(connection);
            return Ok(false);
        }
        let keys = ["owner", "lanes", "try:hash", "try:sorted"].map(|name| self.key(name)).to_vec();
        let epoch = if owner.epoch.is_empty() { "0".into() } else { owner.epoch };
        let seen = [epoch, owner.lost, owner.renewal].map(String::into_bytes);
        let args = [self.token.clone().into(), FORMAT.into(), self.next_renewal()].into_iter().chain(seen).collect();
        let sent = Instant::now();
        let reply = reply::parse(connection.call(&Call { script: Script::Claim, keys, args })?);
        let reply = reply.map_err(|what| RequestError::Fatal(self.malformed(&what)))?;
        if reply.status == script::FENCED {
            return Err(RequestError::Temporary("another store is opening the namespace".into()));
        }
        let rest = self.check_status(reply)?;
        let epoch = rest.first().map(reply::to_text).unwrap_or_default();
        let lanes = self.parse_lanes(rest.get(1..).unwrap_or_default())?;
        self.activate(epoch, lanes, sent);
        self.put_back(connection);
        Ok(true)
    }

    fn read_owner(&self, connection: &mut Connection) -> RequestResult<Owner> {
        let mut command = redis::cmd("HMGET");
        command.arg(self.owner_key()).arg(&["epoch", "token", "format", "lost", "renewal", "watched"]);
        let Value::Array(fields) = connection.command(&command)? else {
            return Err(RequestError::Fatal(self.malformed("the owner is not a list")));
        };
        let field = |at: usize| fields.get(at).map(reply::to_text).unwrap_or_default();
        let owner = Owner {
            epoch: field(0),
            token: field(1),
            format: field(2),
            lost: field(3),
            renewal: field(4),
            watched: field(5),
        };
        if !owner.format.is_empty() && owner.format != FORMAT {
            let found = format!("a version that writes format {}", owner.format);
            let expected = format!("a version that writes format {FORMAT}");
            return Err(RequestError::Fatal(StorageError::Engine { place: self.place.clone(), found, expected }));
        }
        Ok(owner)
    }

    /// Describes the recorded loss of acknowledged writes, if there is one.
    pub(crate) fn recorded_loss(&self) -> Result<Option<String>> {
        let mut commands = Commands::default();
        commands.push("HGET", &self.owner_key(), KeyType::Hash, ["lost".into()]);
        let recorded = self.read(commands)?.first().map(reply::to_text).unwrap_or_default();
        Ok((!recorded.is_empty()).then(|| describe_loss(&recorded)))
    }

    /// Deletes the record of lost writes.
    pub(crate) fn forget_loss(&self, lane: &Lane) -> Result<()> {
        let mut commands = Commands::default();
        commands.push("HDEL", &self.owner_key(), KeyType::Hash, ["lost".into()]);
        self.write(lane, commands)
    }

    /// Returns whether the holder ran on this machine, and its process has exited.
    fn has_ended_here(&self, connection: &mut Connection, owner: &Owner) -> RequestResult<bool> {
        let is_here = self.open_mark.as_ref().is_some_and(|mark| owner.machine() == Some(&*mark.machine));
        // Cloned virtual machines can look like the same machine. An open connection shows that the holder runs in
        // another clone.
        Ok(is_here && open_mark::has_ended(&owner.token) && connection.has_client(&owner.token)? == Some(false))
    }

    /// Returns whether this store may take the fence from `owner`, because the holder has exited or must behave as if
    /// it had.
    fn may_take_over(&self, connection: &mut Connection, owner: &Owner, watch: &mut Watch) -> RequestResult<bool> {
        let now = Instant::now();
        let is_first = watch.started.is_none();
        let started = *watch.started.get_or_insert(now);
        let takeover = owner.takeover();
        if takeover.is_none() && connection.has_client(&owner.token)? == Some(true) {
            if is_first {
                tracing::warn!(
                    place = self.place,
                    "the namespace is locked by an older Coracle version; waiting for Redis to close its connection (up to twice tcp-keepalive after a host crash); stop that process if it is still running"
                );
            }
            watch.seen = None;
            return Ok(false);
        }
        let takeover = takeover.unwrap_or(self.takeover);
        match &watch.seen {
            Some((seen, since)) if seen == owner => return Ok(now - *since >= takeover),
            Some((seen, _)) if seen.token == owner.token && now - started >= HOLDER_END_TIMEOUT => {
                return Err(RequestError::Fatal(StorageError::Locked { place: self.place.clone() }));
            }
            Some(_) => {}
            None => tracing::info!(
                place = self.place,
                ?takeover,
                "the namespace is locked by another process; taking over after the takeover timeout unless it renews its lock"
            ),
        }
        let mut seen = owner.clone();
        if seen.watched.is_empty() {
            self.check_reply(connection.call(&Call {
                script: Script::Watch,
                keys: vec![self.owner_key()],
                args: Vec::new(),
            })?)?;
            seen.watched = "1".into();
        }
        // This must come after the mark was written: until then the holder may have renewed without a write.
        watch.seen = Some((seen, Instant::now()));
        Ok(false)
    }

    /// Returns a unique renewal.
    fn next_renewal(&self) -> Vec<u8> {
        let takeover = self.takeover.as_millis();
        let number = self.renewals.fetch_add(1, Ordering::Relaxed);
        let machine = self.open_mark.as_ref().map_or("", |mark| mark.machine.as_str());
        format!("{} {takeover} {number} {machine}", self.token).into_bytes()
    }

    /// Renews the hold on the fence. The hold counts from the time before the request was sent.
    pub(crate) fn renew(&self, connection: &mut Connection) -> RequestResult<()> {
        let Some(epoch) = self.epoch() else { return Ok(()) };
        let sent = Instant::now();
        let keys = vec![self.owner_key()];
        let args = vec![epoch.into(), self.next_renewal()];
        self.check_reply(connection.call(&Call { script: Script::Renew, keys, args })?)?;
        self.extend_hold(sent);
        Ok(())
    }

    /// Releases the fence after this store has stopped. If that fails, the next store waits for the takeover timeout.
    pub(crate) fn release(&self, mut connection: Connection) {
        let Some(epoch) = self.epoch() else { return };
        let keys = vec![self.owner_key()];
        let args = vec![epoch.into(), self.token.clone().into()];
        let call = Call { script: Script::Release, keys, args };
        if let Err(error) = connection.set_timeout(RELEASE_TIMEOUT).and_then(|()| connection.call(&call)) {
            tracing::debug!(place = self.place, %error, "failed to release the namespace lock");
        }
    }
}

/// Thread that renews the hold on the fence, and rechecks the server's settings. It exits when this value is dropped.
#[derive(Debug)]
pub(crate) struct RenewalThread {
    _alive: mpsc::Sender<()>,
}

impl RenewalThread {
    pub(crate) fn start(server: &Arc<Server>) -> Result<RenewalThread> {
        let (alive, ended) = mpsc::channel();
        let interval = (server.takeover / 10).max(Duration::from_millis(1));
        let server = Arc::downgrade(server);
        let keep = move || {
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let Some(server) = server.upgrade().filter(|server| server.check_open().is_ok()) else { return };
                let renewed = server.connection().and_then(|mut connection| {
                    server.renew(&mut connection)?;
                    let checked = server.check_guarantees(&mut connection);
                    if !matches!(checked, Err(RequestError::Disconnected(_))) {
                        server.put_back(connection);
                    }
                    checked
                });
                match renewed {
                    Ok(()) => {}
                    // The node must stop sending to its peers now, even if it does not use the store for a while.
                    Err(RequestError::Fatal(error @ (StorageError::Stopped(_) | StorageError::Lost { .. }))) => {
                        tracing::error!(place = server.place, %error, "lost the namespace lock; the store has stopped");
                        server.record_loss(&error);
                        server.stop_with(error);
                    }
                    // Requests on the other connections would go on without noticing.
                    Err(RequestError::Fatal(error @ StorageError::Invalid(_))) => {
                        tracing::error!(place = server.place, %error, "the Redis server is unsafe; the store has stopped");
                        server.stop_with(error);
                    }
                    // The next request gets the same error and reports it.
                    Err(error) => {
                        tracing::debug!(place = server.place, %error, "failed to renew the namespace lock");
                    }
                }
            }
        };
        let thread = thread::Builder::new().name("redis-fence".into()).spawn(keep);
        thread.map(|_| RenewalThread { _alive: alive }).map_err(|error| StorageError::io("start a thread", error))
    }
}
