//! Admits one client's typed requests, and makes one attempt at each (C39).

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use coracle::{
    client::{
        pb::{self, typed_wait},
        typed::internal::{consistency_from_wire, key_from_wire, outcome_to_wire},
    },
    internal::{
        Author, CheckedQuery, Goal, Reached, ResponseMemory,
        typed::{POLLED_BYTES_MAX, Seen},
    },
    level::{
        Error, Result,
        auth::UserId,
        store::{IdempotencyKey, SessionId},
    },
    typed::{self, Permit, TypedError},
};
use coracle_listener::{Account, Purpose, Reservation, cpu};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ServedMachine;
use crate::{auth::Caller, listener::Peer};

/// The largest response that a client accepts unless it names its own limit.
pub(crate) const RESPONSE_BYTES_DEFAULT: usize = 4 << 20;
/// Maximum number of sessions that a user may open on one node in each [`OPENING_INTERVAL`].
const OPENINGS_MAX: u32 = 200;
const OPENING_INTERVAL: Duration = Duration::from_secs(1);
/// A request's share of the node's queue besides its bytes, which limits the number of requests too.
const REQUEST_BYTES: usize = 1 << 10;
/// Approximate memory for a wait, besides its query and a small answer.
const WAIT_BYTES: usize = 3 << 10;
/// The memory with which a query starts. The replica extends it for a larger answer.
const FIRST_ANSWER_BYTES: usize = 16 << 10;
/// The scheduler's cost for decoding and encoding one byte of a request.
pub(crate) const CHECK_COST: usize = 20;

/// The start of the current interval, and the sessions that each user has opened in it.
pub(super) struct Openings(Mutex<(Instant, HashMap<UserId, u32>)>);

impl Openings {
    pub(super) fn new() -> Openings {
        Openings(Mutex::new((Instant::now(), HashMap::new())))
    }

    /// Counts a new session. Without a limit, one client could quickly evict those that share its bound.
    fn count(&self, user: UserId) -> Result<()> {
        let (start, counts) = &mut *self.0.lock();
        if start.elapsed() >= OPENING_INTERVAL {
            *start = Instant::now();
            counts.clear();
        }
        let count = counts.entry(user).or_default();
        if *count >= OPENINGS_MAX {
            return Err(Error::Busy { retry_after: OPENING_INTERVAL.saturating_sub(start.elapsed()) });
        }
        *count += 1;
        Ok(())
    }
}

/// An authenticated client's access to the state machine.
#[derive(Clone, Copy)]
pub(crate) struct Calls<'a> {
    pub(crate) machine: &'a ServedMachine,
    pub(crate) caller: &'a Caller,
    pub(crate) peer: &'a Peer,
}

/// An authorized request.
struct Admitted<'a> {
    machine: &'a ServedMachine,
    caller: &'a Caller,
    user: UserId,
    author: Author,
    /// The request's place in the node's queue.
    place: Reservation,
}

/// A request's result.
pub(crate) struct Answered {
    pub(crate) response: pb::TypedResponse,
    /// Covers the response until the transport charges for it.
    pub(crate) memory: Memory,
}

/// A wait's result.
pub(crate) enum Waited {
    Answered(Answered),
    Granted(Permit),
}

pub(crate) struct Memory(pub(crate) Reservation);

impl ResponseMemory for Memory {
    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    fn empty(&self) -> Memory {
        Memory(self.0.account().reservation(Purpose::Read))
    }

    fn try_cover(&mut self, bytes: usize) -> bool {
        // The budget's rules depend on the whole response's size.
        self.0.resize(0);
        self.0.try_add(bytes)
    }

    async fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.0.resize(0);
        // The response may grow in the meantime.
        self.0 = match self.0.account().reserve(Purpose::Read, bytes.saturating_add(bytes / 4)).await {
            Err(Error::LimitExceeded { .. }) => self.0.account().reserve(Purpose::Read, bytes).await?,
            reserved => reserved?,
        };
        Ok(())
    }
}

impl Admitted<'_> {
    /// Runs the application's checks, which receive the name of a user who is not an admin.
    fn check<T>(&self, check: impl FnOnce(Option<&str>) -> Result<T>) -> Result<T> {
        let checked = check(self.caller.name().filter(|_| matches!(self.author, Author::User(_))));
        self.caller.audit().check("typed request", &checked);
        checked
    }

    /// Like [`Admitted::check`], for checks that decode `request`.
    async fn decode<T>(&self, request: &[u8], check: impl FnOnce(Option<&str>) -> Result<T>) -> Result<T> {
        cpu::spend(cpu::ITEM + request.len() * CHECK_COST).await;
        let checked = self.check(check);
        cpu::settle();
        checked
    }

    fn empty_memory(&self) -> Memory {
        Memory(self.place.account().reservation(Purpose::Read))
    }

    /// Checks that the client may use sessions, which write to the log.
    fn check_session_use(&self) -> Result<()> {
        self.check(|user| match user.filter(|_| !self.machine.checks.has_commands()) {
            Some(user) => Err(Error::PermissionDenied(format!("user {user:?} cannot send commands"))),
            None => Ok(()),
        })
    }
}

/// Reserves the memory that a wait needs for as long as it lasts.
///
/// # Errors
/// [`Error::Unavailable`] if there are too many, so that the client tries another node.
pub(crate) fn reserve_wait(account: &Account, wait: &pb::TypedWait) -> Result<Reservation> {
    let bytes = WAIT_BYTES + POLLED_BYTES_MAX + wait.state_machine.len() + 3 * wait.query.len();
    let full = "too many waits: client memory is exhausted; close some, or raise --client-memory";
    account.try_reserve(Purpose::Stream, bytes).map_err(|_| Error::Unavailable(full.to_owned()))
}

impl<'a> Calls<'a> {
    /// Returns the client's user and its rights, if it may reach the state machine at all.
    pub(crate) async fn author(self) -> Result<(UserId, Author)> {
        // The connection may have authenticated before the cluster had a store for users.
        self.caller.check_users_known().await?;
        let user = self.caller.data_user()?;
        let author = match user.id {
            UserId::ANYONE => self.peer.check_local_or_certified().map(|()| Author::Anyone)?,
            id if user.is_admin() => Author::Admin(id),
            id => Author::User(id),
        };
        Ok((user.id, author))
    }

    async fn admit(self, name: &str, bytes: usize) -> Result<Admitted<'a>> {
        let Calls { machine, caller, peer } = self;
        let (user, author) = self.author().await?;
        if name != machine.name {
            let own = &machine.name;
            return Err(Error::Unsupported(format!("this node serves the state machine {own:?}, not {name:?}")));
        }
        let (purpose, bytes) = Purpose::of_call(REQUEST_BYTES + bytes);
        let place = peer.account.reserve(purpose, bytes).await?;
        Ok(Admitted { machine, caller, user, author, place })
    }

    pub(crate) async fn open_session(self, name: &str) -> Result<SessionId> {
        let admitted = self.admit(name, 0).await?;
        admitted.check_session_use()?;
        self.machine.openings.count(admitted.user)?;
        self.machine.gateway.open_session(admitted.author).await
    }

    pub(crate) async fn touch(self, name: &str, key: IdempotencyKey) -> Result<()> {
        let admitted = self.admit(name, 0).await?;
        admitted.check_session_use()?;
        self.machine.gateway.touch(admitted.author, key).await
    }

    /// Executes a command whose reply may have up to `bytes_max`.
    pub(crate) async fn execute(self, request: pb::TypedProposeRequest, bytes_max: usize) -> Result<Answered> {
        let pb::TypedProposeRequest { state_machine, idempotency_key, version, command } = request;
        let admitted = self.admit(&state_machine, command.len()).await?;
        let machine = self.machine;
        let key = key_from_wire(idempotency_key)?;
        let command = admitted.decode(&command, |user| machine.checks.command(user, &command, version)).await?;
        let caller =
            self.caller.name().map(|name| typed::Caller::new(name, matches!(admitted.author, Author::Admin(_))));
        let mut memory = admitted.empty_memory();
        let outcome = machine.gateway.propose(admitted.author, caller, key, command, &mut memory).await?;
        let outcome = outcome.and_then(|reply| within(reply, "reply", bytes_max).map_err(TypedError::Reply));
        Answered::new(outcome, memory)
    }

    /// Answers a query with up to `bytes_max`.
    pub(crate) async fn answer(self, request: pb::TypedQueryRequest, bytes_max: usize) -> Result<Answered> {
        let admitted = self.admit(&request.state_machine, request.query.len()).await?;
        let machine = self.machine;
        let consistency = consistency_from_wire(request.at)?;
        let query = admitted.decode(&request.query, |user| machine.checks.query(user, &request.query)).await?;
        let mut memory = admitted.empty_memory();
        memory.reserve(FIRST_ANSWER_BYTES).await?;
        let outcome = machine.gateway.query(query, consistency, &mut memory).await?;
        // The answer may be newer than the first check.
        admitted.caller.user()?;
        let outcome = outcome.and_then(|answer| within(answer, "answer", bytes_max).map_err(TypedError::Codec));
        Answered::new(outcome, memory)
    }

    async fn admit_wait(self, wait: &pb::TypedWait, goal: Goal) -> Result<(Admitted<'a>, CheckedQuery)> {
        let admitted = self.admit(&wait.state_machine, wait.query.len()).await?;
        if matches!(goal, Goal::Permit) {
            admitted.check_session_use()?;
        }
        let query = admitted.decode(&wait.query, |user| self.machine.checks.query(user, &wait.query)).await?;
        Ok((admitted, query))
    }

    /// Waits for an answer of up to `bytes_max`, or a permit, in memory from [`reserve_wait`]. Calls `on_start` once
    /// the node is known to be up to date. The caller ends the wait if the user [loses access](Caller::revoked).
    pub(crate) async fn wait(self, wait: &pb::TypedWait, bytes_max: usize, on_start: impl FnOnce()) -> Result<Waited> {
        let gateway = &self.machine.gateway;
        let goal = match wait.goal {
            Some(typed_wait::Goal::Permit(_)) => Goal::Permit,
            Some(typed_wait::Goal::After(typed_wait::Seen { index, hash })) => Goal::Change(Some(Seen { index, hash })),
            _ => Goal::Change(None),
        };
        // Boxing keeps an idle wait small.
        let (admitted, mut query) = Box::pin(self.admit_wait(wait, goal)).await?;
        Box::pin(gateway.start_wait(&query)).await?;
        let author = admitted.author;
        drop(admitted);
        on_start();
        let (reached, memory) = loop {
            let reached = gateway.wait(author, query, goal).await?;
            // The user's roles may have changed since. A large answer also takes its turn like any other query.
            let admitted;
            (admitted, query) = Box::pin(self.admit_wait(wait, goal)).await?;
            let mut memory = admitted.empty_memory();
            let reached = match reached {
                Some(reached) => Some(Ok(reached)),
                None => Box::pin(gateway.read_awaited(&query, goal, &mut memory)).await?,
            };
            if let Some(reached) = reached {
                break (reached, memory);
            }
        };
        self.caller.user()?;
        let outcome = match reached {
            Ok(Reached::Permit(permit)) => return Ok(Waited::Granted(permit)),
            Ok(Reached::Answer(answer)) => within(answer, "answer", bytes_max).map_err(TypedError::Codec),
            Err(error) => Err(error),
        };
        Answered::new(outcome, memory).map(Waited::Answered)
    }
}

impl Answered {
    fn new(outcome: std::result::Result<Bytes, TypedError>, mut memory: Memory) -> Result<Answered> {
        memory.0.resize(outcome.as_ref().map_or(0, Bytes::len));
        Ok(Answered { response: outcome_to_wire(outcome)?, memory })
    }
}

fn within(value: Bytes, what: &str, bytes_max: usize) -> std::result::Result<Bytes, String> {
    match value.len() {
        len if len <= bytes_max => Ok(value),
        len => Err(format!("{what} too large: {len} bytes, maximum {bytes_max}; raise the client's message_bytes_max")),
    }
}
