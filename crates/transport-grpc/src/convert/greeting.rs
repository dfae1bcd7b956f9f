//! Converts greetings.

use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};
use coracle_transport::{Address, GroupHello, Hello, Introduction, Refusal, session::Greeting};

use super::{Malformed, missing};
use crate::pb::{self, envelope::Content as Wire, refusal};

#[derive(Debug, PartialEq)]
pub(crate) enum Content {
    Greeting(Greeting),
    /// A refusal for a reason that this version does not know.
    RefusedOtherwise(String),
    /// Frames that are not decoded yet.
    Frames(Vec<pb::Frame>),
}

pub(crate) fn encode_greeting(greeting: Greeting) -> pb::Envelope {
    let content = match greeting {
        Greeting::Hello(introduction) => Wire::Hello(encode_hello(introduction)),
        Greeting::Welcome => Wire::Welcome(pb::Welcome {}),
        Greeting::Refused(refusal) => Wire::Refusal(encode_refusal(refusal)),
    };
    pb::Envelope { content: Some(content) }
}

/// Converts an envelope, except for its frames.
pub(crate) fn decode_envelope(envelope: pb::Envelope) -> Result<Content, Malformed> {
    Ok(match envelope.content.ok_or_else(|| missing("Envelope", "content"))? {
        Wire::Hello(hello) => Content::Greeting(Greeting::Hello(decode_hello(hello))),
        Wire::Welcome(pb::Welcome {}) => Content::Greeting(Greeting::Welcome),
        Wire::Refusal(refusal) => decode_refusal(refusal)?,
        Wire::Frames(frames) => Content::Frames(frames.frames),
    })
}

fn encode_hello(introduction: Introduction) -> pb::Hello {
    let group = |group: GroupHello| pb::GroupHello {
        group: group.group.0,
        cluster_name: group.cluster_name,
        cluster: group.cluster.map(|id| id.0),
        node: group.node.0,
        incarnation: group.incarnation.0,
    };
    let Hello { version, features, boot_nonce, groups } = introduction.hello;
    let addresses = introduction.addresses.iter().map(Address::to_string).collect();
    pb::Hello { version, features, boot_nonce, groups: groups.into_iter().map(group).collect(), addresses }
}

fn decode_hello(hello: pb::Hello) -> Introduction {
    let group = |group: pb::GroupHello| GroupHello {
        group: GroupId(group.group),
        cluster_name: group.cluster_name,
        cluster: group.cluster.map(ClusterId),
        node: NodeId(group.node),
        incarnation: Incarnation(group.incarnation),
    };
    let pb::Hello { version, features, boot_nonce, groups, addresses } = hello;
    let hello = Hello { version, features, boot_nonce, groups: groups.into_iter().map(group).collect() };
    Introduction { hello, addresses: Introduction::parse_addresses(&addresses) }
}

fn encode_refusal(refusal: Refusal) -> pb::Refusal {
    use refusal::Reason;
    let reason = match refusal {
        Refusal::Version { ours, theirs } => Reason::Version(refusal::Version { ours, theirs }),
        Refusal::ClusterName { ours, theirs } => Reason::ClusterName(refusal::ClusterName { ours, theirs }),
        Refusal::Cluster { ours, theirs } => Reason::Cluster(refusal::Cluster { ours: ours.0, theirs: theirs.0 }),
        Refusal::Stranger { node } => Reason::Stranger(refusal::Stranger { node: node.0 }),
        Refusal::Incarnation { node } => Reason::Incarnation(refusal::Incarnation { node: node.0 }),
        Refusal::NotHosted { group, node } => Reason::NotHosted(refusal::NotHosted { group: group.0, node: node.0 }),
        Refusal::NoGroup => Reason::NoGroup(refusal::NoGroup {}),
        Refusal::Certificate { node, expected, presented } => {
            Reason::Certificate(refusal::Certificate { node: node.0, expected, presented })
        }
        other => Reason::Other(other.to_string()),
    };
    pb::Refusal { reason: Some(reason) }
}

fn decode_refusal(refusal: pb::Refusal) -> Result<Content, Malformed> {
    use refusal::Reason;
    let refusal = match refusal.reason.ok_or_else(|| missing("Refusal", "reason"))? {
        Reason::Version(version) => Refusal::Version { ours: version.ours, theirs: version.theirs },
        Reason::ClusterName(name) => Refusal::ClusterName { ours: name.ours, theirs: name.theirs },
        Reason::Cluster(id) => Refusal::Cluster { ours: ClusterId(id.ours), theirs: ClusterId(id.theirs) },
        Reason::Stranger(stranger) => Refusal::Stranger { node: NodeId(stranger.node) },
        Reason::Incarnation(stranger) => Refusal::Incarnation { node: NodeId(stranger.node) },
        Reason::NotHosted(absent) => Refusal::NotHosted { group: GroupId(absent.group), node: NodeId(absent.node) },
        Reason::NoGroup(refusal::NoGroup {}) => Refusal::NoGroup,
        Reason::Certificate(refusal::Certificate { node, expected, presented }) => {
            Refusal::Certificate { node: NodeId(node), expected, presented }
        }
        Reason::Other(reason) => return Ok(Content::RefusedOtherwise(reason)),
    };
    Ok(Content::Greeting(Greeting::Refused(refusal)))
}
