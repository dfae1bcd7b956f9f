//! Tells the Sentinel port's subscribers about replicas and sentinels. Clients such as rueidis choose another replica
//! only after such an event.

use std::collections::BTreeMap;

use super::view::{Endpoint, View, node_id};
use crate::monitor::Feed;

/// The replicas and sentinels that have been announced, by their name in events, and whether they were up.
#[derive(Default)]
pub(super) struct Roster(BTreeMap<String, bool>);

impl Roster {
    /// Publishes the changes since the last call.
    pub(super) fn announce(&mut self, view: &View, master_name: &str, events: &Feed) {
        let Some(master) = &view.master else { return };
        let send = |channel, name: &str| {
            events.send(channel, &format!("{name} @ {master_name} {} {}", master.host, master.port));
        };
        let replicas = view.monitored_replicas().map(|replica| ("+slave", replica_name(replica), replica.is_up));
        let sentinels = view.other_sentinels().map(|Endpoint { id, host, port, is_up, .. }| {
            ("+sentinel", format!("sentinel {} {host} {port}", node_id(id)), is_up)
        });
        let mut last = std::mem::take(&mut self.0);
        for (added, name, is_up) in replicas.chain(sentinels) {
            let was_up = last.remove(&name);
            if was_up.is_none() {
                send(added, &name);
            }
            if is_up != was_up.unwrap_or(true) {
                send(if is_up { "-sdown" } else { "+sdown" }, &name);
            }
            self.0.insert(name, is_up);
        }
        // The others have shut down or left the cluster.
        last.remove(&replica_name(master));
        last.iter().filter(|(_, was_up)| **was_up).for_each(|(name, _)| send("+sdown", name));
    }
}

fn replica_name(Endpoint { host, port, .. }: &Endpoint) -> String {
    format!("slave {host}:{port} {host} {port}")
}
