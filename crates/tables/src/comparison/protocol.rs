//! The log entries for replica comparison, and the replicated table that turns them into a verdict.
//!
//! A comparison is a `Start`, a `Report` from each member, and the leader's `Finish`. Entries that are late or
//! duplicated change nothing, so nodes retry them freely.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_core::{ClusterFormat, LogTime, Membership, NodeId};
use serde::{Deserialize, Serialize};

use super::{ComparedReplica, Comparison, Standing, StateHash, Verdict};
use crate::{Revision, encoding, internal::probes};

/// Tag byte for these commands. Nodes encode client requests themselves, and never with this tag.
const ENVELOPE: u8 = 6;
/// Consecutive rebuilds after which a replica is left to the operator, because more are unlikely to help.
pub const REBUILDS_MAX: u8 = 3;
/// Time after its verdict for which a round allows giving up a state, in milliseconds.
const GRANT_MILLIS: u64 = 60_000;
/// The reply to a [`Message::Claim`] that must not go ahead.
pub const CLAIM_REFUSED: u64 = 0;
/// The reply to a claim whose round has no verdict yet.
pub const CLAIM_PENDING: u64 = 1;
/// The reply to a claim that may go ahead.
pub const CLAIM_GRANTED: u64 = 2;
/// Maximum number of reports in a round, far above the size of any cluster.
const REPORTS_MAX: usize = 4096;

/// A replica comparison command. A round is identified by its `Start` entry's index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Opens a round.
    Start(Trigger),
    /// Submits a replica's hash.
    Report {
        /// The round's index.
        round: u64,
        /// The reporting node.
        node: u64,
        /// Its result.
        report: Report,
    },
    /// Closes a round with a verdict.
    Finish {
        /// The round's index.
        round: u64,
        /// The leader that proposes this command.
        leader: u64,
        /// The members whose reports count.
        members: Vec<Member>,
    },
    /// Asks whether a round has allowed `node` to give up its state (C35). Needs cluster format 15.
    Claim {
        /// The round's index.
        round: u64,
        /// The node that lacks room.
        node: u64,
    },
}

/// The reason for a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    /// Starts a round only if none is open and the last one was `after`.
    Periodic {
        /// The last round's index.
        after: u64,
    },
    /// Joins an operator's open round, and replaces a periodic one, which hashes slowly.
    Operator {
        /// Whether a replica that disagrees with the majority is rebuilt even without confirmation.
        trusts_majority: bool,
    },
    /// Verifies the other replicas, so that `node` may give up its state. Replaces only a periodic round, and needs
    /// cluster format 15.
    Room {
        /// The node that lacks room.
        node: u64,
    },
}

/// A replica's result in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// `None` if the replica no longer has the round's state.
    pub hash: Option<StateHash>,
    /// Identifies the state copy that was hashed. A rebuilt replica has a new ID.
    pub copy: u64,
}

/// A member, and the halves of a joint configuration in which it votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub(super) id: u64,
    pub(super) is_incoming: bool,
    pub(super) is_outgoing: bool,
}

/// Determines how a state machine responds to divergent replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// Rebuilds them, under the rules of this cluster format.
    Rebuild(ClusterFormat),
    /// See [`AlarmOnlyComparisons`](super::AlarmOnlyComparisons).
    AlarmOnly,
}

/// The protocol's replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rounds {
    /// The round that is waiting for reports.
    pub open: Option<Round>,
    /// The latest verdict.
    pub last: Option<Comparison>,
    /// Log time at the last verdict, in milliseconds.
    pub(super) finished_at: u64,
    /// Members that are not rebuilt until they have agreed with a majority, because they may be the healthy side.
    unconfirmed: BTreeSet<u64>,
    /// The state copy with which each member last agreed.
    agreed_copies: BTreeMap<u64, u64>,
    /// Members that disagree, with the number of rebuilds since they last agreed.
    suspects: BTreeMap<u64, u8>,
    /// Member that was told to rebuild, or allowed to give up its state, and has not reported a hash since.
    pub(super) rebuilding: Option<u64>,
}

/// An open round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The index at which the replicas hash their states.
    pub index: u64,
    pub(super) trigger: Trigger,
    pub(super) reports: BTreeMap<u64, Report>,
}

/// Encodes the command that starts an operator's comparison. Its reply is a
/// `CommandReply::Committed` with the comparison's revision.
///
/// With `trusts_majority`, a replica that disagrees with the majority is rebuilt even if the verdict would otherwise be
/// [`Verdict::Unconfirmed`] or [`Verdict::RebuildFailed`].
pub fn encode_comparison_start(trusts_majority: bool) -> Bytes {
    Message::Start(Trigger::Operator { trusts_majority }).encode()
}

/// Encodes the reply to a comparison's command, which the key-value store decodes as a committed write at `round`.
pub fn encode_reply(round: u64) -> Bytes {
    // The variants `Ok` and `Committed`, the revision, and no integers.
    encoding::encode(1, &(0_u32, 0_u32, round, 0_u64), 25)
}

/// Returns whether a command is a [`Message`].
pub fn is_comparison(command: &[u8]) -> bool {
    command.first() == Some(&ENVELOPE)
}

impl Message {
    /// Encodes the command.
    pub fn encode(&self) -> Bytes {
        encoding::encode(ENVELOPE, self, 64)
    }

    /// Decodes a command, or describes why it is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Message, String> {
        encoding::decode(ENVELOPE, "comparison command", bytes)
    }
}

impl Member {
    /// Returns the members of a configuration.
    pub fn all(membership: &Membership) -> Vec<Member> {
        let member = |id: NodeId| Member {
            id: id.0,
            is_incoming: membership.voters().any(|voter| voter == id),
            is_outgoing: membership.outgoing.contains(&id),
        };
        membership.nodes.iter().map(|node| member(node.id)).collect()
    }
}

impl Rounds {
    /// Encodes the table behind a version byte.
    pub fn encode(&self, version: u8) -> Bytes {
        encoding::encode(version, self, 512)
    }

    /// Decodes a table with this version byte, or describes why it is invalid.
    pub fn decode(version: u8, bytes: &[u8]) -> Result<Rounds, String> {
        let table: Rounds = encoding::decode(version, "comparison table", bytes)?;
        if table.encode(version) != bytes {
            return Err("invalid comparison table: its members are not sorted".to_owned());
        }
        Ok(table)
    }

    /// Returns the last finished round's index, or 0.
    pub fn last_round(&self) -> u64 {
        self.last.as_ref().map_or(0, |last| last.revision.0)
    }

    /// Returns the latest round's index, finished or not, or 0.
    pub fn newest_round(&self) -> u64 {
        self.open.as_ref().map_or_else(|| self.last_round(), |round| round.index)
    }

    /// Applies the entry at `index`. Returns the node and state copy that must be rebuilt, if any.
    pub fn apply(&mut self, index: u64, time: LogTime, message: Message, format: ClusterFormat) -> Option<(u64, u64)> {
        self.apply_with(index, time, message, Policy::Rebuild(format))
    }

    pub(super) fn apply_with(
        &mut self,
        index: u64,
        time: LogTime,
        message: Message,
        policy: Policy,
    ) -> Option<(u64, u64)> {
        match message {
            Message::Start(trigger) => self.start(index, trigger),
            Message::Report { round, node, report } => {
                let open = self.open.as_mut().filter(|open| open.index == round && open.reports.len() < REPORTS_MAX)?;
                open.reports.entry(node).or_insert(report);
            }
            Message::Finish { round, leader, members } => {
                let round = self.open.take_if(|open| open.index == round)?;
                self.finished_at = time.as_millis();
                let Some(node) = self.finish(&round, leader, &members, policy) else {
                    self.grant(round.trigger, leader);
                    return None;
                };
                return round.reports.get(&node).map(|report| (node, report.copy));
            }
            Message::Claim { .. } => {}
        }
        None
    }

    fn start(&mut self, index: u64, trigger: Trigger) {
        let last = self.last_round();
        match (trigger, self.open.as_mut().map(|open| &mut open.trigger)) {
            (Trigger::Periodic { after }, open) if open.is_some() || after != last => {}
            (Trigger::Operator { trusts_majority }, Some(Trigger::Operator { trusts_majority: open })) => {
                *open |= trusts_majority;
            }
            (Trigger::Room { .. }, Some(Trigger::Operator { .. } | Trigger::Room { .. })) => {}
            // That node cannot report, and its own state must not count as verified.
            (Trigger::Room { node }, _) => {
                self.open = Some(Round { index, trigger, reports: [(node, Report { hash: None, copy: 0 })].into() });
            }
            _ => self.open = Some(Round { index, trigger, reports: BTreeMap::new() }),
        }
    }

    /// Lets the node that asked for the last round give up its state, unless it is another node's turn (C35). The
    /// leader must belong to the majority, because it supplies the new state.
    fn grant(&mut self, trigger: Trigger, leader: u64) {
        if let Trigger::Room { node } = trigger
            && self.standing(leader) == Some(Standing::Agrees)
            && self.is_dispensable(node)
        {
            probes::STATE_GIVE_UP_GRANTED.reach();
            self.rebuilding.get_or_insert(node);
        }
    }

    fn standing(&self, node: u64) -> Option<Standing> {
        self.last.as_ref()?.replicas.iter().find(|replica| replica.id == node).map(|replica| replica.standing)
    }

    /// Returns whether a majority of the voters agreed in the last round without this member, whose state has not been
    /// outvoted.
    fn is_dispensable(&self, node: u64) -> bool {
        let has_majority = self.last.iter().flat_map(|last| &last.replicas).any(|it| it.standing == Standing::Agrees);
        has_majority && self.standing(node) == Some(Standing::Missing) && !self.suspects.contains_key(&node)
    }

    /// Returns the reply to a [`Message::Claim`] at log time `time`.
    pub fn claim(&self, round: u64, node: u64, time: LogTime) -> u64 {
        let is_recent = self.last_round() == round && time.as_millis() <= self.finished_at.saturating_add(GRANT_MILLIS);
        match &self.open {
            Some(open) if open.index == round => CLAIM_PENDING,
            _ if is_recent && self.rebuilding == Some(node) && self.is_dispensable(node) => CLAIM_GRANTED,
            _ => CLAIM_REFUSED,
        }
    }

    /// Records the verdict. Returns the node that must rebuild.
    fn finish(&mut self, round: &Round, leader: u64, members: &[Member], policy: Policy) -> Option<u64> {
        let hash_of = |id: u64| round.reports.get(&id).and_then(|report| report.hash);
        let is_member = |id: &u64| members.iter().any(|member| member.id == *id);
        if self.last.is_none() {
            self.unconfirmed = members.iter().map(|member| member.id).collect();
        }
        self.unconfirmed.retain(is_member);
        self.suspects.retain(|id, _| is_member(id));
        self.agreed_copies.retain(|id, _| is_member(id));
        self.rebuilding = self.rebuilding.filter(|id| is_member(id) && hash_of(*id).is_none());

        let deciding_bits = if policy == Policy::AlarmOnly { u128::MAX << 64 } else { u128::MAX };
        let deciding = |id| hash_of(id).map(|hash| StateHash { digest: hash.digest & deciding_bits, ..hash });
        let mut replicas = standings(members, deciding);
        replicas.iter_mut().for_each(|replica| replica.hash = hash_of(replica.id));
        let with = |standing| replicas.iter().filter(move |it| it.standing == standing).map(|it| it.id);
        let (agreeing, differing): (Vec<u64>, Vec<u64>) =
            (with(Standing::Agrees).collect(), with(Standing::Differs).collect());
        let is_doubtful = self.confirm(&agreeing, round);
        // A suspect's state, or a single copy, proves nothing against the other replicas, even absent ones.
        if (is_doubtful || agreeing.len() == 1)
            && matches!(policy, Policy::Rebuild(format) if format >= ClusterFormat::V0_2_0)
        {
            self.unconfirmed.extend(members.iter().map(|member| member.id).filter(|id| !agreeing.contains(id)));
        }
        for id in &differing {
            self.suspects.entry(*id).or_default();
        }
        let choice = match (&agreeing[..], &differing[..]) {
            (_, []) if agreeing.len() == members.len() => Err(Verdict::Agreed),
            (_, []) => Err(Verdict::Incomplete),
            _ if policy == Policy::AlarmOnly => Err(Verdict::Diverged),
            ([], _) => Err(Verdict::NoMajority),
            _ => self.choose(&differing, leader, round.trigger),
        };
        if let Some(replica) = replicas.iter_mut().find(|replica| Ok(replica.id) == choice) {
            replica.standing = Standing::Rebuilds;
            self.rebuilding = Some(replica.id);
            self.suspects.entry(replica.id).and_modify(|rebuilds| *rebuilds += 1);
        }
        let verdict = choice.err().unwrap_or(Verdict::Rebuilding);
        let suspects = self.suspects.keys().copied().collect();
        let revision = Revision(round.index);
        self.last = Some(Comparison { revision, verdict, replicas, suspects, reordered_fields: Vec::new() });
        choice.ok()
    }

    /// Marks the members in the majority as confirmed and no longer suspect. Returns whether that majority is doubtful.
    fn confirm(&mut self, agreeing: &[u64], round: &Round) -> bool {
        let copies = agreeing.iter().filter_map(|id| Some((*id, round.reports.get(id)?.copy)));
        let is_suspect = |id: &u64| self.suspects.contains_key(id);
        let has_witness =
            copies.clone().any(|(id, copy)| !is_suspect(&id) && self.agreed_copies.get(&id) == Some(&copy));
        // A suspect may have gained its majority by sending snapshots, which proves nothing against the other suspects.
        let is_doubtful = !has_witness && agreeing.iter().any(is_suspect);
        if is_doubtful {
            self.unconfirmed.extend(self.suspects.keys());
        }
        self.agreed_copies.extend(copies);
        self.unconfirmed.retain(|id| !agreeing.contains(id));
        self.suspects.retain(|id, _| !agreeing.contains(id));
        is_doubtful
    }

    /// Picks the replica to rebuild among those that disagree with the majority, or returns the reason to pick none.
    fn choose(&mut self, differing: &[u64], leader: u64, trigger: Trigger) -> Result<u64, Verdict> {
        if trigger == (Trigger::Operator { trusts_majority: true }) {
            self.unconfirmed.retain(|id| !differing.contains(id));
            self.suspects.values_mut().for_each(|rebuilds| *rebuilds = 0);
        }
        // The leader supplies the snapshot, so a suspect leader goes first.
        let is_leader_suspect = self.suspects.contains_key(&leader);
        let mut reason = Verdict::Deferred;
        for &id in differing.iter().filter(|id| !is_leader_suspect || **id == leader) {
            if self.unconfirmed.contains(&id) {
                reason = Verdict::Unconfirmed;
            } else if self.suspects.get(&id).is_some_and(|rebuilds| *rebuilds >= REBUILDS_MAX) {
                reason = Verdict::RebuildFailed;
            } else {
                return if self.rebuilding.is_some() { Err(Verdict::Deferred) } else { Ok(id) };
            }
        }
        Err(reason)
    }
}

/// Compares each member's hash with the hash reported by a majority in each half of a joint configuration.
fn standings(members: &[Member], hash_of: impl Fn(u64) -> Option<StateHash>) -> Vec<ComparedReplica> {
    let count = |hash: StateHash, votes: fn(&&Member) -> bool| {
        let voters = members.iter().filter(votes);
        (voters.clone().filter(|member| hash_of(member.id) == Some(hash)).count(), voters.count())
    };
    let mut hashes = members.iter().filter_map(|member| hash_of(member.id));
    let all = hashes.clone();
    let majority = hashes.find(|hash| {
        let incoming = count(*hash, |it| it.is_incoming);
        let outgoing = count(*hash, |it| it.is_outgoing);
        2 * incoming.0 > incoming.1 && (outgoing.1 == 0 || 2 * outgoing.0 > outgoing.1)
    });
    let conflict = |a: StateHash, b: StateHash| a.version == b.version && a.digest != b.digest;
    let compare = |member: &Member| {
        let hash = hash_of(member.id);
        let standing = match (hash, majority) {
            (None, _) => Standing::Missing,
            (Some(hash), Some(majority)) if hash == majority => Standing::Agrees,
            (Some(hash), Some(majority)) if conflict(hash, majority) => Standing::Differs,
            (Some(hash), None) if all.clone().any(|other| conflict(hash, other)) => Standing::Differs,
            (Some(_), _) => Standing::Undecided,
        };
        ComparedReplica { id: member.id, is_voter: member.is_incoming || member.is_outgoing, hash, standing }
    };
    members.iter().map(compare).collect()
}
