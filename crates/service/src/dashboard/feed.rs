//! Node updates for dashboard viewers.
//!
//! One task encodes each update once, and all viewers share its bytes. A slow viewer skips updates, and never delays
//! the node.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use coracle::{Detail, core::NodeId};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::{
    sync::{Semaphore, broadcast},
    time::{MissedTickBehavior, interval},
};

use super::{events, messages, samples::Samples, viewer::event};
use crate::admin::{LocalNode, NodeControl, node_state};

const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which rates are sampled and the other members are polled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Without viewers, a silent member is polled once in this many rounds, because each poll dials it repeatedly.
const SILENT_ROUNDS: u8 = 10;
/// Number of events sent to a new viewer.
const EVENTS_MAX: usize = 100;
/// Number of updates queued for a slow viewer. The queue is shared, so this bounds the memory for all viewers.
const UPDATES_MAX: usize = 8;
const VIEWERS_MAX: usize = 64;

pub(super) struct Feed {
    node: NodeId,
    updates: broadcast::Sender<Bytes>,
    /// Summaries of sent Raft messages, for the viewers that request them.
    pub(super) messages: broadcast::Sender<Bytes>,
    /// Limits the number of viewers.
    pub(super) places: Arc<Semaphore>,
    /// Held by the viewer that reads keys.
    pub(super) reading: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    samples: Samples,
    next_sample: Option<Instant>,
    events: VecDeque<Json>,
    /// The state reported by each other member that responds.
    others: BTreeMap<NodeId, Json>,
}

impl Feed {
    pub(super) fn new(node: NodeId) -> Feed {
        Feed {
            node,
            updates: broadcast::Sender::new(UPDATES_MAX),
            messages: broadcast::Sender::new(UPDATES_MAX),
            places: Arc::new(Semaphore::new(VIEWERS_MAX)),
            reading: Arc::new(Semaphore::new(1)),
            state: Mutex::default(),
        }
    }

    /// Returns a new viewer's initial event, which holds its user name and the recent samples and events, and a
    /// receiver for later updates.
    pub(super) fn subscribe(&self, user: Option<&str>) -> (Bytes, broadcast::Receiver<Bytes>) {
        let updates = self.updates.subscribe();
        let state = self.state.lock();
        let history = json!({ "user": user, "samples": state.samples.json(usize::MAX), "events": state.events });
        (event("history", &history), updates)
    }

    /// Reports on the node until it stops.
    pub(super) async fn run(self: Arc<Feed>, node: Arc<LocalNode>) {
        tokio::join!(self.send_updates(&node), messages::report(&node, &self.messages));
    }

    /// Sends updates. Without viewers, it only samples the rates.
    async fn send_updates(&self, node: &LocalNode) {
        let mut observer = node.node.observe(Detail::Changes);
        let mut ticks = interval(UPDATE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut events = Vec::new();
        loop {
            tokio::select! {
                observation = observer.next() => match observation {
                    Some(observation) => events.extend(events::describe(self.node, &observation, now_ms())),
                    None => return,
                },
                _ = ticks.tick() => self.update(node, mem::take(&mut events)),
            }
        }
    }

    fn update(&self, node: &LocalNode, new_events: Vec<Json>) {
        let now = Instant::now();
        let has_viewers = self.updates.receiver_count() > 0;
        let State { samples, next_sample, events, others } = &mut *self.state.lock();
        events.extend(new_events.iter().cloned());
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        let is_sample_due = next_sample.is_none_or(|at| at <= now);
        if !is_sample_due && !has_viewers {
            return;
        }
        let measured = node.measure();
        if is_sample_due {
            *next_sample = Some(now + SAMPLE_INTERVAL);
            samples.add(self.node, &measured, now, now_ms());
        }
        if has_viewers {
            let own = node_state::node(&measured, &node.details(), &samples.latest(self.node));
            let update = json!({
                "now": now_ms(),
                "node": node_state::with_problems(node_state::with_diagnosis(own, &node.timing()), &node.problems()),
                "others": Vec::from_iter(others.values()),
                "samples": samples.json(1),
                "events": new_events,
            });
            // An error means that the last viewer has just left.
            let _ = self.updates.send(event("update", &update));
        }
    }

    /// Polls all other members, even without viewers, so that a page opened after an incident still charts it.
    pub(super) async fn ask_others(self: Arc<Feed>, local: Arc<LocalNode>) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for round in (0..SILENT_ROUNDS).cycle() {
            ticks.tick().await;
            let members: Vec<NodeId> = local.node.status().members.iter().map(|member| member.id).collect();
            join_all(members.iter().filter(|id| **id != self.node).map(|id| self.poll(&local, *id, round))).await;
            let State { samples, others, .. } = &mut *self.state.lock();
            samples.retain(|id| id == self.node || members.contains(&id));
            others.retain(|id, _| members.contains(id));
        }
    }

    /// Samples a member's rates, and fetches the rest of its state if there are viewers.
    async fn poll(&self, local: &LocalNode, member: NodeId, round: u8) {
        if self.updates.receiver_count() == 0 {
            self.state.lock().others.remove(&member);
            let is_due = round == 0 || !self.state.lock().samples.is_silent(member);
            if is_due && let Some(measured) = local.sample_member(member).await {
                self.state.lock().samples.add(member, &measured, Instant::now(), now_ms());
            }
            return;
        }
        let report = local.measure_member(member).await;
        let State { samples, others, .. } = &mut *self.state.lock();
        others.remove(&member);
        if let Some((measured, details, diagnosis, problems)) = report {
            samples.add(member, &measured, Instant::now(), now_ms());
            let node = node_state::node(&measured, &details, &samples.latest(member));
            others.insert(member, node_state::with_problems(node_state::with_diagnosis(node, &diagnosis), &problems));
        }
    }
}

/// Returns the Unix time in milliseconds, as JavaScript uses it.
pub(super) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
