//! A process's background task, which sends heartbeats and requests to the store, one at a time.

use std::{collections::VecDeque, mem, ops::ControlFlow, sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};

use crate::{
    Error, Event, Incarnation, Node, Options, Result,
    event::Members,
    presence::Death,
    session::{News, Outcome, Reply, Request, Session, Update},
};

/// Time that a new process waits for an unavailable store.
const PATIENCE: Duration = Duration::from_secs(10);

/// A request from the application.
#[derive(Debug)]
pub(crate) enum Command {
    NextDeath(oneshot::Sender<Death>),
    Confirm(Incarnation, oneshot::Sender<()>),
    Release { death: Incarnation, claimer: Incarnation },
    Leave(oneshot::Sender<Result<()>>),
}

#[derive(Debug)]
enum Registration {
    Joining {
        is_back: bool,
        /// The node ID's current owner, as found by an earlier attempt.
        owner: Option<Owner>,
    },
    Up,
}

/// The process that holds the ID that this process wants to join with.
#[derive(Debug)]
struct Owner {
    incarnation: Incarnation,
    deadline: i64,
    /// Whether the deadline has moved since the first attempt.
    has_moved: bool,
}

impl Owner {
    /// Returns whether the owner is sending heartbeats, given its current deadline. Changes below `tolerance` do not
    /// count.
    fn is_alive(&mut self, deadline: i64, tolerance: i64) -> bool {
        // The deadline moves back if the store's clock is set back.
        self.deadline = self.deadline.min(deadline);
        if deadline - self.deadline <= tolerance {
            return false;
        }
        self.deadline = deadline;
        // After a pause, the store extends all deadlines once. Only heartbeats extend a deadline again.
        mem::replace(&mut self.has_moved, true)
    }
}

pub(crate) struct Driver {
    session: Box<dyn Session>,
    options: Options,
    members: Arc<Members>,
    commands: mpsc::UnboundedReceiver<Command>,
    /// Sender for `Death` handles, which must not keep the presence alive.
    sender: mpsc::WeakUnboundedSender<Command>,
    /// This process's node, or `None` for an observer.
    node: Option<watch::Sender<Node>>,
    registration: Registration,
    /// Receives the result of the first registration or poll.
    ready: Option<oneshot::Sender<Result<()>>>,
    beat_at: Instant,
    poll_at: Instant,
    /// Start of the current run of failed requests.
    failing_since: Option<Instant>,
    /// End of the backoff after a failed request.
    retry_at: Instant,
    /// Callers waiting for a death.
    waiting: VecDeque<oneshot::Sender<Death>>,
    has_deaths: bool,
    /// Number of deaths that this process has claimed.
    claims: u64,
    /// Whether the response to the last claim is missing.
    is_claim_open: bool,
    confirmations: VecDeque<(Incarnation, oneshot::Sender<()>)>,
    /// Deaths to release back to the store. They wait for the next interval, so that a handler that always fails does
    /// not run in a tight loop.
    releases: VecDeque<Incarnation>,
    release_at: Instant,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.members.close();
    }
}

impl Driver {
    pub(crate) fn new(
        session: Box<dyn Session>,
        options: Options,
        members: Arc<Members>,
        commands: (mpsc::WeakUnboundedSender<Command>, mpsc::UnboundedReceiver<Command>),
        node: Option<watch::Sender<Node>>,
        ready: oneshot::Sender<Result<()>>,
    ) -> Driver {
        let now = Instant::now();
        let (sender, commands) = commands;
        Driver {
            session,
            options,
            members,
            commands,
            sender,
            node,
            registration: Registration::Joining { is_back: false, owner: None },
            ready: Some(ready),
            beat_at: now,
            poll_at: now,
            failing_since: None,
            retry_at: now,
            waiting: VecDeque::new(),
            has_deaths: false,
            claims: 0,
            is_claim_open: false,
            confirmations: VecDeque::new(),
            releases: VecDeque::new(),
            release_at: now,
        }
    }

    /// Runs until the process leaves, another process takes its ID, or the application drops its handles.
    pub(crate) async fn run(mut self) {
        loop {
            let (at, request) = self.next_request();
            let is_available = self.failing_since.is_none();
            let flow = tokio::select! {
                // On a slow store, a request is always due. Commands and changes therefore come first.
                biased;
                command = self.commands.recv() => match command {
                    Some(command) => self.handle(command).await,
                    None => return,
                },
                update = self.session.changed(), if is_available => {
                    self.apply(update);
                    ControlFlow::Continue(())
                }
                // A timer would delay a request that is already due.
                () = async { if at > Instant::now() { sleep_until(at).await } } => self.send(request).await,
            };
            if flow.is_break() {
                return;
            }
        }
    }

    /// Returns the next request, and when to send it. If several are due, the last one in this function wins.
    fn next_request(&mut self) -> (Instant, Request) {
        let earliest = Instant::now().max(self.retry_at);
        let mut next = (self.poll_at.max(earliest), Request::Poll);
        let mut add = |at: Instant, request| {
            let at = at.max(earliest);
            if at <= next.0 {
                next = (at, request);
            }
        };
        let node = self.own_node();
        // Only registered nodes can hold deaths.
        if let Some(node) = node.clone().filter(|_| matches!(self.registration, Registration::Up)) {
            self.waiting.retain(|caller| !caller.is_closed());
            // The store may have executed an unanswered claim, in which case it offers the death to no other process.
            if self.is_claim_open || (self.has_deaths && !self.waiting.is_empty()) {
                add(earliest, Request::Claim { node: node.clone(), sequence: self.claims });
            }
            if let Some(death) = self.releases.front() {
                add(self.release_at, Request::Release { node, death: *death });
            }
        }
        if let Some((death, _)) = self.confirmations.front() {
            add(earliest, Request::Confirm(*death));
        }
        if let Some(at) = self.session.poll_at() {
            add(at, Request::Poll);
        }
        if let Some(node) = node {
            let heartbeat = match self.registration {
                Registration::Joining { is_back, .. } => Request::Join { node, is_back },
                Registration::Up => Request::Beat(node),
            };
            add(self.beat_at, heartbeat);
        }
        next
    }

    async fn handle(&mut self, command: Command) -> ControlFlow<()> {
        match command {
            Command::NextDeath(caller) => self.waiting.push_back(caller),
            Command::Confirm(death, caller) => self.confirmations.push_back((death, caller)),
            // Declaring this process dead already released its deaths, and it may have claimed them again since.
            Command::Release { claimer, .. } if self.own_node().is_none_or(|node| node.incarnation != claimer) => {}
            Command::Release { death, .. } => {
                if self.releases.is_empty() {
                    self.release_at = Instant::now() + self.options.poll_interval;
                }
                self.releases.push_back(death);
            }
            Command::Leave(caller) => {
                // Heartbeats continue meanwhile, so that this process is not declared dead.
                while !self.confirmations.is_empty() && self.failing_since.is_none() {
                    let (_, request) = self.next_request();
                    self.send(request).await?;
                }
                let leave = self.own_node().map(Request::Leave);
                let left = match leave {
                    Some(leave) => self.session.call(&leave).await.map(drop),
                    None => Ok(()),
                };
                let has_left = left.is_ok();
                // The caller may have stopped waiting.
                let _ = caller.send(left);
                if has_left {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn own_node(&self) -> Option<Node> {
        self.node.as_ref().map(|node| node.borrow().clone())
    }

    async fn send(&mut self, request: Request) -> ControlFlow<()> {
        let sent = Instant::now();
        let is_claim = matches!(request, Request::Claim { .. });
        self.is_claim_open |= is_claim;
        let Reply { outcome, update, timeout } = match self.session.call(&request).await {
            Ok(reply) => reply,
            Err(error) => return self.fail(sent, error),
        };
        self.is_claim_open &= !is_claim;
        if self.failing_since.take().is_some() {
            tracing::info!("the store is available again");
            self.members.apply(Event::Available);
        }
        // Every reply includes the changes, so the next poll can wait. Stores detect their own pauses by the absence of
        // requests, so a process is never silent for longer than a quarter of the timeout.
        self.poll_at = sent + self.options.poll_interval.min(timeout / 4);
        let flow = self.complete(sent, request, outcome);
        self.apply(update);
        let is_ready = self.node.is_none() || matches!(self.registration, Registration::Up);
        if let Some(ready) = self.ready.take_if(|_| is_ready) {
            let _ = ready.send(Ok(()));
        }
        flow
    }

    fn fail(&mut self, sent: Instant, error: Error) -> ControlFlow<()> {
        if self.failing_since.is_none() {
            tracing::warn!(%error, "the store is unavailable");
            let reason = match &error {
                Error::Unavailable(reason) | Error::Refused(reason) => reason.clone(),
                other => other.to_string(),
            };
            self.members.apply(Event::Unavailable(reason));
        }
        let since = *self.failing_since.get_or_insert(sent);
        // After a short outage, the failed heartbeat must reach the store quickly. After a long outage, every node gets
        // the full timeout.
        let pause = (since.elapsed() / 4).clamp(self.options.timeout / 20, self.options.timeout / 4);
        self.retry_at = Instant::now() + pause;
        if let Registration::Joining { owner, .. } = &mut self.registration {
            // The store may extend all deadlines when it returns.
            *owner = None;
        }
        let is_final = matches!(error, Error::Refused(_)) || since.elapsed() >= PATIENCE;
        match self.ready.take_if(|_| is_final) {
            Some(ready) => end(ready, error),
            None => ControlFlow::Continue(()),
        }
    }

    fn complete(&mut self, sent: Instant, request: Request, outcome: Outcome) -> ControlFlow<()> {
        // The pause after a slow response leaves time for another request.
        let next = |interval: Duration| (sent + interval).max(Instant::now() + interval / 10);
        match (request, outcome) {
            (Request::Join { node, .. }, Outcome::Occupied { owner, deadline }) => {
                self.beat_at = next(self.options.timeout / 10);
                return self.check_owner(node, owner, deadline);
            }
            (Request::Join { .. } | Request::Beat(_) | Request::Claim { .. }, Outcome::Unknown) => self.rejoin(),
            (Request::Join { node, .. }, _) => {
                self.beat_at = next(self.options.heartbeat_interval);
                self.registration = Registration::Up;
                self.members.add_self(&node);
            }
            (Request::Beat(_), _) => self.beat_at = next(self.options.heartbeat_interval),
            (Request::Claim { node: claimer, .. }, Outcome::Claimed(node)) => {
                self.claims += 1;
                let death = Death::new(node, claimer.incarnation, self.sender.clone());
                if let Some(caller) = self.waiting.pop_front() {
                    // If the caller has stopped waiting, dropping the death releases it.
                    let _ = caller.send(death);
                }
            }
            (Request::Confirm(_), _) => {
                if let Some((_, caller)) = self.confirmations.pop_front() {
                    let _ = caller.send(());
                }
            }
            (Request::Release { .. }, _) => {
                self.releases.pop_front();
            }
            (Request::Poll | Request::Claim { .. } | Request::Leave(_), _) => {}
        }
        ControlFlow::Continue(())
    }

    /// Fails the join if the ID's owner is alive. An owner that has crashed is declared dead after its timeout.
    fn check_owner(&mut self, node: Node, found: Incarnation, deadline: i64) -> ControlFlow<()> {
        let Registration::Joining { owner, .. } = &mut self.registration else { return ControlFlow::Continue(()) };
        let owner = owner.get_or_insert(Owner { incarnation: found, deadline, has_moved: false });
        // Databases estimate the deadline.
        let tolerance = i64::try_from(self.options.timeout.as_millis() / 2).unwrap_or(i64::MAX);
        if owner.incarnation == found && !owner.is_alive(deadline, tolerance) {
            return ControlFlow::Continue(());
        }
        match self.ready.take() {
            Some(ready) => end(ready, Error::Duplicate(node.id)),
            None => {
                tracing::warn!(node = node.id, "another process has taken this node's ID");
                self.members.apply(Event::Replaced(node));
                ControlFlow::Break(())
            }
        }
    }

    /// Rejoins with a new incarnation, because this process was declared dead.
    fn rejoin(&mut self) {
        let Some(node) = &self.node else { return };
        let dead = node.borrow().clone();
        tracing::warn!(node = dead.id, "this process was declared dead; rejoining");
        node.send_modify(|node| node.incarnation = Incarnation::random());
        self.registration = Registration::Joining { is_back: true, owner: None };
        self.beat_at = Instant::now();
        self.releases.clear();
        self.members.apply(Event::DeclaredDead(dead));
    }

    fn apply(&mut self, update: Update) {
        self.has_deaths = update.has_deaths;
        let changes = match update.news {
            News::Changes(changes) => changes,
            News::Nodes(nodes) => return self.members.replace(nodes),
        };
        for change in changes {
            match &change {
                Event::Down(node) if Some(node) == self.own_node().as_ref() => self.rejoin(),
                _ => self.members.apply(change),
            }
        }
    }
}

/// Reports that the process could not join.
fn end(ready: oneshot::Sender<Result<()>>, error: Error) -> ControlFlow<()> {
    let _ = ready.send(Err(error));
    ControlFlow::Break(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heartbeats_show_that_an_owner_is_alive() {
        for (deadlines, is_alive) in [
            (vec![1000, 1000, 1550, 1550], false),
            (vec![1000, 0, 0], false),
            (vec![1000, 1500, 2000, 2500, 3000], true),
            (vec![3_600_000, 1000, 2000, 3000], true),
        ] {
            let mut owner = Owner { incarnation: Incarnation(1), deadline: deadlines[0], has_moved: false };
            assert_eq!(deadlines.iter().any(|deadline| owner.is_alive(*deadline, 500)), is_alive, "{deadlines:?}");
        }
    }
}
