//! Replica comparison for state machines that keep their data elsewhere, and are never rebuilt after a verdict.

use bytes::Bytes;
use coracle_core::{Index, LogTime, NodeId};

use super::{
    ComparisonFeed, Message, Rounds, Standing, StateHash, is_comparison,
    protocol::{Policy, Trigger},
};

const VERSION: u8 = 1;
/// The state copy ID in the reports of a replica that a verdict suspends. Releases up to 0.1.4 report 0 and keep
/// running, so their log may contain verdicts against any number of replicas that have long since recovered.
const SUSPENDABLE_COPY: u64 = 1;

/// The replicated comparison table for such a state machine.
///
/// Only a digest's high 64 bits decide the verdict. The low bits may also cover details on which correct replicas can
/// differ, and only make it [inconclusive](super::Verdict::Inconclusive).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlarmOnlyComparisons(Rounds);

impl AlarmOnlyComparisons {
    /// Decodes the table.
    pub fn decode(bytes: &[u8]) -> Option<AlarmOnlyComparisons> {
        Rounds::decode(VERSION, bytes).ok().map(AlarmOnlyComparisons)
    }

    /// Encodes the table, or returns `None` if there has been no comparison yet.
    pub fn encode(&self) -> Option<Bytes> {
        (self.0.newest_round() > 0).then(|| self.0.encode(VERSION))
    }

    /// Applies a command if it belongs to a comparison, and returns its reply.
    pub fn apply(&mut self, index: Index, time: LogTime, command: &[u8]) -> Option<Bytes> {
        self.0.apply_with(index.0, time, message(command)?, Policy::AlarmOnly);
        Some(super::encode_reply(self.0.newest_round()))
    }

    /// Returns the reply to a command that claims the grant to give up a state (C35), or `None` for any other.
    pub fn claim(&self, time: LogTime, command: &[u8]) -> Option<Bytes> {
        let Message::Claim { round, node } = message(command)? else { return None };
        Some(super::encode_reply(self.0.claim(round, node, time)))
    }

    /// Returns the comparison's start index and the majority's hash, if applying `command` would finish it with a
    /// majority against `node`.
    pub fn contradicts(&self, node: NodeId, command: &[u8]) -> Option<(Index, StateHash)> {
        let round = Self::finished_by(command).filter(|round| Some(*round) == self.open_round())?;
        self.0.open.as_ref()?.reports.get(&node.0).filter(|report| report.copy == SUSPENDABLE_COPY)?;
        let mut finished = self.clone();
        finished.apply(round, LogTime::ZERO, command)?;
        let replicas = finished.0.last?.replicas;
        let majority = replicas.iter().find(|replica| replica.standing == Standing::Agrees)?.hash?;
        let differs = replicas.iter().any(|replica| replica.id == node.0 && replica.standing == Standing::Differs);
        differs.then_some((round, majority))
    }

    /// Returns whether the state that this process had at the running comparison's start agrees with `hash`. Blocks
    /// until it is hashed.
    pub fn has_matched(&self, feed: &ComparisonFeed, hash: StateHash) -> bool {
        while feed.hashing().is_some() && feed.hash_piece().is_ok() {}
        let state = feed.state();
        let is_current = state.table.open.as_ref().map(|round| Index(round.index)) == self.open_round();
        is_current && state.report.and_then(|report| report.hash).map(StateHash::deciding) == Some(hash.deciding())
    }

    /// Returns the comparison's start index and the part of the hash that decides it, if the command reports one.
    pub fn reported_by(command: &[u8]) -> Option<(Index, (u32, u128))> {
        let Message::Report { round, report, .. } = message(command)? else { return None };
        Some((Index(round), report.hash?.deciding()))
    }

    /// Returns whether a command may start a comparison.
    pub fn is_start(command: &[u8]) -> bool {
        matches!(message(command), Some(Message::Start(_)))
    }

    /// Returns the comparison's start index if the command finishes a comparison.
    pub fn finished_by(command: &[u8]) -> Option<Index> {
        if let Message::Finish { round, .. } = message(command)? { Some(Index(round)) } else { None }
    }

    /// Returns the running comparison's start index.
    pub fn open_round(&self) -> Option<Index> {
        self.0.open.as_ref().map(|round| Index(round.index))
    }

    /// Returns whether an operator requested the running comparison.
    pub fn is_requested(&self) -> bool {
        self.0.open.as_ref().is_some_and(|round| matches!(round.trigger, Trigger::Operator { .. }))
    }

    /// Passes the table to the node, which stops hashing.
    pub fn publish_without_hash(&self, feed: &ComparisonFeed) {
        feed.switch_round(&self.0, None);
    }

    /// Passes the table to the node.
    pub fn publish(&self, feed: &ComparisonFeed) {
        let published = feed.state().table.open.as_ref().map(|round| Index(round.index));
        if published.is_some() && published == self.open_round() {
            feed.update(&self.0);
        } else {
            self.publish_without_hash(feed);
        }
    }

    /// Passes the table to the node when a comparison has just started. The node calls `hash` on another thread until
    /// it returns the state's digest.
    pub fn publish_start(
        &self,
        feed: &ComparisonFeed,
        version: u32,
        mut hash: impl FnMut() -> coracle_storage::Result<Option<u128>> + Send + 'static,
    ) {
        let job = Box::new(move || Ok(hash()?.map(|digest| StateHash { version, digest })));
        feed.switch_round(&self.0, Some((SUSPENDABLE_COPY, job)));
    }
}

fn message(command: &[u8]) -> Option<Message> {
    is_comparison(command).then(|| Message::decode(command).ok())?
}
