//! Canonical form of a replica's state, by which the model checker recognizes equal states (C25).
//!
//! It leaves out times, except for the timeouts that have passed, and also the seed, counters, events, and everything
//! that follows from the rest. Each type is destructured without `..`, so that a new field does not compile until it is
//! either part of the form or left out on purpose.

use alloc::vec::Vec;
use core::{fmt::Debug, hash::Hash, time::Duration};

use super::{
    Outputs, Raft, RoleState,
    apply::Applying,
    caretaker::{self, CaretakerLeader},
    election::Campaign,
    follower::Following,
    hibernation::Hibernation,
    leader::Leader,
    lease::{Lease, VoteHold},
    persist::{Persistence, Write},
    priority::{Backoff, Candidacy, Preference, Report},
    promotion::{Learner, Promotion, ROUNDS_MAX},
    proposals::ProposalBatch,
    reads::{FollowerReads, LeaderReads, ReadRequest},
    repair::{PendingRead, Repair},
    replication::{Inflight, MemberStatus, Peer, PeerState},
    snapshot::Installing,
    stall::Stall,
    transfer::Transfer,
};
use crate::{Config, Entry, EntryBatch, Index, Term, Time, log::Log};

/// Comparable part of the canonical form.
trait Form: Eq + Hash + Debug {}

impl<T: Eq + Hash + Debug> Form for T {}

/// Replaces times by the timeouts that have passed since.
#[derive(Clone, Copy)]
struct Clock {
    now: Time,
    /// All timeouts of the protocol.
    timeouts: [Duration; 7],
}

impl Clock {
    fn new(now: Time, config: &Config) -> Clock {
        let timeouts = [
            config.heartbeat_interval * 2,
            config.election_timeout_min,
            config.election_timeout_max,
            config.election_timeout_max.saturating_mul(2),
            config.election_timeout_max.saturating_mul(caretaker::ELECTION_TIMEOUTS),
            config.promotion_timeout,
            config.promotion_timeout.saturating_mul(ROUNDS_MAX),
        ];
        Clock { now, timeouts }
    }

    /// Returns the number of timeouts that have passed since `since`.
    fn age(self, since: Time) -> usize {
        let age = self.now.since(since);
        self.timeouts.iter().filter(|timeout| age >= **timeout).count()
    }

    /// Returns whether a timer is still running.
    fn is_armed(self, deadline: Time) -> bool {
        self.now < deadline
    }
}

/// Returns the entries of all runs. Their division into runs has no meaning.
fn entries_of<'a>(runs: impl IntoIterator<Item = &'a EntryBatch>) -> Vec<(Index, Term, &'a Entry)> {
    runs.into_iter().flat_map(|run| run.iter().map(|(index, entry)| (index, run.term(), entry))).collect()
}

impl Raft {
    /// Returns the state in canonical form. Two replicas with the same canonical form and configuration produce the
    /// same outputs for the same inputs, apart from write sequence numbers, request numbers and timer deadlines.
    ///
    /// The form records only which timeouts have elapsed, not actual times. Forms are therefore comparable as long as
    /// every step of the driver's clock is either shorter or longer than all timeouts. Call this after draining the
    /// outputs, because only the number of pending outputs is recorded. Externally chosen proposal, read and request
    /// IDs are part of the form.
    pub fn canonical(&self) -> impl Eq + Hash + Debug {
        let Raft {
            config,
            // Random numbers only determine the times of timers.
            rng: _,
            // Part of the options.
            timeouts: _,
            now,
            term,
            voted_for,
            commit_index,
            log,
            // Follows from the log.
            quorum: _,
            role,
            election_deadline,
            // Only determines the time of a timer.
            leaderless_terms: _,
            following,
            vote_hold,
            weakened_until,
            // Only determines the time of a timer.
            stalled_terms: _,
            preference,
            hibernation,
            is_rejoining,
            // For events only.
            reported_membership: _,
            reported_format: _,
            persistence,
            repair,
            applying,
            caretaker,
            installing,
            reads,
            last_log_request,
            withdrawal,
            fatal,
            // Like an option.
            injected: _,
            outputs,
        } = self;
        let clock = Clock::new(*now, config);
        let (role_number, campaign, leader) = match role {
            RoleState::Follower => (0, None, None),
            RoleState::PreCandidate(campaign) => (1, Some(campaign), None),
            RoleState::Candidate(campaign) => (2, Some(campaign), None),
            RoleState::Leader(leader) => (3, None, Some(leader)),
        };
        let is_armed = leader.is_none()
            && !self.is_hibernating()
            && !self.is_persisting_vote()
            && clock.is_armed(*election_deadline);
        let role = (
            role_number,
            campaign.map(|campaign| campaign.canonical()),
            leader.map(|leader| leader.canonical(clock, *last_log_request)),
        );
        let timers = (is_armed, vote_hold.canonical(clock), clock.is_armed(*weakened_until));
        let vote = (config.id, *term, *voted_for, *commit_index, *fatal, *withdrawal, *is_rejoining);
        let idle = (preference.canonical(clock), hibernation.canonical(clock));
        let repair = repair.canonical(clock, *last_log_request);
        let parts = (following.canonical(clock), persistence.canonical(clock), repair, reads.canonical(clock));
        // The time without a leader matters only if the state is behind the start of the log.
        let leaderless =
            self.is_state_behind().then(|| (caretaker.canonical(clock), clock.age(following.last_contact)));
        let state = (leaderless, applying.canonical(*last_log_request), installing.as_ref().map(|it| it.canonical()));
        (vote, log.canonical(), role, timers, idle, parts, state, outputs.canonical())
    }

    /// Returns whether this leader's pending reads, and whether its pending change of voters, need a response to
    /// `round` in `term`. Other responses have no effect.
    pub fn awaits_round(&self, term: Term, round: u64) -> [bool; 2] {
        match &self.role {
            RoleState::Leader(leader) if term == self.term => answered_by(leader.awaited_rounds(), round),
            _ => [false; 2],
        }
    }
}

/// Returns whether a response to `round` counts for each of the awaited rounds.
fn answered_by(awaited: [Option<u64>; 2], round: u64) -> [bool; 2] {
    awaited.map(|awaited| awaited.is_some_and(|awaited| round >= awaited))
}

impl Outputs {
    fn canonical(&self) -> impl Form {
        let Outputs { ready, results, events: _, reported_role: _, dirty, has_other_work: _ } = self;
        (ready.len(), results.len(), *dirty)
    }
}

impl Log {
    fn canonical(&self) -> impl Form {
        let Log {
            base,
            terms,
            memberships,
            last_membership,
            last_index,
            tail,
            // Follows from the entries.
            tail_bytes: _,
            // Options.
            tail_bytes_max: _,
            format_max: _,
        } = self;
        (base, terms, memberships, last_membership, *last_index, entries_of(tail))
    }
}

impl Campaign {
    fn canonical(&self) -> impl Form {
        let Campaign { votes, is_transfer, is_requested } = self;
        let mut votes = votes.clone();
        votes.sort_unstable();
        (votes, *is_transfer, *is_requested)
    }
}

impl Following {
    fn canonical(&self, clock: Clock) -> impl Form {
        let Following { leader, resigned, last_contact, verified, is_ack_requested, acknowledged } = self;
        // Without a leader, the time of the last contact has no effect.
        let age = leader.map(|_| clock.age(*last_contact));
        (*leader, *resigned, age, *verified, *is_ack_requested, *acknowledged)
    }
}

impl VoteHold {
    fn canonical(&self, clock: Clock) -> impl Form {
        let VoteHold { until, leader } = self;
        // An expired vote hold has no effect.
        clock.is_armed(*until).then_some(*leader)
    }
}

impl Leader {
    /// Returns the rounds that pending reads and a pending change of voters need.
    fn awaited_rounds(&self) -> [Option<u64>; 2] {
        [self.reads.open_round(), self.promotion.as_ref().and_then(|promotion| promotion.round)]
    }

    fn canonical(&self, clock: Clock, last_log_request: u64) -> impl Form {
        let Leader {
            peers,
            term_start,
            proposals,
            uncommitted_bytes,
            unapplied,
            unapplied_bytes,
            reads,
            lease,
            promotion,
            // For the status only.
            aborted_changes: _,
            round,
            heartbeat_deadline,
            commit_notice_at,
            commit_at_heartbeat,
            transfer,
            quorum_deadline,
            // Only determines the time of a timer.
            elected_write_time: _,
        } = self;
        let mut peers: Vec<_> = peers.iter().map(|peer| (peer.id, peer)).collect();
        peers.sort_by_key(|(id, _)| *id);
        let awaited = self.awaited_rounds();
        let peers: Vec<_> =
            peers.into_iter().map(|(_, peer)| peer.canonical(clock, awaited, last_log_request)).collect();
        let proposals: Vec<_> = proposals.iter().map(ProposalBatch::canonical).collect();
        let bytes = (*uncommitted_bytes, unapplied.iter().copied().collect::<Vec<_>>(), *unapplied_bytes);
        let timers =
            (clock.is_armed(*heartbeat_deadline), clock.is_armed(*quorum_deadline), clock.is_armed(*commit_notice_at));
        let changes =
            (promotion.as_ref().map(|it| it.canonical(clock)), transfer.as_ref().map(|it| it.canonical(clock)));
        let leases = (reads.canonical(clock), lease.canonical(clock, *round));
        (peers, *term_start, *commit_at_heartbeat, (proposals, bytes), timers, changes, leases)
    }
}

impl Lease {
    fn canonical(&self, clock: Clock, newest: u64) -> impl Form {
        let Lease { rounds, is_void } = self;
        let rounds: Vec<_> = rounds.iter().map(|(round, at)| (newest.wrapping_sub(*round), clock.age(*at))).collect();
        (rounds, *is_void)
    }
}

impl Peer {
    /// `awaited` has the rounds that the leader needs. Responses to other rounds have no effect.
    fn canonical(&self, clock: Clock, awaited: [Option<u64>; 2], last_log_request: u64) -> impl Form + use<> {
        let Peer {
            id,
            incarnation,
            state,
            match_index,
            next_index,
            inflight,
            inflight_bytes,
            checked_at,
            // Only determines the times of timers.
            ack_time: _,
            last_contact,
            echoed_round,
            commit_sent,
            read_index,
            vote_held_until,
            member_status,
            log_request,
            is_asleep,
            candidacy,
            stall,
        } = self;
        let state = match state {
            PeerState::Probe { sent_at } => (0, sent_at.map(|at| clock.age(at)), None),
            PeerState::Replicate => (1, None, None),
            PeerState::Install { index } => (2, None, Some(*index)),
        };
        let member_status = match member_status {
            MemberStatus::Member => None,
            MemberStatus::Removed { committed_at } => Some(committed_at.map(|at| clock.age(at))),
        };
        let inflight: Vec<_> = inflight.iter().map(|sent| sent.canonical(clock, *checked_at)).collect();
        let has_echoed = answered_by(awaited, *echoed_round);
        let request = log_request.map(|request| last_log_request - request);
        // The next heartbeat may lower `commit_sent` to the match index.
        let waits_to_read = (read_index > commit_sent.min(match_index)).then_some(*read_index);
        let sent = (*next_index, inflight, *inflight_bytes, (*commit_sent, waits_to_read), request);
        let stall = stall.map(|Stall { match_index, since, bytes: _, confirmed_at }| {
            (match_index, clock.age(since), confirmed_at.map(|at| clock.age(at)))
        });
        let responses = (*match_index, clock.age(*last_contact), has_echoed, clock.is_armed(*vote_held_until));
        ((*id, *incarnation), state, sent, responses, member_status, (*is_asleep, candidacy.canonical(clock), stall))
    }
}

impl Hibernation {
    fn canonical(&self, clock: Clock) -> impl Form {
        let Hibernation { idle_timeout, phase, active_at, down, trusted_until } = self;
        // Without hibernation, the time of the last request has no effect.
        let is_busy = idle_timeout.map(|timeout| active_at.is_some_and(|at| clock.is_armed(at.plus(timeout))));
        (is_busy, *phase, down, clock.is_armed(*trusted_until))
    }
}

impl Preference {
    fn canonical(&self, clock: Clock) -> impl Form {
        let Preference { priority, report_at, backoff } = self;
        (*priority, report_at.map(|at| clock.is_armed(at)), backoff.canonical(clock))
    }
}

impl Candidacy {
    fn canonical(&self, clock: Clock) -> impl Form + use<> {
        let Candidacy { report, backoff } = self;
        let report = report.map(|Report { priority, settled_at, ready_at, received_at }| {
            (priority, clock.is_armed(settled_at), clock.is_armed(ready_at), clock.age(received_at))
        });
        (report, backoff.canonical(clock))
    }
}

impl Backoff {
    fn canonical(self, clock: Clock) -> bool {
        // The doublings only determine the time of the timer.
        let Backoff { until, doublings: _ } = self;
        clock.is_armed(until)
    }
}

impl Inflight {
    fn canonical(&self, clock: Clock, checked_at: Time) -> impl Form + use<> {
        let Inflight { last, bytes, sent_at } = self;
        (*last, *bytes, clock.age(checked_at.max(*sent_at)))
    }
}

impl ProposalBatch {
    fn canonical(&self) -> impl Form + use<> {
        let ProposalBatch { first, count, first_index, fillers, bytes } = self;
        (*first, *count, *first_index, u32::from(*fillers), *bytes)
    }
}

impl LeaderReads {
    fn canonical(&self, clock: Clock) -> impl Form {
        // All reads of `in_round` are in the same round.
        let LeaderReads { arrived, in_round, count, receivers, quick_until, delayed_until } = self;
        let in_round: Vec<_> = in_round.iter().map(|(_, index, origin)| (*index, *origin)).collect();
        // The time matters only during a round.
        let is_quick = !in_round.is_empty() && clock.is_armed(*quick_until);
        (arrived, in_round, *count, receivers, is_quick, *delayed_until)
    }
}

impl FollowerReads {
    fn canonical(&self, clock: Clock) -> impl Form {
        // The pending request is always the last one. The answer time only determines the time of a timer.
        let FollowerReads { arrived, request, last_sequence: _, answer_time: _, count } = self;
        (arrived, request.as_ref().map(|request| request.canonical(clock)), *count)
    }
}

impl ReadRequest {
    fn canonical(&self, clock: Clock) -> impl Form {
        let ReadRequest { sequence: _, leader, reads, sent_at, first_sent_at } = self;
        (*leader, reads, clock.age(*sent_at), clock.age(*first_sent_at))
    }
}

impl Promotion {
    fn canonical(&self, clock: Clock) -> impl Form {
        // The peers' forms show who has answered the round.
        let Promotion { learners, blocked_since, round: _ } = self;
        let learners: Vec<_> = learners.iter().map(|learner| learner.canonical(clock)).collect();
        (learners, blocked_since.map(|since| clock.age(since)))
    }
}

impl Learner {
    fn canonical(&self, clock: Clock) -> impl Form + use<> {
        let Learner {
            id,
            awaited_since,
            progressed_at,
            match_index,
            snapshot,
            round_target,
            round_began,
            is_near,
            slow_rounds,
        } = self;
        let times = (clock.age(*awaited_since), clock.age(*progressed_at), clock.age(*round_began));
        (*id, times, *match_index, *snapshot, *round_target, *is_near, *slow_rounds)
    }
}

impl Transfer {
    fn canonical(&self, clock: Clock) -> impl Form {
        let Transfer { to, deadline, is_sent, passed_over } = self;
        (*to, clock.is_armed(*deadline), *is_sent, passed_over.clone())
    }
}

impl CaretakerLeader {
    fn canonical(&self, clock: Clock) -> impl Form {
        let CaretakerLeader { asked, deadline } = self;
        (asked.clone(), clock.is_armed(*deadline))
    }
}

impl Persistence {
    fn canonical(&self, clock: Clock) -> impl Form {
        let Persistence {
            last_ticket: _,
            writing,
            durable,
            issued,
            truncate_from,
            base,
            issued_base,
            vote_version,
            issued_version,
            durable_version,
            withheld,
            // These only determine the times of timers.
            write_nanos: _,
            last_write_nanos: _,
            is_slow,
            is_full,
            // The model suspends no replica, and proposes no run.
            is_commit_due: _,
        } = self;
        let mut versions: Vec<u64> = writing.iter().map(|write| write.vote_version).collect();
        versions.extend(withheld.iter().map(|(version, _)| *version));
        versions.extend([*vote_version, *issued_version, *durable_version]);
        versions.sort_unstable();
        versions.dedup();
        // Only the order of the versions matters.
        let place = |version: &u64| versions.partition_point(|other| other < version);
        let writing = writing.as_ref().map(|write| write.canonical(clock, place(&write.vote_version)));
        let withheld: Vec<_> = withheld.iter().map(|(version, message)| (place(version), message)).collect();
        let vote = (place(vote_version), place(issued_version), place(durable_version));
        (writing, *durable, *issued, (*truncate_from, base, *issued_base), vote, withheld, (*is_slow, *is_full))
    }
}

impl Write {
    /// `place` is the position of this write's vote version among all versions.
    fn canonical(&self, clock: Clock, place: usize) -> impl Form + use<> {
        let Write { ticket: _, vote_version: _, last_index, issued_at } = self;
        (place, *last_index, clock.age(*issued_at))
    }
}

impl Applying {
    fn canonical(&self, last_log_request: u64) -> impl Form {
        // The model suspends no replica, and proposes no run.
        let Applying {
            applied,
            flushed,
            sent,
            outstanding,
            outstanding_bytes,
            log_request,
            required,
            is_suspended: _,
            gate: _,
        } = self;
        let outstanding: Vec<_> = outstanding.iter().copied().collect();
        let request = log_request.map(|request| last_log_request - request);
        (*applied, *flushed, *sent, outstanding, *outstanding_bytes, request, (*required).max(*applied))
    }
}

impl Installing {
    fn canonical(&self) -> impl Form {
        let Installing { meta, is_started } = self;
        (meta, *is_started)
    }
}

impl Repair {
    fn canonical(&self, clock: Clock, last_log_request: u64) -> impl Form {
        let Repair {
            missing,
            received,
            received_bytes: _,
            issued,
            compacted,
            issued_ticket: _,
            // Follows from the rest.
            is_idle: _,
            is_flagged,
            // For events only.
            is_reported: _,
            deadline,
            asked_peer,
            asked_first,
            asked_last,
            failed_requests,
            retry_until,
            // For the status and events only.
            without_entry: _,
            lost: _,
            pending_reads,
        } = self;
        let pending_reads: Vec<_> = pending_reads
            .iter()
            .map(|PendingRead { request, to, first }| (last_log_request - request, *to, *first))
            .collect();
        let is_pending = deadline.map(|deadline| clock.is_armed(deadline));
        let request = (is_pending, *asked_peer, *asked_first, *asked_last, *failed_requests);
        let request = (request, retry_until.map(|until| clock.is_armed(until)));
        let received = entries_of(received.values());
        (missing.clone(), received, issued.clone(), compacted.clone(), *is_flagged, request, pending_reads)
    }
}
