//! Driver of a core: carries out its outputs, with a log and a state in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_core::{
    Config, EntryBatch, EntryKind, Event, HardState, Index, Input, LogRead, Membership, Message, NodeId, Outcome,
    Output, Persist, ProposalId, Raft, Recovered, Role, Term, Time,
};
use serde_json::{Value, json};

/// Node of the cluster.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    disk: Disk,
    /// `None` while the node is stopped.
    process: Option<Process>,
}

/// Part of a node that survives a stop.
struct Disk {
    /// Membership in the first entry of the log. The example never changes it.
    membership: Membership,
    hard_state: HardState,
    log: Vec<EntryBatch>,
}

/// Part of a node that a stop loses.
struct Process {
    raft: Raft,
    /// Time of the next [`Input::Time`].
    wake: Option<Time>,
    /// The replicated state.
    values: BTreeMap<String, String>,
    /// Descriptions of the proposals that have no outcome yet.
    pending: BTreeMap<u64, String>,
    /// Number of proposals since the start.
    proposals: u64,
}

/// Effect outside of the node.
pub(crate) enum Effect {
    /// Send a message.
    Send(Message),
    /// Show this text to the user.
    Report(String),
}

impl Node {
    /// Returns a stopped node of a new cluster.
    pub(crate) fn new(id: NodeId, membership: Membership) -> Node {
        let Recovered { hard_state, tail, .. } = Recovered::founded(membership.clone());
        Node { id, disk: Disk { membership, hard_state, log: tail }, process: None }
    }

    /// Starts the node with the contents of its disk. `seed` differs for each start.
    pub(crate) fn start(&mut self, now: Time, seed: u64) {
        let raft = Raft::new(Config::new(self.id, seed), self.disk.recovered(), now);
        let raft = raft.expect("the default options are valid, and the disk is not damaged");
        // The core computes its first outputs after an input.
        let wake = Some(now);
        // The state is not on the disk: the core returns the committed entries again.
        self.process = Some(Process { raft, wake, values: BTreeMap::new(), pending: BTreeMap::new(), proposals: 0 });
    }

    /// Stops the node. Returns the descriptions of the proposals whose outcome is now unknown.
    pub(crate) fn stop(&mut self) -> Vec<String> {
        self.process.take().map_or_else(Vec::new, |process| process.pending.into_values().collect())
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn wake(&self) -> Option<Time> {
        self.process.as_ref()?.wake
    }

    /// Returns the term that this node leads.
    pub(crate) fn led_term(&self) -> Option<Term> {
        let raft = &self.process.as_ref()?.raft;
        raft.is_leader().then(|| raft.term())
    }

    /// Proposes to set a key.
    pub(crate) fn propose(&mut self, now: Time, key: &str, value: &str) -> Vec<Effect> {
        let Some(process) = &mut self.process else { return Vec::new() };
        process.proposals += 1;
        process.pending.insert(process.proposals, format!("{key} = {value}"));
        let command = Bytes::from(json!([key, value]).to_string());
        let first = ProposalId(process.proposals);
        self.handle(now, Input::Propose { first, commands: vec![command] })
    }

    /// Passes an input to the core, and carries out its outputs.
    pub(crate) fn handle(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let Node { id, disk, process: Some(process) } = self else { return Vec::new() };
        let mut effects = Vec::new();
        process.raft.handle(now, input);
        loop {
            match process.raft.poll() {
                Output::Send(message) => effects.push(Effect::Send(message)),
                Output::Persist(persist) => {
                    disk.write(&persist);
                    process.raft.handle(now, Input::Persisted { ticket: persist.ticket });
                }
                Output::Apply { entries } => {
                    if let Some(applied) = process.apply(&entries) {
                        // Nothing is flushed, because a stop loses the state.
                        process.raft.handle(now, Input::Applied { applied, flushed: Index::ZERO });
                    }
                }
                Output::Done { first, count, outcome } => {
                    effects.extend(process.end_proposals(first, count, outcome).map(Effect::Report));
                }
                Output::ReadEntries { request, from, .. } => {
                    process.raft.handle(now, Input::EntriesRead { request, result: disk.read(from) });
                }
                Output::Event(Event::Role { role: Role::Leader, term, .. }) => {
                    effects.push(Effect::Report(format!("node {} became leader at term {term}", id.0)));
                }
                Output::Fatal(error) => effects.push(Effect::Report(format!("node {} failed: {error}", id.0))),
                Output::Wake { at } => {
                    process.wake = at;
                    return effects;
                }
                // The other events are not shown.
                Output::Event(_) => {}
                // The example shows the state of each node, which needs no read through the core.
                Output::ReadReady { .. } | Output::ReadFailed { .. } => {}
                // The log is never compacted, so no node needs a snapshot.
                Output::SendSnapshot { .. }
                | Output::StopSnapshot { .. }
                | Output::StoreSnapshot { .. }
                | Output::InstallSnapshot { .. } => {}
            }
        }
    }

    /// Returns the state of the node for the page. A stopped node has neither a term nor a commit index.
    pub(crate) fn show(&self) -> Value {
        let Some(Process { raft, values, .. }) = &self.process else {
            return json!({ "number": self.id.0, "role": "stopped", "values": {} });
        };
        let role = match raft.role() {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::PreCandidate | Role::Candidate => "candidate",
        };
        json!({
            "number": self.id.0,
            "role": role,
            "term": raft.term().0,
            "commit_index": raft.commit_index().0,
            "values": values,
        })
    }
}

impl Process {
    /// Executes committed entries. Returns the index of the last one.
    fn apply(&mut self, entries: &[EntryBatch]) -> Option<Index> {
        for (_, entry) in
            entries.iter().flat_map(EntryBatch::iter).filter(|(_, entry)| entry.kind == EntryKind::Command)
        {
            if let Ok((key, value)) = serde_json::from_slice(&entry.data) {
                self.values.insert(key, value);
            }
        }
        entries.last().map(EntryBatch::last)
    }

    /// Describes the outcome of `count` proposals, from `first` on.
    fn end_proposals(&mut self, first: ProposalId, count: u32, outcome: Outcome) -> impl Iterator<Item = String> {
        (0..u64::from(count)).filter_map(move |place| {
            let write = self.pending.remove(&(first.0 + place))?;
            Some(match outcome {
                Outcome::Committed { first_index } => format!("{write} committed at index {}", first_index.plus(place)),
                Outcome::Rejected(_) => format!("{write} was rejected by the leader"),
                Outcome::Unknown => format!("{write} has an unknown outcome, because its leader stepped down"),
            })
        })
    }
}

impl Disk {
    /// Carries out a write. There is neither damage nor compaction, so `repaired` and `base` are always empty.
    fn write(&mut self, persist: &Persist) {
        if let Some(from) = persist.truncate_from {
            self.log = self.log.iter().filter_map(|run| run.slice(Index(1), from.prev())).collect();
        }
        self.log.extend(persist.entries.iter().cloned());
        self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
    }

    /// Returns the entry at `index`. The core requests the following ones again.
    fn read(&self, index: Index) -> LogRead {
        let entry = self.log.iter().find_map(|run| run.slice(index, index));
        entry.map_or(LogRead::Compacted, |entry| LogRead::Entries(vec![entry]))
    }

    /// Returns the contents of the disk for a start.
    fn recovered(&self) -> Recovered {
        let mut terms: Vec<(Index, Term)> = self.log.iter().map(|run| (run.first(), run.term())).collect();
        // Each term is listed once, with its first index.
        terms.dedup_by_key(|(_, term)| *term);
        Recovered {
            hard_state: self.hard_state,
            terms,
            last_index: self.log.last().map_or(Index::ZERO, EntryBatch::last),
            tail: self.log.clone(),
            ..Recovered::founded(self.membership.clone())
        }
    }
}
