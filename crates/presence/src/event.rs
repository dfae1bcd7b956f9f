//! Events, and the node list derived from them.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::{Incarnation, Node};

/// Number of events by which a subscriber may lag.
const EVENTS_KEPT: usize = 1024;

/// A change in membership or store connectivity. Every process receives every membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A process has joined.
    Up(Node),
    /// A process was declared dead. One process also receives the [death](crate::Presence::next_death).
    Down(Node),
    /// A process left gracefully. This does not count as a death.
    Left(Node),
    /// A process that was declared dead has returned with a new incarnation.
    Recovered(Node),
    /// This process was declared dead, for example because it was suspended. Other processes may have deleted its data.
    /// It rejoins automatically with a new incarnation.
    ///
    /// This event is also sent if the store has lost its data.
    DeclaredDead(Node),
    /// This process was declared dead and another has taken its node ID. This is the last event.
    Replaced(Node),
    /// The store is unavailable for the given reason. No changes are reported until it returns.
    Unavailable(String),
    /// The store is available again.
    Available,
    /// Events were missed because the subscriber lagged or the connection was down for too long.
    /// Call [`Presence::nodes`](crate::Presence::nodes) to resynchronize.
    Missed,
}

/// An event subscription, which ends when the process leaves.
#[derive(Debug)]
pub struct Events {
    receiver: broadcast::Receiver<Event>,
}

impl Events {
    /// Returns the next event, or `None` after the last one.
    pub async fn next(&mut self) -> Option<Event> {
        match self.receiver.recv().await {
            Ok(event) => Some(event),
            Err(broadcast::error::RecvError::Lagged(_)) => Some(Event::Missed),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

/// The live nodes, according to the changes that this process has received.
#[derive(Debug)]
pub(crate) struct Members {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    nodes: BTreeMap<String, Incarnation>,
    /// `None` after the last event.
    events: Option<broadcast::Sender<Event>>,
}

impl Members {
    pub(crate) fn new() -> Members {
        let events = Some(broadcast::Sender::new(EVENTS_KEPT));
        Members { state: Mutex::new(State { nodes: BTreeMap::new(), events }) }
    }

    pub(crate) fn nodes(&self) -> Vec<Node> {
        let node = |(id, incarnation): (&String, &Incarnation)| Node { id: id.clone(), incarnation: *incarnation };
        self.state.lock().nodes.iter().map(node).collect()
    }

    pub(crate) fn subscribe(&self) -> Events {
        let closed = || broadcast::channel(1).1;
        Events { receiver: self.state.lock().events.as_ref().map_or_else(closed, broadcast::Sender::subscribe) }
    }

    /// Publishes an event, and updates the node list. An event that changes nothing is a duplicate, and is dropped.
    pub(crate) fn apply(&self, event: Event) {
        let mut state = self.state.lock();
        let is_new = match &event {
            Event::Up(node) | Event::Recovered(node) => {
                state.nodes.insert(node.id.clone(), node.incarnation) != Some(node.incarnation)
            }
            Event::Down(node) | Event::Left(node) | Event::DeclaredDead(node) | Event::Replaced(node) => {
                let is_up = state.nodes.get(&node.id) == Some(&node.incarnation);
                if is_up {
                    state.nodes.remove(&node.id);
                }
                is_up || matches!(event, Event::DeclaredDead(_) | Event::Replaced(_))
            }
            Event::Unavailable(_) | Event::Available | Event::Missed => true,
        };
        if is_new {
            state.publish(event);
        }
    }

    /// Adds this process, without an event.
    pub(crate) fn add_self(&self, node: &Node) {
        self.state.lock().nodes.insert(node.id.clone(), node.incarnation);
    }

    /// Replaces all nodes.
    pub(crate) fn replace(&self, nodes: Vec<Node>) {
        let nodes = nodes.into_iter().map(|node| (node.id, node.incarnation)).collect();
        let mut state = self.state.lock();
        if state.nodes != nodes {
            state.nodes = nodes;
            state.publish(Event::Missed);
        }
    }

    /// Ends all subscriptions.
    pub(crate) fn close(&self) {
        self.state.lock().events = None;
    }
}

impl State {
    fn publish(&self, event: Event) {
        if let Some(events) = &self.events {
            // There may be no subscribers.
            let _ = events.send(event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, incarnation: u64) -> Node {
        Node { id: id.to_owned(), incarnation: Incarnation(incarnation) }
    }

    #[tokio::test]
    async fn repeated_and_late_changes_are_dropped() {
        let members = Members::new();
        let mut events = members.subscribe();
        members.apply(Event::Up(node("a", 1)));
        members.apply(Event::Up(node("a", 1)));
        members.apply(Event::Recovered(node("a", 2)));
        members.apply(Event::Down(node("a", 1)));
        assert_eq!(members.nodes(), [node("a", 2)]);
        members.apply(Event::Left(node("a", 2)));
        members.replace(vec![]);
        members.replace(vec![node("b", 3)]);
        members.close();
        let expected =
            [Event::Up(node("a", 1)), Event::Recovered(node("a", 2)), Event::Left(node("a", 2)), Event::Missed];
        for event in expected {
            assert_eq!(events.next().await, Some(event));
        }
        assert_eq!(events.next().await, None);
        assert_eq!(members.subscribe().next().await, None);
    }

    #[tokio::test]
    async fn slow_subscriber_learns_that_events_are_missing() {
        let members = Members::new();
        let mut events = members.subscribe();
        (0..=EVENTS_KEPT as u64).for_each(|number| members.apply(Event::Up(node("a", number))));
        assert_eq!(events.next().await, Some(Event::Missed));
        assert_eq!(events.next().await, Some(Event::Up(node("a", 1))));
    }
}
