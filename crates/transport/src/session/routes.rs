//! Per-group state on an outbound connection. A group's frames wait here until both processes have admitted it.
//!
//! One request is in flight at a time, so groups that start together share a request and an answer.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use coracle_core::{GroupId, NodeId};
use tokio::time::Instant;

use super::{
    Greeting, SessionError,
    announcement::{GROUPS_MAX, Topic, is_small, sorted},
    line::Line,
    shared::Shared,
};
use crate::{
    GroupHello, Hello, Host, Introduction, Refusal, RefusalScope,
    admission::RemoteProcess,
    links::{Link, Member, Queued},
};

type Key = (GroupId, NodeId);
/// A local node and its generation, or `None` if the group is not hosted.
type Replica = Option<(NodeId, u64)>;

pub(super) struct Routes<'a> {
    shared: &'a Shared,
    link: &'a Link,
    line: Line,
    host: &'a dyn Host,
    routes: BTreeMap<Key, Route>,
    /// Route count that triggers the next sweep for removed peers.
    sweep_at: usize,
    /// Routes for the next requests.
    due: VecDeque<Key>,
    /// Closed routes that are needed again. They become due together, once per retry interval.
    retries: Vec<Key>,
    retried_at: Option<Instant>,
    /// Whether the remote process is waiting for a request, even an empty one.
    owes_request: bool,
    /// The groups in the outstanding request, and when it was sent.
    asked: Option<(Vec<GroupId>, Instant)>,
    /// Groups whose refusals follow.
    refusing: VecDeque<GroupId>,
    held_bytes: usize,
}

/// Admission state for one peer.
struct Route {
    member: Arc<Member>,
    state: State,
    /// The local replica that was announced.
    replica: Replica,
    /// Frames held until the answer arrives.
    held: Vec<Queued>,
    /// Whether the peer was reported as unreachable since the route was last open.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Due,
    Asked,
    Open,
    /// One process does not host the group, or has refused it.
    Closed,
    /// Closed, and waiting for the next retry.
    Retrying,
}

impl<'a> Routes<'a> {
    pub(super) fn new(shared: &'a Shared, link: &'a Link, line: Line, host: &'a dyn Host) -> Routes<'a> {
        Routes {
            shared,
            link,
            line,
            host,
            routes: BTreeMap::new(),
            sweep_at: GROUPS_MAX,
            due: VecDeque::new(),
            retries: Vec::new(),
            retried_at: None,
            owes_request: true,
            asked: None,
            refusing: VecDeque::new(),
            held_bytes: 0,
        }
    }

    /// Returns whether a frame may be written now.
    pub(super) fn is_open(&self, queued: &Queued) -> bool {
        let route = self.routes.get(&key(&queued.member));
        route.is_some_and(|route| {
            let is_from_replica = route.replica.is_some_and(|(node, _)| node == queued.frame.message.from);
            Arc::ptr_eq(&route.member, &queued.member) && is_from_replica && route.is_open(self.host)
        })
    }

    /// Holds a frame until its route opens, or drops it.
    pub(super) fn hold(&mut self, queued: Queued) {
        /// Bytes that a route may hold even if other routes have used up the limit.
        const SMALL_BYTES: usize = 512;
        let is_full = self.held_bytes + queued.size() > self.shared.options.queue.queue_bytes_max;
        let route = self.introduce(&queued.member).filter(|route| match route.state {
            // The frame's sender is not the local node.
            State::Open | State::Closed => false,
            _ => !is_full || (route.held.len() < 2 && queued.size() <= SMALL_BYTES),
        });
        let Some(route) = route else { return queued.member.counters.dropped() };
        let size = queued.size();
        route.held.push(queued);
        self.held_bytes += size;
    }

    /// Schedules announcements for these peers' groups, unless their routes are open.
    pub(super) fn introduce_all<'m>(&mut self, members: impl IntoIterator<Item = &'m Arc<Member>>) {
        for member in members {
            self.introduce(member);
        }
    }

    /// Returns a peer's route after scheduling its announcement if necessary, or `None` if the peer has been removed.
    fn introduce(&mut self, member: &Arc<Member>) -> Option<&mut Route> {
        if !self.link.contains(member) {
            return None;
        }
        let key = key(member);
        if !self.routes.get(&key).is_some_and(|route| Arc::ptr_eq(&route.member, member)) {
            let member = member.clone();
            let held = Vec::new();
            let route = Route { member, state: State::Due, replica: None, held, is_reported: false };
            if let Some(mut former) = self.routes.insert(key, route) {
                former.drop_held(&mut self.held_bytes);
            }
            self.due.push_back(key);
        }
        let route = self.routes.get_mut(&key)?;
        if route.state == State::Closed {
            route.state = State::Retrying;
            self.retries.push(key);
        } else if route.state == State::Open && !route.is_open(self.host) {
            route.state = State::Due;
            self.due.push_back(key);
        }
        Some(route)
    }

    /// Returns the number of routes waiting for a later request.
    pub(super) fn due_len(&self) -> usize {
        self.due.len()
    }

    /// Schedules a request, even an empty one, so that the other process keeps the connection open.
    pub(super) fn keep_alive(&mut self) {
        self.owes_request = true;
    }

    pub(super) fn awaits_answer(&self) -> bool {
        self.asked.is_some()
    }

    /// Returns the time until the answer is overdue or the next retry is due; `None` if nothing is pending.
    pub(super) fn wait(&self) -> Option<Duration> {
        match &self.asked {
            Some((_, at)) => Some(self.shared.options.write_timeout.saturating_sub(at.elapsed())),
            None if self.retries.is_empty() => None,
            None => {
                let options = &self.shared.options;
                let interval = options.backoff_min.min(options.backoff_max);
                Some(self.retried_at.map_or(Duration::ZERO, |at| interval.saturating_sub(at.elapsed())))
            }
        }
    }

    /// Returns the next request, if one is due.
    pub(super) fn request(&mut self) -> Option<Greeting> {
        if self.asked.is_some() {
            return None;
        }
        if self.wait().is_some_and(|wait| wait.is_zero()) {
            self.retried_at = Some(Instant::now());
            self.due.extend(mem::take(&mut self.retries));
        }
        if !mem::take(&mut self.owes_request) && self.due.is_empty() {
            return None;
        }
        self.sweep();
        let (groups, replicas, hello) = self.next_groups();
        let listed = sorted(hello.groups.iter().map(|ours| ours.group));
        for (group, replica) in groups.iter().zip(replicas) {
            let replica = replica.filter(|_| listed.binary_search(group).is_ok());
            for (_, route) in self.routes.range_mut(keys(*group)) {
                if route.state == State::Open && route.replica == replica {
                    continue;
                }
                // Check after reading the hello, since a removed peer's frames may come from a former replica.
                if replica.is_some() && self.link.contains(&route.member) {
                    (route.state, route.replica) = (State::Asked, replica);
                } else {
                    route.close(&mut self.held_bytes);
                }
            }
        }
        self.asked = Some((groups, Instant::now()));
        Some(Topic::Admission.greeting(self.host, hello))
    }

    /// Takes the groups for the next request, and returns them with their local replicas and their hello.
    fn next_groups(&mut self) -> (Vec<GroupId>, Vec<Replica>, Hello) {
        let mut len = self.due.len().min(GROUPS_MAX);
        loop {
            let groups = sorted(self.due.iter().take(len).map(|(group, _)| *group));
            // Read before the hello, so that a restart in between is noticed with the next frame.
            let replicas = groups.iter().map(|group| self.host.replica(*group)).collect();
            let hello = self.host.hello_for(&groups);
            if len <= 1 || is_small(&hello) {
                self.due.drain(..len);
                return (groups, replicas, hello);
            }
            len /= 2;
        }
    }

    /// Drops routes to removed peers whenever the route count has doubled.
    fn sweep(&mut self) {
        if self.routes.len() >= self.sweep_at {
            // The link and each queued or held frame refer to the member, too.
            self.routes.retain(|_, route| Arc::strong_count(&route.member) > 1);
            self.sweep_at = GROUPS_MAX.max(2 * self.routes.len());
        }
    }

    /// Handles the hello that completes the remote side's handshake.
    pub(super) fn connected(&mut self, theirs: &Introduction) {
        self.answered(theirs, &mut Vec::new());
    }

    /// Handles a greeting after the handshake. Moves the frames that may now be written to `released`.
    pub(super) fn receive(
        &mut self,
        greeting: Result<Greeting, SessionError>,
        released: &mut Vec<Queued>,
    ) -> Result<(), SessionError> {
        match (greeting, self.refusing.pop_front()) {
            (Ok(Greeting::Refused(refusal)), Some(group)) => self.refused(group, SessionError::RefusedThere(refusal)),
            (Err(error @ SessionError::RefusedThereOtherwise(_)), Some(group)) => self.refused(group, error),
            (Ok(Greeting::Hello(theirs)), None) => match Topic::of(&theirs.hello) {
                Topic::Admission => self.answered(&theirs, released),
                Topic::Refusals => self.refusing.extend(theirs.hello.groups.iter().map(|ours| ours.group)),
                Topic::Changes => self.changed(&theirs.hello.groups),
            },
            (Ok(Greeting::Refused(refusal)), None) => return Err(SessionError::RefusedThere(refusal)),
            (Ok(_), _) => return Err(SessionError::Malformed("unexpected greeting after the handshake".to_owned())),
            (Err(error), _) => return Err(error),
        }
        Ok(())
    }

    /// Reports that a group was refused. The answer that follows closes its routes.
    fn refused(&self, group: GroupId, error: SessionError) {
        if self.line == Line::Urgent {
            return;
        }
        if let SessionError::RefusedThere(refusal) = &error {
            let peers = self.routes.range(keys(group)).map(|((_, id), _)| *id);
            peers.for_each(|id| self.host.refused(group, id, refusal, RefusalScope::Group));
        }
        self.shared.group_unreachable(self.link, group, &error);
    }

    /// Schedules announcements for groups whose receiver has changed.
    fn changed(&mut self, groups: &[GroupHello]) {
        self.owes_request = true;
        for ours in groups {
            // The remote process handles an in-flight request after sending this notice, so that request need not be
            // resent.
            for (key, route) in self.routes.range_mut(keys(ours.group)).filter(|(_, it)| it.state == State::Open) {
                route.state = State::Due;
                self.due.push_back(*key);
            }
        }
    }

    /// Opens or closes the routes that an answer covers.
    fn answered(&mut self, theirs: &Introduction, released: &mut Vec<Queued>) {
        let groups = self.asked.take().map(|(groups, _)| groups).unwrap_or_default();
        let process = RemoteProcess::new(&theirs.hello, &theirs.addresses);
        let hosted: BTreeMap<Key, &GroupHello> =
            theirs.hello.groups.iter().map(|hosted| ((hosted.group, hosted.node), hosted)).collect();
        for group in groups {
            let routes = self.routes.range_mut(keys(group));
            for (&(_, node), route) in routes.filter(|(_, route)| matches!(route.state, State::Asked | State::Open)) {
                let checked = match hosted.get(&(group, node)) {
                    None => Err(Refusal::NotHosted { group, node }),
                    Some(found) if found.incarnation != route.member.incarnation => Err(Refusal::Incarnation { node }),
                    Some(found) => self.host.admit(found, &process),
                };
                let Err(refusal) = checked else {
                    (route.state, route.is_reported) = (State::Open, false);
                    route.member.counters.set_connected(true);
                    released.extend(route.take_held(&mut self.held_bytes));
                    continue;
                };
                route.close(&mut self.held_bytes);
                let is_new = !mem::replace(&mut route.is_reported, true);
                if is_new && self.line == Line::Main && self.link.contains(&route.member) {
                    report(self.shared, self.link, group, refusal);
                    self.host.unreachable(group, node);
                }
            }
        }
    }
}

impl Drop for Routes<'_> {
    fn drop(&mut self) {
        self.routes.values_mut().for_each(|route| route.close(&mut self.held_bytes));
    }
}

impl Route {
    /// Returns whether the route is open for the current local replica, or for a stopped replica's last frames.
    fn is_open(&self, host: &dyn Host) -> bool {
        self.state == State::Open && host.replica(self.member.group).is_none_or(|now| Some(now) == self.replica)
    }

    fn close(&mut self, held_bytes: &mut usize) {
        self.state = State::Closed;
        self.member.counters.set_connected(false);
        self.drop_held(held_bytes);
    }

    fn take_held(&mut self, held_bytes: &mut usize) -> Vec<Queued> {
        *held_bytes -= self.held.iter().map(Queued::size).sum::<usize>();
        mem::take(&mut self.held)
    }

    fn drop_held(&mut self, held_bytes: &mut usize) {
        self.take_held(held_bytes).iter().for_each(|queued| queued.member.counters.dropped());
    }
}

/// Logs why this process does not send to a remote group.
fn report(shared: &Shared, link: &Link, group: GroupId, refusal: Refusal) {
    if !matches!(refusal, Refusal::NotHosted { .. }) {
        return shared.group_unreachable(link, group, &SessionError::Refused(refusal));
    }
    // Not a fault: a process that restarts takes a while to start all its groups.
    if let Some(suppressed) = link.absence_log.permit() {
        tracing::info!(addresses = ?link.addresses, %refusal, suppressed, "peer not found at its address");
    }
}

fn key(member: &Member) -> Key {
    (member.group, member.id)
}

/// Returns the key range for a group's routes. There are several if one node has replaced another at the same address.
fn keys(group: GroupId) -> RangeInclusive<Key> {
    (group, NodeId(0))..=(group, NodeId(u64::MAX))
}
