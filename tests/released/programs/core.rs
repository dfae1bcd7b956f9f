//! `coracle-core`: a driver around the protocol.

use std::{fmt::Debug, hash::Hash, time::Duration};

use bytes::Bytes;
use coracle_core::{
    AppendResult, Base, Body, Bug, CallOff, CalledOff, ClusterId, Config, ConfigError, DecodeError, Entry, EntryKind,
    Event, Fatal, Forwarded, GroupId, HardState, Incarnation, Index, Input, InstallSnapshot, IntoRuns, LogRead,
    MemberRole, Membership, MembershipChange, Message, NodeId, NodeRecord, Outcome, Output, Persist, Progress,
    ProposalId, Raft, ReadId, Recovered, RejectReason, Rng, Role, Run, Runs, SnapshotMeta, Status, Term, Ticket, Time,
    Usage, decode_runs, encode_runs, encoded_len, salvage_run,
};

use crate::{any, implement};

#[test]
fn driver_of_a_lone_voter_commits_a_command() {
    let id = NodeId(1);
    let recovered = Recovered::founded(Membership::of_voters([id]));
    let mut raft = Raft::new(Config::new(id, 7), recovered, Time::ZERO).unwrap();
    let mut now = Time::ZERO;
    let (mut applied, mut outcome, mut is_proposed) = (Vec::new(), None, false);
    for _ in 0..100 {
        raft.handle(now, Input::Time);
        if raft.is_leader() && !is_proposed {
            raft.handle(now, Input::Propose { first: ProposalId(1), commands: vec![Bytes::from("boat")] });
            is_proposed = true;
        }
        loop {
            match raft.poll() {
                Output::Persist(persist) => raft.handle(now, Input::Persisted { ticket: persist.ticket }),
                Output::Apply { entries } => {
                    let last = entries.last().unwrap().last();
                    applied.extend(entries.into_iter().flat_map(|run| run.entries().to_vec()));
                    raft.handle(now, Input::Applied { applied: last, flushed: last });
                }
                Output::Done { outcome: ended, .. } => outcome = Some(ended),
                Output::Wake { at } => {
                    now = at.unwrap_or(now);
                    break;
                }
                _ => {}
            }
        }
    }
    assert_eq!(outcome, Some(Outcome::Committed { first_index: Index(3) }));
    assert_eq!(applied.last(), Some(&Entry::command("boat")));
}

fn bugs() {
    _ = [
        Bug::VoteNotPersisted,
        Bug::TermNotPersisted,
        Bug::CampaignBeforeDurable,
        Bug::VoteForOlderLog,
        Bug::VoteCountedTwice,
        Bug::StaleVote,
        Bug::PreVoteRaisesTerm,
        Bug::QuorumTooSmall,
        Bug::OldTermCommitted,
        Bug::NoNoop,
        Bug::CountUnwritten,
        Bug::AcknowledgeUnwritten,
        Bug::OldTicketAcknowledges,
        Bug::TruncateOnAppend,
        Bug::CommitBeyondVerified,
        Bug::HeartbeatCommitUnchecked,
        Bug::UncheckedLogRead,
        Bug::ReadWithoutRound,
        Bug::ReadBeforeOwnCommit,
        Bug::StaleEcho,
        Bug::UnmatchedReadAnswer,
        Bug::LeaseWithoutDrift,
        Bug::LeaseFromAnswer,
        Bug::ForgottenPromise,
        Bug::BrokenPromise,
        Bug::LeaseDuringTransfer,
        Bug::ApplyBeforeDurable,
        Bug::CompactUnflushed,
        Bug::SnapshotOverNewerLog,
        Bug::InstallBeforeBase,
        Bug::SnapshotWithoutMembership,
        Bug::LeadWithoutElection,
        Bug::UnknownIsRefused,
        Bug::ForwardedTwice,
        Bug::ChangeAtCommit,
        Bug::TwoChangesAtOnce,
        Bug::JointByOneHalf,
        Bug::QuorumOfOldSize,
        Bug::RemovedIsCounted,
        Bug::LearnerVotes,
        Bug::ChangeDuringTransfer,
    ];
}

fn config() {
    _ = Config {
        id: any::<NodeId>(),
        seed: any::<u64>(),
        heartbeat_interval: any::<Duration>(),
        election_timeout_min: any::<Duration>(),
        election_timeout_max: any::<Duration>(),
        lease_duration: any::<Duration>(),
        clock_drift_percent: any::<u32>(),
        promotion_timeout: any::<Duration>(),
        commit_news_delay: any::<Duration>(),
        disk_write_max: any::<Duration>(),
        append_bytes_max: any::<usize>(),
        inflight_messages_max: any::<usize>(),
        inflight_bytes_max: any::<usize>(),
        uncommitted_bytes_max: any::<usize>(),
        unapplied_bytes_max: any::<usize>(),
        apply_bytes_max: any::<usize>(),
        reads_max: any::<usize>(),
        tail_bytes_max: any::<usize>(),
    };
    let _: fn(&Config, Bug) -> bool = Config::has_bug;
    let _: fn(NodeId, u64) -> Config = Config::new;
    let _: fn(&Config) -> Result<(), ConfigError> = Config::validate;
    _ = [
        ConfigError::ElectionTimeout { min: any::<Duration>(), max: any::<Duration>(), heartbeat: any::<Duration>() },
        ConfigError::Lease { lease: any::<Duration>(), min: any::<Duration>(), drift: any::<u32>() },
        ConfigError::Zero { limit: any::<&'static str>() },
        ConfigError::Recovered { what: any::<&'static str>() },
    ];
}

fn entry() {
    _ = [
        DecodeError::Version { found: any::<u8>() },
        DecodeError::Truncated,
        DecodeError::Trailing { bytes: any::<usize>() },
        DecodeError::Kind { kind: any::<u8>() },
        DecodeError::Checksum { index: any::<Index>() },
        DecodeError::Order { index: any::<Index>() },
        DecodeError::Membership,
    ];
    _ = Entry { kind: any::<EntryKind>(), data: any::<Bytes>() };
    let _: fn() -> Entry = Entry::noop;
    let _: fn(Bytes) -> Entry = Entry::command;
    let _: fn(&Entry) -> usize = Entry::size;
    match any::<EntryKind>() {
        EntryKind::Noop | EntryKind::Command | EntryKind::Membership => {}
    }
    let _: fn(Index, Term, Vec<Entry>) -> Run = Run::new;
    let _: fn(&Run) -> Index = Run::first;
    let _: fn(&Run) -> Index = Run::last;
    let _: fn(&Run) -> Term = Run::term;
    let _: fn(&Run) -> usize = Run::len;
    let _: fn(&Run) -> &[Entry] = Run::entries;
    let _: Vec<(Index, &Entry)> = any::<&Run>().iter().collect();
    let _: fn(&Run, Index, Index) -> Option<Run> = Run::slice;
    let _: fn(&Run) -> usize = Run::size;
    let _: fn(&Run, &Run) -> bool = Run::follows;
    let _: fn(Bytes) -> Result<Vec<Run>, DecodeError> = decode_runs;
    let _: fn(&[Run], &mut Vec<u8>) = encode_runs;
    let _: fn(&[Run]) -> usize = encoded_len;
    let _: fn(Bytes) -> Vec<Run> = salvage_run;
}

fn input() {
    _ = [
        Input::Message(any::<Message>()),
        Input::Propose { first: any::<ProposalId>(), commands: any::<Vec<Bytes>>() },
        Input::Read { first: any::<ReadId>(), count: any::<u32>(), is_lease: any::<bool>() },
        Input::Persisted { ticket: any::<Ticket>() },
        Input::NoSpace,
        Input::PersistFailed,
        Input::EntriesRead { request: any::<u64>(), result: any::<LogRead>() },
        Input::Applied { applied: any::<Index>(), flushed: any::<Index>() },
        Input::Compact { up_to: any::<Index>() },
        Input::ChangeMembership { id: any::<ProposalId>(), change: any::<MembershipChange>() },
        Input::Weaken { duration: any::<Duration>() },
        Input::Transfer { to: any::<Option<NodeId>>() },
        Input::SnapshotSendFailed { peer: any::<NodeId>() },
        Input::SnapshotSending { peer: any::<NodeId>(), index: any::<Index>() },
        Input::SnapshotStored {
            from: any::<NodeId>(),
            term: any::<Term>(),
            content: any::<u64>(),
            offset: any::<u64>(),
            done: any::<bool>(),
        },
        Input::SnapshotReceived { meta: any::<Box<SnapshotMeta>>() },
        Input::SnapshotInstalled { index: any::<Index>() },
        Input::Unreachable { peer: any::<NodeId>() },
        Input::Time,
    ];
    match any::<Input>() {
        Input::Message(_)
        | Input::Propose { .. }
        | Input::Read { .. }
        | Input::Persisted { .. }
        | Input::NoSpace
        | Input::PersistFailed
        | Input::EntriesRead { .. }
        | Input::Applied { .. }
        | Input::Compact { .. }
        | Input::ChangeMembership { .. }
        | Input::Weaken { .. }
        | Input::Transfer { .. }
        | Input::SnapshotSendFailed { .. }
        | Input::SnapshotSending { .. }
        | Input::SnapshotStored { .. }
        | Input::SnapshotReceived { .. }
        | Input::SnapshotInstalled { .. }
        | Input::Unreachable { .. }
        | Input::Time => {}
    }
    _ = [LogRead::Entries(any::<Vec<Run>>()), LogRead::Compacted, LogRead::Damaged { at: any::<Index>() }];
    match any::<LogRead>() {
        LogRead::Entries(_) | LogRead::Compacted | LogRead::Damaged { .. } => {}
    }
    _ = Recovered {
        hard_state: any::<HardState>(),
        base: any::<Base>(),
        terms: any::<Vec<(Index, Term)>>(),
        memberships: any::<Vec<(Index, Membership)>>(),
        last_index: any::<Index>(),
        tail: any::<Vec<Run>>(),
        damaged: any::<Vec<Index>>(),
        is_membership_damaged: any::<bool>(),
        applied: any::<Index>(),
    };
    let _: fn(ClusterId) -> Recovered = Recovered::joining;
    let _: fn(Membership) -> Recovered = Recovered::founded;
}

fn membership() {
    _ = Membership {
        cluster: any::<ClusterId>(),
        nodes: any::<Vec<NodeRecord>>(),
        outgoing: any::<Vec<NodeId>>(),
        changes: any::<Vec<Vec<NodeId>>>(),
    };
    let _: fn(Vec<NodeId>) -> Membership = Membership::of_voters;
    let _: fn(ClusterId, Vec<NodeRecord>) -> Membership = Membership::new;
    let _: Vec<NodeId> = any::<&Membership>().voters().collect();
    let _: fn(&Membership, NodeId) -> Option<&NodeRecord> = Membership::node;
    let _: fn(&Membership, NodeId) -> bool = Membership::is_voter;
    let _: fn(&Membership) -> bool = Membership::is_joint;
    let _: fn(&Membership) -> Bytes = Membership::encode;
    let _: fn(Bytes) -> Result<Membership, DecodeError> = Membership::decode;
    _ = MembershipChange { set: any::<Vec<NodeRecord>>(), remove: any::<Vec<NodeId>>() };
    _ = NodeRecord {
        id: any::<NodeId>(),
        incarnation: any::<Incarnation>(),
        addresses: any::<Vec<String>>(),
        client_address: any::<String>(),
        role: any::<MemberRole>(),
        metadata: any::<Bytes>(),
    };
    match any::<MemberRole>() {
        MemberRole::Voter
        | MemberRole::Learner
        | MemberRole::Promotable
        | MemberRole::Retiring
        | MemberRole::Demoting => {}
    }
}

fn message() {
    _ = [
        AppendResult::Matched { index: any::<Index>() },
        AppendResult::Rejected { prev_log_index: any::<Index>(), hint_index: any::<Index>(), hint_term: any::<Term>() },
    ];
    match any::<AppendResult>() {
        AppendResult::Matched { .. } | AppendResult::Rejected { .. } => {}
    }
    _ = [
        Body::PreVote { next_term: any::<Term>(), last_log_index: any::<Index>(), last_log_term: any::<Term>() },
        Body::PreVoteResponse { next_term: any::<Term>(), granted: any::<bool>() },
        Body::RequestVote { last_log_index: any::<Index>(), last_log_term: any::<Term>(), is_transfer: any::<bool>() },
        Body::RequestVoteResponse { granted: any::<bool>() },
        Body::AppendEntries {
            prev_log_index: any::<Index>(),
            prev_log_term: any::<Term>(),
            leader_commit: any::<Index>(),
            entries: any::<Runs>(),
        },
        Body::AppendEntriesResponse { result: any::<AppendResult>(), needs_snapshot: any::<bool>() },
        Body::Heartbeat { round: any::<u64>(), leader_commit: any::<Index>() },
        Body::HeartbeatResponse { round: any::<u64>(), promise: any::<u64>() },
        Body::ReadIndex { nonce: any::<u64>(), sequence: any::<u64>() },
        Body::ReadIndexResponse { nonce: any::<u64>(), sequence: any::<u64>(), index: any::<Option<Index>>() },
        Body::TimeoutNow,
        Body::InstallSnapshot(any::<Box<InstallSnapshot>>()),
        Body::InstallSnapshotResponse { content: any::<u64>(), offset: any::<u64>(), done: any::<bool>() },
        Body::FetchEntries { first: any::<Index>(), last: any::<Index>(), entry_term: any::<Term>() },
        Body::FetchEntriesResponse {
            first: any::<Index>(),
            entries: any::<Vec<Run>>(),
            base: any::<Option<Box<Base>>>(),
        },
        Body::Propose { nonce: any::<u64>(), sequence: any::<u64>(), commands: any::<Vec<Bytes>>() },
        Body::ProposeResponse { nonce: any::<u64>(), sequence: any::<u64>(), outcomes: any::<Vec<Forwarded>>() },
    ];
    match any::<Body>() {
        Body::PreVote { .. }
        | Body::PreVoteResponse { .. }
        | Body::RequestVote { .. }
        | Body::RequestVoteResponse { .. }
        | Body::AppendEntries { .. }
        | Body::AppendEntriesResponse { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatResponse { .. }
        | Body::ReadIndex { .. }
        | Body::ReadIndexResponse { .. }
        | Body::TimeoutNow
        | Body::InstallSnapshot(_)
        | Body::InstallSnapshotResponse { .. }
        | Body::FetchEntries { .. }
        | Body::FetchEntriesResponse { .. }
        | Body::Propose { .. }
        | Body::ProposeResponse { .. } => {}
    }
}

fn answers_and_snapshots() {
    _ = [
        Forwarded::Applied { index: any::<Index>(), reply: any::<Bytes>() },
        Forwarded::NotLeader,
        Forwarded::Busy,
        Forwarded::Unknown,
    ];
    match any::<Forwarded>() {
        Forwarded::Applied { .. } | Forwarded::NotLeader | Forwarded::Busy | Forwarded::Unknown => {}
    }
    _ = InstallSnapshot { meta: any::<SnapshotMeta>(), offset: any::<u64>(), data: any::<Bytes>() };
    _ = Message { from: any::<NodeId>(), to: any::<NodeId>(), term: any::<Term>(), body: any::<Body>() };
    _ = SnapshotMeta {
        content: any::<u64>(),
        last_included_index: any::<Index>(),
        last_included_term: any::<Term>(),
        membership_index: any::<Index>(),
        membership: any::<Membership>(),
        size: any::<u64>(),
        checksum: any::<u32>(),
    };
}

fn output() {
    _ = Base {
        index: any::<Index>(),
        term: any::<Term>(),
        membership_index: any::<Index>(),
        membership: any::<Option<Membership>>(),
    };
    _ = [
        CallOff::Silent { node: any::<NodeId>() },
        CallOff::Stalled { node: any::<NodeId>() },
        CallOff::TooSlow { node: any::<NodeId>() },
        CallOff::NoMajority,
    ];
    let _: fn(CallOff) -> Option<NodeId> = CallOff::node;
    _ = CalledOff { index: any::<Index>(), reason: any::<CallOff>(), nodes: any::<Vec<NodeId>>() };
    _ = [
        Event::Role { role: any::<Role>(), term: any::<Term>(), leader: any::<Option<NodeId>>() },
        Event::Truncated { from: any::<Index>(), last: any::<Index>() },
        Event::Membership { index: any::<Index>() },
        Event::MembershipCommitted { index: any::<Index>() },
        Event::ChangeCalledOff(any::<CalledOff>()),
        Event::Compacted { index: any::<Index>() },
        Event::SnapshotInstalled { index: any::<Index>() },
        Event::TransferAborted { to: any::<Option<NodeId>>() },
        Event::Damaged { at: any::<Index>() },
        Event::Irreparable { at: any::<Index>() },
        Event::Repaired,
        Event::DiskSlow,
        Event::DiskRecovered,
        Event::DiskFull,
        Event::SpaceFound,
        Event::PeerFault { peer: any::<NodeId>(), fault: any::<&'static str>() },
    ];
    _ = [
        Fatal::PersistFailed,
        Fatal::Damaged { at: any::<Index>() },
        Fatal::LostLog { acknowledged: any::<Index>(), last_index: any::<Index>() },
    ];
    _ = HardState {
        term: any::<Term>(),
        voted_for: any::<Option<NodeId>>(),
        commit_index: any::<Index>(),
        is_repairing: any::<bool>(),
    };
}

fn outputs() {
    _ = [
        Outcome::Committed { first_index: any::<Index>() },
        Outcome::Rejected(any::<RejectReason>()),
        Outcome::Unknown,
    ];
    match any::<Outcome>() {
        Outcome::Committed { .. } | Outcome::Rejected(_) | Outcome::Unknown => {}
    }
    _ = [
        Output::Send(any::<Message>()),
        Output::Persist(any::<Persist>()),
        Output::Done { first: any::<ProposalId>(), count: any::<u32>(), outcome: any::<Outcome>() },
        Output::ReadReady { first: any::<ReadId>(), count: any::<u32>(), index: any::<Index>() },
        Output::ReadFailed { first: any::<ReadId>(), count: any::<u32>(), reason: any::<RejectReason>() },
        Output::Apply { entries: any::<Runs>() },
        Output::ReadEntries {
            request: any::<u64>(),
            from: any::<Index>(),
            to: any::<Index>(),
            bytes_max: any::<usize>(),
        },
        Output::SendSnapshot { peer: any::<NodeId>() },
        Output::StopSnapshot { peer: any::<NodeId>() },
        Output::StoreSnapshot { from: any::<NodeId>(), term: any::<Term>(), piece: any::<Box<InstallSnapshot>>() },
        Output::InstallSnapshot { meta: any::<Box<SnapshotMeta>>() },
        Output::Event(any::<Event>()),
        Output::Fatal(any::<Fatal>()),
        Output::Wake { at: any::<Option<Time>>() },
    ];
    match any::<Output>() {
        Output::Send(_)
        | Output::Persist(_)
        | Output::Done { .. }
        | Output::ReadReady { .. }
        | Output::ReadFailed { .. }
        | Output::Apply { .. }
        | Output::ReadEntries { .. }
        | Output::SendSnapshot { .. }
        | Output::StopSnapshot { .. }
        | Output::StoreSnapshot { .. }
        | Output::InstallSnapshot { .. }
        | Output::Event(_)
        | Output::Fatal(_)
        | Output::Wake { .. } => {}
    }
    _ = Persist {
        ticket: any::<Ticket>(),
        truncate_from: any::<Option<Index>>(),
        repaired: any::<Runs>(),
        entries: any::<Runs>(),
        hard_state: any::<Option<HardState>>(),
        base: any::<Option<Box<Base>>>(),
    };
    _ = [
        RejectReason::NotLeader { leader: any::<Option<NodeId>>() },
        RejectReason::Busy,
        RejectReason::NoSpace,
        RejectReason::Stopped,
        RejectReason::NoQuorum,
        RejectReason::ChangeInProgress,
        RejectReason::Membership { why: any::<&'static str>() },
    ];
}

fn status() {
    _ = Progress {
        id: any::<NodeId>(),
        match_index: any::<Index>(),
        next_index: any::<Index>(),
        is_active: any::<bool>(),
        is_installing: any::<bool>(),
    };
    match any::<Role>() {
        Role::Follower | Role::PreCandidate | Role::Candidate | Role::Leader => {}
    }
    _ = Status {
        id: any::<NodeId>(),
        role: any::<Role>(),
        term: any::<Term>(),
        leader: any::<Option<NodeId>>(),
        base_index: any::<Index>(),
        last_index: any::<Index>(),
        durable_index: any::<Index>(),
        damaged_entries: any::<usize>(),
        lost_entry: any::<Option<Index>>(),
        is_state_behind: any::<bool>(),
        is_disk_slow: any::<bool>(),
        is_full: any::<bool>(),
        commit_index: any::<Index>(),
        applied_index: any::<Index>(),
        membership_index: any::<Index>(),
        membership: any::<Membership>(),
        peers: any::<Vec<Progress>>(),
        called_off: any::<Vec<CalledOff>>(),
    };
}

fn raft() {
    fn canonical(raft: &Raft) -> impl Eq + Hash + Debug {
        raft.canonical()
    }
    let _: fn(&Raft, Term, u64) -> bool = Raft::is_round_awaited;
    let _: fn(&Raft, Time) -> bool = Raft::has_lease_at;
    let _: fn(&Raft) -> bool = Raft::is_full;
    let _: fn(&Raft) -> bool = Raft::is_disk_slow;
    let _: fn(&Raft) -> bool = Raft::is_repairing;
    let _: fn(&mut Raft) -> Output = Raft::poll;
    let _: fn(&Raft) -> bool = Raft::is_settled;
    let _: fn(&Raft) -> bool = Raft::is_standing_in;
    let _: fn(&Raft) -> Role = Raft::role;
    let _: fn(&Raft) -> Status = Raft::status;
    let _: fn(&Raft) -> bool = Raft::is_transferring;
    let _: fn(&Raft) -> bool = Raft::is_weakened;
    let _: fn(&Raft) -> Usage = Raft::usage;
    let _: fn(Config, Recovered, Time) -> Result<Raft, ConfigError> = Raft::new;
    let _: fn(&mut Raft, Time, Input) = Raft::handle;
    let _: fn(&Raft) -> bool = Raft::is_leader;
    let _: fn(&Raft) -> Term = Raft::term;
    let _: fn(&Raft) -> Option<NodeId> = Raft::leader;
    let _: fn(&Raft) -> Index = Raft::commit_index;
    let _: fn(&Raft, Index) -> Option<Term> = Raft::term_at;
    let _: fn(&Raft, Index) -> (Index, &Membership) = Raft::membership_at;
}

fn usage() {
    _ = Usage {
        inflight_messages: any::<usize>(),
        inflight_bytes: any::<usize>(),
        uncommitted_bytes: any::<usize>(),
        unapplied_bytes: any::<usize>(),
        applying_bytes: any::<usize>(),
        tail_bytes: any::<usize>(),
        reads: any::<usize>(),
        withheld: any::<usize>(),
    };
}

fn rng() {
    let _: fn(u64) -> Rng = Rng::new;
    let _: fn(&mut Rng) -> u64 = Rng::next_u64;
    let _: fn(&mut Rng, u64) -> u64 = Rng::below;
    let _: fn(&mut Rng, f64) -> bool = Rng::chance;
    let _: fn(&mut Rng, Duration, Duration) -> Duration = Rng::duration;
}

fn runs() {
    let _: Runs = const { Runs::new() };
    let _: &[Run] = &any::<Runs>();
    let _: Runs = any::<Vec<Run>>().into_iter().collect();
    let _: fn(Run) -> Runs = Runs::from;
    let _: fn(Vec<Run>) -> Runs = Runs::from;
    let _: IntoRuns = any::<Runs>().into_iter();
    let _: std::slice::Iter<'_, Run> = any::<&Runs>().into_iter();
}

fn types() {
    _ = ClusterId(any::<u64>());
    _ = GroupId(any::<u64>());
    _ = Incarnation(any::<u64>());
    _ = Index(any::<u64>());
    let _: Index = Index::ZERO;
    let _: Index = Index::MAX;
    let _: fn(Index) -> Index = Index::next;
    let _: fn(Index) -> Index = Index::prev;
    let _: fn(Index, u64) -> Index = Index::plus;
    _ = NodeId(any::<u64>());
    _ = ProposalId(any::<u64>());
    _ = ReadId(any::<u64>());
    _ = Term(any::<u64>());
    let _: Term = Term::MAX;
    let _: fn(Term) -> Term = Term::next;
    _ = Ticket(any::<u64>());
    _ = Time(any::<u64>());
    let _: Time = Time::ZERO;
    let _: fn(Time, Time) -> Duration = Time::since;
    let _: fn(Time, Duration) -> Time = Time::plus;
    let _: fn(Time, Duration) -> Time = Time::next_multiple_of;
}

implement!([Copy + Debug + Eq + Hash + Send + Sync] for Bug, EntryKind, Role);
implement!([Clone + Debug + Send + Sync] for Config, Input, Output, Raft, Status, Rng);
implement!([Clone + std::error::Error + Eq + Send + Sync] for ConfigError);
implement!([Copy + std::error::Error + Eq + Send + Sync] for DecodeError);
implement!([Clone + Debug + Eq + Hash + Send + Sync] for Entry, Run);
implement!([Clone + Debug + Eq + Send + Sync] for LogRead, Recovered, Event, Persist);
implement!(
    [Clone + Debug + Eq + Hash + Serialize + DeserializeOwned + Send + Sync] for
    Membership, NodeRecord, AppendResult, Body, Forwarded, InstallSnapshot, Message, SnapshotMeta
);
implement!(
    [Clone + Debug + Default + Eq + Hash + Serialize + DeserializeOwned + Send + Sync] for
    MembershipChange, Base
);
implement!([Copy + Debug + Eq + Hash + Serialize + DeserializeOwned + Send + Sync] for MemberRole);
implement!([Copy + std::error::Error + Eq + Hash + Serialize + DeserializeOwned + Send + Sync] for CallOff);
implement!([Clone + Debug + Eq + Serialize + DeserializeOwned + Send + Sync] for CalledOff);
implement!([Copy + std::error::Error + Eq + Hash + Send + Sync] for Fatal);
implement!([Copy + Debug + Default + Eq + Hash + Serialize + DeserializeOwned + Send + Sync] for HardState);
implement!([Copy + Debug + Eq + Send + Sync] for Outcome, RejectReason, Progress);
implement!([Copy + Debug + Default + Eq] for Usage);
implement!([Send + Sync + Iterator] for IntoRuns);
implement!([Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync] for Runs);
implement!(
    [Copy + Debug + Default + Display + Hash + Ord + Serialize + DeserializeOwned + Send + Sync] for
    ClusterId, GroupId, Incarnation, Index, NodeId, ProposalId, ReadId, Term, Ticket, Time
);
