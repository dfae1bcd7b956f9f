//! Sessions on connections that this process made: one for each remote process, while there are frames for it.

use std::sync::Arc;

use tokio::time::{Instant, sleep, timeout};

use super::{Adapter, Connection, Greeting, SessionError, SessionOptions, idle::IdleTimer, refuse, shared::Shared};
use crate::{
    Address, Fault, Host, Hosted, Introduction, Refusal, check_introduction,
    links::{Backoff, Closing, Link, Member, Queued, expect_any},
};

/// The reason why a session ends although nothing is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// No frame was sent for a long time.
    Idle,
    /// The link or the transport is closed.
    Closed,
}

/// The task of a link: connects when a frame waits, until the link or the transport is closed.
pub(super) async fn run<A: Adapter>(adapter: Arc<A>, shared: Arc<Shared>, link: Arc<Link>, mut closing: Closing) {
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
            connected = connect(adapter.as_ref(), &shared, &link, host.as_ref()) => connected,
        };
        if let Some((address, session)) = connected {
            tracing::debug!(%address, "connected to a peer");
            let connected_at = Instant::now();
            let ended = session.run(&mut closing).await;
            link.members().iter().for_each(|member| member.counters.set_connected(false));
            match ended {
                Ok(End::Idle) => continue,
                Ok(End::Closed) => return,
                Err(error) => failed(&shared, &link, host.as_ref(), &address, &error),
            }
            // Only after a session that lasted: a process may accept connections and close each at once.
            if connected_at.elapsed() > backoff_max {
                backoff.reset();
            }
        }
        link.down();
        link.members().iter().for_each(|member| host.unreachable(member.group, member.id));
        tokio::select! {
            () = closing.closed() => return,
            () = sleep(backoff.next_wait()) => link.up(),
        }
    }
}

/// Connects to the first address whose process hosts one of the expected nodes.
async fn connect<'a, A: Adapter>(
    adapter: &A,
    shared: &'a Shared,
    link: &'a Link,
    host: &'a dyn Host,
) -> Option<(Address, Session<'a, A::Connection>)> {
    for address in &link.addresses {
        let attempt = async {
            let connection = adapter.connect(address).await?;
            let session = timeout(shared.options.handshake_timeout, Session::introduce(shared, link, host, connection));
            session.await.map_err(|_| SessionError::Timeout)?
        };
        match attempt.await {
            Ok(session) => return Some((address.clone(), session)),
            Err(error) => failed(shared, link, host, address, &error),
        }
    }
    None
}

/// Counts, logs and reports the reason why there is no connection to an address.
fn failed(shared: &Shared, link: &Link, host: &dyn Host, address: &Address, error: &SessionError) {
    if let SessionError::RefusedThere(refusal) = error {
        link.members().iter().for_each(|member| host.refused(member.group, member.id, refusal));
    }
    shared.outgoing_ended(link, address, error);
}

/// A session after its handshake.
struct Session<'a, C> {
    shared: &'a Shared,
    link: &'a Link,
    host: &'a dyn Host,
    connection: C,
    /// The nodes in the last hello of this process.
    ours: Hosted,
    /// The nodes in the last hello of the other process.
    theirs: Hosted,
    /// Time of the last hello of this process.
    introduced_at: Instant,
}

impl<'a, C: Connection> Session<'a, C> {
    /// Does the handshake on a new connection.
    async fn introduce(
        shared: &'a Shared,
        link: &'a Link,
        host: &'a dyn Host,
        mut connection: C,
    ) -> Result<Session<'a, C>, SessionError> {
        let introduction = Introduction::from_host(host);
        let ours = Hosted::of(&introduction.hello);
        connection.add_greeting(Greeting::Hello(introduction))?;
        connection.write().await?;
        let theirs = expect_hello(connection.read_greeting().await?)?;
        if let Err(refusal) = check(host, link, &theirs) {
            return Err(refuse(&mut connection, refusal).await);
        }
        connection.add_greeting(Greeting::Welcome)?;
        connection.write().await?;
        let (theirs, introduced_at) = (Hosted::of(&theirs.hello), Instant::now());
        let session = Session { shared, link, host, connection, ours, theirs, introduced_at };
        session.update_members();
        Ok(session)
    }

    /// Writes the queued frames until the session ends.
    async fn run(mut self, closing: &mut Closing) -> Result<End, SessionError> {
        let SessionOptions { batch_bytes_max, idle_timeout, shutdown_timeout, .. } = self.shared.options;
        let mut batch = Vec::new();
        // The other process closes after the whole time, and would lose frames that are in flight then.
        let mut idle = IdleTimer::new(idle_timeout / 2);
        loop {
            idle.restart();
            tokio::select! {
                biased;
                () = closing.closed() => {
                    // A process that does not read must not delay the shutdown.
                    return timeout(shutdown_timeout, self.flush()).await.unwrap_or(Ok(End::Closed));
                }
                greeting = self.connection.read_greeting() => {
                    self.answered(greeting?)?;
                    continue;
                }
                () = self.link.joined() => {
                    self.introduce_members().await?;
                    continue;
                }
                is_needed = self.link.ready() => if !is_needed {
                    return Ok(self.close(End::Closed).await);
                },
                () = idle.expired() => return Ok(self.close(End::Idle).await),
            }
            self.link.take(batch_bytes_max, &mut batch);
            if batch.is_empty() {
                // The link was asked for a connection, and not for a frame.
                continue;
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
                return Ok(self.close(End::Closed).await);
            }
            self.send(&mut batch).await?;
        }
    }

    async fn close(self, end: End) -> End {
        // The frames were written; the link connects again for the next ones.
        let _ = timeout(self.shared.options.write_timeout, self.connection.close()).await;
        end
    }

    /// Updates the members of the link: marks those that the other process hosts as connected, and reports the others
    /// to the host.
    fn update_members(&self) {
        for member in self.link.members() {
            let expected = self.expect(&member);
            member.counters.set_connected(expected.is_ok());
            if let Err(refusal) = expected {
                self.report_absent(&member, &refusal);
            }
        }
    }

    /// Checks that the other process hosts the expected incarnation of a node.
    fn expect(&self, member: &Member) -> Result<(), Refusal> {
        self.theirs.expect(member.group, member.id, member.incarnation)
    }

    fn report_absent(&self, member: &Member, refusal: &Refusal) {
        self.shared.faults.count(Fault::Refused);
        if let Some(suppressed) = self.link.log.permit() {
            let addresses = &self.link.addresses;
            tracing::warn!(?addresses, %refusal, suppressed, "peer not found at its address");
        }
        self.host.unreachable(member.group, member.id);
    }

    /// Introduces this process again if the link has a node that the other one did not host at the last hello. Both
    /// then know the node's group before its first frame.
    async fn introduce_members(&mut self) -> Result<(), SessionError> {
        if self.link.members().iter().all(|member| self.expect(member).is_ok()) {
            return Ok(());
        }
        self.say_hello();
        self.write().await
    }

    /// Takes the other process's answer to a further hello.
    fn answered(&mut self, greeting: Greeting) -> Result<(), SessionError> {
        let theirs = expect_hello(greeting)?;
        check(self.host, self.link, &theirs).map_err(SessionError::Refused)?;
        self.theirs = Hosted::of(&theirs.hello);
        self.update_members();
        Ok(())
    }

    /// Writes a batch of frames at once.
    async fn send(&mut self, batch: &mut Vec<Queued>) -> Result<(), SessionError> {
        batch.drain(..).for_each(|queued| self.add(queued));
        self.write().await
    }

    async fn write(&mut self) -> Result<(), SessionError> {
        let written = timeout(self.shared.options.write_timeout, self.connection.write()).await;
        written.map_err(|_| SessionError::Timeout)?
    }

    /// Adds a frame to the next write, or drops it if one of the processes does not host its end of it.
    fn add(&mut self, Queued { frame, member, .. }: Queued) {
        if let Err(refusal) = self.expect(&member) {
            member.counters.dropped();
            member.counters.set_connected(false);
            // The other process may have opened the group since. It is asked again, but not for each frame.
            if self.introduced_at.elapsed() >= self.shared.options.backoff_max {
                self.report_absent(&member, &refusal);
                self.say_hello();
            }
            return;
        }
        let (group, from) = (frame.group, frame.message.from);
        if !self.ours.contains(group, from) {
            self.say_hello();
        }
        if !self.ours.contains(group, from) {
            member.counters.dropped();
            return;
        }
        member.counters.set_connected(true);
        match self.connection.add_frame(frame) {
            Ok(bytes) => member.counters.sent(bytes),
            Err(error) => {
                member.counters.dropped();
                if let Some(suppressed) = self.link.log.permit() {
                    tracing::warn!(%error, suppressed, "dropped a frame that cannot be sent");
                }
            }
        }
    }

    /// Adds a hello with the current groups of this process. The other process answers with its own.
    fn say_hello(&mut self) {
        let introduction = Introduction::from_host(self.host);
        self.introduced_at = Instant::now();
        let ours = Hosted::of(&introduction.hello);
        match self.connection.add_greeting(Greeting::Hello(introduction)) {
            Ok(()) => self.ours = ours,
            Err(error) => {
                if let Some(suppressed) = self.link.log.permit() {
                    tracing::warn!(%error, suppressed, "cannot announce this process's groups");
                }
            }
        }
    }
}

/// Checks whether the process is admitted and hosts one of the expected nodes.
fn check(host: &dyn Host, link: &Link, theirs: &Introduction) -> Result<(), Refusal> {
    check_introduction(host, theirs)?;
    expect_any(&theirs.hello, &link.members())
}

fn expect_hello(greeting: Greeting) -> Result<Introduction, SessionError> {
    match greeting {
        Greeting::Hello(theirs) => Ok(theirs),
        Greeting::Refused(refusal) => Err(SessionError::RefusedThere(refusal)),
        Greeting::Welcome => Err(SessionError::Malformed("expected a hello, got a welcome".to_owned())),
    }
}
