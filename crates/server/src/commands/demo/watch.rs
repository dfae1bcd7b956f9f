//! Polls the state of all nodes while the demo runs.

use std::{sync::Arc, time::Duration};

use coracle::client::Client;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{self, MissedTickBehavior},
};

use crate::common::node_state::{id, role};

/// Polling interval per node.
const INTERVAL: Duration = Duration::from_millis(100);
/// Response timeout. A node that takes longer counts as down.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct NodeState {
    pub(crate) endpoint: String,
    pub(crate) up: bool,
    pub(crate) id: Option<String>,
    pub(crate) role: Option<&'static str>,
    pub(crate) term: Option<u64>,
    pub(crate) commit: Option<u64>,
    pub(crate) applied: Option<u64>,
    pub(crate) leader: bool,
}

/// Tasks that poll all nodes. They stop when this is dropped.
pub(crate) struct Watch {
    states: Arc<Mutex<Vec<NodeState>>>,
    _polling: JoinSet<()>,
}

impl Watch {
    pub(crate) fn start(client: &Client) -> Watch {
        let endpoints = client.endpoints();
        let states = endpoints.iter().map(|endpoint| down(endpoint)).collect();
        let states = Arc::new(Mutex::new(states));
        let mut polling = JoinSet::new();
        for (at, endpoint) in endpoints.into_iter().enumerate() {
            polling.spawn(poll(client.clone(), endpoint, at, Arc::clone(&states)));
        }
        Watch { states, _polling: polling }
    }

    pub(crate) fn states(&self) -> Vec<NodeState> {
        self.states.lock().clone()
    }
}

async fn poll(client: Client, endpoint: String, at: usize, states: Arc<Mutex<Vec<NodeState>>>) {
    let mut ticks = time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let state = match time::timeout(RESPONSE_TIMEOUT, client.status(&endpoint)).await {
            Ok(Ok(status)) => NodeState {
                endpoint: endpoint.clone(),
                up: status.stopped.is_empty(),
                id: Some(id(status.node_id)),
                role: Some(role(&status)),
                term: Some(status.term),
                commit: Some(status.commit_index),
                applied: Some(status.applied_index),
                leader: role(&status) == "leader",
            },
            Ok(Err(_)) | Err(_) => down(&endpoint),
        };
        states.lock()[at] = state;
    }
}

fn down(endpoint: &str) -> NodeState {
    NodeState { endpoint: endpoint.to_owned(), ..NodeState::default() }
}
