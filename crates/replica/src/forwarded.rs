//! Commands that peers forward to this replica: deduplication, and the responses.

use std::collections::{BTreeMap, VecDeque};

use coracle_core::{Body, Forwarded, NodeId, Term};

use crate::effects::Effects;

/// Maximum number of (peer, boot nonce) pairs to remember. Beyond that, the least recently used one is forgotten.
const SENDERS_MAX: usize = 256;
/// Maximum number of gaps between the sequence numbers of a sender. Beyond that, the oldest gap counts as seen.
const RANGES_MAX: usize = 1024;
/// Generous size of an outcome without its reply.
const OUTCOME_BYTES: usize = 32;
/// Size limit for a message with several outcomes. A full send queue drops larger messages first, and others' outcomes
/// must not be lost with them (C34).
const COMBINED_BYTES_MAX: usize = 16 << 10;

/// Identity of a command that a peer forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForwardedCommand {
    /// The peer.
    pub(crate) peer: NodeId,
    /// Term of the leadership that the command was sent to.
    pub(crate) term: Term,
    /// Boot nonce of the peer.
    pub(crate) nonce: u64,
    /// Sequence number that the peer gave to the command.
    pub(crate) sequence: u64,
    /// Number of requests for which the command stands.
    pub(crate) weight: u16,
}

/// Forwarded commands that were seen in the current term, so that none is appended twice (C21).
#[derive(Debug)]
pub(crate) struct SeenCommands {
    /// Last term in which this replica accepted commands. A command can be repeated only in its own term.
    term: Term,
    /// Up to this term, the accepted commands are unknown: they came before a restart, or in a leadership before the
    /// last one.
    forgotten: Term,
    /// Senders, the most recently used last.
    senders: VecDeque<Sender>,
}

#[derive(Debug)]
struct Sender {
    peer: NodeId,
    nonce: u64,
    /// Ranges of seen sequence numbers: from the first to the one after the last. They neither overlap nor touch.
    ranges: BTreeMap<u64, u64>,
}

impl SeenCommands {
    /// Creates an empty set after a start in `term`.
    pub(crate) fn new(term: Term) -> SeenCommands {
        SeenCommands { term: Term(0), forgotten: term, senders: VecDeque::new() }
    }

    /// Returns the outcome of a command for a term that this replica does not lead. A command is rejected only if it
    /// was certainly not appended. Returns `None` if the command was accepted while this replica led. Its outcome was
    /// sent or will be sent.
    pub(crate) fn outcome_if_not_leading(&mut self, forwarded: &ForwardedCommand) -> Option<Forwarded> {
        if forwarded.term <= self.forgotten {
            return Some(Forwarded::Unknown);
        }
        (forwarded.term != self.term || self.insert(forwarded)).then_some(Forwarded::NotLeader)
    }

    /// Adds a command. Returns whether it is new.
    pub(crate) fn insert(&mut self, forwarded: &ForwardedCommand) -> bool {
        if forwarded.term != self.term {
            self.forgotten = self.forgotten.max(self.term);
            self.term = forwarded.term;
            self.senders.clear();
        }
        let at = self.senders.iter().rposition(|known| known.peer == forwarded.peer && known.nonce == forwarded.nonce);
        let known = at.and_then(|at| self.senders.remove(at));
        let mut sender =
            known.unwrap_or_else(|| Sender { peer: forwarded.peer, nonce: forwarded.nonce, ranges: BTreeMap::new() });
        let is_new = sender.insert(forwarded.sequence);
        if self.senders.len() >= SENDERS_MAX {
            self.senders.pop_front();
        }
        self.senders.push_back(sender);
        is_new
    }
}

impl Sender {
    fn insert(&mut self, sequence: u64) -> bool {
        let before = self.ranges.range(..=sequence).next_back().map(|(first, end)| (*first, *end));
        if before.is_some_and(|(_, end)| sequence < end) {
            return false;
        }
        let end = self.ranges.remove(&(sequence + 1)).unwrap_or(sequence + 1);
        let first = before.filter(|(_, end)| *end == sequence).map_or(sequence, |(first, _)| first);
        self.ranges.insert(first, end);
        if self.ranges.len() > RANGES_MAX {
            self.close_oldest_gap();
        }
        true
    }

    /// Forgets the oldest gap. A command in the gap that still arrives gets no response, as if it was lost.
    fn close_oldest_gap(&mut self) {
        if let Some((first, _)) = self.ranges.pop_first()
            && let Some((_, end)) = self.ranges.pop_first()
        {
            self.ranges.insert(first, end);
        }
    }
}

/// Responses to peers, which are combined into few messages.
#[derive(Debug, Default)]
pub(crate) struct ForwardResponses {
    by_peer: BTreeMap<NodeId, Vec<(ForwardedCommand, Forwarded)>>,
}

impl ForwardResponses {
    pub(crate) fn push(&mut self, forwarded: ForwardedCommand, outcome: Forwarded) {
        self.by_peer.entry(forwarded.peer).or_default().push((forwarded, outcome));
    }

    /// Sends all responses. Each message has consecutive outcomes of about `bytes_max` in total. A message bears the
    /// term of the request. The receiver has that term already, so it need not be durable here (C5).
    pub(crate) fn send(&mut self, effects: &mut Effects, bytes_max: usize) {
        if self.by_peer.is_empty() {
            return;
        }
        let bytes_max = bytes_max.min(COMBINED_BYTES_MAX);
        for (peer, answers) in std::mem::take(&mut self.by_peer) {
            let mut bytes = 0;
            let mut message: Option<(ForwardedCommand, Vec<Forwarded>)> = None;
            for (forwarded, outcome) in answers {
                let size = size(&outcome);
                match &mut message {
                    Some((first, outcomes)) if continues(first, outcomes, &forwarded) && bytes + size <= bytes_max => {
                        outcomes.push(outcome);
                        bytes += size;
                    }
                    _ => {
                        send_one(effects, peer, message.replace((forwarded, vec![outcome])));
                        bytes = size;
                    }
                }
            }
            send_one(effects, peer, message);
        }
    }
}

fn continues(first: &ForwardedCommand, outcomes: &[Forwarded], next: &ForwardedCommand) -> bool {
    (first.term, first.nonce) == (next.term, next.nonce)
        && first.sequence.checked_add(outcomes.len() as u64) == Some(next.sequence)
}

fn send_one(effects: &mut Effects, peer: NodeId, message: Option<(ForwardedCommand, Vec<Forwarded>)>) {
    if let Some((ForwardedCommand { term, nonce, sequence, .. }, outcomes)) = message {
        effects.send_late(peer, term, Body::ProposeResponse { nonce, sequence, outcomes });
    }
}

fn size(outcome: &Forwarded) -> usize {
    match outcome {
        Forwarded::Applied { reply, .. } => OUTCOME_BYTES + reply.len(),
        _ => OUTCOME_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Index, Message};
    use proptest::prelude::*;

    use super::*;
    use crate::Effect;

    fn forwarded(nonce: u64, sequence: u64) -> ForwardedCommand {
        ForwardedCommand { peer: NodeId(2), term: Term(3), nonce, sequence, weight: 1 }
    }

    proptest! {
        #[test]
        fn forwarded_command_is_new_only_once(sequences in prop::collection::vec(0..60u64, 0..200)) {
            let mut seen = SeenCommands::new(Term(0));
            let mut model = std::collections::BTreeSet::new();
            for sequence in sequences {
                prop_assert_eq!(seen.insert(&forwarded(1, sequence)), model.insert(sequence));
            }
        }
    }

    #[test]
    fn memory_of_seen_commands_is_bounded() {
        let mut seen = SeenCommands::new(Term(0));
        for sequence in (0..10_000).step_by(2) {
            assert!(seen.insert(&forwarded(1, sequence)));
        }
        assert_eq!(seen.senders[0].ranges.len(), RANGES_MAX);
        assert!(!seen.insert(&forwarded(1, 0)));
        for nonce in 0..1000 {
            seen.insert(&forwarded(nonce, 0));
        }
        assert_eq!(seen.senders.len(), SENDERS_MAX);
        assert!(!seen.insert(&forwarded(999, 0)));
    }

    #[test]
    fn only_commands_that_were_not_accepted_are_rejected() {
        let at = |term| ForwardedCommand { term: Term(term), ..forwarded(1, 5) };
        let mut seen = SeenCommands::new(Term(2));
        assert_eq!(seen.outcome_if_not_leading(&at(2)), Some(Forwarded::Unknown));
        assert_eq!(seen.outcome_if_not_leading(&at(3)), Some(Forwarded::NotLeader));
        assert!(seen.insert(&at(4)));
        assert_eq!(seen.outcome_if_not_leading(&at(4)), None);
        assert_eq!(seen.outcome_if_not_leading(&forwarded(9, 9)), Some(Forwarded::NotLeader));
        assert!(seen.insert(&at(6)));
        assert_eq!(seen.outcome_if_not_leading(&at(4)), Some(Forwarded::Unknown));
        assert_eq!(seen.outcome_if_not_leading(&at(5)), Some(Forwarded::NotLeader));
    }

    #[test]
    fn command_is_new_again_in_another_term() {
        let mut seen = SeenCommands::new(Term(0));
        assert!(seen.insert(&forwarded(1, 5)));
        assert!(!seen.insert(&forwarded(1, 5)));
        assert!(seen.insert(&ForwardedCommand { term: Term(4), ..forwarded(1, 5) }));
    }

    #[test]
    fn responses_are_combined_up_to_the_size_limit() {
        assert_eq!(messages([1, 2, 3, 7].map(|sequence| (sequence, 10)), 100), [(1, 2), (3, 1), (7, 1)]);
    }

    #[test]
    fn c34_large_outcome_shares_no_message() {
        assert_eq!(messages([(1, 10), (2, 20_000), (3, 10), (4, 10)], 1 << 20), [(1, 1), (2, 1), (3, 2)]);
        assert_eq!(messages([(1, 12_000), (2, 12_000), (3, 12_000), (4, 10)], usize::MAX), [(1, 1), (2, 1), (3, 2)]);
    }

    /// Sends replies, each with its sequence number and size. Returns each message's first number and outcome count.
    fn messages(replies: [(u64, usize); 4], bytes_max: usize) -> Vec<(u64, usize)> {
        let mut effects = Effects::new(NodeId(1));
        let mut answers = ForwardResponses::default();
        for (sequence, bytes) in replies {
            let outcome = Forwarded::Applied { index: Index(sequence), reply: vec![0; bytes].into() };
            answers.push(forwarded(1, sequence), outcome);
        }
        answers.send(&mut effects, bytes_max);
        assert!(answers.by_peer.is_empty());
        let summary = |effect: &Effect| match effect {
            Effect::Send(Message { body: Body::ProposeResponse { sequence, outcomes, .. }, .. }) => {
                (*sequence, outcomes.len())
            }
            other => panic!("unexpected {other:?}"),
        };
        effects.late.iter().map(summary).collect()
    }
}
