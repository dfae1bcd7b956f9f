//! Summaries of the Raft messages that this node sends, which the demo animates.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use coracle::{Detail, Observation, Observer, core::NodeId};
use serde_json::{Value as Json, json};
use tokio::{sync::broadcast, time::sleep};

use super::{feed::now_ms, viewer::event};
use crate::admin::LocalNode;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Reports messages until the node stops. Observing them adds work to the event loop, so all subscribers share one
/// observer, which exists only while there are subscribers.
pub(super) async fn report(local: &LocalNode, subscribers: &broadcast::Sender<Bytes>) {
    while local.node.is_running() {
        let mut observer = None;
        while subscribers.receiver_count() > 0 {
            let observer = observer.get_or_insert_with(|| local.node.observe(Detail::Traffic));
            let Some(sent) = collect(local.node.id(), observer).await else { return };
            // An error means that the last subscriber has just left.
            let _ = subscribers.send(event("messages", &sent.into()));
        }
        drop(observer);
        sleep(REPORT_INTERVAL).await;
    }
}

/// Returns one interval's messages without duplicates, so that a report does not grow with the load.
async fn collect(node: NodeId, observer: &mut Observer) -> Option<Vec<Json>> {
    let mut seen = BTreeSet::new();
    let mut messages = Vec::new();
    let mut end = std::pin::pin!(sleep(REPORT_INTERVAL));
    loop {
        let observation = tokio::select! {
            biased;
            () = &mut end => return Some(messages),
            observation = observer.next() => observation?,
        };
        if let Observation::MessageSent(sent) = observation
            && seen.insert((sent.peer, sent.kind, sent.term, sent.is_rejection))
        {
            messages.push(json!({
                "at": now_ms(),
                "from": node.to_string(),
                "to": sent.peer.to_string(),
                "kind": sent.kind,
                "term": sent.term.0,
                "is_rejection": sent.is_rejection,
            }));
        }
        // The observer is not a tokio resource, and would never yield under load.
        tokio::task::consume_budget().await;
    }
}
