//! Checkers that compare all nodes and disks with the invariants.

use std::collections::{BTreeMap, BTreeSet};

use coracle_core::{
    AppendResult, Body, Entry, EntryBatch, EntryKind, HardState, Index, LogTime, Membership, Message, NodeId, Term,
};

use crate::{
    Invariant, Violation,
    disk::LogState,
    overlap::{Brief, is_quorum},
    report::Invariant::{
        AckDurability, CommitImmutable, CommitOnQuorum, ElectionSafety, LeaderCompleteness, LogMatching, Monotonic,
        Ordering, PreVote, StateMachineSafety,
    },
};

pub(crate) type Checked = Result<(), Violation>;

/// Ghost state: everything that an observer of all nodes and disks knows. Nodes are named by keys that are never
/// reused.
#[derive(Debug)]
pub(crate) struct Ghost {
    /// Leader of each term.
    leaders: BTreeMap<Term, usize>,
    /// Votes that were seen on disks, by term and voter.
    votes: BTreeMap<(Term, usize), NodeId>,
    /// Latest term on each disk.
    terms: BTreeMap<usize, Term>,
    /// Every entry that was ever appended, with the term of the entry before it.
    appended: BTreeMap<(Term, Index), (Option<Term>, Entry)>,
    /// Committed entries, beginning with index 1.
    committed: Vec<(Term, Entry)>,
    /// Term in which each entry was first seen as committed.
    committed_in: Vec<Term>,
    /// Nodes that were offered a vote or leadership in a term that no node has entered yet.
    offered: BTreeSet<(Term, NodeId)>,
    /// Latest term that any node has entered.
    newest: Term,
    /// Committed memberships, in order.
    memberships: Vec<(Index, Membership)>,
    /// Committed time entries, in order.
    times: Vec<(Index, LogTime)>,
    /// Hash of the state by applied index.
    states: BTreeMap<Index, u64>,
}

impl Ghost {
    /// Creates the ghost state of a group that has only its first members.
    pub(crate) fn new(first_members: Membership) -> Ghost {
        Ghost {
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            terms: BTreeMap::new(),
            appended: BTreeMap::new(),
            committed: Vec::new(),
            committed_in: Vec::new(),
            offered: BTreeSet::new(),
            newest: Term(0),
            memberships: vec![(Index::ZERO, first_members)],
            times: Vec::new(),
            states: BTreeMap::new(),
        }
    }

    /// Returns the latest committed membership.
    pub(crate) fn membership(&self) -> &Membership {
        let Some((_, membership)) = self.memberships.last() else {
            unreachable!("the first membership is never removed")
        };
        membership
    }

    /// Returns the index of the latest committed membership.
    pub(crate) fn membership_index(&self) -> Index {
        self.memberships.last().map_or(Index::ZERO, |(index, _)| *index)
    }

    /// Returns whether the entry at `index` is a committed membership.
    pub(crate) fn membership_at(&self, index: Index) -> bool {
        self.memberships.binary_search_by_key(&index, |(at, _)| *at).is_ok()
    }

    /// Returns the cluster format at `index`.
    pub(crate) fn format_at(&self, index: Index) -> u32 {
        let found = self.memberships.iter().rev().find(|(at, _)| *at <= index);
        found.map_or(1, |(_, membership)| membership.format)
    }

    /// Returns the committed entry at `index`, with its term.
    pub(crate) fn committed_entry(&self, index: Index) -> Option<&(Term, Entry)> {
        self.committed.get(index.0.checked_sub(1)? as usize)
    }

    /// Returns the time of the log at `index`.
    fn time_at(&self, index: Index) -> LogTime {
        let later = self.times.partition_point(|(at, _)| *at <= index);
        later.checked_sub(1).map_or(LogTime::ZERO, |last| self.times[last].1)
    }

    /// Returns the number of terms with a leader.
    pub(crate) fn terms_led(&self) -> usize {
        self.leaders.len()
    }

    /// Returns the number of terms without a leader in which the votes were split.
    pub(crate) fn split_votes(&self) -> usize {
        let mut split = BTreeSet::new();
        for ((term, _), vote) in &self.votes {
            let others = self.votes.range((*term, 0)..=(*term, usize::MAX));
            if !self.leaders.contains_key(term) && others.into_iter().any(|(_, other)| other != vote) {
                split.insert(*term);
            }
        }
        split.len()
    }

    /// Returns the last committed index.
    pub(crate) fn committed(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// Returns the vote in `term` that was seen on the disk of `node`.
    pub(crate) fn vote_of(&self, node: usize, term: Term) -> Option<NodeId> {
        self.votes.get(&(term, node)).copied()
    }

    /// Returns whether a leader was elected after `term` and up to `last`.
    pub(crate) fn has_led_between(&self, term: Term, last: Term) -> bool {
        term < last && self.leaders.range(term.next()..=last).next().is_some()
    }

    /// Records that a node offers another one its vote, or leadership, in `term`.
    pub(crate) fn record_offer(&mut self, term: Term, to: NodeId) {
        self.offered.insert((term, to));
    }

    /// Checks a new term (thesis §9.6). A node may enter it only after it was offered a vote or leadership there, if it
    /// needs no other vote, or if another node has already entered it.
    pub(crate) fn check_new_term(
        &mut self,
        node: usize,
        id: NodeId,
        term: Term,
        needs_none: impl Fn() -> bool,
    ) -> Checked {
        if term <= self.newest {
            return Ok(());
        }
        // The first term begins with the bootstrap.
        if self.newest > Term(0) && !self.offered.contains(&(term, id)) && !needs_none() {
            return fail(PreVote, format!("n{node} starts term {term} without a pre-vote or a leadership transfer"));
        }
        self.newest = term;
        self.offered = self.offered.split_off(&(term.next(), NodeId(0)));
        Ok(())
    }

    /// Checks I1 and I3 for the leader `node` of `term` and its log.
    pub(crate) fn check_leader(&mut self, node: usize, term: Term, log: &LogState) -> Checked {
        let leader = *self.leaders.entry(term).or_insert(node);
        if leader != node {
            return fail(ElectionSafety, format!("n{leader} and n{node} are both leaders in term {term}"));
        }
        // A leader needs only the entries that were committed before its term. An earlier leader may learn of its
        // election late.
        let bound = self.committed_in.partition_point(|committed_in| *committed_in < term);
        if log.last().0 < bound as u64 {
            let what = format!("n{node} leads in term {term} with a log up to {}", log.last());
            return fail(LeaderCompleteness, format!("{what}, but {bound} is committed"));
        }
        for index in log.base.index.0.max(1)..=bound as u64 {
            let (committed, _) = &self.committed[index as usize - 1];
            if log.term_at(Index(index)) != Some(*committed) {
                let found = log.term_at(Index(index));
                let what = format!("n{node} leads in term {term} and has term {found:?} at {index}");
                return fail(LeaderCompleteness, format!("{what}, but term {committed} is committed there"));
            }
        }
        Ok(())
    }

    /// Checks I1 and I7 for the hard state on a disk.
    pub(crate) fn check_hard_state(&mut self, node: usize, hard_state: HardState) -> Checked {
        let HardState { term, voted_for, .. } = hard_state;
        let earlier = self.votes.get(&(term, node)).copied();
        if earlier.is_some() && earlier != voted_for {
            let what = format!("n{node} has voted for {voted_for:?} in term {term}, and before that for {earlier:?}");
            return fail(ElectionSafety, what);
        }
        if let Some(vote) = voted_for {
            self.votes.insert((term, node), vote);
        }
        let newest = self.terms.entry(node).or_insert(term);
        if term < *newest {
            return fail(Monotonic, format!("the persisted term of n{node} decreases from {newest} to {term}"));
        }
        *newest = term;
        Ok(())
    }

    /// Checks I2 for a run that a node appends after an entry of term `before`.
    pub(crate) fn check_append(&mut self, node: usize, before: Option<Term>, run: &EntryBatch) -> Checked {
        let mut before = before;
        for (index, entry) in run.iter() {
            match self.appended.get(&(run.term(), index)) {
                None => drop(self.appended.insert((run.term(), index), (before, entry.clone()))),
                Some((earlier, known)) if known != entry || differs(*earlier, before) => {
                    let what = format!("n{node} appends an entry at ({index}, term {})", run.term());
                    return fail(
                        LogMatching,
                        format!("{what} that differs from the known one, or follows another entry"),
                    );
                }
                Some(_) => {}
            }
            before = Some(run.term());
        }
        Ok(())
    }

    /// Checks I5 for the entries from `from` to `to` that `node` now reports as committed. Returns whether any of them
    /// is newly committed.
    pub(crate) fn check_commit(
        &mut self,
        (node, term_now): (usize, Term),
        from: Index,
        to: Index,
        log: &LogState,
    ) -> Result<bool, Violation> {
        let known = self.committed();
        let seen_in = self.committed_in.last().map_or(term_now, |last| term_now.max(*last));
        for index in from.0.max(log.base.index.0) + 1..=to.0 {
            let index = Index(index);
            let Some((term, entry)) = log.entry(index) else {
                let what = format!("n{node} reports {index} as committed, but its log ends at {}", log.last());
                return Err(Violation::new(Ordering, what));
            };
            match self.committed.get(index.0 as usize - 1) {
                Some((t, e)) if t != term || e != entry => {
                    let what = format!(
                        "n{node} commits an entry of term {term} at {index}, but one of term {t} was committed"
                    );
                    return Err(Violation::new(CommitImmutable, what));
                }
                Some(_) => {}
                None if index == self.committed().next() => {
                    if let Some(membership) = log.membership_at(index).filter(|_| entry.kind == EntryKind::Membership) {
                        self.memberships.push((index, membership.clone()));
                    }
                    if let Some(time) = entry.log_time() {
                        self.record_time(index, time)?;
                    }
                    self.committed.push((*term, entry.clone()));
                    self.committed_in.push(seen_in);
                }
                None => break,
            }
        }
        if to > self.committed() {
            let what = format!(
                "the log of n{node} begins after {}, but only {} is committed",
                log.base.index,
                self.committed()
            );
            return Err(Violation::new(CommitOnQuorum, what));
        }
        Ok(self.committed() > known)
    }

    /// Checks I17 for a newly committed time entry.
    fn record_time(&mut self, index: Index, time: LogTime) -> Checked {
        let last = self.time_at(index);
        if time < last {
            return fail(Invariant::LogTime, format!("log time goes backwards from {last} to {time} at {index}"));
        }
        self.times.push((index, time));
        Ok(())
    }

    /// Checks I17 for the state of `node`.
    pub(crate) fn check_time(&self, node: usize, applied: Index, time: LogTime) -> Checked {
        let expected = self.time_at(applied);
        if time == expected {
            return Ok(());
        }
        fail(Invariant::LogTime, format!("n{node}'s state has time {time} at {applied}, but the log has {expected}"))
    }

    /// Checks I6 for the newly committed entry: a majority of each half of one of `memberships` has it on disk. The
    /// memberships are those at the entry, of the node that reports the commit, and of the leader, which counts by its
    /// own.
    pub(crate) fn check_quorum(
        &self,
        memberships: [Option<&Membership>; 3],
        holds: impl Fn(NodeId) -> bool,
    ) -> Checked {
        if memberships.iter().flatten().any(|membership| is_quorum(membership, &holds)) {
            return Ok(());
        }
        let by = |membership: Option<&Membership>| membership.map_or_else(String::new, |m| Brief(m).to_string());
        let ids = memberships.iter().flatten().flat_map(|membership| membership.nodes.iter().map(|node| node.id));
        let holders: BTreeSet<u64> = ids.filter(|id| holds(*id)).map(|id| id.0).collect();
        let [entry, reporter, leader] = memberships.map(by);
        let what = format!("{} is committed, but durable only on {holders:?}", self.committed());
        fail(
            CommitOnQuorum,
            format!(
                "{what}; membership at the entry {entry}, at the reporting node {reporter}, at the leader {leader}"
            ),
        )
    }

    /// Returns the term of the last committed entry.
    pub(crate) fn committed_term(&self) -> Term {
        self.committed.last().map_or(Term(0), |(term, _)| *term)
    }

    /// Checks I4 and C7 for a run that `node` applies after `applied`. `durable` is the log on its disk.
    pub(crate) fn check_apply(&self, node: usize, applied: Index, run: &EntryBatch, durable: &LogState) -> Checked {
        if run.first() != applied.next() {
            return fail(Ordering, format!("n{node} applies {run:?} after {applied}"));
        }
        if durable.last() < run.last() {
            let what = format!("n{node} applies {run:?}, but its log on disk ends at {}", durable.last());
            return fail(Ordering, what);
        }
        for (index, entry) in run.iter() {
            match self.committed.get(index.0 as usize - 1) {
                None => return fail(StateMachineSafety, format!("n{node} applies {index}, which is not committed")),
                Some((term, committed)) if *term != run.term() || committed != entry => {
                    let what = format!("n{node} applies an entry of term {} at {index}", run.term());
                    return fail(StateMachineSafety, format!("{what}, but one of term {term} is committed"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Checks I4 for the state of `node`, which has the given hash at `applied`.
    pub(crate) fn check_state(&mut self, node: usize, applied: Index, hash: u64) -> Checked {
        let earlier = *self.states.entry(applied).or_insert(hash);
        if earlier != hash {
            let what = format!("n{node} has state hash {hash:016x} at {applied}, but another node had {earlier:016x}");
            return fail(StateMachineSafety, what);
        }
        Ok(())
    }
}

/// Checks I8: the sender's disk has everything that the message asserts.
pub(crate) fn check_message(node: usize, message: &Message, durable: &LogState) -> Checked {
    let hard_state = durable.hard_state;
    // A pre-vote and its approval bind no node, and no node adopts a term from them.
    let binds = !matches!(message.body, Body::PreVote { .. } | Body::PreVoteResponse { granted: true, .. });
    if binds && message.term > hard_state.term {
        let what = format!(
            "n{node} sends a message of term {}, but its disk has term {}: {message:?}",
            message.term, hard_state.term
        );
        return fail(AckDurability, what);
    }
    let holds = match &message.body {
        Body::AppendEntriesResponse { result: AppendResult::Matched { index }, .. } => *index <= durable.last(),
        Body::RequestVoteResponse { granted: true } => {
            hard_state.term == message.term && hard_state.voted_for == Some(message.to)
        }
        Body::RequestVote { last_log_index, last_log_term, .. } => {
            hard_state.voted_for == Some(message.from) && durable.holds(*last_log_index, *last_log_term)
        }
        _ => true,
    };
    if holds {
        return Ok(());
    }
    let disk = format!("but its log on disk ends at {}, with {hard_state:?}", durable.last());
    fail(AckDurability, format!("n{node} sends {message:?}, {disk}"))
}

/// Checks C8: a snapshot replaces the state only after the log on disk reaches its index or begins there.
pub(crate) fn check_install(node: usize, index: Index, durable: &LogState) -> Checked {
    if durable.last() >= index {
        return Ok(());
    }
    fail(Ordering, format!("n{node} installs the snapshot at {index}, but its log on disk ends at {}", durable.last()))
}

fn differs(a: Option<Term>, b: Option<Term>) -> bool {
    matches!((a, b), (Some(a), Some(b)) if a != b)
}

fn fail(invariant: Invariant, what: String) -> Checked {
    Err(Violation::new(invariant, what))
}
