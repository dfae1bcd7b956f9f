//! Outbound sessions: one per remote process, for as long as there are frames to send.

use std::sync::Arc;

use tokio::time::{Instant, sleep, timeout};

use super::{
    Adapter, Connection, Greeting, SessionError, SessionOptions,
    announcement::GROUPS_MAX,
    idle::IdleTimer,
    line::{self, Line},
    refuse,
    routes::Routes,
    shared::Shared,
};
use crate::{
    Address, Host, Introduction, RefusalScope, check_introduction,
    links::{Backoff, Closing, Link, Member, Queued, expect_any},
};

/// The reason a session closes without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// No frame was sent for a long time.
    Idle,
    /// The link or the transport is closed.
    Closed,
}

/// A link's task: connects whenever a frame is queued, until the link or the transport is closed.
pub(super) async fn run<A: Adapter>(
    adapter: Arc<A>,
    shared: Arc<Shared>,
    link: Arc<Link>,
    line: Line,
    mut closing: Closing,
) {
    let SessionOptions { backoff_min, backoff_max, .. } = shared.options;
    let mut backoff = Backoff::new(backoff_min, backoff_max);
    loop {
        let is_needed = tokio::select! {
            () = closing.closed() => false,
            is_needed = link.ready() => is_needed,
        };
        let Some(host) = shared.host.get().filter(|_| is_needed) else { return };
        let connected = tokio::select! {
            () = closing.closed() => return,
            connected = connect(adapter.as_ref(), &shared, &link, line, host.as_ref()) => connected,
        };
        let lost = if let Some((address, session)) = connected {
            tracing::debug!(%address, "connected to a peer");
            let connected_at = Instant::now();
            let error = match session.run(&mut closing).await {
                Ok(End::Idle) => {
                    link.take_tried();
                    continue;
                }
                Ok(End::Closed) => return,
                Err(error) => error,
            };
            // Reset only after a long-lived session, since a process may accept connections and close them immediately.
            if connected_at.elapsed() > backoff_max {
                backoff.reset();
            }
            link.fail();
            link.take_tried();
            let members = link.members();
            failed(&shared, (&link, line), host.as_ref(), &address, &members, &error);
            members
        } else {
            link.fail();
            link.take_tried()
        };
        if line == Line::Main {
            lost.iter().for_each(|member| host.unreachable(member.group, member.id));
        }
        tokio::select! {
            () = closing.closed() => return,
            () = sleep(backoff.next_wait()) => {}
            () = async { sleep(backoff_min).await; link.heard().await } => {}
        }
        link.up();
    }
}

/// Connects to the first address whose process hosts one of the expected nodes.
///
/// A hello lists only some of the link's groups, starting with the highest IDs. If none is admitted, another connection
/// tries the next groups.
async fn connect<'a, A: Adapter>(
    adapter: &A,
    shared: &'a Shared,
    link: &'a Link,
    line: Line,
    host: &'a dyn Host,
) -> Option<(Address, Session<'a, A::Connection>)> {
    let mut tried_tls = None;
    for address in &link.addresses {
        let mut untried = None;
        loop {
            let connection = adapter.connect(address).await;
            if address.is_tls() && !matches!(connection, Err(SessionError::NoCertificates(_))) {
                tried_tls = Some(address);
            }
            let connection = match connection {
                Ok(connection) => connection,
                Err(error) => break failed(shared, (link, line), host, address, &[], &error),
            };
            let untried = untried.get_or_insert_with(|| link.members());
            let mut routes = Routes::new(shared, link, line, host);
            routes.introduce_all(untried.iter().rev().take(GROUPS_MAX));
            let hello = routes.request().map(|hello| line.mark(hello));
            let listed = untried.split_off(untried.len().saturating_sub(GROUPS_MAX) + routes.due_len());
            let mut session = Session { shared, link, line, connection, routes };
            let introduced = timeout(shared.options.handshake_timeout, session.introduce(host, hello, &listed)).await;
            let Err(error) = introduced.unwrap_or(Err(SessionError::Timeout)) else {
                if let Some(tls) = tried_tls.filter(|_| address.is_plain_text()) {
                    shared.fell_back(tls, address);
                }
                return Some((address.clone(), session));
            };
            failed(shared, (link, line), host, address, &listed, &error);
            let is_refused = matches!(
                error,
                SessionError::Refused(_) | SessionError::RefusedThere(_) | SessionError::RefusedThereOtherwise(_)
            );
            if !is_refused || untried.is_empty() {
                break;
            }
        }
    }
    None
}

/// Counts, logs and reports a failure to connect to these members at one address.
fn failed(
    shared: &Shared,
    (link, line): (&Link, Line),
    host: &dyn Host,
    address: &Address,
    members: &[Arc<Member>],
    error: &SessionError,
) {
    if line == Line::Urgent {
        return tracing::debug!(%address, %error, "no second connection to a peer; urgent frames take the first");
    }
    if let SessionError::RefusedThere(refusal) = error {
        members.iter().for_each(|member| host.refused(member.group, member.id, refusal, RefusalScope::Process));
    }
    shared.outgoing_ended(link, address, error);
}

struct Session<'a, C> {
    shared: &'a Shared,
    link: &'a Link,
    line: Line,
    connection: C,
    routes: Routes<'a>,
}

impl<C: Connection> Session<'_, C> {
    /// Performs the handshake, with a hello that covers the `listed` members' groups.
    async fn introduce(
        &mut self,
        host: &dyn Host,
        hello: Option<Greeting>,
        listed: &[Arc<Member>],
    ) -> Result<(), SessionError> {
        hello.into_iter().try_for_each(|hello| self.connection.add_greeting(hello))?;
        self.connection.write().await?;
        let theirs = expect_hello(self.connection.read_greeting().await?)?;
        if let Err(refusal) = check_introduction(host, &theirs).and_then(|()| expect_any(&theirs.hello, listed)) {
            return Err(refuse(&mut self.connection, refusal).await);
        }
        let accepts_urgent = line::accepts_urgent(&theirs.hello);
        if self.line == Line::Urgent && !accepts_urgent {
            // The process was replaced by an earlier version, which the main line is about to notice.
            return Err(SessionError::Closed);
        }
        self.link.set_accepts_urgent(accepts_urgent);
        self.connection.add_greeting(Greeting::Welcome)?;
        self.connection.write().await?;
        self.routes.connected(&theirs);
        Ok(())
    }

    /// Writes the queued frames until the session ends.
    async fn run(mut self, closing: &mut Closing) -> Result<End, SessionError> {
        let SessionOptions { batch_bytes_max, idle_timeout, shutdown_timeout, .. } = self.shared.options;
        let mut batch = Vec::new();
        // The remote side closes after the full timeout, which would lose any frames in flight.
        let mut idle = IdleTimer::new(idle_timeout / 2);
        loop {
            idle.restart();
            let wait = self.routes.wait();
            tokio::select! {
                biased;
                () = closing.closed() => {
                    // A process that does not read must not delay the shutdown.
                    return timeout(shutdown_timeout, self.flush()).await.unwrap_or(Ok(End::Closed));
                }
                greeting = self.connection.read_greeting() => self.routes.receive(greeting, &mut batch)?,
                () = self.link.joined() => self.routes.introduce_all(&self.link.take_new()),
                () = async { sleep(wait.unwrap_or_default()).await }, if wait.is_some() => {
                    if self.routes.awaits_answer() {
                        return Err(SessionError::Timeout);
                    }
                }
                is_needed = self.link.ready() => {
                    if !is_needed {
                        return Ok(self.close(End::Closed).await);
                    }
                    self.link.take(batch_bytes_max, &mut batch);
                }
                () = idle.expired(), if wait.is_none() => {
                    if !self.link.take_bypassed() {
                        return Ok(self.close(End::Idle).await);
                    }
                    // Otherwise the next entries would wait for a handshake.
                    self.routes.keep_alive();
                }
            }
            tokio::select! {
                // Most writes complete at once.
                biased;
                written = self.send(&mut batch) => written?,
                () = async { closing.closed().await; sleep(shutdown_timeout).await } => return Ok(End::Closed),
            }
        }
    }

    /// Writes all queued frames and closes the connection.
    async fn flush(mut self) -> Result<End, SessionError> {
        let mut batch = Vec::new();
        loop {
            self.link.take(self.shared.options.batch_bytes_max, &mut batch);
            if batch.is_empty() {
                if !self.routes.awaits_answer() {
                    return Ok(self.close(End::Closed).await);
                }
                let greeting = self.connection.read_greeting().await;
                self.routes.receive(greeting, &mut batch)?;
            }
            self.send(&mut batch).await?;
        }
    }

    async fn close(self, end: End) -> End {
        // The frames were written; the link connects again for the next ones.
        let _ = timeout(self.shared.options.write_timeout, self.connection.close()).await;
        end
    }

    /// Writes the frames whose routes are open and any request that is due, all at once.
    async fn send(&mut self, batch: &mut Vec<Queued>) -> Result<(), SessionError> {
        let added = self.add(batch);
        let mut is_empty = added.is_none();
        if let Some(request) = self.routes.request() {
            self.connection.add_greeting(request)?;
            is_empty = false;
        }
        if is_empty {
            return Ok(());
        }
        let mebibytes = u32::try_from(added.unwrap_or(0) >> 20).unwrap_or(u32::MAX);
        let time_max = self.shared.options.write_timeout.saturating_mul(mebibytes.max(1));
        let written = timeout(time_max, self.connection.write()).await;
        written.map_err(|_| SessionError::Timeout)?
    }

    /// Adds frames to the next write, except those that have to wait. Returns the added size, or `None` if nothing was
    /// added.
    fn add(&mut self, batch: &mut Vec<Queued>) -> Option<usize> {
        let mut added = None;
        // Consecutive frames between the same two nodes share one check.
        let mut open = None;
        for queued in batch.drain(..) {
            let ends = Some((Arc::as_ptr(&queued.member), queued.frame.message.from));
            if ends != open && !self.routes.is_open(&queued) {
                self.routes.hold(queued);
                open = None;
                continue;
            }
            (open, added) = (ends, Some(added.unwrap_or(0) + queued.size()));
            // The peer's former link, which shares its counters, may have closed since the route was opened.
            queued.member.counters.set_connected(true);
            match self.connection.add_frame(queued.frame) {
                Ok(bytes) => queued.member.counters.sent(bytes),
                Err(error) => {
                    queued.member.counters.dropped();
                    if let Some(suppressed) = self.link.log.permit() {
                        tracing::warn!(%error, suppressed, "dropped a frame that cannot be sent");
                    }
                }
            }
        }
        added
    }
}

fn expect_hello(greeting: Greeting) -> Result<Introduction, SessionError> {
    match greeting {
        Greeting::Hello(theirs) => Ok(theirs),
        Greeting::Refused(refusal) => Err(SessionError::RefusedThere(refusal)),
        Greeting::Welcome => Err(SessionError::Malformed("expected a hello, got a welcome".to_owned())),
    }
}
