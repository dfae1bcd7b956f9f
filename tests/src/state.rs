//! Reads and compares the key-value state of nodes.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use bytes::Bytes;
use coracle::{
    client::Client,
    level::{
        ReadAt,
        store::{Kv, KvExt, ScanSpec},
    },
};

use crate::wait::TIMEOUT;

/// Keys and values.
pub type State = BTreeMap<Bytes, Bytes>;

/// Reads the applied state of one node, page by page. The result is only consistent while there are no writes.
///
/// # Errors
/// Returns the errors of [`KvExt::page`].
pub async fn read_node(client: &dyn Kv) -> Result<State, coracle::level::Error> {
    let mut state = State::new();
    let mut from = Bound::Unbounded;
    loop {
        let spec = ScanSpec { from, to: Bound::Unbounded, reverse: false, limit: 1000, values: true };
        let page = client.page(ReadAt::Stale, spec).await?.value;
        let last = page.entries.last().map(|(key, _)| key.clone());
        state.extend(page.entries);
        match last {
            Some(last) if page.more => from = Bound::Excluded(last),
            _ => return Ok(state),
        }
    }
}

/// Waits until each node has exactly this state.
///
/// # Panics
/// Panics if a node does not have it in time.
pub async fn wait_for_all(clients: &[Client], expected: &State) {
    for client in clients {
        wait_for_node(client, expected).await;
    }
}

/// Waits until one node has exactly this state.
///
/// # Panics
/// Panics if the node does not have it in time.
pub async fn wait_for_node(node: &dyn Kv, expected: &State) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let found = read_node(node).await;
        if found.as_ref() == Ok(expected) {
            return;
        }
        let is_over = tokio::time::Instant::now() >= deadline;
        assert!(
            !is_over,
            "a node has the wrong state: {}",
            found.map_or_else(|error| error.to_string(), |state| difference(&state, expected))
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Describes the differences between two states.
fn difference(found: &State, expected: &State) -> String {
    let keys: std::collections::BTreeSet<_> = found.keys().chain(expected.keys()).collect();
    let differs = keys.into_iter().filter(|key| found.get(*key) != expected.get(*key));
    let shown: Vec<_> = differs.take(10).map(|key| (key, found.get(key), expected.get(key))).collect();
    format!("{} keys instead of {}; (key, found, expected): {shown:?}", found.len(), expected.len())
}
