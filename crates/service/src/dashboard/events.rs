//! Messages for the dashboard's event list. Node IDs appear in full, so that the page can replace them with names.

use coracle::{
    NodeEvent, Observation,
    core::{CalledOff, Event, NodeId, Role},
};
use serde_json::{Value as Json, json};

/// Formats a local event for the page, with its kind and Unix time in milliseconds. Returns `None` for observations
/// that the page does not list.
pub(super) fn describe(node: NodeId, observation: &Observation, at: u64) -> Option<Json> {
    let (kind, text) = match observation {
        Observation::RoleChanged { role: Role::Leader, term } => ("election", format!("became leader in term {term}")),
        Observation::HeartbeatTimeout { .. } => ("election", "started a pre-vote".into()),
        Observation::ElectionStarted { term } => ("election", format!("started an election for term {term}")),
        Observation::LeaderChanged { term, leader: Some(leader) } if *leader != node => {
            ("election", format!("is following {leader} in term {term}"))
        }
        Observation::MemberJoined(member) => ("member", format!("saw {} join the cluster", member.id)),
        Observation::MemberLeft(member) => ("member", format!("saw {} leave the cluster", member.id)),
        Observation::PeerConnected { peer } => ("connection", format!("connected to {peer}")),
        Observation::PeerReconnected { peer } => ("connection", format!("reconnected to {peer}")),
        Observation::PeerDisconnected { peer } => ("connection", format!("lost its connection to {peer}")),
        Observation::SnapshotTaken { index } => ("snapshot", format!("took a snapshot at index {index}")),
        Observation::SnapshotSent { peer } => ("snapshot", format!("sent a snapshot to {peer}")),
        Observation::SnapshotInstalled { index } => ("snapshot", format!("installed a snapshot at index {index}")),
        Observation::Warning(event) | Observation::Error(event) => ("warning", problem(event)),
        Observation::Event(NodeEvent::Replica(event)) => replica_event(event)?,
        Observation::Event(NodeEvent::QuorumRestored) => ("election", "regained the quorum".to_owned()),
        Observation::Stopped(reason) => ("warning", format!("stopped: {}", reason.summary())),
        _ => return None,
    };
    Some(json!({ "at": at, "node": node.to_string(), "kind": kind, "text": text }))
}

fn replica_event(event: &Event) -> Option<(&'static str, String)> {
    Some(match event {
        Event::Compacted { index } => ("snapshot", format!("compacted its log up to index {index}")),
        Event::Truncated { from, last } => ("election", format!("discarded uncommitted entries {from} to {last}")),
        Event::DiskRecovered => ("disk", "recovered from a slow disk".to_owned()),
        Event::SpaceFound => ("disk", "has disk space again".to_owned()),
        Event::StateRebuilt { .. } => ("disk", "rebuilt its state".to_owned()),
        Event::Repaired => ("disk", "repaired its log".to_owned()),
        _ => return None,
    })
}

fn problem(event: &NodeEvent) -> String {
    match event {
        NodeEvent::Replica(Event::DiskFull) => "ran out of disk space and is rejecting writes".to_owned(),
        NodeEvent::Replica(Event::Withdrew(reason)) => format!("serves only backups: {reason}"),
        NodeEvent::Replica(Event::ReplicationStalled) => "stepped down: its entries reach no follower".to_owned(),
        NodeEvent::Replica(Event::DiskSlow) => "has a slow disk and will not campaign".to_owned(),
        NodeEvent::Replica(Event::Damaged { at }) => format!("is repairing its log from index {at}"),
        NodeEvent::Replica(Event::StateDamaged) => "found corrupt data and is rebuilding its state".to_owned(),
        NodeEvent::Replica(Event::Irreparable { at }) => format!("found no intact copy of corrupt entry {at}"),
        NodeEvent::Replica(Event::ChangeCalledOff(CalledOff { reason, .. })) => {
            format!("aborted a membership change: {reason}")
        }
        NodeEvent::Replica(Event::TransferAborted { .. }) => {
            "remains leader: the leadership transfer failed".to_owned()
        }
        NodeEvent::Replica(Event::PeerFault { peer, fault }) => format!("ignored a message from {peer}: {fault}"),
        NodeEvent::SnapshotGivenUp { .. } => "has no disk space for a snapshot".to_owned(),
        NodeEvent::Replica(Event::CatchUpAbandoned { peer, .. }) => {
            format!("cannot keep its log until {peer} has caught up, and has to send another snapshot")
        }
        NodeEvent::Suspended { reason } => format!("suspended its replica: {reason}"),
        NodeEvent::ComparisonInconclusive { reason } => format!("found that {reason}"),
        NodeEvent::QuorumLost => "lost the quorum and is rejecting writes".to_owned(),
        NodeEvent::Removed => "was removed from the cluster".to_owned(),
        NodeEvent::Copied => "found another process with its node ID".to_owned(),
        NodeEvent::StateFailing(_) => "is retrying a failed call to its external state".to_owned(),
        NodeEvent::StateRefused { reason } => format!("discarded its refreshed external state: {reason}"),
        _ => "reported a problem; see its log".to_owned(),
    }
}
