//! Node updates for dashboard viewers.
//!
//! One task encodes each update once, and all viewers share its bytes. A slow viewer skips updates, and never delays
//! the node.

use std::{
    collections::VecDeque,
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

use super::{events, messages, viewer::event};
use crate::admin::{LocalNode, NodeControl, node_state, rates::RateMeter};

const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which rates are sampled and the other members are polled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples sent to a new viewer: five minutes' worth.
const SAMPLES_MAX: usize = 300;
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
    meter: RateMeter,
    /// This node's rates, with timestamps.
    samples: VecDeque<Json>,
    next_sample: Option<Instant>,
    events: VecDeque<Json>,
    /// The state reported by each other member that responds.
    others: Vec<Json>,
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

    /// Returns a new viewer's initial event, which holds the recent samples and events, and a receiver for later
    /// updates.
    pub(super) fn subscribe(&self) -> (Bytes, broadcast::Receiver<Bytes>) {
        let updates = self.updates.subscribe();
        let state = self.state.lock();
        let history = json!({ "node": self.node.to_string(), "samples": state.samples, "events": state.events });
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
        let State { meter, samples, next_sample, events, others } = &mut *self.state.lock();
        push_all(events, new_events.iter().cloned(), EVENTS_MAX);
        let is_sample_due = next_sample.is_none_or(|at| at <= now);
        if !is_sample_due && !has_viewers {
            return;
        }
        let measured = node.measure();
        let rates = meter.add(&measured, now);
        if is_sample_due {
            *next_sample = Some(now + SAMPLE_INTERVAL);
            push_all(samples, [json!([now_ms(), node_state::rates(&rates)])], SAMPLES_MAX);
        }
        if has_viewers {
            let own = node_state::with_diagnosis(node_state::node(&measured, &node.details(), &rates), &node.timing());
            let own = node_state::with_problems(own, &node.problems());
            let update = json!({ "now": now_ms(), "node": own, "others": others, "events": new_events });
            // An error means that the last viewer has just left.
            let _ = self.updates.send(event("update", &update));
        }
    }

    /// Polls all other members for measurements while there are viewers.
    pub(super) async fn ask_others(self: Arc<Feed>, local: Arc<LocalNode>) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let has_viewers = self.updates.receiver_count() > 0;
            let members = local.node.status().members.into_iter().filter(|member| has_viewers && !member.is_self);
            let requests = members.map(|member| local.measure_member(member.id));
            let measured = join_all(requests).await;
            let (now, State { meter, others, .. }) = (Instant::now(), &mut *self.state.lock());
            let described = measured.iter().flatten().map(|(other, details, diagnosis, problems)| {
                let node = node_state::node(other, details, &meter.add(other, now));
                node_state::with_problems(node_state::with_diagnosis(node, diagnosis), problems)
            });
            *others = described.collect();
        }
    }
}

/// Appends items to a list, and drops the oldest beyond its maximum length.
fn push_all(list: &mut VecDeque<Json>, items: impl IntoIterator<Item = Json>, len_max: usize) {
    list.extend(items);
    list.drain(..list.len().saturating_sub(len_max));
}

/// Returns the Unix time in milliseconds, as JavaScript uses it.
pub(super) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
