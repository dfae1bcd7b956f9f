use std::{collections::BTreeSet, time::Duration};

use coracle_core::{
    AppendResult, Base, Body, ClockReading, ClusterId, Entry, EntryBatch, Forwarded, FreeSpace, GroupId, Incarnation,
    Index, InstallSnapshot, LogTime, Membership, Message, NodeId, SideMessage, Signal, SnapshotMeta, Standing, Term,
};
use coracle_transport::{
    GroupHello, Hello, Introduction,
    links::{HTTP2_PREFACE, HTTP2_SETTINGS},
};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt, duplex};

use super::*;

const MAX: usize = 1 << 20;

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        content: 9,
        last_included_index: Index(5),
        last_included_term: Term(2),
        membership_index: Index(1),
        membership: Membership::of_voters([NodeId(1)]),
        size: 3,
        checksum: 7,
    }
}

/// Returns a message of each kind with the body that version 0.1.3 sends. Changing these bytes requires a new protocol
/// version.
fn golden() -> Vec<(Body, &'static str)> {
    let run = EntryBatch::new(Index(6), Term(3), vec![Entry::command(&b"xy"[..])]);
    let index = Index(5);
    let nonce = 300;
    let sequence = 4;
    vec![
        (
            Body::PreVote { next_term: Term(4), last_log_index: index, last_log_term: Term(3) },
            "81a7507265566f746593040503",
        ),
        (Body::PreVoteResponse { next_term: Term(4), granted: true }, "81af507265566f7465526573706f6e73659204c3"),
        (
            Body::RequestVote { last_log_index: index, last_log_term: Term(3), is_transfer: false },
            "81ab52657175657374566f7465930503c2",
        ),
        (Body::TimeoutNow, "aa54696d656f75744e6f77"),
        (Body::RequestVoteResponse { granted: false }, "81b352657175657374566f7465526573706f6e736591c2"),
        (
            Body::AppendEntries {
                prev_log_index: index,
                prev_log_term: Term(3),
                leader_commit: index,
                entries: run.into(),
            },
            "81ad417070656e64456e747269657394050305c424010100000006000000000000000300000000000000010000009eac97ab01020000007879",
        ),
        (
            Body::AppendEntriesResponse { result: AppendResult::Matched { index }, needs_snapshot: false },
            "81b5417070656e64456e7472696573526573706f6e73659281a74d6174636865649105c2",
        ),
        (
            Body::AppendEntriesResponse {
                result: AppendResult::Rejected { prev_log_index: index, hint_index: Index(4), hint_term: Term(2) },
                needs_snapshot: true,
            },
            "81b5417070656e64456e7472696573526573706f6e73659281a852656a656374656493050402c3",
        ),
        (Body::Heartbeat { round: 8, leader_commit: index }, "81a9486561727462656174920805"),
        (Body::HeartbeatResponse { round: 8, promise: 300 }, "81b1486561727462656174526573706f6e73659208cd012c"),
        (Body::ReadIndex { nonce, sequence }, "81a952656164496e64657892cd012c04"),
        (
            Body::ReadIndexResponse { nonce, sequence, index: Some(index) },
            "81b152656164496e646578526573706f6e736593cd012c0405",
        ),
        (
            Body::ReadIndexResponse { nonce, sequence, index: None },
            "81b152656164496e646578526573706f6e736593cd012c04c0",
        ),
        (
            Body::InstallSnapshot(Box::new(InstallSnapshot {
                meta: meta(),
                offset: 2,
                data: Bytes::from_static(b"z"),
            })),
            "81af496e7374616c6c536e617073686f7493970905020194009196010090a0a5566f746572c4009090030702c4017a",
        ),
        (
            Body::InstallSnapshotResponse { content: 9, offset: 3, done: true },
            "81b7496e7374616c6c536e617073686f74526573706f6e7365930903c3",
        ),
        (
            Body::FetchEntries { first: Index(4), last: index, entry_term: Term(3) },
            "81ac4665746368456e747269657393040503",
        ),
        (
            Body::FetchEntriesResponse {
                first: index,
                entries: vec![EntryBatch::new(index, Term(3), vec![Entry::command(&b"xy"[..])])],
                base: Some(Box::new(Base {
                    index: Index(4),
                    term: Term(2),
                    membership_index: Index(1),
                    membership: None,
                })),
            },
            "81b44665746368456e7472696573526573706f6e73659305c42401010000000500000000000000030000000000000001000000a39572dd0102000000787994040201c0",
        ),
        (
            Body::Propose { nonce, sequence, commands: vec![Bytes::from_static(b"xy")] },
            "81a750726f706f736593cd012c0491c4027879",
        ),
        (
            Body::ProposeResponse {
                nonce,
                sequence,
                outcomes: vec![
                    Forwarded::Applied { index, reply: Bytes::from_static(b"r") },
                    Forwarded::NotLeader,
                    Forwarded::Busy,
                    Forwarded::Unknown,
                ],
            },
            "81af50726f706f7365526573706f6e736593cd012c049481a74170706c6965649205c40172a94e6f744c6561646572a442757379a7556e6b6e6f776e",
        ),
    ]
}

/// Returns each side message with the body that version 0.1.3 sends, and last a carrier.
fn golden_side_messages() -> Vec<(Body, &'static str)> {
    let standing = Standing { priority: 7, wait: Duration::from_millis(2) };
    let reading = ClockReading { term: Term(9), time: LogTime::from_millis(100) };
    let fallbacks = [
        (
            SideMessage::Signal(Signal::Sleep { round: 5, commit: Index(9) }),
            "81b152656164496e646578526573706f6e736593cd05010009",
        ),
        (
            SideMessage::Signal(Signal::Asleep { round: 5, standing }),
            "81b152656164496e646578526573706f6e736593ce000207020005",
        ),
        (SideMessage::Signal(Signal::Seek), "81b152656164496e646578526573706f6e7365930300c0"),
        (SideMessage::Signal(Signal::Standing(standing)), "81b152656164496e646578526573706f6e736593ce0002070400c0"),
        (SideMessage::ClockReading(reading), "81af50726f706f7365526573706f6e736593096490"),
        (SideMessage::TimeRequest, "81a750726f706f736593000090"),
        (
            SideMessage::DiskReport { free: FreeSpace::Room(100), applied: Index(9) },
            "81af50726f706f7365526573706f6e736593cf80000000000000096490",
        ),
        (
            SideMessage::DiskReport { free: FreeSpace::Margin(100), applied: Index(9) },
            "81af50726f706f7365526573706f6e736593cfc0000000000000096490",
        ),
        (SideMessage::ProcessHeartbeat { leaderships: 3, notices: 4 }, "81a9486561727462656174920304"),
        (SideMessage::GroupStopped(GroupId(7)), "81a952656164496e646578920700"),
    ];
    let mut all: Vec<_> = fallbacks.map(|(message, bytes)| (message.to_body_for(false).unwrap(), bytes)).into();
    all.push((
        SideMessage::GroupStopped(GroupId(7)).to_body_for(true).unwrap(),
        "81af50726f706f7365526573706f6e7365930a009181a74170706c6965649200c4080700000000000000",
    ));
    all
}

fn frame(body: Body) -> Frame {
    Frame { group: GroupId(1), message: Message { from: NodeId(2), to: NodeId(3), term: Term(3), body } }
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

fn encoded(frame: &Frame) -> Vec<u8> {
    let mut out = Vec::new();
    put_frame(&mut out, frame, MAX).unwrap();
    out
}

#[test]
fn frames_have_their_golden_bytes() {
    let mut seen = BTreeSet::new();
    for (body, expected) in golden().into_iter().chain(golden_side_messages()) {
        assert!(seen.insert(expected), "another message has the bytes of {body:?}");
        let frame = frame(body);
        let bytes = encoded(&frame);
        // Length and kind, then (group, (from, to, term, body)).
        let whole = format!("{:08x}00920194020303{expected}", bytes.len() - LENGTH_LEN);
        assert_eq!(hex::encode(&bytes), whole, "{:?}", frame.message.body);
        assert_eq!(decode_frame(&bytes[LENGTH_LEN + 1..]).unwrap(), frame);
    }
}

/// Version 0.1.4 has produced these bytes. A store may use the form with field names.
#[test]
fn c26_membership_keeps_its_released_serde_forms() {
    let changes = vec![vec![NodeId(2)], vec![NodeId(3)]];
    let membership = Some(Membership { changes, ..Membership::of_voters([NodeId(1)]) }.with_format(19));
    let base = Base { index: Index(9), term: Term(2), membership_index: Index(4), membership };
    let positional = "9409020494009196010090a0a5566f746572c40090939102910392cfffffffffffffffff13";
    let named = "84a5696e64657809a47465726d02b06d656d626572736869705f696e64657804aa6d656d6265727368697084a7636c75\
                 7374657200a56e6f6465739186a2696401ab696e6361726e6174696f6e00a961646472657373657390ae636c69656e74\
                 5f61646472657373a0a4726f6c65a5566f746572a86d65746164617461c400a86f7574676f696e6790a76368616e6765\
                 73939102910392cfffffffffffffffff13";
    for (encoded, released) in [(rmp_serde::to_vec(&base), positional), (rmp_serde::to_vec_named(&base), named)] {
        assert_eq!(hex::encode(encoded.unwrap()), released);
        assert_eq!(rmp_serde::from_slice::<Base>(&hex::decode(released).unwrap()).unwrap(), base);
    }
}

/// Other drivers of the core serialize the messages that it outputs.
#[test]
fn side_message_passes_through_serde_with_its_fields_checked() {
    let sleep = |commit| Body::Side(SideMessage::Signal(Signal::Sleep { round: 5, commit: Index(commit) }));
    let passed = |body| decode_frame(&encoded(&frame(body))[LENGTH_LEN + 1..]).unwrap().message.body;
    assert_eq!(passed(sleep(9)), sleep(9));
    assert_eq!(passed(sleep(u64::MAX)), Body::Side(SideMessage::Unknown));
}

#[test]
fn no_raft_message_is_taken_for_a_side_message() {
    for (body, _) in golden() {
        assert_eq!(SideMessage::from_body(&body), None, "{body:?}");
    }
}

#[test]
fn preamble_and_greetings_have_their_golden_bytes() {
    assert_eq!(hex::encode(preamble(Purpose::Frames)), "c05241434c450d0a0000000301");
    assert_eq!(hex::encode(preamble(Purpose::Question)), "c05241434c450d0a0000000302");
    for (greeting, expected) in [
        (
            Greeting::Hello(hello().into()),
            "000000630181a548656c6c6f84a776657273696f6e03a8666561747572657300aa626f6f745f6e6f6e636504a667726f7570739185a567726f757001ac636c75737465725f6e616d65a163a7636c757374657207a46e6f646502ab696e6361726e6174696f6e03",
        ),
        (
            Greeting::Refused(Refusal::Stranger { node: NodeId(5) }),
            "0000001b0181a75265667573656481a8537472616e67657281a46e6f646505",
        ),
        (Greeting::Welcome, "0000000901a757656c636f6d65"),
    ] {
        let mut out = Vec::new();
        put_greeting(&mut out, &greeting, MAX).unwrap();
        assert_eq!(hex::encode(&out), expected);
        assert_eq!(decode_greeting(&out[LENGTH_LEN + 1..]).unwrap(), greeting);
    }
}

#[test]
fn a_hello_with_an_unknown_field_is_understood() {
    #[derive(Serialize)]
    struct Later {
        colour: &'static str,
        version: u32,
        features: u64,
        boot_nonce: u64,
        groups: Vec<GroupHello>,
    }
    #[derive(Serialize)]
    enum LaterGreeting {
        Hello(Later),
    }
    let Hello { version, features, boot_nonce, groups } = hello();
    let later = LaterGreeting::Hello(Later { colour: "red", version, features, boot_nonce, groups });
    let bytes = rmp_serde::to_vec_named(&later).unwrap();
    assert_eq!(decode_greeting(&bytes).unwrap(), Greeting::Hello(hello().into()));
}

#[test]
fn a_hello_without_a_new_optional_field_is_understood() {
    #[derive(Debug, Deserialize, PartialEq)]
    struct Later {
        version: u32,
        #[serde(default)]
        colour: Option<String>,
        boot_nonce: u64,
    }
    #[derive(Debug, Deserialize, PartialEq)]
    enum LaterGreeting {
        Hello(Later),
    }
    let mut bytes = Vec::new();
    put_greeting(&mut bytes, &Greeting::Hello(hello().into()), MAX).unwrap();
    let read: LaterGreeting = rmp_serde::from_slice(&bytes[LENGTH_LEN + 1..]).unwrap();
    let expected = Later { version: PROTOCOL_VERSION, colour: None, boot_nonce: 4 };
    assert_eq!(read, LaterGreeting::Hello(expected));
}

#[test]
fn version_0_1_0_ignores_the_addresses_in_a_hello() {
    #[derive(Debug, Deserialize, PartialEq)]
    enum FirstGreeting {
        Hello(Hello),
    }
    let addresses = vec!["/ip4/10.0.0.1/tcp/9490".parse().unwrap()];
    let greeting = Greeting::Hello(Introduction { hello: hello(), addresses });
    let mut bytes = Vec::new();
    put_greeting(&mut bytes, &greeting, MAX).unwrap();
    let body = &bytes[LENGTH_LEN + 1..];
    assert_eq!(decode_greeting(body).unwrap(), greeting);
    assert_eq!(rmp_serde::from_slice::<FirstGreeting>(body).unwrap(), FirstGreeting::Hello(hello()));
}

#[test]
fn frames_with_more_or_fewer_fields_are_rejected() {
    #[derive(Serialize)]
    enum Other {
        HeartbeatResponse { round: u64, promise: u64, colour: u8 },
        ReadIndex { nonce: u64 },
        Colour { colour: u8 },
    }
    for body in [
        Other::HeartbeatResponse { round: 1, promise: 2, colour: 3 },
        Other::ReadIndex { nonce: 1 },
        Other::Colour { colour: 3 },
    ] {
        let frame = (GroupId(1), (NodeId(2), NodeId(3), Term(3), &body));
        let bytes = rmp_serde::to_vec(&frame).unwrap();
        assert!(matches!(decode_frame(&bytes), Err(SessionError::Malformed(_))));
    }
}

#[tokio::test]
async fn packets_in_pieces_of_one_byte_are_complete() {
    let frames: Vec<Frame> = golden().into_iter().map(|(body, _)| frame(body)).collect();
    let bytes: Vec<u8> = frames.iter().flat_map(encoded).collect();
    let (mut near, mut far) = duplex(1);
    let writer = tokio::spawn(async move { near.write_all(&bytes).await });
    let mut packets = PacketBuffer::default();
    for frame in &frames {
        let (kind, body) = packets.read(&mut far, MAX).await.unwrap();
        assert_eq!((kind, &decode_frame(&body).unwrap()), (Kind::Frame, frame));
    }
    writer.await.unwrap().unwrap();
    assert!(matches!(packets.read(&mut far, MAX).await, Err(SessionError::Closed)));
}

#[tokio::test]
async fn an_oversized_length_is_rejected_before_the_packet_arrives() {
    let (mut near, mut far) = duplex(64);
    near.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
    let mut packets = PacketBuffer::default();
    let rejected = packets.read(&mut far, MAX).await;
    assert!(matches!(rejected, Err(SessionError::Oversized(_))), "{rejected:?}");
    assert!(packets.bytes.capacity() <= READ_BYTES_MIN);
}

#[tokio::test]
async fn memory_grows_as_bytes_arrive_and_is_freed() {
    let (mut near, mut far) = duplex(4096);
    let len: u32 = 8 << 20;
    near.write_all(&(len + 1).to_be_bytes()).await.unwrap();
    near.write_all(&[Kind::Raw as u8]).await.unwrap();
    let mut packets = PacketBuffer::default();
    for _ in 0..50 {
        near.write_all(&[0; 1000]).await.unwrap();
        packets.fill(&mut far).await.unwrap();
        assert!(packets.next(len as usize).unwrap().is_none());
    }
    assert!(packets.bytes.capacity() <= 2 * READ_BYTES_MAX, "{}", packets.bytes.capacity());
    let rest = vec![0; len as usize - 50_000];
    let writer = tokio::spawn(async move { near.write_all(&rest).await.map(|()| near) });
    let (_, body) = packets.read(&mut far, len as usize).await.unwrap();
    assert_eq!(body.len(), len as usize);
    drop(body);
    let mut near = writer.await.unwrap().unwrap();
    near.write_all(&[0; 4]).await.unwrap();
    packets.fill(&mut far).await.unwrap();
    assert!(packets.bytes.capacity() <= KEEP_BYTES_MAX);
}

#[test]
fn an_oversized_frame_does_not_change_the_buffer() {
    let frame = frame(Body::Propose { nonce: 0, sequence: 0, commands: vec![Bytes::from(vec![0; 200])] });
    let mut out = b"before".to_vec();
    assert!(matches!(put_frame(&mut out, &frame, 200), Err(SessionError::Oversized(_))));
    assert_eq!(out, b"before");
    let size = encoded(&frame).len() - LENGTH_LEN - 1;
    assert!(put_frame(&mut out, &frame, size).is_ok());
    let mut packets = PacketBuffer { bytes: out[6..].into(), missing: 0 };
    assert!(packets.next(size).unwrap().is_some(), "a frame that can be sent can be received");
}

#[test]
fn bytes_after_a_value_are_rejected() {
    let bytes = encoded(&frame(Body::HeartbeatResponse { round: 1, promise: 0 }));
    for trailing in [0x00, 0x91, 0xc0, 0xc4, 0xff] {
        let longer = [&bytes[LENGTH_LEN + 1..], &[trailing]].concat();
        assert!(matches!(decode_frame(&longer), Err(SessionError::Malformed(_))), "{trailing:02x}");
    }
}

#[tokio::test]
async fn preambles_distinguish_other_protocols_from_other_versions() {
    async fn read(bytes: &[u8]) -> Result<Purpose, SessionError> {
        read_preamble(&mut &bytes[..]).await?.purpose()
    }
    assert_eq!(read(&preamble(Purpose::Question)).await.unwrap(), Purpose::Question);
    assert!(matches!(read(b"GET / HTTP/1.1\r\n\r\n").await, Err(SessionError::OtherProtocol(_))));
    assert!(matches!(read(b"GE").await, Err(SessionError::OtherProtocol(_))), "two bytes are enough");
    assert!(matches!(read(b"").await, Err(SessionError::Closed)));
    let other = read(&preamble_of(9, 1)).await;
    assert!(matches!(other, Err(SessionError::Refused(Refusal::Version { theirs: 9, .. }))));
    assert!(matches!(read(&preamble_of(PROTOCOL_VERSION, 7)).await, Err(SessionError::Malformed(_))));
    assert!(matches!(read(&MAGIC).await, Err(SessionError::Closed)));
}

/// Returns the error after the bytes arrive one by one. The stream stays open.
async fn error_after(bytes: &[u8]) -> String {
    let (mut near, mut far) = duplex(1);
    let reading = async { read_preamble(&mut far).await.unwrap().purpose().unwrap_err().to_string() };
    tokio::select! {
        error = reading => error,
        _ = async { near.write_all(bytes).await.unwrap(); std::future::pending::<()>().await } => unreachable!(),
    }
}

#[tokio::test]
async fn other_protocols_are_named_in_the_error() {
    let settings = b"\0\0\x18\x04\0\0\0\0\0\0\x03\0\0\0d";
    for (bytes, name) in [
        (&HTTP2_PREFACE[..], "gRPC (HTTP/2)"),
        (&HTTP2_SETTINGS, "gRPC (HTTP/2)"),
        (settings, "gRPC (HTTP/2)"),
        (b"HTTP/1.1 400 Bad Request\r\n", "which is HTTP"),
        (b"\x16\x03\x01\x02\0\x01\0\x01", "which is TLS"),
        (b"\x15\x03\x03\0\x02\x02\x0a", "which is TLS"),
    ] {
        assert!(error_after(bytes).await.contains(name), "{name}: {}", error_after(bytes).await);
    }
    for unknown in [&b"PUT / HTTP/1.1"[..], b"HTTQ", b"\0\0\x18\x05\0\0\0\0", b"\x16\x04"] {
        let error = error_after(unknown).await;
        assert!(error.ends_with(']'), "{error}");
    }
}

proptest! {
    #[test]
    fn any_bytes_decode_or_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(frame) = decode_frame(&bytes) {
            prop_assert_eq!(decode_frame(&encoded(&frame)[LENGTH_LEN + 1..]).unwrap(), frame);
        }
        let mut packets = PacketBuffer { bytes: bytes[..].into(), missing: 0 };
        while let Ok(Some(_)) = packets.next(100) {}
    }

    #[test]
    fn damaged_frames_decode_or_are_rejected(which in 0..16_usize, at in any::<usize>(), byte in any::<u8>()) {
        let (body, _) = golden().swap_remove(which);
        let mut bytes = encoded(&frame(body)).split_off(LENGTH_LEN + 1);
        let at = at % bytes.len();
        bytes[at] = byte;
        let _ = decode_frame(&bytes);
    }
}
