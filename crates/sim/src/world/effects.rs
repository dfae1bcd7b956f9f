//! Effects of a replica, carried out on virtual time.

use std::time::Duration;

use coracle_core::{
    AppendResult, Body, Event as RaftEvent, Fatal, InstallSnapshot, Message, NodeId, Persist, Role, Term, Time,
};
use coracle_replica::{Completion, Effect, GroupWrites, Input, LogWorker, StateEffect, Work};

use super::{Checked, Done, Event, World, node::Running, pace::Witness};
use crate::{Bug, Invariant, Violation, bugs, check, coverage::Milestone, disk::GROUP, faults::exponential};

/// Time after which a write that found no space is retried.
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// Work for the snapshots' worker. `Load` stores a state from another place, and then handles the leader's offer.
#[derive(Debug)]
pub(super) enum SnapshotWork {
    Read { peer: NodeId, content: u64, offset: u64, len: usize },
    Scrub { content: u64, offset: u64, len: usize },
    Prune { content: u64 },
    Store { from: NodeId, term: Term, piece: Box<InstallSnapshot> },
    Load { loaded: Box<InstallSnapshot>, offer: Box<Message> },
}

impl World {
    /// Carries out an effect, or begins it.
    pub(super) fn act(&mut self, node: usize, effect: Effect) -> Checked {
        match effect {
            Effect::Send(message) => self.send(node, message),
            Effect::Write(persist) => self.write(node, persist),
            Effect::ReadLog { request, from, to, bytes_max } => {
                let latency = self.disk_latency(node);
                self.complete_later(node, latency, Done::ReadLog { request, from, to, bytes_max });
                Ok(())
            }
            Effect::ScrubLog { from, to, bytes_max } => {
                let latency = self.disk_latency(node);
                self.complete_later(node, latency, Done::ScrubLog { from, to, bytes_max });
                Ok(())
            }
            Effect::State(effect) => {
                self.observe(node)?;
                self.state_effect(node, effect)
            }
            Effect::ReadSnapshot { peer, content, offset, len } => {
                self.snapshot_work(node, SnapshotWork::Read { peer, content, offset, len });
                Ok(())
            }
            Effect::ScrubSnapshot { content, offset, len } => {
                self.snapshot_work(node, SnapshotWork::Scrub { content, offset, len });
                Ok(())
            }
            Effect::PruneSnapshots { content } => {
                self.snapshot_work(node, SnapshotWork::Prune { content });
                Ok(())
            }
            Effect::StoreSnapshot { from, term, piece } => self.store_snapshot(node, from, term, piece),
            Effect::Reply { request, result } => self.reply(node, request, result),
            Effect::Event(event) => self.event(node, event),
            // A long partition or repeated damage ends a rebuild. The process is then started again.
            Effect::Fatal { reason: Some(Fatal::StateDamaged), .. }
                if self.shape.has_damage || self.shape.has_divergence =>
            {
                self.crash(node)
            }
            Effect::Fatal { reason, what } => self.fatal(node, &format!("{what} ({reason:?})")),
            Effect::Wake { .. } => Ok(()),
        }
    }

    /// Schedules the end of work. It is ignored if the node restarts before.
    pub(super) fn complete_later(&mut self, node: usize, after: Duration, what: Done) {
        let restarts = self.nodes[node].restarts;
        self.schedule(after, Event::Done { node, restarts, what });
    }

    fn send(&mut self, node: usize, message: Message) -> Checked {
        let Some(message) = bugs::wrap_message(message, self.bug) else { return Ok(()) };
        self.trace.line(self.now, || format!("n{node} > {:?}: {} {:?}", message.to, message.term, message.body));
        self.report.messages += 1;
        self.nodes[node].disk.log.durable(|durable| check::check_message(node, &message, durable))?;
        let Some(to) = self.slot_of(message.to).filter(|to| self.accept_each_other(node, *to)) else {
            // A replica that has rejoined answers old requests, whose candidate may be gone by now.
            let is_vote = matches!(message.body, Body::RequestVoteResponse { .. } | Body::PreVoteResponse { .. });
            if is_vote || self.operator.is_lost(message.to) {
                self.network.dropped += 1;
                return Ok(());
            }
            return Err(Violation::new(Invariant::Ordering, format!("n{node} sends to an unknown node: {message:?}")));
        };
        match message.body {
            Body::PreVoteResponse { next_term, granted: true } => self.ghost.record_offer(next_term, message.to),
            Body::TimeoutNow => {
                self.ghost.record_offer(message.term.next(), message.to);
                self.note_handover(node, to);
            }
            _ => {}
        }
        self.keep_message(node, &message)?;
        self.check_acknowledgement(node, to, &message)?;
        self.check_vote_hold(node, &message)?;
        self.check_efficiency(node, to, &message)?;
        let sent = self.now;
        let witness = self.witness_of(node, &message);
        let arrivals = self.network.send(sent, node, to);
        if let Some(at) = arrivals.again {
            self.queue.push(at, Event::Deliver { from: node, to, sent, message: Box::new(message.clone()), witness });
        }
        if let Some(at) = arrivals.first {
            self.queue.push(at, Event::Deliver { from: node, to, sent, message: Box::new(message), witness });
        }
        Ok(())
    }

    /// Checks C4: an acknowledged entry is the same as in the leader's log.
    fn check_acknowledgement(&self, node: usize, to: usize, message: &Message) -> Checked {
        let Body::AppendEntriesResponse { result: AppendResult::Matched { index }, .. } = message.body else {
            return Ok(());
        };
        let leader = &self.nodes[to];
        let leads = leader.running.as_ref().map(|running| running.replica.raft());
        if leads.is_none_or(|raft| raft.term() != message.term || !raft.is_leader()) {
            return Ok(());
        }
        let term = self.nodes[node].disk.log.durable(|log| log.term_at(index));
        if term.is_none_or(|term| leader.issued.holds(index, term) || leader.issued.last() < index) {
            return Ok(());
        }
        let what = format!("n{node} acknowledges {index}, but its log has {term:?} there and n{to} has another term");
        Err(Violation::new(Invariant::AckDurability, what))
    }

    pub(super) fn deliver(
        &mut self,
        (from, to): (usize, usize),
        sent: Time,
        message: Message,
        witness: Option<Witness>,
    ) -> Checked {
        if let Some(later) = self.network.release_time(self.now, from, to) {
            self.queue.push(later, Event::Deliver { from, to, sent, message: Box::new(message), witness });
            return Ok(());
        }
        if !self.network.arrive(from, to) || self.is_fault_of_the_past(sent) {
            return Ok(());
        }
        let are_meant = self.nodes[to].id == message.to && self.nodes[from].id == message.from;
        if !are_meant || !self.accept_each_other(from, to) || !self.handshake(from, to) {
            self.network.dropped += 1;
        } else if self.nodes[to].running.is_some() {
            if let Some(witness) = witness {
                self.note_witness(to, &message, sent, witness);
            }
            self.input(to, Input::Message(message));
        } else {
            self.network.dropped += 1;
            // A refused connection is only noticed sometimes.
            if self.rng.chance(0.3) {
                let peer = self.nodes[to].id;
                self.input(from, Input::Unreachable { peer });
            }
        }
        Ok(())
    }

    /// Returns whether a message was sent long before faults stopped. Copies of an old leader's heartbeats may arrive
    /// for a minute, and are a fault as well.
    fn is_fault_of_the_past(&self, sent: Time) -> bool {
        self.healed.is_some_and(|healed| sent < healed && self.now.since(healed) > self.shape.heartbeat_interval)
    }

    fn disk_latency(&mut self, node: usize) -> Duration {
        let slow = self.nodes[node].slow_until.since(self.now);
        slow.max(exponential(&mut self.rng, self.faults.disk.latency))
    }

    /// Adds a log write behind the one in progress.
    fn write(&mut self, node: usize, persist: Persist) -> Checked {
        self.trace.line(self.now, || format!("n{node} writes {persist:?}"));
        let this = &mut self.nodes[node];
        let membership = this.issued.membership_index();
        let batch = coracle_storage::LogBatch::new(GROUP, persist.clone());
        let first = batch.entries.first().map_or(this.issued.last().next(), coracle_core::EntryBatch::first);
        let mut before = match &batch.base {
            Some(base) if base.index.next() == first => Some(base.term),
            _ => this.issued.term_at(first.prev()),
        };
        for run in &batch.entries {
            self.ghost.check_append(this.key, before, run)?;
            before = Some(run.term());
        }
        this.issued
            .apply(&batch)
            .map_err(|error| Violation::new(Invariant::Ordering, format!("n{node} writes {batch:?}: {error}")))?;
        if let Some(from) = batch.truncate_from
            && batch.base.is_none()
            && from <= self.ghost.committed()
        {
            self.check_truncation(node, from)?;
        }
        if self.nodes[node].issued.membership_index() != membership {
            self.check_overlap()?;
        }
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        if self.shape.has_delays {
            running.replica.delay_commands();
        }
        running.log_queue.push_back(persist);
        self.begin_write(node)
    }

    /// Checks I5: a node does not truncate entries that it knows to be committed.
    fn check_truncation(&self, node: usize, from: coracle_core::Index) -> Checked {
        let commit = self.nodes[node].running.as_ref().map_or(coracle_core::Index::ZERO, |running| running.commit);
        if from > commit {
            return Ok(());
        }
        let what = format!("n{node} truncates the log from {from}, but knows that {commit} is committed");
        Err(Violation::new(Invariant::CommitImmutable, what))
    }

    fn begin_write(&mut self, node: usize) -> Checked {
        let this = &mut self.nodes[node];
        let Some(running) = &mut this.running else { return Ok(()) };
        if running.is_log_busy {
            return Ok(());
        }
        let Some(write) = running.log_queue.pop_front() else { return Ok(()) };
        running.is_log_busy = true;
        running.log_writes = GroupWrites::new([(GROUP, write)]);
        self.write_log(node)
    }

    /// Writes to the log. Without space, the write is retried later.
    fn write_log(&mut self, node: usize) -> Checked {
        let skips_format = self.skips_format();
        let this = &mut self.nodes[node];
        let Some(running) = &mut this.running else { return Ok(()) };
        let ticket = running.log_writes.tickets().next();
        let log = this.disk.format_log();
        let written = running.log_writes.write(if skips_format { &*this.disk.log } else { &log });
        if let Some(no_space) = written.no_space {
            self.trace.line(self.now, || format!("n{node}: {no_space}"));
            self.input(node, Input::Done(Completion::NoSpace(no_space)));
            self.complete_later(node, FULL_PAUSE, Done::LogAgain);
            return Ok(());
        }
        let Some((_, completion)) = written.completions.into_iter().next() else { return Ok(()) };
        let completion = match (completion, ticket) {
            (Completion::Failed { .. }, Some(ticket)) if self.bug == Some(Bug::IgnoreDiskError) => {
                Completion::Written { ticket }
            }
            (completion, _) => completion,
        };
        let latency = self.disk_latency(node) + self.faults.disk.sync_time;
        if self.bug == Some(Bug::AcknowledgeBeforeDurable) {
            self.complete_later(node, latency, Done::LateSync);
            self.input(node, Input::Done(completion));
        } else {
            self.complete_later(node, latency, Done::Log(completion));
        }
        Ok(())
    }

    /// Handles the end of a worker's task, unless the node has restarted since.
    pub(super) fn done(&mut self, node: usize, restarts: u32, what: Done) -> Checked {
        if self.nodes[node].restarts != restarts {
            return Ok(());
        }
        match what {
            Done::Log(completion) => self.written(node, Some(completion)),
            Done::LogAgain => self.write_log(node),
            Done::LateSync => self.written(node, None),
            Done::State(completion) => self.state_done(node, completion),
            Done::SnapshotPiece => self.snapshot_piece(node),
            Done::ReadLog { request, from, to, bytes_max } => {
                self.read_log(node, |log| log.read(request, from, to, bytes_max))
            }
            Done::ScrubLog { from, to, bytes_max } => self.read_log(node, |log| log.scrub(from, to, bytes_max)),
            Done::Snapshot(work) => self.snapshot_worked(node, work),
        }
    }

    fn read_log(&mut self, node: usize, read: impl FnOnce(&LogWorker) -> Completion) -> Checked {
        let Some(running) = &self.nodes[node].running else { return Ok(()) };
        let completion = read(&running.log);
        self.input(node, Input::Done(completion));
        Ok(())
    }

    fn written(&mut self, node: usize, completion: Option<Completion>) -> Checked {
        self.trace.line(self.now, || format!("n{node} has written: {completion:?}"));
        if let Some(failed @ Completion::Failed { .. }) = completion {
            // The worker has stopped, so all later work is dropped.
            self.input(node, Input::Done(failed));
            return Ok(());
        }
        let synced = self.nodes[node].disk.log.sync();
        synced.map_err(|error| Violation::new(Invariant::Ordering, format!("n{node}: {error}")))?;
        self.observe_disk(node)?;
        if let Some(running) = &mut self.nodes[node].running {
            running.is_log_busy = false;
            if running.replica.has_delayed_commands() {
                self.report.milestones.count("commands waited for a write");
            }
            running.replica.end_delay();
        }
        if let Some(completion) = completion {
            self.input(node, Input::Done(completion));
        }
        self.begin_write(node)
    }

    fn state_effect(&mut self, node: usize, effect: StateEffect) -> Checked {
        if let Some(running) = &mut self.nodes[node].running {
            running.state_queue.push_back(effect);
        }
        self.begin_state(node)
    }

    fn begin_state(&mut self, node: usize) -> Checked {
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        if running.is_state_busy {
            return Ok(());
        }
        let Some(effect) = running.state_queue.pop_front() else { return Ok(()) };
        match &effect {
            StateEffect::Apply { entries } => {
                if let Some((index, _)) =
                    entries.last().and_then(|run| run.iter().last()).filter(|(_, last)| last.is_filler())
                {
                    let what = format!("n{node} rests on the filler at {index}, and so claims a command that it lacks");
                    return Err(Violation::new(Invariant::StateMachineSafety, what));
                }
                entries.iter().try_for_each(|run| self.check_applied_format(node, run.last()))?
            }
            StateEffect::InstallSnapshot { meta } => self.check_applied_format(node, meta.last_included_index)?,
            _ => {}
        }
        let this = &mut self.nodes[node];
        let Some(running) = &mut this.running else { return Ok(()) };
        self.trace.line(self.now, || format!("n{node} state: {}", describe(&effect)));
        if let StateEffect::Apply { entries } = &effect
            && !running.is_state_damaged()
        {
            let mut applied = running.state.machine().applied().applied;
            for run in entries {
                this.disk.log.durable(|log| self.ghost.check_apply(this.key, applied, run, log))?;
                applied = run.last();
            }
        }
        if let StateEffect::InstallSnapshot { meta } = &effect
            && running.state.suspension().is_none()
        {
            this.disk.log.durable(|log| check::check_install(node, meta.last_included_index, log))?;
            self.report.snapshots_installed += 1;
            this.has_installed = true;
        }
        running.is_state_busy = true;
        let is_install = matches!(effect, StateEffect::InstallSnapshot { .. });
        let completion = match running.state.run(effect) {
            Work::Done(completion) => Some(completion),
            Work::Snapshot(job) => {
                running.snapshot_job = Some(job);
                self.snapshot_piece_later(node);
                None
            }
        };
        self.check_machines(node)?;
        let mut latency = exponential(&mut self.rng, self.shape.state_latency);
        if is_install {
            // The whole state is written and synced.
            latency += exponential(&mut self.rng, self.faults.disk.latency * 4);
            self.schedule_crash_in_install(node, latency);
        }
        self.complete_later(node, latency, Done::State(completion));
        Ok(())
    }

    fn state_done(&mut self, node: usize, completion: Option<Completion>) -> Checked {
        let is_damaged = self.nodes[node].running.as_ref().is_some_and(Running::is_state_damaged);
        if !is_damaged && let Some(failed @ Completion::Failed { .. }) = completion {
            // The worker has stopped, so all later work is dropped.
            self.input(node, Input::Done(failed));
            return Ok(());
        }
        if let Some(Completion::Suspended { reason }) = &completion {
            if !self.clients.workload.allows_suspension() {
                return self.fatal(node, reason);
            }
            self.report.milestones.count("a suspended replica refused work");
        }
        self.nodes[node].disk.sync_replacement();
        self.check_state_time(node)?;
        if let Some(running) = &mut self.nodes[node].running {
            running.is_state_busy = false;
        }
        // The hash reads the whole state, so it is only checked sometimes, and after it was replaced.
        if self.rng.chance(0.004) || matches!(completion, Some(Completion::SnapshotInstalled { .. })) {
            self.observe_state(node)?;
        }
        if let Some(completion) = completion {
            self.input(node, Input::Done(completion));
        }
        self.begin_state(node)
    }

    /// Checks I17 for the state of a node.
    fn check_state_time(&mut self, node: usize) -> Checked {
        let this = &mut self.nodes[node];
        let Some(running) = this.running.as_mut().filter(|running| !running.is_state_damaged()) else { return Ok(()) };
        let machine = running.state.machine();
        match machine.timed().map(|timed| timed.log_time()) {
            Some(time) => self.ghost.check_time(this.key, machine.applied().applied, time),
            None => Ok(()),
        }
    }

    /// Checks I4: equal applied indexes mean equal states.
    pub(super) fn observe_state(&mut self, node: usize) -> Checked {
        if self.is_diverged(node) {
            return Ok(());
        }
        let this = &mut self.nodes[node];
        let Some(running) = this.running.as_mut().filter(|running| !running.is_state_damaged()) else { return Ok(()) };
        let machine = running.state.machine();
        let applied = machine.applied().applied;
        // The check must not use up an injected fault.
        let key = this.key;
        let hash = this.disk.injector.without_faults(|| machine.state_hash());
        self.check_machines(node)?;
        match hash {
            Some(hash) => self.ghost.check_state(key, applied, hash),
            None => Ok(()),
        }
    }

    /// Checks the state machines, after a step of that of `node`.
    fn check_machines(&self, node: usize) -> Checked {
        let checked = self.clients.workload.check_machines();
        checked.map_err(|violation| Violation::new(violation.invariant, format!("n{node}: {}", violation.what)))
    }

    fn snapshot_piece_later(&mut self, node: usize) {
        let latency = self.disk_latency(node);
        self.complete_later(node, latency, Done::SnapshotPiece);
    }

    fn snapshot_piece(&mut self, node: usize) -> Checked {
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        let Some(job) = &mut running.snapshot_job else { return Ok(()) };
        let Some(completion) = job.step() else {
            self.snapshot_piece_later(node);
            return Ok(());
        };
        running.snapshot_job = None;
        self.report.snapshots_taken += u64::from(matches!(completion, Completion::SnapshotTaken { .. }));
        self.trace.line(self.now, || format!("n{node} took a snapshot: {completion:?}"));
        if matches!(completion, Completion::SnapshotNotTaken { .. } | Completion::SnapshotRefused { .. }) {
            self.reach(Milestone::SnapshotGivenUp);
        }
        self.input(node, Input::Done(completion));
        self.check_format_raised(node)
    }

    /// Schedules work for the snapshots' worker, which does one thing after the other.
    pub(super) fn snapshot_work(&mut self, node: usize, work: SnapshotWork) {
        let latency = exponential(&mut self.rng, self.faults.disk.latency);
        let slow_until = self.nodes[node].slow_until;
        let Some(running) = &mut self.nodes[node].running else { return };
        let at = running.snapshots_free_at.max(self.now).max(slow_until).plus(latency);
        running.snapshots_free_at = at;
        self.complete_later(node, at.since(self.now), Done::Snapshot(work));
    }

    fn snapshot_worked(&mut self, node: usize, work: SnapshotWork) -> Checked {
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        let completion = match work {
            SnapshotWork::Read { peer, content, offset, len } => running.snapshots.read(peer, content, offset, len),
            SnapshotWork::Scrub { content, offset, len } => running.snapshots.scrub(content, offset, len),
            SnapshotWork::Prune { content } => running.snapshots.prune(content),
            SnapshotWork::Store { from, term, piece } => running.snapshots.store(from, term, *piece),
            SnapshotWork::Load { loaded, offer } => {
                let completion = running.snapshots.store(offer.to, offer.term, *loaded);
                self.input(node, Input::Done(completion));
                self.input(node, Input::Message(*offer));
                return self.check_format_raised(node);
            }
        };
        self.input(node, Input::Done(completion));
        self.check_format_raised(node)
    }

    fn event(&mut self, node: usize, event: RaftEvent) -> Checked {
        self.trace.line(self.now, || format!("n{node} event: {event:?}"));
        match event {
            RaftEvent::Damaged { .. } => self.reach(Milestone::DamageFound),
            RaftEvent::StateRebuilt { .. } => self.report.milestones.count("a damaged state was rebuilt"),
            RaftEvent::Repaired => self.reach(Milestone::DamageRepaired),
            RaftEvent::Role { role: Role::Leader, term, .. } => {
                self.report.elections += 1;
                if self.nodes[node].has_installed {
                    self.reach(Milestone::SnapshotOnLaterLeader);
                }
                self.note_elected(node);
                self.check_votes(node, term)?;
                self.check_earlier_leases(node, term)?;
                self.ghost.check_leader(self.nodes[node].key, term, &self.nodes[node].issued)?;
                self.note_role(node, true);
                self.check_overlap()?;
            }
            RaftEvent::Role { .. } => self.note_role(node, false),
            RaftEvent::Membership { .. } if self.leader() == Some(node) => self.deliver_delayed(node),
            RaftEvent::Truncated { from, last } => {
                self.report.truncations += 1;
                if last.0 >= from.0 + 9 {
                    self.reach(Milestone::LongTruncation);
                }
            }
            RaftEvent::FormatCommitted { .. } => self.reach(Milestone::FormatSwitched),
            RaftEvent::SpaceFound => self.reach(Milestone::SpaceFound),
            RaftEvent::TransferAborted { to: Some(_) } => self.reach(Milestone::TransferTimedOut),
            RaftEvent::Compacted { .. } => self.report.compactions += 1,
            RaftEvent::Withdrew(reason) => {
                return Err(Violation::new(
                    Invariant::NoPanic,
                    format!("n{node} withdraws in a correct cluster: {reason}"),
                ));
            }
            // The leader may report a lost log when a rejection arrives after a later acknowledgement.
            // A node with an earlier build rejects the entry that upgrades the format.
            RaftEvent::PeerFault { .. } if self.network.may_reorder() || self.shape.is_upgraded => {}
            RaftEvent::PeerFault { peer, fault } => {
                let what = format!("n{node} reports an invalid message from the correct node {peer}: {fault}");
                return Err(Violation::new(Invariant::NoPanic, what));
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a permanent stop. It is allowed after a failed disk operation or damage, and otherwise a violation.
    fn fatal(&mut self, node: usize, what: &str) -> Checked {
        self.trace.line(self.now, || format!("n{node} has stopped: {what}"));
        let disk = &self.nodes[node].disk;
        if disk.injector.has_failed() || !disk.log.damaged().is_empty() {
            return self.crash(node);
        }
        Err(Violation::new(Invariant::NoPanic, format!("n{node} has stopped without a disk failure: {what}")))
    }
}

fn describe(effect: &StateEffect) -> String {
    match effect {
        StateEffect::Apply { entries } => format!("apply {entries:?}"),
        StateEffect::Query { request, .. } => format!("query {}", request.0),
        StateEffect::Barrier { request } => format!("barrier {}", request.0),
        StateEffect::Check => "check".into(),
        StateEffect::Reset(reset) => format!("reset to {:?}", reset.continuable),
        StateEffect::Flush => "flush".into(),
        StateEffect::TakeSnapshot { meta } => format!("take a snapshot at {}", meta.last_included_index),
        StateEffect::InstallSnapshot { meta } => format!("install the snapshot at {}", meta.last_included_index),
    }
}
