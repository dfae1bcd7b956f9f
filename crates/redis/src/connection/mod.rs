//! A client connection: reads requests, executes them in order, and writes the replies.

mod buffers;
mod calls;
mod catalog;
mod clients;
mod cluster;
mod dispatch;
mod flow;
mod info;
mod login;
mod modes;
mod monitor;
mod replication;
mod reset;
mod sentinel;
mod sentinel_events;
mod server;
mod session;
mod subscriptions;
#[cfg(test)]
mod tests;
mod transaction;

use std::{
    future::poll_fn,
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use bytes::BytesMut;
use coracle_level::Error;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    task::coop::{consume_budget, unconstrained},
    time::{Instant, timeout, timeout_at},
};

use self::{buffers::Buffers, calls::Calls, dispatch::Next, flow::Flow, session::Session, transaction::Transaction};
use crate::{
    access::Login,
    command::{self, Flags},
    cpu, error,
    monitor::{Client, Receiver, Unblock, Usage},
    node::Node,
    pubsub::Mailbox,
    resp::{DecodeError, Decoder, Reply, RequestLimits},
};

/// Request size limits. The largest transaction fits.
const REQUEST: RequestLimits = RequestLimits { words_max: 1 << 20, bytes_max: 9 << 20 };
/// Request size limits before authentication, so that unauthenticated clients cannot exhaust memory.
const FIRST_REQUEST: RequestLimits = RequestLimits { words_max: 64, bytes_max: 16 << 10 };
/// Initial and maximum free space in the input buffer before a read. It grows once the client fills it.
const READ_BYTES: (usize, usize) = (4 << 10, 64 << 10);
/// While a command waits, the connection reads ahead up to this size.
const AHEAD_BYTES: usize = 64 << 10;
/// Buffers above this size are freed once they are empty.
const KEPT_BYTES: usize = 64 << 10;
/// The output is flushed at this size, even if more replies are ready.
const WRITE_BYTES: usize = 256 << 10;
/// Timeout for a socket write to make progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for sending the last replies on a node that has lost its majority.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without input after which a pipeline counts as complete during a shutdown.
const PIPELINE_GAP: Duration = Duration::from_millis(50);
/// Time after which a shutdown no longer waits for input. A multiplexed client may never pause.
const INPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for starting the rest of a pipeline during a shutdown.
const PIPELINE_TIMEOUT: Duration = Duration::from_secs(10);
/// Write timeout during a shutdown, so that a client that does not read its replies cannot delay it.
const SHUTDOWN_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a client gets to read its last replies during a shutdown.
const LINGER_TIMEOUT: Duration = Duration::from_millis(200);

/// One client's socket, buffers, settings and in-flight commands.
pub(crate) struct Connection<S> {
    stream: S,
    node: Arc<Node>,
    /// `None` if authentication is disabled.
    login: Option<Box<dyn Login>>,
    /// The authentication error, or `None` if the client is authenticated.
    denied: Option<Error>,
    /// Credentials that were accepted unchecked, because there were no users.
    unchecked: Option<crate::Credentials>,
    /// The earliest time at which `unchecked` is checked again.
    next_check: Instant,
    /// The authentication deadline.
    login_end: Instant,
    session: Session,
    transaction: Transaction,
    flow: Flow,
    decoder: Decoder,
    input: BytesMut,
    /// Free space in the input buffer before the next read.
    read_bytes: usize,
    output: Vec<u8>,
    /// A command that is waiting for earlier commands.
    waiting: Option<Next>,
    /// Pub/sub messages for this connection, once it has subscribed.
    mailbox: Option<Mailbox>,
    /// Replaces the mailbox on the Sentinel port.
    sentinel_subscriptions: Option<sentinel_events::Subscriptions>,
    /// All clients' commands, after `MONITOR`.
    monitor: Option<Receiver>,
    /// Time at which the client closed its side of the connection.
    input_closed: Option<Instant>,
    /// Whether the connection has stopped executing new commands.
    is_closing: bool,
    /// The time at which the server began to shut down.
    drain_start: Option<Instant>,
    pub(crate) client: Arc<Client>,
    calls: Calls,
    buffers: Buffers,
}

impl<S> Drop for Connection<S> {
    fn drop(&mut self) {
        // `CLIENT KILL` has already removed its victims.
        if self.node.clients.remove(self.client.id) && self.client.usage.is_evicted() {
            self.node.stats.evicted_clients.add(1);
        }
        self.node.buffer_bytes.fetch_sub(self.buffers.bytes(), Ordering::Relaxed);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(crate) fn new(stream: S, login: Option<Box<dyn Login>>, node: &Node) -> Connection<S> {
        node.stats.connections.add(1);
        let account = login.as_ref().and_then(|it| it.account()).unwrap_or_else(|| node.budget.account("Redis", None));
        let client = node.clients.add(account.clone());
        let buffers = Buffers::new(&account);
        let node = Arc::new(node.for_connection(account));
        let mut connection = Connection {
            stream,
            session: Session::default(),
            transaction: Transaction::default(),
            flow: Flow::new(node.clone()),
            node,
            login,
            denied: None,
            unchecked: None,
            next_check: Instant::now(),
            login_end: Instant::now(),
            decoder: Decoder::new(REQUEST),
            input: BytesMut::new(),
            read_bytes: READ_BYTES.0,
            output: Vec::new(),
            waiting: None,
            mailbox: None,
            sentinel_subscriptions: None,
            monitor: None,
            input_closed: None,
            is_closing: false,
            drain_start: None,
            calls: Calls::new(client.clone()),
            client,
            buffers,
        };
        connection.log_out();
        connection
    }

    /// Serves the client until it closes the connection, or the server stops.
    ///
    /// # Errors
    /// If the connection is lost, or the client does not read its replies.
    pub(crate) async fn run(mut self) -> io::Result<()> {
        let usage = self.client.usage.clone();
        tokio::select! {
            biased;
            () = poll_fn(|cx| usage.poll_cut_off(cx)) => {}
            ended = self.serve() => return ended,
        }
        timeout(CLOSE_TIMEOUT, self.send_last_replies()).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Closes the connection after the node has lost its majority, and sends an error for the oldest command in flight.
    async fn send_last_replies(&mut self) -> io::Result<()> {
        // A non-empty buffer may have been partially written.
        if self.output.is_empty() {
            self.encode_replies(WRITE_BYTES).await;
            // Blocked clients reconnect and block again on their own.
            let is_owed = self.calls.oldest().is_some_and(|spec| !spec.has(Flags::BLOCKING));
            if is_owed && self.output.len() < WRITE_BYTES {
                let reason = "this node cannot reach a majority of the cluster".to_owned();
                let error = if self.calls.has_writes() { Error::Unknown(reason) } else { Error::Unavailable(reason) };
                error::from_store(&error).encode(self.session.protocol, &mut self.output);
            }
            self.stream.write_all(&self.output).await?;
        }
        self.stream.shutdown().await
    }

    async fn serve(&mut self) -> io::Result<()> {
        loop {
            self.settle_wait();
            if let Err(error) = self.dispatch().await {
                // An unauthenticated client may simply have exceeded the lower request size limit.
                let invalid = || Reply::error(format!("ERR {error}"));
                self.flow.reply(self.denied.as_ref().map_or_else(invalid, error::from_store));
                self.is_closing = true;
            }
            if self.drain_start.is_none() && self.client.usage.is_draining() {
                self.drain_start = Some(Instant::now());
            }
            // A disconnected client cannot take an element, and a shutdown cannot wait for one.
            let is_ending = self.is_closing || self.input_closed.is_some() || self.drain_start.is_some();
            if is_ending && self.flow.stop_waiting(self.input_closed) {
                self.is_closing = true;
                self.waiting = None;
            }
            // Further requests may be in the input already.
            let was_full = !self.has_room();
            self.flow.submit();
            if self.node.failures() > 0 && self.drain_pipeline().await? {
                continue;
            }
            if self.read_rest_of_pipeline().await? {
                continue;
            }
            let has_progress = self.write_replies().await?;
            // Queries wait until the replies before them are written.
            self.flow.submit();
            let is_done = self.is_closing || self.input_closed.is_some() && self.waiting.is_none() && !was_full;
            if is_done && self.flow.is_empty() {
                // The client may have closed the connection already.
                let _ = within_limit(&self.client.usage, true, self.stream.shutdown()).await;
                self.linger().await;
                return Ok(());
            }
            // Other commands may be able to start now, and nothing else would wake the connection for them.
            if has_progress || was_full && self.has_room() {
                self.client.usage.record_progress(false);
                continue;
            }
            self.client.usage.record_progress(self.flow.is_idle() && !self.is_subscribed() && self.monitor.is_none());
            self.count_buffers();
            if self.flow.is_empty() {
                cpu::settle();
            }
            self.admit_large_input().await?;
            if self.denied.is_some() {
                self.wait_for_login().await?;
            } else {
                self.wait_for_event().await?;
            }
            // Some commands do not use the flow.
            self.client.usage.record_progress(false);
        }
    }

    /// Marks a blocking command as finished, and queues its reply if `CLIENT UNBLOCK` stopped it.
    fn settle_wait(&mut self) {
        if self.flow.is_waiting() {
            return;
        }
        if let Some(how) = self.client.unblocked().filter(|_| self.calls.lacks_reply(self.flow.len())) {
            self.flow.reply(match how {
                Unblock::Timeout => Reply::NullArray,
                Unblock::Error => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
            });
        }
        self.client.set_blocked(false);
    }

    /// Drains a pipeline in which a write has failed, so that its remaining commands are rejected too. Returns whether
    /// there is more input.
    ///
    /// This happens before the error is sent, because a command that arrives later may be the client's reaction to it.
    /// A client that pipelines may have more commands on their way, so its connection is closed.
    async fn drain_pipeline(&mut self) -> io::Result<bool> {
        if self.waiting.is_some() || !self.has_room() || !self.flow.is_idle() || !self.wants_input() {
            return Ok(false);
        }
        if unconstrained(poll_fn(|cx| Poll::Ready(self.poll_input(cx)))).await?.is_ready() {
            return Ok(true);
        }
        self.is_closing = self.node.failures() > 1 || self.flow.len() > 1 || !self.input.is_empty();
        self.node.forget_failures();
        Ok(false)
    }

    /// During a shutdown, closes the connection once the current pipeline ends. Returns whether there is more input.
    ///
    /// Clients resend a whole pipeline if one of its replies is missing. The last replies are held back meanwhile, so
    /// that the client does not start its next pipeline.
    async fn read_rest_of_pipeline(&mut self) -> io::Result<bool> {
        let Some(start) = self.drain_start.filter(|_| !self.is_closing) else { return Ok(false) };
        let now = Instant::now();
        self.is_closing = now >= start + PIPELINE_TIMEOUT;
        let has_requests = self.waiting.is_some() || !self.has_room() && !self.input.is_empty();
        let is_late = now >= start + INPUT_TIMEOUT;
        if has_requests || !(self.flow.is_idle() || is_late) || !self.wants_input() {
            return Ok(false);
        }
        let end = match (self.input.is_empty(), is_late) {
            (true, true) => now,
            (true, false) => now + PIPELINE_GAP,
            (false, _) => (now + PIPELINE_GAP).max(start + INPUT_TIMEOUT),
        };
        let read = timeout_at(end, unconstrained(poll_fn(|cx| self.poll_input(cx)))).await;
        self.is_closing = read.is_err();
        read.map_or(Ok(false), |read| read.map(|()| true))
    }

    /// During a shutdown, waits for the client to read its last replies. The client discards them once it learns about
    /// a new master, and so may the kernel if a socket is closed with unread input.
    async fn linger(&mut self) {
        if self.drain_start.is_some() && self.client.uses_store.load(Ordering::Relaxed) {
            let _ = timeout(LINGER_TIMEOUT, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await;
        }
    }

    fn has_room(&self) -> bool {
        // Authentication needs an idle flow.
        let awaits_login = self.has_credentials_to_check() && !self.flow.is_idle();
        self.flow.has_room() && self.output.len() < WRITE_BYTES && self.has_room_for_requests() && !awaits_login
    }

    /// Starts commands until one has to wait, or the input is exhausted.
    async fn dispatch(&mut self) -> Result<(), DecodeError> {
        if let Some(next) = self.waiting.take() {
            self.waiting = self.start(next).await;
        }
        let mut arrived = None;
        self.check_memory();
        while !self.is_closing && self.waiting.is_none() && self.has_room() {
            // A long pipeline must not starve other connections on this thread.
            consume_budget().await;
            cpu::spend(0).await;
            if self.has_credentials_to_check() && self.flow.is_idle() {
                self.check_credentials().await;
            }
            if self.denied.is_some() && !self.input.is_empty() {
                self.log_in_without_credentials().await;
            }
            let Some(request) = self.decoder.decode(&mut self.input)? else { return Ok(()) };
            cpu::spend(command::cost(&request)).await;
            let next = self.prepare(request, *arrived.get_or_insert_with(Instant::now));
            self.waiting = self.start(next).await;
        }
        Ok(())
    }

    /// Encodes the replies that are ready, up to a size.
    async fn encode_replies(&mut self, bytes_max: usize) {
        // A reply is encoded in one piece, and a small request can have a huge one.
        if self.flow.ready_bytes() > cpu::BUDGET {
            cpu::spend(self.flow.ready_bytes()).await;
        }
        let mut now = None;
        while self.output.len() < bytes_max
            && let Some(reply) = self.flow.pop()
        {
            self.report_denial(&reply);
            if self.calls.finish(&self.node, &reply, *now.get_or_insert_with(Instant::now)) {
                reply.encode(self.session.protocol, &mut self.output);
            }
        }
    }

    /// Writes the replies that are ready. Returns whether commands in flight made progress meanwhile.
    async fn write_replies(&mut self) -> io::Result<bool> {
        // A confirmation may be sent only once the other nodes count the subscription.
        if let Some(mailbox) = &mut self.mailbox {
            mailbox.wait_until_counted().await;
        }
        let mut has_progress = false;
        loop {
            self.encode_replies(WRITE_BYTES).await;
            if self.output.is_empty() {
                return Ok(has_progress);
            }
            if self.output.len() > WRITE_BYTES {
                // The client may take long to read a large reply.
                self.count_buffers();
            }
            let mut written = 0;
            while written < self.output.len() {
                let is_idle = self.flow.is_idle();
                let write = self.stream.write(&self.output[written..]);
                match within_limit(&self.client.usage, is_idle, beside(&mut self.flow, write)).await? {
                    Some(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Some(bytes) => {
                        self.client.usage.set_stalled(false);
                        written += bytes;
                    }
                    None => {
                        has_progress = true;
                        self.count_buffers();
                    }
                }
            }
            // The TLS layer may have buffered some of the output.
            let is_idle = self.flow.is_idle();
            while within_limit(&self.client.usage, is_idle, beside(&mut self.flow, self.stream.flush()))
                .await?
                .is_none()
            {
                has_progress = true;
                self.count_buffers();
            }
            self.client.usage.set_stalled(false);
            self.client.usage.account.record_bytes(self.output.len());
            self.node.stats.output_bytes.add(self.output.len());
            self.node.stats.writes.add(1);
            self.output.clear();
            if self.output.capacity() > KEPT_BYTES {
                self.output = Vec::new();
                self.count_buffers();
            }
        }
    }

    /// Waits for replies, messages, further input, or a shutdown.
    async fn wait_for_event(&mut self) -> io::Result<()> {
        while !self.wants_input() {
            match timeout(reset::CHECK_INTERVAL, poll_fn(|cx| self.poll_event(cx))).await {
                Ok(event) => return event,
                Err(_) => reset::check(&mut self.stream).await?,
            }
        }
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A blocking command must not pop for a client that has disconnected.
        if self.flow.is_waiting() && self.poll_input(cx)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        if self.client.unblocked().is_some() {
            self.flow.stop_waiting(None);
        }
        let mut is_ready = self.flow.poll(cx).is_ready();
        if is_ready && self.flow.is_idle() {
            // Send the replies first: most clients wait for them before they send more.
            return Poll::Ready(Ok(()));
        }
        if let Some(mailbox) = &mut self.mailbox {
            while self.output.len() < WRITE_BYTES
                && let Poll::Ready(message) = mailbox.poll(&self.node.caller.access, cx)
            {
                message?.encode(self.session.protocol, &mut self.output);
                is_ready = true;
            }
        }
        if self.flow.is_empty() {
            is_ready |= self.take_monitor_lines()? | self.take_sentinel_events()?;
        }
        if !self.is_closing && self.client.usage.poll_end(cx).is_ready() {
            self.is_closing = !self.client.usage.is_draining();
            is_ready |= self.is_closing || self.drain_start.is_none();
        }
        is_ready |= self.poll_input(cx)?.is_ready();
        if is_ready { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Reads further input, if there is room for it.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.wants_input() {
            return Poll::Pending;
        }
        self.poll_read(cx).map_ok(|bytes| {
            // Decoding also takes time if the input contains only empty requests.
            cpu::charge(4 * bytes);
            self.client.usage.account.record_bytes(bytes);
            self.node.stats.input_bytes.add(bytes);
            self.node.stats.reads.add(1);
            self.input_closed = (bytes == 0).then(Instant::now);
        })
    }

    fn wants_input(&self) -> bool {
        let can_start = self.waiting.is_none() && self.has_room();
        !self.is_closing && self.input_closed.is_none() && (can_start || self.input.len() < AHEAD_BYTES)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // A short read tells the runtime that the socket is drained, which saves a system call. In-flight commands
        // share the buffer, so reserving more space allocates a new one. Let small requests use up most of a buffer
        // first.
        if self.input.capacity() - self.input.len() < self.read_bytes / 4 {
            self.input.reserve(self.read_bytes.max(self.input.len()));
        }
        let space = self.input.capacity() - self.input.len();
        let read = pin!(self.stream.read_buf(&mut self.input)).poll(cx);
        if let Poll::Ready(Ok(bytes)) = read
            && bytes == space
            && space >= READ_BYTES.0
        {
            self.read_bytes = READ_BYTES.1;
        }
        read
    }
}

/// Waits for a write while polling the in-flight commands, which may hold resources that other connections need.
/// Returns `None` if they made progress first.
async fn beside<T>(flow: &mut Flow, write: impl Future<Output = io::Result<T>>) -> io::Result<Option<T>> {
    let mut write = pin!(write);
    poll_fn(|cx| match write.as_mut().poll(cx) {
        Poll::Ready(written) => Poll::Ready(written.map(Some)),
        Poll::Pending => flow.poll(cx).map(|()| Ok(None)),
    })
    .await
}

/// Waits for a socket write, with a timeout. Meanwhile, an idle connection can be evicted.
async fn within_limit<T>(usage: &Usage, is_idle: bool, write: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut write = pin!(write);
    // Most writes need no timer, because the socket has room.
    if let Poll::Ready(written) = poll_fn(|cx| Poll::Ready(write.as_mut().poll(cx))).await {
        return written;
    }
    usage.record_progress(is_idle);
    usage.set_stalled(true);
    let ended = async {
        poll_fn(|cx| usage.poll_end(cx)).await;
        // An eviction cannot wait.
        let _ = timeout(SHUTDOWN_WRITE_TIMEOUT, poll_fn(|cx| usage.poll_evicted(cx))).await;
    };
    tokio::select! {
        written = timeout(WRITE_TIMEOUT, write) => written.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())),
        () = ended => Err(io::Error::other("the client does not read its replies")),
    }
}
