//! Three replicas of `coracle-core`, with a log in memory.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use coracle_core::{
    Config, EntryBatch, Index, Input, Membership, NodeId, Output, Persist, ProposalId, Raft, Recovered, Time,
};

use crate::{COMPACT_EVERY, Trio, payload};

/// Three replicas of `coracle-core`.
pub struct Ours {
    nodes: [Node; 3],
    /// Whether a replica has received input since its outputs were read.
    has_input: [bool; 3],
    leader: usize,
    now: Time,
    payload: Bytes,
    next_proposal: ProposalId,
    /// Number of completed proposals.
    done: u64,
    messages: u64,
    compacted: Index,
}

struct Node {
    raft: Raft,
    log: VecDeque<EntryBatch>,
    applied: Index,
    /// State machine: the sum of the sizes of all commands.
    sum: u64,
}

impl Ours {
    /// Creates three replicas and elects a leader.
    ///
    /// # Panics
    /// If no leader is elected.
    #[allow(clippy::new_without_default, reason = "it runs an election")]
    pub fn new() -> Ours {
        let ids = [1, 2, 3].map(NodeId);
        let nodes = ids.map(|id| Node::new(id, &Membership::of_voters(ids)));
        let mut trio = Ours {
            has_input: [false; 3],
            nodes,
            leader: 0,
            // Later than every election timeout: the first replica that gets the time starts an election.
            now: Time(2_000_000_000),
            payload: payload(),
            next_proposal: ProposalId(0),
            done: 0,
            messages: 0,
            compacted: Index::ZERO,
        };
        trio.nodes[0].raft.handle(trio.now, Input::Time);
        trio.step(0);
        trio.run();
        assert!(trio.nodes[trio.leader].raft.is_leader(), "the first candidate must be elected");
        trio
    }

    /// Runs until no message is in flight.
    fn run(&mut self) {
        while self.has_input.contains(&true) {
            for at in 0..self.nodes.len() {
                if self.has_input[at] {
                    self.step(at);
                }
            }
        }
    }

    /// Processes all outputs of a replica.
    fn step(&mut self, at: usize) {
        self.has_input[at] = false;
        let now = self.now;
        loop {
            match self.nodes[at].raft.poll() {
                Output::Wake { .. } => return,
                Output::Send(message) => {
                    self.messages += 1;
                    // The receiver only records the input here. Its outputs follow when it runs.
                    let to = message.to.0 as usize - 1;
                    self.nodes[to].raft.handle(now, Input::Message(message));
                    self.has_input[to] = true;
                }
                Output::Persist(persist) => self.nodes[at].write(now, persist),
                Output::Apply { entries } => self.nodes[at].apply(now, &entries),
                Output::Done { count, .. } => self.done += u64::from(count),
                _ => {}
            }
        }
    }

    fn compact_when_due(&mut self) {
        let up_to = self.nodes[self.leader].applied;
        if up_to.0 < self.compacted.0 + COMPACT_EVERY {
            return;
        }
        self.compacted = up_to;
        for at in 0..self.nodes.len() {
            self.nodes[at].raft.handle(self.now, Input::Compact { up_to });
            self.step(at);
        }
    }
}

impl Node {
    fn new(id: NodeId, membership: &Membership) -> Node {
        let recovered = Recovered::founded(membership.clone());
        let log = recovered.tail.iter().cloned().collect();
        // All replicas apply an entry before the next one is proposed, and the time does not change.
        let config = Config { commit_news_delay: Duration::ZERO, ..Config::new(id, 1) };
        let raft = Raft::new(config, recovered, Time::ZERO);
        #[allow(clippy::unwrap_used, reason = "the defaults and a founded log are valid")]
        let raft = raft.unwrap();
        Node { raft, log, applied: Index::ZERO, sum: 0 }
    }

    fn write(&mut self, now: Time, persist: Persist) {
        let Persist { ticket, truncate_from, entries, base, .. } = persist;
        assert_eq!(truncate_from, None, "the leader must not change");
        for run in entries {
            self.log.push_back(run);
        }
        if let Some(base) = base {
            while self.log.front().is_some_and(|run| run.last() <= base.index) {
                self.log.pop_front();
            }
        }
        self.raft.handle(now, Input::Persisted { ticket });
    }

    fn apply(&mut self, now: Time, entries: &[EntryBatch]) {
        for run in entries {
            self.sum += run.entries().iter().map(|entry| entry.data.len() as u64).sum::<u64>();
            self.applied = run.last();
        }
        self.raft.handle(now, Input::Applied { applied: self.applied, flushed: self.applied });
    }
}

impl Trio for Ours {
    fn round(&mut self, in_flight: usize) {
        let expected = self.nodes[self.leader].applied.plus(in_flight as u64);
        let (first, commands) = (self.next_proposal, vec![self.payload.clone(); in_flight]);
        self.next_proposal.0 += in_flight as u64;
        self.nodes[self.leader].raft.handle(self.now, Input::Propose { first, commands });
        self.step(self.leader);
        self.run();
        assert!(self.nodes.iter().all(|node| node.applied == expected), "all replicas must apply all entries");
        assert_eq!(self.done, self.next_proposal.0, "all proposals must be completed");
        self.compact_when_due();
    }

    fn messages(&self) -> u64 {
        self.messages
    }
}
