//! Texts for the events that the dashboard lists. IDs of nodes are complete, so that the page can replace them by names.

use coracle::{
    NodeEvent, Observation,
    core::{CalledOff, Event, NodeId, Role},
};
use serde_json::{Value as Json, json};

/// Returns an event of this node for the page, with its kind and the time in milliseconds since 1970. Returns `None` for observations that the page does not list.
pub(super) fn describe(node: NodeId, observation: &Observation, at: u64) -> Option<Json> {
    let (kind, text) = match observation {
        Observation::RoleChanged { role: Role::Leader, term } => ("election", format!("is the leader of term {term}")),
        Observation::HeartbeatTimeout { .. } => {
            ("election", "has no leader, and asks whether it would be elected".into())
        }
        Observation::ElectionStarted { term } => ("election", format!("requests votes for term {term}")),
        Observation::LeaderChanged { term, leader: Some(leader) } if *leader != node => {
            ("election", format!("follows {leader} in term {term}"))
        }
        Observation::MemberJoined(member) => ("member", format!("has a new member: {}", member.id)),
        Observation::MemberLeft(member) => ("member", format!("has lost a member: {}", member.id)),
        Observation::PeerConnected { peer } => ("connection", format!("is connected to {peer}")),
        Observation::PeerReconnected { peer } => ("connection", format!("is connected to {peer} again")),
        Observation::PeerDisconnected { peer } => ("connection", format!("has lost the connection to {peer}")),
        Observation::SnapshotTaken { index } => ("snapshot", format!("has taken a snapshot up to entry {index}")),
        Observation::SnapshotSent { peer } => ("snapshot", format!("has sent a snapshot to {peer}")),
        Observation::SnapshotInstalled { index } => ("snapshot", format!("uses a snapshot up to entry {index}")),
        Observation::Warning(event) | Observation::Error(event) => ("warning", problem(event)),
        Observation::Event(NodeEvent::Replica(event)) => replica_event(event)?,
        Observation::Stopped(reason) => ("warning", format!("has stopped: {reason}")),
        _ => return None,
    };
    Some(json!({ "at": at, "node": node.to_string(), "kind": kind, "text": text }))
}

fn replica_event(event: &Event) -> Option<(&'static str, String)> {
    Some(match event {
        Event::Compacted { index } => ("snapshot", format!("has compacted its log up to entry {index}")),
        Event::Truncated { from, last } => {
            ("election", format!("replaces the entries {from} to {last}, which were never committed"))
        }
        Event::DiskRecovered => ("disk", "has a fast disk again".to_owned()),
        Event::SpaceFound => ("disk", "has space on its disk again".to_owned()),
        Event::StateRebuilt { .. } => ("disk", "has rebuilt its state".to_owned()),
        Event::Repaired => ("disk", "has repaired its log".to_owned()),
        _ => return None,
    })
}

fn problem(event: &NodeEvent) -> String {
    match event {
        NodeEvent::Replica(Event::DiskFull) => "has no space for its log, and rejects writes".to_owned(),
        NodeEvent::Replica(Event::DiskSlow) => "has a slow disk, and does not campaign".to_owned(),
        NodeEvent::Replica(Event::Damaged { at }) => format!("repairs its log from entry {at} on"),
        NodeEvent::Replica(Event::StateDamaged) => "has found damaged data, and is rebuilding its state".to_owned(),
        NodeEvent::Replica(Event::Irreparable { at }) => format!("finds no copy of the damaged entry {at}"),
        NodeEvent::Replica(Event::ChangeCalledOff(CalledOff { reason, .. })) => {
            format!("has aborted a membership change: {reason}")
        }
        NodeEvent::Replica(Event::TransferAborted { .. }) => "stays the leader: nobody has taken over".to_owned(),
        NodeEvent::Replica(Event::PeerFault { peer, fault }) => format!("ignored a message from {peer}: {fault}"),
        NodeEvent::SnapshotGivenUp { what } => format!("has no space for a snapshot: {what}"),
        NodeEvent::Removed => "was removed from the cluster".to_owned(),
        NodeEvent::Copied => "finds another process with its identity".to_owned(),
        other => format!("reports {other:?}"),
    }
}
