//! Bootstrap of a cluster, without I/O (C2).
//!
//! A node with an empty store asks every peer of its list. The node with the lowest ID writes the first entry only
//! after all peers have answered, are not bootstrapped and agree on the list. All other nodes copy that entry byte for
//! byte. [`Founding`] returns the peers to ask and the decision. The driver sends the questions and waits. An operator
//! can leave out peers that are gone, by a command to every remaining node, because the lists must still agree.
//!
//! `decide.rs` draws the decision from the answers, and `wire.rs` encodes the messages.
//! `search.rs` is the bootstrap without a list: discovery supplies addresses, and the bootstrap nodes agree on the list
//! first.

mod decide;
mod search;
mod wire;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Incarnation, Membership, NodeId, Time};
use coracle_storage::MachineId;

pub use search::{Search, SearchStep};
pub use wire::{Answer, AnswerState, Inquiry, Question, Wire, WireError};

/// Initial delay between requests to a peer.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum delay between requests to a peer.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Time for which the lists may disagree. Other nodes may be restarting with a corrected list, or may not know all
/// their own addresses yet.
const DISAGREEMENT_MAX: Duration = Duration::from_secs(5);
/// Maximum number of further addresses of its own that a node learns from questions.
const ALIASES_MAX: usize = 16;

/// A node that takes part in a bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founder {
    /// The group.
    pub group: GroupId,
    /// ID of the node.
    pub id: NodeId,
    /// Incarnation of the node.
    pub incarnation: Incarnation,
    /// A random number generated on every start. It distinguishes the node from a copy of its data directory.
    pub boot_nonce: u64,
    /// The node's configured cluster name.
    pub cluster_name: String,
    /// Advertised peer addresses, in canonical form.
    pub addresses: Vec<String>,
    /// Advertised client address.
    pub client_address: String,
}

impl Founder {
    /// Returns this node's question to the node at the address `at`.
    fn question(&self, at: &str) -> Question {
        Question {
            group: self.group,
            at: at.to_owned(),
            id: self.id,
            incarnation: self.incarnation,
            cluster_name: self.cluster_name.clone(),
            addresses: self.addresses.clone(),
        }
    }

    /// Returns this node's response to `question`.
    pub fn answer(&self, question: &Question, state: AnswerState) -> Answer {
        Answer {
            echo: question.incarnation,
            id: self.id,
            incarnation: self.incarnation,
            boot_nonce: self.boot_nonce,
            cluster_name: self.cluster_name.clone(),
            addresses: self.addresses.clone(),
            client_address: self.client_address.clone(),
            state,
        }
    }
}

/// The next step in a bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send the request to the peer at this address, and pass the result to [`Founding::answered`] or
    /// [`Founding::unanswered`].
    Ask {
        /// Address of the peer.
        address: String,
        /// The request to send.
        question: Question,
    },
    /// This node creates the first log entry. Store it durably before including it in any response.
    Found(Membership),
    /// A peer already has the first log entry. Store these bytes durably.
    Copy {
        /// The encoded entry.
        first: Bytes,
        /// The decoded membership.
        membership: Membership,
    },
    /// This node cannot take part in the bootstrap.
    Refuse(FoundingRefusal),
    /// There is nothing to do until `until` or the next response.
    Wait {
        /// When the next request is due, or `None` while all requests are in flight.
        until: Option<Time>,
    },
}

/// The reason a node cannot bootstrap a cluster with its peers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FoundingRefusal {
    /// The cluster has a different node, or a different incarnation of this node, at this node's address.
    #[error(
        "this address belongs to member {member}, but the data directory is new: run `coracle leave {member}` on the cluster, then `join` this node"
    )]
    Wiped {
        /// The member registered at that address.
        member: NodeId,
    },
    /// A peer belongs to a cluster that was bootstrapped without this node.
    #[error("cluster {cluster} at {address} was bootstrapped without this node: add the node with `join`")]
    NotMember {
        /// Address of the peer.
        address: String,
        /// ID of its cluster.
        cluster: ClusterId,
    },
    /// The node is the only member of its cluster, and a peer belongs to another one.
    #[error("peer {address} belongs to another cluster ({cluster}) than the single-node cluster in this node's data")]
    OtherCluster {
        /// Address of the peer.
        address: String,
        /// ID of its cluster.
        cluster: ClusterId,
    },
    /// The node's data was recovered from a cluster that still has a quorum, so both would accept writes.
    #[error(
        "this node's data was recovered from cluster {cluster}, which still has a quorum, including {address}; stop its members, or replace this node in that cluster"
    )]
    FormerClusterRuns {
        /// Address of a running member.
        address: String,
        /// ID of that cluster.
        cluster: ClusterId,
    },
    /// The node's data is below [`FORMAT_MIN`](coracle_core::FORMAT_MIN), and a running member keeps it there.
    #[error(
        "cannot upgrade one node at a time from cluster format {format}: member {member} runs 0.1.2 or older, or holds a format below {}; upgrade all nodes to 0.1.4 first, remove such a hold and let the cluster switch, or take a backup, stop all nodes and start them with this version",
        coracle_core::FORMAT_MIN
    )]
    OldMember {
        /// The running member.
        member: NodeId,
        /// The cluster format in this node's log.
        format: u32,
    },
    /// A peer is configured with a different cluster name.
    #[error("cluster name mismatch: the node at {address} belongs to \"{theirs}\", this node to \"{ours}\"")]
    ClusterName {
        /// Address of the peer.
        address: String,
        /// The peer's cluster name.
        theirs: String,
        /// This node's cluster name.
        ours: String,
    },
    /// A peer has a different peer list.
    #[error(
        "peer list mismatch: the node at {address} has [{theirs}], this node has [{ours}]; start all nodes with the same list"
    )]
    ListsDisagree {
        /// Address of the peer.
        address: String,
        /// The peer's list.
        theirs: String,
        /// This node's list.
        ours: String,
    },
    /// Another process is using a copy of this node's data directory.
    #[error("duplicate node ID {id}: the data directory of the node at {address} is a copy of this node's")]
    Copied {
        /// Address of the peer.
        address: String,
        /// The ID that both nodes share.
        id: NodeId,
    },
    /// A peer's first log entry cannot be decoded.
    #[error("cannot decode the first log entry from the node at {address}")]
    Undecodable {
        /// Address of the peer.
        address: String,
    },
    /// A peer runs a different state machine.
    #[error(
        "state machine mismatch: the node at {address} runs {theirs}, but this node runs {ours}; start all nodes with the same state machine"
    )]
    StateMachine {
        /// Address of the peer.
        address: String,
        /// The peer's state machine.
        theirs: MachineId,
        /// This node's state machine.
        ours: MachineId,
    },
}

/// The reason a peer cannot be left out of a bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveOutError {
    /// The address is not in this node's peer list.
    #[error("{address} is not in this node's peer list; it is waiting for [{missing}]")]
    NotListed {
        /// The address.
        address: String,
        /// Addresses of the peers that have not responded.
        missing: String,
    },
    /// The peer is reachable, so it must take part.
    #[error("the node at {address} is reachable: only unreachable nodes can be left out")]
    Present {
        /// Address of the peer.
        address: String,
    },
    /// The node is not waiting to bootstrap from a peer list.
    #[error("this node is not waiting to bootstrap from a peer list")]
    NotWaiting,
}

/// State of a peer.
#[derive(Clone, Debug)]
struct PeerState {
    address: String,
    /// Whether an operator has left the peer out, and it has neither asked nor answered since.
    is_left_out: bool,
    backoff: Backoff,
    /// Answer to the last question; `None` if that was not answered.
    answer: Option<Answer>,
    answered_at: Time,
    /// Reason why there is no answer.
    failure: String,
}

/// One node's view of a cluster bootstrap from a static peer list.
#[derive(Clone, Debug)]
pub struct Founding {
    own: Founder,
    /// The whole list, with this node.
    peers: BTreeSet<String>,
    /// Further addresses of this node, which it does not advertise. Other nodes have sent questions to them.
    aliases: BTreeSet<String>,
    /// ID of the cluster if this node writes the first entry.
    cluster: ClusterId,
    others: Vec<PeerState>,
    /// Time at which a disagreement between the lists was first seen.
    disagreement: Option<Time>,
}

impl Founding {
    /// Starts bootstrapping a cluster of `own` and `peers`. The list may include or omit `own`. `cluster` must be a
    /// fresh random ID.
    pub fn new(own: Founder, peers: impl IntoIterator<Item = String>, cluster: ClusterId, now: Time) -> Founding {
        let mut peers: BTreeSet<String> = peers.into_iter().collect();
        if !own.addresses.iter().any(|address| peers.contains(address)) {
            peers.extend(own.addresses.first().cloned());
        }
        let others = peers
            .iter()
            .filter(|address| !own.addresses.contains(address))
            .map(|address| PeerState {
                address: address.clone(),
                is_left_out: false,
                backoff: Backoff::new(now),
                answer: None,
                answered_at: now,
                failure: "not contacted yet".to_owned(),
            })
            .collect();
        Founding { own, peers, aliases: BTreeSet::new(), cluster, others, disagreement: None }
    }

    /// Returns this node's peer list, including itself and excluding peers that were left out. Responses carry it until
    /// the node is bootstrapped.
    pub fn peers(&self) -> Vec<String> {
        let left_out: Vec<&String> = self.left_out().collect();
        self.peers.iter().filter(|address| !left_out.contains(address)).cloned().collect()
    }

    /// Leaves unreachable peers out of the bootstrap at an operator's request. A peer is included again if it makes
    /// contact before the cluster exists.
    ///
    /// There is no way to tell whether such a peer has already formed a cluster with this node's previous store. If it
    /// has, the result is two divergent histories.
    ///
    /// # Errors
    /// Fails, leaving out no peers, if any address is not in the list or its node is reachable.
    pub fn leave_out(&mut self, absent: &[String]) -> Result<(), LeaveOutError> {
        for address in absent {
            match self.others.iter().find(|peer| peer.address == *address) {
                Some(peer) if peer.answer.is_none() => {}
                Some(_) => return Err(LeaveOutError::Present { address: address.clone() }),
                None => {
                    let missing: Vec<String> = self.missing().into_iter().map(|(address, _)| address).collect();
                    return Err(LeaveOutError::NotListed { address: address.clone(), missing: missing.join(", ") });
                }
            }
        }
        for peer in &mut self.others {
            peer.is_left_out |= absent.contains(&peer.address);
        }
        Ok(())
    }

    /// Returns the addresses of the peers that are left out.
    fn left_out(&self) -> impl Iterator<Item = &String> {
        self.others.iter().filter(|peer| peer.is_left_out).map(|peer| &peer.address)
    }

    /// Returns the next step.
    pub fn poll(&mut self, now: Time) -> Step {
        if let Some(step) = self.decide(now) {
            return step;
        }
        if let Some(peer) = self.others.iter_mut().find(|peer| peer.backoff.is_due(now)) {
            peer.backoff.start();
            return Step::Ask { address: peer.address.clone(), question: self.own.question(&peer.address) };
        }
        Step::Wait { until: self.others.iter().filter_map(|peer| peer.backoff.due).min() }
    }

    /// Handles a response from the node at `address`.
    pub fn answered(&mut self, address: &str, answer: Answer, now: Time) {
        if answer.echo != self.own.incarnation {
            self.unanswered(address, "received a stale response".to_owned(), now);
            return;
        }
        if let Some(peer) = self.finish_question(address, now) {
            (peer.answer, peer.answered_at) = (Some(answer), now);
            peer.is_left_out = false;
        }
    }

    /// Records that the node at `address` did not respond. Its earlier response is discarded, because a different node
    /// may now have that address.
    pub fn unanswered(&mut self, address: &str, reason: String, now: Time) {
        if let Some(peer) = self.finish_question(address, now) {
            peer.answer = None;
            peer.failure = reason;
        }
    }

    /// Handles a request from another node. An earlier response from the same address is discarded if it came from a
    /// different node.
    pub fn asked_by(&mut self, question: &Question) {
        let is_known =
            self.own.addresses.contains(&question.at) || self.others.iter().any(|a| a.address == question.at);
        if !is_known && self.aliases.len() < ALIASES_MAX {
            self.aliases.insert(question.at.clone());
        }
        for peer in &mut self.others {
            // It is not absent, even if this node does not reach it.
            peer.is_left_out &= !question.addresses.contains(&peer.address);
            let is_another = |answer: &Answer| (answer.id, answer.incarnation) != (question.id, question.incarnation);
            // This node may know the address by a name that its owner does not advertise.
            let is_there = |answer: &Answer| {
                question.addresses.iter().any(|at| *at == peer.address || answer.addresses.contains(at))
            };
            if peer.answer.as_ref().is_some_and(|answer| is_another(answer) && is_there(answer)) {
                peer.answer = None;
                peer.failure = "replaced by another node".to_owned();
            }
        }
    }

    /// Returns the address of each peer that this node is waiting for, and why.
    pub fn missing(&self) -> Vec<(String, String)> {
        let counted = self.others.iter().filter(|peer| !peer.is_left_out);
        let missing = counted.filter_map(|peer| {
            let reason = match &peer.answer {
                None => peer.failure.clone(),
                Some(answer) => match self.left_out_here_only(answer) {
                    Some(address) => format!("it is still waiting for {address}"),
                    None => {
                        format!("its peer list contains {}, which is not in this node's list", self.unlisted(answer)?)
                    }
                },
            };
            Some((peer.address.clone(), reason))
        });
        missing.collect()
    }

    /// Returns a peer that is left out here, but not by the node of `answer`.
    fn left_out_here_only(&self, answer: &Answer) -> Option<&String> {
        let AnswerState::Unfounded { peers } = &answer.state else { return None };
        self.left_out().find(|address| peers.contains(address))
    }

    /// Returns a peer in the list of an answer that neither this node's list nor an answer has. All lists can only be
    /// compared when no answer is missing.
    fn unlisted<'a>(&self, answer: &'a Answer) -> Option<&'a String> {
        let AnswerState::Unfounded { peers } = &answer.state else { return None };
        let answers = self.others.iter().filter_map(|peer| peer.answer.as_ref());
        let names: BTreeSet<&String> = answers.flat_map(|answer| &answer.addresses).collect();
        let own = [&self.peers, &self.aliases];
        peers.iter().find(|peer| {
            !names.contains(peer) && !self.own.addresses.contains(peer) && own.iter().all(|list| !list.contains(*peer))
        })
    }

    /// Records that a request to `address` has finished, and schedules the next one.
    fn finish_question(&mut self, address: &str, now: Time) -> Option<&mut PeerState> {
        let peer = self.others.iter_mut().find(|peer| peer.address == address)?;
        peer.backoff.finish(now);
        Some(peer)
    }
}

/// Returns whether a peer list and `membership` contain different nodes. The list may omit the node itself.
pub fn list_differs(peers: &[String], own: NodeId, membership: &Membership) -> bool {
    let is_known = |address: &String| membership.nodes.iter().any(|node| node.addresses.contains(address));
    let is_listed = |node: &coracle_core::NodeRecord| node.addresses.iter().any(|address| peers.contains(address));
    !peers.iter().all(is_known) || !membership.nodes.iter().all(|node| node.id == own || is_listed(node))
}

/// Schedules the requests to one peer: one at a time, with exponential backoff.
#[derive(Clone, Debug)]
struct Backoff {
    /// When the next request is due, or `None` while one is in flight.
    due: Option<Time>,
    delay: Duration,
}

impl Backoff {
    fn new(now: Time) -> Backoff {
        Backoff { due: Some(now), delay: BACKOFF_MIN }
    }

    fn is_due(&self, now: Time) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    fn start(&mut self) {
        self.due = None;
    }

    fn finish(&mut self, now: Time) {
        self.due = Some(now.plus(self.delay));
        self.delay = (self.delay * 2).min(BACKOFF_MAX);
    }
}
