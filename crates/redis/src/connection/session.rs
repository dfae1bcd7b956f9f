//! State of a connection, and the commands that change it.

use std::{mem, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use coracle_level::{Condition, Error, KeyRange, ReadAt, Step, StepResult, Transaction};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, Next};
use crate::{
    command::{self, Arguments, REDIS_VERSION, Run, SessionCommand, unknown_subcommand, wrong_number},
    cpu, error, execute,
    node::Node,
    pubsub::{Mailbox, Topic},
    resp::{Protocol, Reply, Request},
    work::Work,
};

/// Maximum size of the requests between MULTI and EXEC.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Approximate size of a request in memory, besides its words.
const REQUEST_BYTES: usize = 200;
/// Maximum length of a client's name, and of its library's name and version.
const NAME_BYTES_MAX: usize = 1 << 10;
/// Number of keys per request if FLUSHDB cannot remove all at once. Other writes wait for at most one such request.
const FLUSH_KEYS: u32 = 5000;
/// [Cost](cpu) of adding or removing a subscription.
const TOPIC_COST: usize = 5 * cpu::ITEM;
/// Maximum number of watched keys. A transaction cannot have more conditions.
const WATCHED_MAX: usize = 10_000;

const WITHOUT_MULTI: &str = "ERR EXEC without MULTI";
/// Error for EXEC with arguments, which ends the transaction like any other EXEC.
const WRONG_EXEC: &str = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
/// Error for EXEC after a failed WATCH. A nil reply would claim that a watched key has changed.
const FAILED_WATCH: &str = "EXECABORT Transaction discarded because WATCH failed.";

/// State of a connection.
pub(super) struct Session {
    id: u64,
    name: Bytes,
    /// Name and version of the client library.
    library: (Bytes, Bytes),
    pub(super) protocol: Protocol,
    /// Requests since MULTI.
    queue: Option<Queue>,
    /// Conditions that hold until a watched key changes.
    watched: Vec<Condition>,
    /// Size of the names of the watched keys.
    watched_bytes: usize,
    failed_watch: Option<FailedWatch>,
}

/// WATCH that has failed, which aborts the next EXEC.
#[derive(PartialEq)]
enum FailedWatch {
    /// A successful retry with these keys guards the transaction after all.
    Retryable(Vec<Bytes>),
    Final,
}

#[derive(Default)]
struct Queue {
    /// Requests for the store.
    requests: Vec<Request>,
    /// Commands that change the connection, with their places among all commands.
    changes: Vec<(usize, SessionCommand, Arguments)>,
    bytes: usize,
    has_error: bool,
}

impl Queue {
    fn len(&self) -> usize {
        self.requests.len() + self.changes.len()
    }
}

impl Session {
    pub(super) fn new(id: u64) -> Session {
        Session {
            id,
            name: Bytes::new(),
            library: (Bytes::new(), Bytes::new()),
            protocol: Protocol::Two,
            queue: None,
            watched: Vec::new(),
            watched_bytes: 0,
            failed_watch: None,
        }
    }

    /// Returns the approximate size of the queued requests and the watched keys in memory.
    pub(super) fn bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes);
        let failed = if let Some(FailedWatch::Retryable(keys)) = &self.failed_watch { command::size(keys) } else { 0 };
        queued + failed + self.watched_bytes + self.watched.len() * mem::size_of::<Condition>()
    }

    /// Ends the watches. Returns their conditions.
    fn take_watched(&mut self) -> Vec<Condition> {
        self.watched_bytes = 0;
        self.failed_watch = None;
        mem::take(&mut self.watched)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Returns the next command from a request. After MULTI, most requests are only queued.
    pub(super) fn prepare(&mut self, request: Request) -> Next {
        self.node.requests_total.fetch_add(1, Ordering::Relaxed);
        if command::is_http(&request) {
            self.is_closing = true;
            return Next::Work(Work::Reply(Reply::error("ERR HTTP request sent to the Redis port")));
        }
        let is_limited = self.session.protocol == Protocol::Two && self.is_subscribed();
        let queued = self.session.queue.is_some().then(|| request.clone());
        let is_named = |wanted: &[u8]| request.first().is_some_and(|name| name.eq_ignore_ascii_case(wanted));
        let (is_exec, is_watch) = (is_named(b"exec"), is_named(b"watch") && request.len() > 1);
        let found = command::find(request);
        if is_watch && (found.is_err() || self.denied.is_some() || is_limited) {
            self.session.failed_watch = Some(FailedWatch::Final);
        }
        if let (Ok((spec, _)), Some(denied)) = (&found, &self.denied)
            && !spec.needs_no_login()
        {
            return Next::Work(Work::Reply(error::from_store(denied)));
        }
        let reply = match found {
            Ok((spec, args)) if is_limited => match spec.run {
                Run::Session(command) if command.is_for_subscribers() => return Next::Session(command, args),
                _ if spec.name == "ping" => pong(args),
                _ => Reply::error(format!(
                    "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                    spec.name
                )),
            },
            Ok((spec, args)) => match (queued, spec.run) {
                (None, Run::Store(run)) => return Next::Work(run(&self.node, args).unwrap_or_else(Work::Reply)),
                (None, Run::Session(command)) => return Next::Session(command, args),
                (Some(_), Run::Session(command)) if command.is_for_transactions() => {
                    return Next::Session(command, args);
                }
                (Some(_), Run::Session(SessionCommand::Flush)) => self.reject_queued(command::not_in_transaction()),
                (Some(request), run) => self.enqueue(request, run, args),
            },
            Err(_) if is_exec => {
                self.session.queue = None;
                self.session.take_watched();
                Reply::error(WRONG_EXEC)
            }
            Err(error) => self.reject_queued(error),
        };
        Next::Work(Work::Reply(reply))
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.mailbox.as_ref().is_some_and(|mailbox| !mailbox.topics().is_empty())
    }

    fn enqueue(&mut self, request: Request, run: Run, args: Arguments) -> Reply {
        let Some(queue) = &mut self.session.queue else { return error::syntax() };
        // The largest reply to a connection command is that of CLIENT INFO, with three names.
        let reply_bytes = if matches!(run, Run::Session(_)) { 3 * NAME_BYTES_MAX } else { 0 };
        queue.bytes += REQUEST_BYTES + command::size(&request) + reply_bytes;
        if queue.bytes > QUEUE_BYTES_MAX {
            return self.reject_queued(Reply::error("ERR transaction too large"));
        }
        match run {
            Run::Store(_) => queue.requests.push(request),
            Run::Session(command) => queue.changes.push((queue.len(), command, args)),
        }
        Reply::Status("QUEUED")
    }

    /// Returns an error. A transaction in progress cannot be executed after it.
    fn reject_queued(&mut self, error: Reply) -> Reply {
        if let Some(queue) = &mut self.session.queue {
            *queue = Queue { has_error: true, ..Queue::default() };
        }
        error
    }

    /// Executes a command that changes the connection. No other command is in flight.
    pub(super) async fn execute(&mut self, command: SessionCommand, args: Arguments) {
        let replies = match command {
            SessionCommand::Exec => vec![self.exec().await],
            command => self.change(command, args).await,
        };
        replies.into_iter().for_each(|reply| self.flow.reply(reply));
    }

    /// Executes a command other than EXEC. Returns its replies, which are several for several subscriptions.
    async fn change(&mut self, command: SessionCommand, args: Arguments) -> Vec<Reply> {
        vec![match command {
            SessionCommand::Auth => self.auth(args).await.err().unwrap_or(Reply::OK),
            SessionCommand::Client => self.client(args).unwrap_or_else(|error| error),
            SessionCommand::Discard => self.discard(),
            // A transaction contains no other one.
            SessionCommand::Exec => Reply::error(WITHOUT_MULTI),
            SessionCommand::Flush => flush(&self.node, args).await,
            SessionCommand::Hello => self.hello(args).await.unwrap_or_else(|error| error),
            SessionCommand::Multi if self.session.queue.is_some() => Reply::error("ERR MULTI calls can not be nested"),
            SessionCommand::Multi => {
                self.session.queue = Some(Queue::default());
                Reply::OK
            }
            SessionCommand::Quit => {
                self.is_closing = true;
                Reply::OK
            }
            SessionCommand::ReadOnly => self.read_at(ReadAt::Stale),
            SessionCommand::ReadWrite => self.read_at(ReadAt::Linearizable),
            SessionCommand::Reset => {
                self.session = Session::new(self.session.id);
                self.mailbox = None;
                self.log_out();
                self.read_at(ReadAt::Linearizable);
                Reply::Status("RESET")
            }
            SessionCommand::Subscribe => return self.subscribe(args, Topic::Channel).await,
            SessionCommand::PatternSubscribe => return self.subscribe(args, Topic::Pattern).await,
            SessionCommand::Unsubscribe => return self.unsubscribe(args, false).await,
            SessionCommand::PatternUnsubscribe => return self.unsubscribe(args, true).await,
            SessionCommand::Unwatch => {
                self.session.take_watched();
                Reply::OK
            }
            SessionCommand::Watch => self.watch(args).await,
        }]
    }

    fn read_at(&mut self, at: ReadAt) -> Reply {
        self.flow.at = at;
        Reply::OK
    }

    fn discard(&mut self) -> Reply {
        if self.session.queue.take().is_none() {
            return Reply::error("ERR DISCARD without MULTI");
        }
        self.session.take_watched();
        Reply::OK
    }

    async fn exec(&mut self) -> Reply {
        let Some(Queue { requests, changes, has_error, bytes }) = self.session.queue.take() else {
            return Reply::error(WITHOUT_MULTI);
        };
        let is_unguarded = self.session.failed_watch.is_some();
        let watched = self.session.take_watched();
        cpu::spend(2 * bytes + cpu::ITEM * watched.len()).await;
        if has_error {
            return Reply::error("EXECABORT Transaction discarded because of previous errors.");
        }
        if is_unguarded {
            return Reply::error(FAILED_WATCH);
        }
        let mut stored = match execute::execute(&self.node, self.flow.at, &requests, &watched).await {
            Reply::Array(replies) => replies.into_iter(),
            other => return other,
        };
        let (mut replies, mut taken) = (Vec::new(), 0);
        for (number, (place, command, args)) in changes.into_iter().enumerate() {
            // Of the commands before this one, `number` do not concern the store.
            let before = place - number;
            replies.extend(stored.by_ref().take(before - taken));
            taken = before;
            replies.extend(self.change(command, args).await);
        }
        replies.extend(stored);
        Reply::Array(replies)
    }

    async fn watch(&mut self, mut args: Arguments) -> Reply {
        if self.session.queue.is_some() {
            return Reply::error("ERR WATCH inside MULTI is not allowed");
        }
        let earlier = self.session.failed_watch.replace(FailedWatch::Final);
        let keys = match args.keys() {
            Ok(keys) => keys,
            Err(error) => return error,
        };
        if self.session.watched.len() + keys.len() > WATCHED_MAX {
            return Reply::error(format!("ERR too many watched keys, maximum {WATCHED_MAX}"));
        }
        let bytes = keys.iter().map(Bytes::len).sum::<usize>();
        // A slice would keep the whole input buffer in memory.
        let this = FailedWatch::Retryable(keys.iter().map(|key| Bytes::copy_from_slice(key)).collect());
        let other = earlier.filter(|earlier| *earlier != this);
        match execute::watch(&self.node.db, keys).await {
            Ok(conditions) => {
                self.session.failed_watch = other;
                self.session.watched.extend(conditions);
                self.session.watched_bytes += bytes;
                Reply::OK
            }
            Err(error) => {
                if other.is_none() {
                    self.session.failed_watch = Some(this);
                }
                error::from_store(&error)
            }
        }
    }

    async fn hello(&mut self, mut args: Arguments) -> Result<Reply, Reply> {
        let mut protocol = self.session.protocol;
        if let Some(version) = args.next() {
            protocol = match str::from_utf8(&version).ok().and_then(|version| version.parse::<i64>().ok()) {
                Some(2) => Protocol::Two,
                Some(3) => Protocol::Three,
                Some(_) => return Err(Reply::error("NOPROTO unsupported protocol version")),
                None => return Err(Reply::error("ERR Protocol version is not an integer or out of range")),
            };
        }
        let (mut name, mut credentials) = (None, None);
        while let Some(option) = args.next() {
            match (&*option.to_ascii_uppercase(), args.len()) {
                (b"AUTH", 2..) => credentials = Some((args.word()?, args.word()?)),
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
            self.session.name = name;
        }
        let text = |text: &'static str| Reply::Bulk(Bytes::from_static(text.as_bytes()));
        let version = if protocol == Protocol::Two { 2 } else { 3 };
        let id = i64::try_from(self.session.id).unwrap_or(i64::MAX);
        Ok(Reply::Map(vec![
            (text("server"), text("redis")),
            (text("version"), text(REDIS_VERSION)),
            (text("proto"), Reply::Integer(version)),
            (text("id"), Reply::Integer(id)),
            (text("mode"), text("standalone")),
            (text("role"), text("master")),
            (text("modules"), Reply::Array(Vec::new())),
        ]))
    }

    fn client(&mut self, mut args: Arguments) -> Result<Reply, Reply> {
        let name = args.word()?;
        Ok(match (&*name.to_ascii_uppercase(), args.len()) {
            (b"ID", 0) => Reply::Integer(i64::try_from(self.session.id).unwrap_or(i64::MAX)),
            (b"GETNAME", 0) => Reply::value(Some(self.session.name.clone()).filter(|name| !name.is_empty())),
            (b"SETNAME", 1) => {
                self.session.name = checked_name(args.word()?)?;
                Reply::OK
            }
            (b"SETINFO", 2) => {
                let (attribute, value) = (args.word()?, checked_name(args.word()?)?);
                match &*attribute.to_ascii_uppercase() {
                    b"LIB-NAME" => self.session.library.0 = value,
                    b"LIB-VER" => self.session.library.1 = value,
                    _ => return Err(Reply::error(format!("ERR Unrecognized option '{}'", attribute.escape_ascii()))),
                }
                Reply::OK
            }
            (b"INFO", 0) => Reply::Text(self.description()),
            // Nothing is ever evicted, and reads do not change keys.
            (b"NO-EVICT" | b"NO-TOUCH", 1) => match args.option().as_deref() {
                Some("ON" | "OFF") => Reply::OK,
                _ => return Err(error::syntax()),
            },
            (b"CONSISTENCY", 1..) => {
                let at = consistency(&mut args)?;
                args.end()?;
                self.read_at(at)
            }
            (
                b"ID" | b"GETNAME" | b"SETNAME" | b"SETINFO" | b"INFO" | b"NO-EVICT" | b"NO-TOUCH" | b"CONSISTENCY",
                _,
            ) => {
                let name = String::from_utf8_lossy(&name).to_ascii_lowercase();
                return Err(wrong_number(&format!("client|{name}")));
            }
            _ => return Err(unknown_subcommand(&name, "CLIENT")),
        })
    }

    /// Returns the fields of this connection, as Redis names them.
    fn description(&self) -> String {
        let Session { id, name, library, protocol, queue, .. } = &self.session;
        let topics = self.mailbox.iter().flat_map(Mailbox::topics);
        let (channels, patterns): (Vec<_>, Vec<_>) = topics.partition(|topic| matches!(topic, Topic::Channel(_)));
        let queued = queue.as_ref().map_or(-1, |queue| i64::try_from(queue.len()).unwrap_or(i64::MAX));
        let version = if *protocol == Protocol::Two { 2 } else { 3 };
        format!(
            "id={id} name={} db=0 sub={} psub={} multi={queued} user=default resp={version} lib-name={} lib-ver={}\n",
            name.escape_ascii(),
            channels.len(),
            patterns.len(),
            library.0.escape_ascii(),
            library.1.escape_ascii(),
        )
    }

    async fn subscribe(&mut self, mut args: Arguments, topic: fn(Bytes) -> Topic) -> Vec<Reply> {
        let (id, mut replies) = (self.session.id, Vec::new());
        let mailbox = self.mailbox.get_or_insert_with(|| Mailbox::new(self.node.hub.clone(), id));
        for name in args.rest() {
            cpu::spend(TOPIC_COST).await;
            // A slice would keep the whole request in memory.
            let topic = topic(Bytes::copy_from_slice(&name));
            replies.push(match mailbox.subscribe(&self.node, topic.clone()).await {
                Ok(()) => subscription(&topic, true, mailbox.topics().len()),
                Err(error) => error,
            });
        }
        replies
    }

    /// Writes the messages that were published before the current command, among others by this client.
    async fn take_messages(&mut self) {
        let Some(mailbox) = &mut self.mailbox else { return };
        self.node.hub.flush().await;
        cpu::spend(mailbox.queued_bytes()).await;
        while let Some(message) = mailbox.next(&self.node) {
            message.encode(self.session.protocol, &mut self.output);
        }
    }

    /// Ends subscriptions to the given names, or to all channels or patterns.
    async fn unsubscribe(&mut self, mut args: Arguments, has_patterns: bool) -> Vec<Reply> {
        self.take_messages().await;
        cpu::spend(TOPIC_COST * self.mailbox.as_ref().map_or(0, |mailbox| mailbox.topics().len())).await;
        let topic = if has_patterns { Topic::Pattern } else { Topic::Channel };
        let mut topics: Vec<Topic> = args.rest().into_iter().map(topic).collect();
        if topics.is_empty() {
            let all = self.mailbox.iter().flat_map(Mailbox::topics);
            topics = all.filter(|topic| matches!(topic, Topic::Pattern(_)) == has_patterns).cloned().collect();
        }
        if topics.is_empty() {
            let event = if has_patterns { "punsubscribe" } else { "unsubscribe" };
            let count = self.mailbox.as_ref().map_or(0, |mailbox| mailbox.topics().len());
            return vec![Reply::Push(vec![Reply::copy(event), Reply::Null, Reply::count(count)])];
        }
        let end = |topic| {
            let count = self.mailbox.as_mut().map_or(0, |mailbox| {
                mailbox.unsubscribe(&topic);
                mailbox.topics().len()
            });
            subscription(&topic, false, count)
        };
        topics.into_iter().map(end).collect()
    }
}

/// Returns the confirmation of a subscription or of its end, with the number of all subscriptions.
fn subscription(topic: &Topic, begins: bool, count: usize) -> Reply {
    let (event, name) = match (topic, begins) {
        (Topic::Channel(name), true) => ("subscribe", name),
        (Topic::Channel(name), false) => ("unsubscribe", name),
        (Topic::Pattern(name), true) => ("psubscribe", name),
        (Topic::Pattern(name), false) => ("punsubscribe", name),
    };
    Reply::Push(vec![Reply::copy(event), Reply::Bulk(name.clone()), Reply::count(count)])
}

/// Returns the reply to PING on a connection with subscriptions.
fn pong(mut args: Arguments) -> Reply {
    Reply::Array(vec![Reply::copy("pong"), Reply::Bulk(args.next().unwrap_or_default())])
}

fn checked_name(name: Bytes) -> Result<Bytes, Reply> {
    error::check_size("name", name.len(), NAME_BYTES_MAX)?;
    if name.iter().all(u8::is_ascii_graphic) {
        // A slice would keep the whole input buffer in memory.
        return Ok(Bytes::copy_from_slice(&name));
    }
    Err(Reply::error("ERR Client names cannot contain spaces, newlines or special characters."))
}

/// Parses a consistency such as `BOUNDED 500`, with an age in milliseconds.
fn consistency(args: &mut Arguments) -> Result<ReadAt, Reply> {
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

/// Removes all keys, as one change if they are not too many.
async fn flush(node: &Node, mut args: Arguments) -> Reply {
    if !matches!(args.option().as_deref(), None | Some("SYNC" | "ASYNC")) || args.len() > 0 {
        return error::syntax();
    }
    if let Err(error) = node.admit(ReadAt::Linearizable).await {
        return node.fail(&error);
    }
    let (mut limit, mut has_removed) = (None, false);
    loop {
        let then = vec![Step::Clear { range: KeyRange::all(), limit, reverse: false }];
        let transaction = Transaction { then, ..Transaction::default() };
        match node.write(transaction).await {
            Err(Error::LimitExceeded { .. }) if limit.is_none() => limit = Some(FLUSH_KEYS),
            Err(error) if has_removed => return node.fail(&Error::Unknown(format!("some keys were removed: {error}"))),
            Err(error) => return node.fail(&error),
            Ok(outcome) if limit.is_some() && outcome.results == [StepResult::Removed(FLUSH_KEYS.into())] => {
                has_removed = true
            }
            Ok(_) => return Reply::OK,
        }
    }
}
