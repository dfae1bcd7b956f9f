//! A procedure as its client has requested it, and its execution on a [`Db`].

use bytes::Bytes;
use coracle_level::{
    Condition, Error, KeyRange, Revision,
    auth::{User, UserRole},
    internal::within,
};
use coracle_listener::{Reservation, SMALL_BYTES};
use serde::{Deserialize, Serialize};

use crate::{
    command::{self, Services, Spec},
    data::{Block, Changes, Db, Failure, Settings},
    internal::probes,
    resp::{Protocol, Reply, Request},
    script,
};

/// Maximum size of a procedure's replies.
const REPLY_BYTES_MAX: usize = 256 << 20;

const SHORT_READS: &str = "exists get hexists hget hlen lindex llen pttl scard sismember strlen ttl type xlen zcard \
                           zcount zrank zrevrank zscore";

/// A command or a transaction, with the connection state needed to execute it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invocation {
    pub(crate) requests: Vec<Request>,
    pub(crate) is_transaction: bool,
    /// Whether all commands are read-only.
    pub(crate) is_read: bool,
    pub(crate) watched: Vec<Watched>,
    pub(crate) database: u32,
    pub(crate) protocol: Protocol,
    /// The user's roles, or `None` if access is unrestricted.
    pub(crate) roles: Option<Vec<UserRole>>,
    /// Identifies a blocking command across its attempts.
    pub(crate) waiter: Option<u64>,
}

/// A key as `WATCH` has seen it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watched {
    /// The store key.
    pub(crate) key: Bytes,
    /// The key's modification revision, if it existed.
    pub(crate) modified: Option<Revision>,
    /// The revision that `WATCH` has read.
    pub(crate) revision: Revision,
    /// Unused, but part of the encoding that executors decode.
    pub(crate) elements: Option<KeyRange>,
}

impl Watched {
    /// Returns the condition that holds until the key changes.
    fn condition(&self) -> Condition {
        match self.modified {
            Some(modified) => Condition::RevisionIs(self.key.clone(), modified),
            None => Condition::Unchanged(KeyRange::key(&self.key), self.revision),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Replies {
        /// The encoded reply to each request.
        replies: Vec<Bytes>,
        /// The database that is selected afterwards.
        database: u32,
        has_messages: bool,
    },
    /// A watched key has changed. If not `is_certain`, the store may merely have forgotten old deletions.
    Aborted { is_certain: bool },
    /// The command has to wait. This is its encoded reply if the wait times out.
    Blocked(Box<Block>, Bytes),
}

impl Outcome {
    pub(super) fn bytes(&self) -> usize {
        if let Outcome::Replies { replies, .. } = self { replies.iter().map(Bytes::len).sum() } else { 0 }
    }

    /// Keeps the memory for large replies reserved until they are dropped.
    pub(super) fn attach(mut self, mut memory: Reservation) -> Outcome {
        if let Outcome::Replies { replies, .. } = &mut self {
            for reply in replies.iter_mut().filter(|reply| reply.len() > SMALL_BYTES) {
                *reply = memory.split(reply.len()).attach(std::mem::take(reply));
            }
        }
        self
    }

    /// Returns the reply to a single command.
    pub(crate) fn into_reply(self) -> Reply {
        match self {
            Outcome::Replies { mut replies, .. } => replies.pop().map_or(Reply::Null, Reply::Encoded),
            Outcome::Aborted { .. } => Reply::NullArray,
            Outcome::Blocked(_, reply) => Reply::Encoded(reply),
        }
    }
}

/// A procedure that has run.
pub(super) struct Execution {
    pub(super) outcome: Result<Outcome, Error>,
    /// The message and event rows come last among the writes. After an error, there are no writes.
    pub(super) changes: Changes,
    pub(super) cost: usize,
}

impl Invocation {
    /// Returns whether the procedure reads only one element or number.
    pub(crate) fn is_short_read(&self) -> bool {
        let is_short = |name: &Bytes| SHORT_READS.split(' ').any(|short| name.eq_ignore_ascii_case(short.as_bytes()));
        self.requests.iter().all(|request| request.first().is_some_and(is_short))
    }

    pub(super) fn has_command(&self, is_meant: impl Fn(&Spec) -> bool) -> bool {
        self.requests.iter().any(|request| command::find_accepted(request).is_ok_and(&is_meant))
    }

    /// Returns the conditions that hold until a watched key changes.
    pub(super) fn watches(&self) -> Vec<Condition> {
        self.watched.iter().map(Watched::condition).collect()
    }

    /// Runs the procedure, without any effect on the store.
    pub(super) fn execute(&self, services: &Services, settings: Settings<'_>) -> Execution {
        let user = self.roles.clone().map(|roles| User { roles, ..User::anyone() });
        let has_events = services.hub.has_events();
        let settings = Settings { user: user.as_ref(), has_events, ..settings };
        let mut db = Db::new(settings, self.database);
        let mut outcome = self.run(&mut db, services);
        while let Err(Error::LimitExceeded { limit, max, .. }) = &outcome
            && limit == script::TRIAL
        {
            let started = db.scripts_started;
            let heap = (3 * *max as usize).min(services.scripts.limits.memory_bytes_max);
            db = Db::new(settings, self.database);
            (db.scripts_started, db.script_heap) = (started, Some(heap));
            outcome = db.hold(heap).and_then(|()| self.run(&mut db, services));
        }
        if outcome.is_ok()
            && let Err(failure) = db.fit()
        {
            outcome = Err(store_error(failure));
        }
        let cost = db.spent();
        let mut changes = db.finish();
        if let Ok(Outcome::Replies { has_messages, .. }) = &mut outcome {
            *has_messages = !changes.messages.is_empty();
        }
        match outcome {
            Ok(_) => services.hub.attach(&mut changes, has_events),
            Err(_) => (changes.writes, changes.patches, changes.created) = Default::default(),
        }
        Execution { outcome, changes, cost }
    }

    fn run(&self, db: &mut Db<'_>, services: &Services) -> Result<Outcome, Error> {
        for Watched { key, modified, .. } in &self.watched {
            if db.settings().source.get(key)?.map(|(_, revision)| revision) != *modified {
                // The change may not have committed yet, so the outcome depends on it. Only a new value can be checked.
                if db.settings().source.is_rewritten(key)? {
                    return Err(Error::Conflict);
                }
                db.read_row(key).map_err(store_error)?;
                probes::WATCH_ABORTS_PROCEDURE.reach();
                return Ok(Outcome::Aborted { is_certain: true });
            }
        }
        let mut replies = Vec::with_capacity(self.requests.len());
        let mut bytes = 0;
        for request in &self.requests {
            db.is_nested = self.is_transaction;
            let spec = command::find_accepted(request).map_err(Failure::Command);
            let reply = match spec.and_then(|spec| command::call(db, services, spec, request)) {
                Ok(reply) | Err(Failure::Command(reply)) => {
                    db.hold(reply.bytes())?;
                    self.encode(&reply)
                }
                Err(Failure::Blocked(block, reply)) => return Ok(Outcome::Blocked(block, self.encode(&reply))),
                Err(Failure::Store(error)) => return Err(error),
            };
            bytes += reply.len();
            within("transaction or script reply size", REPLY_BYTES_MAX, bytes)?;
            db.spend(reply.len()).map_err(store_error)?;
            replies.push(reply);
        }
        Ok(Outcome::Replies { replies, database: db.database(), has_messages: false })
    }

    /// Returns the outcome for a single command that ran by another path.
    pub(super) fn outcome(&self, reply: &Reply) -> Outcome {
        Outcome::Replies { replies: vec![self.encode(reply)], database: self.database, has_messages: false }
    }

    fn encode(&self, reply: &Reply) -> Bytes {
        // Growing by doubling could take twice the memory that was reserved.
        let mut out = Vec::with_capacity(reply.bytes());
        reply.encode(self.protocol, &mut out);
        out.into()
    }
}

/// Converts a failure outside of any command, which has no reply to go into.
fn store_error(failure: Failure) -> Error {
    if let Failure::Store(error) = failure { error } else { Error::Conflict }
}
