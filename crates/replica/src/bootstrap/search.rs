//! Search for a cluster, or for the bootstrap nodes of a new one, at addresses that discovery supplies (C2).
//!
//! The addresses are hints. A node counts only after it has answered a question there.
//!
//! - If a found node has a cluster, this node joins it, or copies the first entry if that lists this node.
//! - Otherwise the bootstrap nodes with the lowest IDs bootstrap a cluster, exactly as many as the options say. Each
//!   bootstrap node answers with the IDs of those that it has found, and all of them must answer with the same IDs.
//!
//! Two sets of bootstrap nodes with a common node never both bootstrap. This needs that a bootstrap node which has
//! answered once is not forgotten, even if it is silent: `docs/internals/decisions/bootstrap.md` has the proof.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    iter, mem,
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{ClusterId, MemberRole, Membership, NodeId, Time};

use super::{Answer, AnswerState, Backoff, Founder, FoundingRefusal, LeaveOutError, Question};

/// Time without new nodes that precedes each decision. Other nodes may have started at the same time.
const SETTLED_MIN: Duration = Duration::from_secs(1);
/// Minimum time from the start of the search to a bootstrap. An existing cluster may answer late.
const SEARCH_MIN: Duration = Duration::from_secs(2);
/// Maximum number of addresses. Any program on the network can announce some.
const CANDIDATES_MAX: usize = 64;
/// Begins the list in a bootstrap node's answer. The number of bootstrap nodes follows, and then their IDs.
const FOUNDERS: &str = "founders=";

/// The next step in a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchStep {
    /// Send the request to the node at this address, and pass the result to [`Search::answered`] or
    /// [`Search::unanswered`].
    Ask {
        /// Address of the node.
        address: String,
        /// The request to send.
        question: Question,
    },
    /// This node creates the first log entry of a new cluster. Store it durably before including it in any response.
    Found(Membership),
    /// Another node has the first log entry of a cluster that includes this node. Store these bytes durably.
    Copy {
        /// The encoded entry.
        first: Bytes,
        /// The decoded membership.
        membership: Membership,
    },
    /// Ask these members to add this node to their cluster. If none of them does, the search continues.
    Join {
        /// Addresses of the members.
        members: Vec<String>,
    },
    /// This node cannot become part of a cluster.
    Refuse(FoundingRefusal),
    /// There is nothing to do until the next request is due or a response arrives.
    Wait,
}

/// Address that discovery has supplied.
#[derive(Clone, Debug)]
struct Candidate {
    backoff: Backoff,
    /// Latest answer. It stays when the node becomes silent, because a silent bootstrap node still counts.
    answer: Option<Answer>,
    /// Reason why the last question has no answer; `None` if it has one.
    failure: Option<String>,
}

/// One node's search for a cluster to join or bootstrap, among discovered addresses.
#[derive(Clone, Debug)]
pub struct Search {
    own: Founder,
    /// Number of nodes that bootstrap a cluster together; 0 if this node only joins one.
    founders: usize,
    /// ID of the cluster if this node writes the first entry.
    cluster: ClusterId,
    candidates: BTreeMap<String, Candidate>,
    started: Time,
    /// Time at which a node was found, or an answer differed from the one before.
    changed: Time,
}

impl Search {
    /// Starts a search for `own`. `founders` is the number of nodes that bootstrap a new cluster together, or 0 if this
    /// node only joins existing clusters. `cluster` must be a fresh random ID.
    pub fn new(own: Founder, founders: usize, cluster: ClusterId, now: Time) -> Search {
        Search { own, founders, cluster, candidates: BTreeMap::new(), started: now, changed: now }
    }

    /// Returns whether this node may bootstrap a cluster.
    pub fn is_founder(&self) -> bool {
        self.founders > 0
    }

    /// Returns whether any discovered node belongs to a cluster. If so, this node must not respond to bootstrap
    /// requests, or others could count it toward a second cluster while it is joining the first.
    pub fn has_found_cluster(&self) -> bool {
        !self.clusters().is_empty()
    }

    /// Updates the discovered addresses. Nodes that have already responded are kept.
    pub fn set_addresses(&mut self, addresses: &BTreeSet<String>, now: Time) {
        self.candidates.retain(|address, candidate| candidate.answer.is_some() || addresses.contains(address));
        for address in addresses.iter().filter(|address| !self.own.addresses.contains(address)) {
            if self.candidates.len() < CANDIDATES_MAX && !self.candidates.contains_key(address) {
                let failure = Some("not contacted yet".to_owned());
                let candidate = Candidate { backoff: Backoff::new(now), answer: None, failure };
                self.candidates.insert(address.clone(), candidate);
            }
        }
    }

    /// Returns the next step.
    pub fn poll(&mut self, now: Time) -> SearchStep {
        let due = self.candidates.iter_mut().find(|(_, candidate)| candidate.backoff.is_due(now));
        if let Some((address, candidate)) = due {
            candidate.backoff.start();
            return SearchStep::Ask { address: address.clone(), question: self.own.question(address) };
        }
        self.decide(now).unwrap_or(SearchStep::Wait)
    }

    /// Handles a response from the node at `address`.
    pub fn answered(&mut self, address: &str, answer: Answer, now: Time) {
        let own = &self.own;
        let problem = if answer.echo != own.incarnation {
            Some("received a stale response".to_owned())
        } else if answer.cluster_name != own.cluster_name {
            Some(format!("the node belongs to cluster \"{}\"", answer.cluster_name))
        } else if (answer.id, answer.boot_nonce) == (own.id, own.boot_nonce) {
            Some("this is the local node's own address".to_owned())
        } else {
            None
        };
        if let Some(problem) = problem {
            self.unanswered(address, problem, now);
            return;
        }
        let Some(candidate) = self.finish_question(address, now) else { return };
        let is_same = |known: &Answer| {
            known.id == answer.id && mem::discriminant(&known.state) == mem::discriminant(&answer.state)
        };
        let is_new = !candidate.answer.as_ref().is_some_and(is_same);
        candidate.answer = Some(answer);
        candidate.failure = None;
        if is_new {
            self.changed = now;
        }
    }

    /// Records that no node from this cluster responded at `address`.
    pub fn unanswered(&mut self, address: &str, reason: String, now: Time) {
        if let Some(candidate) = self.finish_question(address, now) {
            candidate.failure = Some(reason);
        }
    }

    /// Returns the list to include in this node's responses: the IDs of the bootstrap nodes it has discovered, up to
    /// the number required. Empty for a node that only joins.
    pub fn peers(&self) -> Vec<String> {
        if !self.is_founder() {
            return Vec::new();
        }
        let found: BTreeSet<NodeId> = self.other_founders().into_keys().chain([self.own.id]).collect();
        let ids = found.iter().take(self.founders).map(NodeId::to_string);
        iter::once(format!("{FOUNDERS}{}", self.founders)).chain(ids).collect()
    }

    /// Returns the address of each node that this node is waiting for, and why. Nodes not yet discovered have a
    /// description instead of an address.
    pub fn missing(&self) -> Vec<(String, String)> {
        let clusters = self.clusters();
        let own = self.peers();
        let mut missing = Vec::new();
        for (address, candidate) in &self.candidates {
            let reason = match (&candidate.failure, &candidate.answer) {
                (Some(failure), _) => Some(failure.clone()),
                (None, Some(Answer { state: AnswerState::Unfounded { peers }, .. })) => {
                    let differs = self.is_founder() && clusters.is_empty() && is_founders_list(peers) && *peers != own;
                    differs.then(|| {
                        format!("it discovered [{}], but this node discovered [{}]", peers.join(", "), own.join(", "))
                    })
                }
                (None, Some(answer)) if clusters.len() > 1 => {
                    let cluster = answer.state.cluster().map(|cluster| cluster.to_string()).unwrap_or_default();
                    Some(format!(
                        "it belongs to cluster {cluster}, but other nodes belong to a different cluster with the same name"
                    ))
                }
                _ => None,
            };
            missing.extend(reason.map(|reason| (address.clone(), reason)));
        }
        let found = self.other_founders().len() + 1;
        if clusters.is_empty() && !self.is_founder() {
            missing.push(("a cluster".to_owned(), "none discovered yet".to_owned()));
        } else if clusters.is_empty() && found < self.founders {
            missing.push(("other bootstrap nodes".to_owned(), format!("{found} of {} discovered", self.founders)));
        }
        missing
    }

    /// Forgets unreachable bootstrap nodes at an operator's request, so that others can take their place. A node is
    /// included again if it is rediscovered before the cluster exists.
    ///
    /// There is no way to tell whether such a node has already formed a cluster. If it has, the result is two divergent
    /// histories.
    ///
    /// # Errors
    /// Fails, forgetting no nodes, if nothing was discovered at one of the addresses or its node is reachable.
    pub fn leave_out(&mut self, absent: &[String]) -> Result<(), LeaveOutError> {
        for address in absent {
            match self.candidates.get(address) {
                Some(candidate) if candidate.failure.is_some() => {}
                Some(_) => return Err(LeaveOutError::Present { address: address.clone() }),
                None => {
                    let missing: Vec<String> = self.missing().into_iter().map(|(address, _)| address).collect();
                    return Err(LeaveOutError::NotListed { address: address.clone(), missing: missing.join(", ") });
                }
            }
        }
        self.candidates.retain(|address, _| !absent.contains(address));
        Ok(())
    }

    /// Returns the decision, or `None` if more answers or more time are needed.
    fn decide(&self, now: Time) -> Option<SearchStep> {
        let own = &self.own;
        for (address, candidate) in &self.candidates {
            let Some(answer) = &candidate.answer else { continue };
            if answer.id == own.id {
                return Some(SearchStep::Refuse(FoundingRefusal::Copied { address: address.clone(), id: own.id }));
            }
            if let AnswerState::Founded { first } = &answer.state
                && let Ok(membership) = Membership::decode(first.clone())
                && membership.node(own.id).is_some_and(|node| node.incarnation == own.incarnation)
            {
                return Some(SearchStep::Copy { first: first.clone(), membership });
            }
        }
        if now.since(self.changed) < SETTLED_MIN {
            return None;
        }
        let mut clusters = self.clusters();
        let Some((_, members)) = clusters.pop_first() else { return self.form(now).map(SearchStep::Found) };
        // Only an operator can choose between several clusters.
        let is_certain = clusters.is_empty() && !members.is_empty();
        is_certain.then_some(SearchStep::Join { members })
    }

    /// Returns the first membership of a new cluster, if this node has to write it.
    fn form(&self, now: Time) -> Option<Membership> {
        let others = self.other_founders();
        let is_lowest = others.keys().next().is_none_or(|other| self.own.id < *other);
        let is_complete = self.is_founder() && others.len() + 1 >= self.founders;
        if !is_lowest || !is_complete || now.since(self.started) < SEARCH_MIN {
            return None;
        }
        let agreed = AnswerState::Unfounded { peers: self.peers() };
        let mut nodes = vec![self.own.record(MemberRole::Voter)];
        for (answer, is_silent) in others.into_values().take(self.founders - 1) {
            if is_silent || answer.state != agreed {
                return None;
            }
            nodes.push(answer.record());
        }
        Some(Membership::new(self.cluster, nodes))
    }

    /// Returns the latest answer of each other bootstrap node, and whether it is silent now.
    fn other_founders(&self) -> BTreeMap<NodeId, (&Answer, bool)> {
        let mut founders: BTreeMap<NodeId, (&Answer, bool)> = BTreeMap::new();
        for candidate in self.candidates.values() {
            let Some(answer) = &candidate.answer else { continue };
            if !matches!(&answer.state, AnswerState::Unfounded { peers } if is_founders_list(peers)) {
                continue;
            }
            let is_silent = candidate.failure.is_some();
            // A node may have several addresses, and answer at one of them only.
            let known = founders.entry(answer.id).or_insert((answer, is_silent));
            if known.1 {
                *known = (answer, is_silent);
            }
        }
        founders
    }

    /// Returns the clusters of the found nodes, and the addresses of the members that are not silent now.
    fn clusters(&self) -> BTreeMap<ClusterId, Vec<String>> {
        let mut clusters: BTreeMap<ClusterId, Vec<String>> = BTreeMap::new();
        for (address, candidate) in &self.candidates {
            let cluster = candidate.answer.as_ref().and_then(|answer| answer.state.cluster());
            let Some(cluster) = cluster else { continue };
            let members = clusters.entry(cluster).or_default();
            if candidate.failure.is_none() {
                members.push(address.clone());
            }
        }
        clusters
    }

    /// Records that a question to `address` has ended, and schedules the next one.
    fn finish_question(&mut self, address: &str, now: Time) -> Option<&mut Candidate> {
        let candidate = self.candidates.get_mut(address)?;
        candidate.backoff.finish(now);
        Some(candidate)
    }
}

/// Returns whether the list in an answer is that of a bootstrap node that searches. Nodes with a fixed list answer with
/// addresses.
fn is_founders_list(peers: &[String]) -> bool {
    peers.first().is_some_and(|first| first.starts_with(FOUNDERS))
}
