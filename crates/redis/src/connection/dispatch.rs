//! Decides how each request runs.

use std::{sync::atomic::Ordering, time::Duration};

use coracle_level::Error;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, timeout},
};

use super::{Connection, catalog::Entry, flow::Work};
use crate::{
    command::{self, Arguments, Flags, Group, Run, Spec, direct},
    error,
    procedure::{Invocation, Outcome},
    resp::{Protocol, Reply, Request},
};

/// Maximum time that a command waits for an election. Matches the store's retry timeout.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// An accepted request.
pub(super) enum Next {
    Work(Work),
    /// A command that the connection executes once all others are complete.
    Connection(Group, &'static Spec, Request),
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Turns a request into the next command. After `MULTI`, most requests are only queued.
    pub(super) fn prepare(&mut self, request: Request, arrived: Instant) -> Next {
        let reply = |reply| Next::Work(Work::Reply(reply));
        let found = self.node.kind.find(&request).and_then(|spec| self.check(spec));
        self.calls.add(found.as_ref().ok().copied(), arrived, command::size(&request));
        if command::is_http(&request) {
            self.is_closing = true;
            return reply(Reply::error("ERR HTTP request sent to the Redis port"));
        }
        let spec = match found {
            Ok(spec) => spec,
            Err(error) => {
                if let Some(spec) = request.first().and_then(|name| Spec::named(name)) {
                    self.node.stats.command(spec).rejected.add(1);
                }
                return reply(self.transaction.reject(&request, error));
            }
        };
        if let Some(name) = Entry::of(spec, &request).subcommand_name() {
            self.calls.set_subcommand(name, self.node.stats.subcommand(spec, name));
        }
        // `EXEC` shows the queued commands, and then itself.
        if self.node.monitors.is_active() && !self.transaction.queues(spec) && spec.name != "exec" {
            self.show(spec, &request);
        }
        self.route(spec.for_client(), request)
    }

    fn route(&mut self, spec: &'static Spec, request: Request) -> Next {
        let reply = |reply| Next::Work(Work::Reply(reply));
        let mut args = Arguments::of(spec, &request);
        match spec.run {
            _ if self.transaction.queues(spec) => {
                let queued = self.transaction.enqueue(spec, request);
                self.client.details.lock().queued = self.transaction.len();
                reply(queued)
            }
            Run::Connection(group) => {
                // The slow log must show neither passwords nor the time that a client asked to wait.
                if !matches!(spec.name, "acl" | "auth" | "hello" | "wait" | "waitaof") {
                    self.calls.time_copy(&request);
                }
                Next::Connection(group, spec, request)
            }
            _ if spec.name == "ping" && self.is_only_subscriber() => {
                reply(Reply::Array(vec![Reply::copy("pong"), Reply::Bulk(args.next().cloned().unwrap_or_default())]))
            }
            _ if spec.name == "select" => reply(args.database().map_or_else(
                |error| error,
                |database| {
                    self.session.database = database;
                    self.publish_details();
                    Reply::OK
                },
            )),
            Run::Constant(run) => {
                let result = run(args).unwrap_or_else(|error| error);
                self.calls.time(request);
                reply(result)
            }
            Run::Data(_) | Run::Serviced(_) => {
                Next::Work(self.work(spec, request).unwrap_or_else(|error| Work::Reply(error::from_store(&error))))
            }
        }
    }

    /// Returns whether the connection is in RESP2 subscriber mode, which allows only subscription commands.
    fn is_only_subscriber(&self) -> bool {
        self.session.protocol == Protocol::Two && self.is_subscribed()
    }

    /// Checks that the connection's state allows a command.
    fn check(&self, spec: &'static Spec) -> Result<&'static Spec, Reply> {
        if let Some(denied) = self.denied.as_ref().filter(|_| !matches!(spec.name, "auth" | "hello" | "quit" | "reset"))
        {
            return Err(error::from_store(denied));
        }
        let is_for_subscribers = || spec.name.ends_with("subscribe") || matches!(spec.name, "ping" | "quit" | "reset");
        if self.is_only_subscriber() && !is_for_subscribers() {
            return Err(Reply::error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                spec.name
            )));
        }
        if self.monitor.is_some() && Entry::of(spec, &[]).uses_keyspace() {
            return Err(Reply::error("ERR Replica can't interact with the keyspace"));
        }
        if spec.has(Flags::SCRIPTING) {
            self.node.services.scripts.check_enabled()?;
        }
        Ok(spec)
    }

    fn work(&mut self, spec: &Spec, request: Request) -> Result<Work, Error> {
        let find = |context: &direct::Context<'_>| direct::find(spec, &request, context);
        if self.flow.accepts_direct()
            && let Some(direct) = self.node.caller.with_context(self.session.database, find)
        {
            self.calls.time(request);
            return Ok(Work::Direct(direct));
        }
        if !spec.has(Flags::BLOCKING) {
            self.calls.time_copy(&request);
        }
        let invocation = self.invocation(vec![request], !spec.may_write())?;
        Ok(if spec.has(Flags::BLOCKING) { Work::Blocking(invocation) } else { Work::Procedure(invocation) })
    }

    pub(super) fn invocation(&self, requests: Vec<Request>, is_read: bool) -> Result<Invocation, Error> {
        let roles = self.node.caller.access.limited_user()?.map(|user| user.roles.clone());
        let database = self.session.database;
        let protocol = self.session.protocol;
        Ok(Invocation { requests, is_read, database, protocol, roles, ..Invocation::default() })
    }

    /// Starts a command, or hands it back if it has to wait.
    pub(super) async fn start(&mut self, next: Next) -> Option<Next> {
        if !matches!(next, Next::Work(Work::Reply(_)) | Next::Connection(Group::Server | Group::Session, ..)) {
            self.client.uses_store.store(true, Ordering::Relaxed);
        }
        // Holding a command back while there is no leader guarantees that it had no effect if none is elected. There
        // are two exceptions: blocking commands must notice a disconnect, and commands in flight must keep running.
        let is_held = !self.node.discovery.has_leader()
            && matches!(next, Next::Work(Work::Direct(_) | Work::Procedure(_)))
            && self.flow.is_empty()
            && !self.is_stale();
        if is_held && Box::pin(timeout(LEADER_TIMEOUT, self.node.discovery.wait_for_leader())).await.is_err() {
            self.flow.reply(self.node.fail(&Error::Unavailable("there is no leader".to_owned())));
        } else if let Some(waiting) = self.submit(next).await {
            return Some(waiting);
        }
        self.calls.started(self.flow.len());
        None
    }

    async fn submit(&mut self, next: Next) -> Option<Next> {
        let work = match next {
            Next::Work(work) => work,
            Next::Connection(group, spec, request) if self.flow.is_idle() || spec.name == "multi" => {
                // The command may change the encoding of later replies.
                self.encode_replies(usize::MAX).await;
                self.calls.sending();
                let replies = match spec.name {
                    "exec" => {
                        let reply = Box::pin(self.exec()).await;
                        self.show(spec, &request);
                        vec![reply]
                    }
                    _ => Box::pin(self.execute(group, Arguments::of(spec, &request))).await,
                };
                replies.into_iter().for_each(|reply| self.flow.reply(reply));
                self.publish_details();
                return None;
            }
            next => return Some(next),
        };
        if !matches!(work, Work::Reply(_))
            && let Err(error) = self.node.admit(self.flow.at).await
        {
            self.flow.reply(self.node.fail(&error));
            return None;
        }
        if !matches!(work, Work::Reply(_)) {
            self.calls.sending();
        }
        let was_waiting = self.flow.is_waiting();
        let refused = self.flow.start(work);
        if self.flow.is_waiting() && !was_waiting {
            self.client.set_blocked(true);
        }
        match refused? {
            Work::Procedure(procedure) if self.flow.is_idle() => {
                let outcome = Box::pin(self.node.caller.invoke(self.flow.at, procedure)).await;
                self.flow.reply(outcome.map_or_else(|error| self.node.fail(&error), Outcome::into_reply));
                None
            }
            work => Some(Next::Work(work)),
        }
    }

    /// Executes a connection command other than `EXEC`. Subscription commands return one reply per channel.
    pub(super) async fn execute(&mut self, group: Group, args: Arguments<'_>) -> Vec<Reply> {
        let reply = match group {
            Group::Server => self.server_command(args).await,
            Group::Session => self.session_command(args).await,
            Group::Subscription => return self.subscription_command(args).await,
            Group::Transaction => self.transaction_command(args).await,
        };
        vec![reply.unwrap_or_else(|error| error)]
    }
}
