use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use coracle_core::{
    AppendResult, Base, Body, ClockReading, ClusterId, Entry, EntryBatch, EntryKind, Forwarded, FreeSpace, GroupId,
    Incarnation, Index, InstallSnapshot, LogTime, MemberRole, Membership, Message as CoreMessage, NodeId, NodeRecord,
    SideMessage, Signal, SnapshotMeta, Standing, Term,
};
use coracle_transport::{Frame, GroupHello, Hello, Introduction, PROTOCOL_VERSION, Refusal, session::Greeting};
use proptest::{collection::vec, option, prelude::*};
use prost::Message;

use super::*;
use crate::pb::{self, envelope::Content as Wire};

fn frame(body: Body) -> Frame {
    Frame { group: GroupId(1), message: CoreMessage { from: NodeId(2), to: NodeId(3), term: Term(3), body } }
}

fn encoded(frame: Frame) -> Vec<u8> {
    encode_frame(frame).encode_to_vec()
}

/// Decodes a frame, or returns `None` if the bytes are invalid.
fn decoded(bytes: &[u8]) -> Option<Frame> {
    decode_frame(pb::Frame::decode(Bytes::copy_from_slice(bytes)).ok()?).ok()
}

fn hello() -> Hello {
    let group = GroupHello {
        group: GroupId(1),
        cluster_name: "c".to_owned(),
        cluster: Some(ClusterId(7)),
        node: NodeId(2),
        incarnation: Incarnation(3),
    };
    Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 4, groups: vec![group] }
}

/// Returns Raft messages with the bodies that version 0.1.3 sends. Changing these requires a new protocol version.
fn golden() -> Vec<(Body, &'static str)> {
    let index = Index(5);
    let run = EntryBatch::new(Index(6), Term(3), vec![Entry::command(&b"xy"[..])]);
    let rejected = AppendResult::Rejected { prev_log_index: index, hint_index: Index(4), hint_term: Term(2) };
    let commands = vec![Bytes::from_static(b"xy")];
    vec![
        (
            Body::AppendEntries {
                prev_log_index: index,
                prev_log_term: Term(3),
                leader_commit: index,
                entries: run.into(),
            },
            "2a2c080510031805222401010000000600000000000000030000000000000001000000 9eac97ab01020000007879",
        ),
        (
            Body::AppendEntriesResponse { result: AppendResult::Matched { index }, needs_snapshot: false },
            "32040a020805",
        ),
        (Body::AppendEntriesResponse { result: rejected, needs_snapshot: true }, "320a1206080510041802 1801"),
        (Body::Heartbeat { round: 8, leader_commit: index }, "3a0408081005"),
        (Body::HeartbeatResponse { round: 8, promise: 300 }, "42050808 10ac02"),
        (Body::Propose { nonce: 300, sequence: 4, commands }, "4a0f092c01000000000000 1004 1a027879"),
        (Body::ReadIndexResponse { nonce: 300, sequence: 4, index: None }, "620b092c01000000000000 1004"),
        (
            Body::ReadIndexResponse { nonce: 300, sequence: 4, index: Some(Index(0)) },
            "620d092c01000000000000 1004 1800",
        ),
        (Body::RequestVoteResponse { granted: true }, "9a01020801"),
        (Body::TimeoutNow, "a20100"),
    ]
}

/// Returns the remaining kinds of Raft messages, like [`golden`].
fn golden_rare() -> Vec<(Body, &'static str)> {
    let index = Index(5);
    let meta = SnapshotMeta {
        content: 9,
        last_included_index: index,
        last_included_term: Term(2),
        membership_index: Index(1),
        membership: Membership::of_voters([NodeId(1)]),
        size: 3,
        checksum: 7,
    };
    let piece = InstallSnapshot { meta, offset: 2, data: Bytes::from_static(b"z") };
    let base = Base { index: Index(4), term: Term(2), membership_index: Index(1), membership: None };
    let applied = Forwarded::Applied { index, reply: Bytes::from_static(b"r") };
    let outcomes = vec![applied, Forwarded::NotLeader, Forwarded::Busy, Forwarded::Unknown];
    vec![
        (Body::PreVote { next_term: Term(4), last_log_index: index, last_log_term: Term(3) }, "820106080410051803"),
        (Body::PreVoteResponse { next_term: Term(4), granted: true }, "8a010408041001"),
        (Body::RequestVote { last_log_index: index, last_log_term: Term(3), is_transfer: true }, "920106080510031801"),
        (Body::ReadIndex { nonce: 300, sequence: 4 }, "5a0b092c010000000000001004"),
        (
            Body::InstallSnapshot(Box::new(piece)),
            "6a2c0a250909000000000000001005180220012a0d120b090100000000000000280130033d0700000010021a017a",
        ),
        (Body::InstallSnapshotResponse { content: 9, offset: 3, done: true }, "720d09090000000000000010031801"),
        (Body::FetchEntries { first: Index(4), last: index, entry_term: Term(3) }, "aa0106080410051803"),
        (
            Body::FetchEntriesResponse { first: index, entries: Vec::new(), base: Some(Box::new(base)) },
            "b201110805120501000000001a06080410021801",
        ),
        (
            Body::ProposeResponse { nonce: 300, sequence: 4, outcomes },
            "5220092c0100000000000010041a070a0508051201721a0212001a021a001a022200",
        ),
    ]
}

/// Returns each side message with the body that version 0.1.3 sends, and last a carrier.
fn golden_side_messages() -> Vec<(Body, &'static str)> {
    let standing = Standing { priority: 7, wait: Duration::from_millis(2) };
    let reading = ClockReading { term: Term(9), time: LogTime::from_millis(100) };
    let fallbacks = [
        (SideMessage::Signal(Signal::Sleep { round: 5, commit: Index(9) }), "620b0901050000000000001809"),
        (SideMessage::Signal(Signal::Asleep { round: 5, standing }), "620b0902070200000000001805"),
        (SideMessage::Signal(Signal::Seek), "6209090300000000000000"),
        (SideMessage::Signal(Signal::Standing(standing)), "6209090407020000000000"),
        (SideMessage::ClockReading(reading), "520b0909000000000000001064"),
        (SideMessage::TimeRequest, "4a00"),
        (SideMessage::DiskReport { free: FreeSpace::Room(100), applied: Index(9) }, "520b0909000000000000801064"),
        (SideMessage::DiskReport { free: FreeSpace::Margin(100), applied: Index(9) }, "520b0909000000000000c01064"),
        (SideMessage::ProcessHeartbeat { leaderships: 3, notices: 4 }, "3a0408031004"),
        (SideMessage::GroupStopped(GroupId(7)), "5a09090700000000000000"),
    ];
    let mut all: Vec<_> = fallbacks.map(|(message, bytes)| (message.to_body_for(false).unwrap(), bytes)).into();
    all.push((
        SideMessage::GroupStopped(GroupId(7)).to_body_for(true).unwrap(),
        "5217090a000000000000001a0c0a0a12080700000000000000",
    ));
    all
}

#[test]
fn frames_have_their_golden_bytes() {
    let mut seen = BTreeSet::new();
    for (body, expected) in [golden(), golden_rare(), golden_side_messages()].concat() {
        let head = "080111020000000000000019030000000000000020 03";
        let whole = format!("{head}{expected}").replace(' ', "");
        assert_eq!(hex::encode(encoded(frame(body.clone()))), whole, "{body:?}");
        assert_eq!(decoded(&hex::decode(&whole).unwrap()), Some(frame(body.clone())));
        assert!(seen.insert(whole), "another message has the bytes of {body:?}");
    }
}

#[test]
fn greetings_have_their_golden_bytes() {
    for (greeting, expected) in [
        (
            Greeting::Hello(hello().into()),
            "0a2d080319040000000000000022 2008011201631907000000000000002102000000000000002903000000000000 00",
        ),
        (Greeting::Welcome, "1200"),
        (Greeting::Refused(Refusal::Stranger { node: NodeId(5) }), "1a0b22090905000000000000 00"),
    ] {
        let envelope = encode_greeting(greeting.clone());
        assert_eq!(hex::encode(envelope.encode_to_vec()), expected.replace(' ', ""), "{greeting:?}");
        assert_eq!(decode_envelope(envelope).unwrap(), Content::Greeting(greeting));
    }
    let unknown = pb::Envelope::decode(&b"\x1a\x03\x7a\x01x"[..]).unwrap();
    assert_eq!(decode_envelope(unknown).unwrap(), Content::RefusedOtherwise("x".to_owned()));
}

#[test]
fn the_addresses_of_a_hello_survive_encoding_unless_they_are_unknown() {
    let addresses = vec!["/ip4/10.0.0.1/tcp/9490/http".parse().unwrap()];
    let greeting = Greeting::Hello(Introduction { hello: hello(), addresses });
    let mut envelope = encode_greeting(greeting.clone());
    let Some(Wire::Hello(hello)) = &mut envelope.content else { panic!("expected a hello") };
    hello.addresses.push("/of/a/later/version".to_owned());
    assert_eq!(decode_envelope(envelope), Ok(Content::Greeting(greeting)));
}

#[test]
fn every_refusal_survives_encoding() {
    let ours = "a".to_owned();
    let theirs = "b".to_owned();
    let expected = vec!["a".to_owned()];
    let presented = vec!["b".to_owned(), "c".to_owned()];
    for refusal in [
        Refusal::Version { ours: 1, theirs: 2 },
        Refusal::ClusterName { ours, theirs },
        Refusal::Cluster { ours: ClusterId(1), theirs: ClusterId(2) },
        Refusal::Stranger { node: NodeId(1) },
        Refusal::Incarnation { node: NodeId(1) },
        Refusal::NotHosted { group: GroupId(1), node: NodeId(2) },
        Refusal::NoGroup,
        Refusal::Certificate { node: NodeId(1), expected, presented },
    ] {
        let greeting = Greeting::Refused(refusal);
        assert_eq!(decode_envelope(encode_greeting(greeting.clone())).unwrap(), Content::Greeting(greeting));
    }
}

#[test]
fn missing_fields_are_named_in_the_error() {
    let body = |body| pb::Frame { body: Some(body), ..pb::Frame::default() };
    let meta = pb::SnapshotMeta::default();
    let piece = |meta| pb::InstallSnapshot { meta, ..pb::InstallSnapshot::default() };
    let outcomes = vec![pb::Forwarded::default()];
    for (frame, expected) in [
        (pb::Frame::default(), missing("Frame", "body")),
        (
            body(pb::frame::Body::AppendEntriesResponse(pb::AppendEntriesResponse::default())),
            missing("AppendEntriesResponse", "result"),
        ),
        (body(pb::frame::Body::InstallSnapshot(piece(None))), missing("InstallSnapshot", "meta")),
        (body(pb::frame::Body::InstallSnapshot(piece(Some(meta)))), missing("SnapshotMeta", "membership")),
        (
            body(pb::frame::Body::ProposeResponse(pb::ProposeResponse { outcomes, ..Default::default() })),
            missing("Forwarded", "outcome"),
        ),
        (
            body(pb::frame::Body::AppendEntries(pb::AppendEntries::default())),
            Malformed::Entries(coracle_core::DecodeError::Truncated),
        ),
    ] {
        assert_eq!(decode_frame(frame), Err(expected));
    }
    assert_eq!(decode_envelope(pb::Envelope::default()), Err(missing("Envelope", "content")));
    let refusal = pb::Envelope { content: Some(Wire::Refusal(pb::Refusal::default())) };
    assert_eq!(decode_envelope(refusal), Err(missing("Refusal", "reason")));
}

#[test]
fn an_unknown_role_is_named_in_the_error() {
    let node = pb::NodeRecord { id: 7, role: 99, ..pb::NodeRecord::default() };
    let membership = pb::Membership { nodes: vec![node], ..pb::Membership::default() };
    let meta = pb::SnapshotMeta { membership: Some(membership), ..pb::SnapshotMeta::default() };
    let piece = pb::InstallSnapshot { meta: Some(meta), ..pb::InstallSnapshot::default() };
    let frame = pb::Frame { body: Some(pb::frame::Body::InstallSnapshot(piece)), ..pb::Frame::default() };
    assert_eq!(decode_frame(frame), Err(Malformed::Role { node: 7, role: 99 }));
}

fn index() -> impl Strategy<Value = Index> {
    any::<u64>().prop_map(Index)
}

fn term() -> impl Strategy<Value = Term> {
    any::<u64>().prop_map(Term)
}

fn data() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn runs() -> impl Strategy<Value = Vec<EntryBatch>> {
    let kind = prop_oneof![Just(EntryKind::Noop), Just(EntryKind::Command), Just(EntryKind::Membership)];
    let entry = (kind, data()).prop_map(|(kind, data)| Entry { kind, data });
    // The term increment, and the entries.
    let batch = (0..3_u64, vec(entry, 1..4));
    (1..1000_u64, 1..1000_u64, vec(batch, 0..4)).prop_map(|(mut first, mut term, runs)| {
        let seal = |(later, entries): (u64, Vec<Entry>)| {
            term += later;
            let start = first;
            first += entries.len() as u64;
            EntryBatch::new(Index(start), Term(term), entries)
        };
        runs.into_iter().map(seal).collect()
    })
}

fn membership() -> impl Strategy<Value = Membership> {
    let role = prop_oneof![
        Just(MemberRole::Voter),
        Just(MemberRole::Learner),
        Just(MemberRole::Promotable),
        Just(MemberRole::Retiring),
        Just(MemberRole::Demoting),
    ];
    let text = || "[a-z/]{0,9}";
    let node = (any::<u64>(), any::<u64>(), vec(text(), 0..3), text(), role, data()).prop_map(
        |(id, incarnation, addresses, client_address, role, metadata)| NodeRecord {
            id: NodeId(id),
            incarnation: Incarnation(incarnation),
            addresses,
            client_address,
            role,
            metadata,
        },
    );
    let ids = || vec(any::<u64>().prop_map(NodeId), 0..3);
    let changes = vec(ids(), 0..3);
    let fields = (any::<u64>(), vec(node, 0..4), ids(), changes, 1..40_u32, vec(any::<u8>(), 0..20));
    fields.prop_map(|(cluster, nodes, outgoing, changes, format, record)| {
        let archive_record = Bytes::new();
        let membership = Membership { cluster: ClusterId(cluster), nodes, outgoing, changes, format, archive_record };
        membership.with_archive_record(&record)
    })
}

fn install_snapshot() -> impl Strategy<Value = Body> {
    let meta = (any::<u64>(), index(), term(), index(), membership(), any::<u64>(), any::<u32>()).prop_map(
        |(content, last_included_index, last_included_term, membership_index, membership, size, checksum)| {
            SnapshotMeta {
                content,
                last_included_index,
                last_included_term,
                membership_index,
                membership,
                size,
                checksum,
            }
        },
    );
    (meta, any::<u64>(), data())
        .prop_map(|(meta, offset, data)| Body::InstallSnapshot(Box::new(InstallSnapshot { meta, offset, data })))
}

fn votes() -> impl Strategy<Value = Body> {
    prop_oneof![
        (term(), index(), term()).prop_map(|(next_term, last_log_index, last_log_term)| Body::PreVote {
            next_term,
            last_log_index,
            last_log_term
        }),
        (term(), any::<bool>()).prop_map(|(next_term, granted)| Body::PreVoteResponse { next_term, granted }),
        (index(), term(), any::<bool>()).prop_map(|(last_log_index, last_log_term, is_transfer)| Body::RequestVote {
            last_log_index,
            last_log_term,
            is_transfer
        }),
        any::<bool>().prop_map(|granted| Body::RequestVoteResponse { granted }),
        Just(Body::TimeoutNow),
    ]
}

fn log_bodies() -> impl Strategy<Value = Body> {
    let base =
        (index(), term(), index(), option::of(membership())).prop_map(|(index, term, membership_index, membership)| {
            Box::new(Base { index, term, membership_index, membership })
        });
    let result = prop_oneof![
        index().prop_map(|index| AppendResult::Matched { index }),
        (index(), index(), term()).prop_map(|(prev_log_index, hint_index, hint_term)| AppendResult::Rejected {
            prev_log_index,
            hint_index,
            hint_term
        }),
    ];
    prop_oneof![
        (index(), term(), index(), runs()).prop_map(|(prev_log_index, prev_log_term, leader_commit, entries)| {
            let entries = entries.into();
            Body::AppendEntries { prev_log_index, prev_log_term, leader_commit, entries }
        }),
        (result, any::<bool>())
            .prop_map(|(result, needs_snapshot)| Body::AppendEntriesResponse { result, needs_snapshot }),
        (index(), index(), term()).prop_map(|(first, last, entry_term)| Body::FetchEntries { first, last, entry_term }),
        (index(), runs(), option::of(base)).prop_map(|(first, entries, base)| Body::FetchEntriesResponse {
            first,
            entries,
            base
        }),
    ]
}

fn other_bodies() -> impl Strategy<Value = Body> {
    let outcome = prop_oneof![
        (index(), data()).prop_map(|(index, reply)| Forwarded::Applied { index, reply }),
        Just(Forwarded::NotLeader),
        Just(Forwarded::Busy),
        Just(Forwarded::Unknown),
    ];
    let number = any::<u64>;
    prop_oneof![
        (number(), index()).prop_map(|(round, leader_commit)| Body::Heartbeat { round, leader_commit }),
        (number(), number()).prop_map(|(round, promise)| Body::HeartbeatResponse { round, promise }),
        (number(), number()).prop_map(|(nonce, sequence)| Body::ReadIndex { nonce, sequence }),
        (number(), number(), option::of(index())).prop_map(|(nonce, sequence, index)| Body::ReadIndexResponse {
            nonce,
            sequence,
            index
        }),
        (number(), number(), any::<bool>()).prop_map(|(content, offset, done)| Body::InstallSnapshotResponse {
            content,
            offset,
            done
        }),
        (number(), number(), vec(data(), 0..4)).prop_map(|(nonce, sequence, commands)| Body::Propose {
            nonce,
            sequence,
            commands
        }),
        (number(), number(), vec(outcome, 0..4)).prop_map(|(nonce, sequence, outcomes)| Body::ProposeResponse {
            nonce,
            sequence,
            outcomes
        }),
    ]
}

fn frames() -> impl Strategy<Value = Frame> {
    let body = prop_oneof![votes(), log_bodies(), install_snapshot(), other_bodies()];
    (any::<[u64; 4]>(), body).prop_map(|([group, from, to, term], body)| Frame {
        group: GroupId(group),
        message: CoreMessage { from: NodeId(from), to: NodeId(to), term: Term(term), body },
    })
}

proptest! {
    #[test]
    fn frames_survive_encoding(frame in frames()) {
        prop_assert_eq!(decoded(&encoded(frame.clone())), Some(frame));
    }

    #[test]
    fn any_bytes_decode_or_are_rejected(bytes in vec(any::<u8>(), 0..200)) {
        if let Some(frame) = decoded(&bytes) {
            prop_assert_eq!(decoded(&encoded(frame.clone())), Some(frame));
        }
    }

    #[test]
    fn damaged_frames_decode_or_are_rejected(frame in frames(), at in any::<usize>(), byte in any::<u8>()) {
        let mut bytes = encoded(frame);
        let at = at % bytes.len();
        bytes[at] = byte;
        let _ = decoded(&bytes);
    }

    #[test]
    fn hellos_survive_encoding(
        numbers in any::<(u32, u64, u64)>(),
        groups in vec((any::<[u64; 3]>(), ".{0,9}", option::of(any::<u64>())), 0..4),
    ) {
        let group = |([group, node, incarnation], cluster_name, cluster): ([u64; 3], String, Option<u64>)| GroupHello {
            group: GroupId(group),
            cluster_name,
            cluster: cluster.map(ClusterId),
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
        };
        let (version, features, boot_nonce) = numbers;
        let hello = Hello { version, features, boot_nonce, groups: groups.into_iter().map(group).collect() };
        let greeting = Greeting::Hello(hello.into());
        prop_assert_eq!(decode_envelope(encode_greeting(greeting.clone())), Ok(Content::Greeting(greeting)));
    }
}
