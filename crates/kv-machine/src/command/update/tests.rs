use std::{ops::Bound, time::Duration};

use coracle_kv::{
    Condition, Expiry, KeyRange, LeaseId, LeaseStatus, Outcome, Ranked, ScanPage, ScanSpec, Score, SessionId, Step,
    StepResult, Txn, Value,
};
use proptest::prelude::*;

use super::*;
use crate::command::{
    Command, CommandReply, encode_command, encode_reply,
    tests::{hex, key, unhex},
};

const SECOND: Duration = Duration::from_secs(1);

fn golden_updates() -> Vec<(WriteRequest, Option<IdempotencyKey>, &'static str)> {
    let put = |expiry| Step::Put { key: key("a"), value: key("x"), expiry };
    let transaction = Transaction {
        conditions: vec![
            Condition::Exists(key("a")),
            Condition::Absent(key("a")),
            Condition::RevisionIs(key("a"), Revision(5)),
            Condition::ValueIs(key("a"), key("x")),
            Condition::Unchanged(KeyRange::new("a".."b"), Revision(6)),
        ],
        then: vec![
            Step::Get(key("a")),
            put(Expiry::Never),
            put(Expiry::After(Duration::from_millis(1500))),
            put(Expiry::Lease(LeaseId(7))),
            Step::Delete(key("a")),
            Step::Increment(key("a"), -2),
            Step::Clear { range: KeyRange::all(), limit: Some(3), reverse: true },
        ],
        otherwise: vec![],
    };
    vec![
        (
            WriteRequest::Transaction(transaction),
            Some(IdempotencyKey { session: SessionId(7), sequence: 3, floor: 1 }),
            "02 00000000 0500000000000000 \
             00000000 0100000000000000 61 \
             01000000 0100000000000000 61 \
             02000000 0100000000000000 61 0500000000000000 \
             03000000 0100000000000000 61 0100000000000000 78 \
             04000000 01000000 0100000000000000 61 02000000 0100000000000000 62 0600000000000000 \
             0700000000000000 \
             00000000 0100000000000000 61 \
             01000000 0100000000000000 61 0100000000000000 78 00000000 \
             01000000 0100000000000000 61 0100000000000000 78 01000000 0100000000000000 0065cd1d \
             01000000 0100000000000000 61 0100000000000000 78 02000000 0700000000000000 \
             02000000 0100000000000000 61 \
             03000000 0100000000000000 61 feffffffffffffff \
             04000000 00000000 00000000 01 03000000 01 \
             0000000000000000 \
             01 0700000000000000 0300000000000000 0100000000000000",
        ),
        (WriteRequest::Grant(SECOND), None, "02 01000000 0100000000000000 00000000 00"),
        (WriteRequest::KeepAlive(vec![LeaseId(1)]), None, "02 02000000 0100000000000000 0100000000000000 00"),
        (WriteRequest::Revoke(LeaseId(1)), None, "02 03000000 0100000000000000 00"),
        (WriteRequest::Pin { hold: SECOND, revision: None }, None, "02 04000000 0100000000000000 00000000 00 00"),
        (WriteRequest::Unpin(Revision(2)), None, "02 05000000 0200000000000000 00"),
    ]
}

fn golden_replies() -> Vec<(Result<WriteResponse>, &'static str)> {
    let value = Value { value: key("v"), created: Revision(1), modified: Revision(2), version: 2 };
    let results = vec![
        StepResult::Done,
        StepResult::Value(None),
        StepResult::Value(Some(value)),
        StepResult::Removed(2),
        StepResult::Integer(-1),
    ];
    vec![
        (
            Ok(WriteResponse::Transaction(Outcome { revision: Revision(5), held: true, results })),
            "02 00000000 00000000 0500000000000000 01 0500000000000000 \
             00000000 \
             01000000 00 \
             01000000 01 0100000000000000 76 0100000000000000 0200000000000000 0200000000000000 \
             02000000 0200000000000000 \
             03000000 ffffffffffffffff",
        ),
        (Ok(WriteResponse::Granted(LeaseId(3))), "02 00000000 01000000 0300000000000000"),
        (Ok(WriteResponse::KeptAlive(vec![true, false])), "02 00000000 02000000 0200000000000000 01 00"),
        (Ok(WriteResponse::Revoked(4)), "02 00000000 03000000 0400000000000000"),
        (Ok(WriteResponse::Pinned(Revision(5))), "02 00000000 04000000 0500000000000000"),
        (Ok(WriteResponse::Unpinned), "02 00000000 05000000"),
        (Err(Error::Unsupported("u".to_owned())), "02 01000000 0b000000 0100000000000000 75"),
        (Err(Error::LeaseExpired(LeaseId(6))), "02 01000000 0c000000 0600000000000000"),
    ]
}

fn golden_lookups() -> Vec<(Option<Revision>, ReadRequest, &'static str)> {
    let scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 5, values: true };
    vec![
        (None, ReadRequest::Count(KeyRange::all()), "02 00 00000000 00000000 00000000"),
        (
            Some(Revision(3)),
            ReadRequest::TimesToLive(vec![key("a")]),
            "02 01 0300000000000000 01000000 0100000000000000 0100000000000000 61",
        ),
        (None, ReadRequest::Lease(LeaseId(4)), "02 00 02000000 0400000000000000"),
        (
            None,
            ReadRequest::Open { scan, hold: SECOND },
            "02 00 03000000 00000000 00000000 00 05000000 01 0100000000000000 00000000",
        ),
        (None, ReadRequest::Deadlines(vec![key("a")]), "02 00 04000000 0100000000000000 0100000000000000 61"),
    ]
}

fn golden_answers() -> Vec<(Result<Versioned<ReadResponse>>, &'static str)> {
    let read = |value| Ok(Versioned { value, revision: Revision(6) });
    let page = ScanPage { entries: vec![(key("k"), key("v"))], more: true };
    let lease = LeaseStatus { ttl: SECOND, remaining: Duration::ZERO, keys: vec![key("k")] };
    vec![
        (read(ReadResponse::Count(2)), "02 00000000 00000000 0200000000000000 0600000000000000"),
        (
            read(ReadResponse::TimesToLive(vec![None, Some(None), Some(Some(SECOND))])),
            "02 00000000 01000000 0300000000000000 00 0100 0101 0100000000000000 00000000 0600000000000000",
        ),
        (
            read(ReadResponse::Lease(Some(lease))),
            "02 00000000 02000000 01 0100000000000000 00000000 0000000000000000 00000000 \
             0100000000000000 0100000000000000 6b 0600000000000000",
        ),
        (
            read(ReadResponse::Opened(page)),
            "02 00000000 03000000 0100000000000000 0100000000000000 6b 0100000000000000 76 01 0600000000000000",
        ),
        (
            read(ReadResponse::Deadlines { now: SECOND, keys: vec![None, Some(None), Some(Some(SECOND))] }),
            "02 00000000 04000000 0100000000000000 00000000 \
             0300000000000000 00 0100 0101 0100000000000000 00000000 0600000000000000",
        ),
        (Err(Error::SnapshotGone(Revision(6))), "02 01000000 03000000 0600000000000000"),
    ]
}

#[test]
fn updates_and_lookups_keep_their_encoding() {
    for (update, once, bytes) in golden_updates() {
        assert_eq!(hex(&encode_update(&update, once)), hex(&unhex(bytes)), "{update:?}");
        assert_eq!(decode_update(&unhex(bytes)), Ok((update, once)));
    }
    for (reply, bytes) in golden_replies() {
        assert_eq!(hex(&encode_updated(&reply)), hex(&unhex(bytes)), "{reply:?}");
        assert_eq!(decode_updated(&unhex(bytes)), reply);
    }
    for (at, lookup, bytes) in golden_lookups() {
        assert_eq!(hex(&encode_lookup(at, &lookup)), hex(&unhex(bytes)), "{lookup:?}");
        assert_eq!(decode_lookup(&unhex(bytes)), Ok((at, lookup)));
    }
    for (answer, bytes) in golden_answers() {
        assert_eq!(hex(&encode_found(&answer)), hex(&unhex(bytes)), "{answer:?}");
        assert_eq!(decode_found(&unhex(bytes)), answer);
    }
}

#[test]
fn steps_on_lists_and_rankings_keep_their_encoding() {
    let one = Score::new(1.0);
    let members = Ranked::Scores(Bound::Unbounded, Bound::Included(one));
    let then = vec![
        Step::Push { list: key("l"), value: key("x"), front: true },
        Step::Trim { list: key("l"), first: 0, last: -2, values: true },
        Step::Rank { ranking: key("r"), name: key("n"), score: Some(one) },
        Step::Unrank { ranking: key("r"), members: Ranked::Ranks(0, -1), values: false },
        Step::Unrank { ranking: key("r"), members, values: true },
    ];
    let update = WriteRequest::Transaction(Transaction { then, ..Transaction::default() });
    let bytes = "02 00000000 0000000000000000 0500000000000000 \
         08000000 0100000000000000 6c 0100000000000000 78 01 \
         09000000 0100000000000000 6c 0000000000000000 feffffffffffffff 01 \
         0a000000 0100000000000000 72 0100000000000000 6e 01 bff0000000000000 \
         0b000000 0100000000000000 72 00000000 0000000000000000 ffffffffffffffff 00 \
         0b000000 0100000000000000 72 01000000 00000000 01000000 bff0000000000000 01 \
         0000000000000000 00";
    assert_eq!(hex(&encode_update(&update, None)), hex(&unhex(bytes)));
    assert_eq!(decode_update(&unhex(bytes)), Ok((update, None)));

    let results = vec![StepResult::Elements(vec![key("x")]), StepResult::Members(vec![(key("n"), one)])];
    let reply = Ok(WriteResponse::Transaction(Outcome { revision: Revision(5), held: true, results }));
    let bytes = "02 00000000 00000000 0500000000000000 01 0200000000000000 \
         05000000 0100000000000000 0100000000000000 78 \
         06000000 0100000000000000 0100000000000000 6e bff0000000000000";
    assert_eq!(hex(&encode_updated(&reply)), hex(&unhex(bytes)));
    assert_eq!(decode_updated(&unhex(bytes)), reply);
}

#[test]
fn reply_of_an_older_node_says_that_the_operation_is_unsupported() {
    let invalid = super::super::decode_command(&encode_update(&WriteRequest::Revoke(LeaseId(1)), None));
    let reply = encode_reply(&invalid.map(|_| CommandReply::SessionClosed));
    assert_eq!(decode_updated(&reply), Err(unsupported()));
    let other = encode_reply(&Ok(CommandReply::SessionClosed));
    assert!(matches!(decode_updated(&other), Err(Error::Protocol(_))));
    assert!(matches!(decode_found(&other), Err(Error::Protocol(_))));
}

#[test]
fn truncated_updates_are_rejected() {
    for (update, once, _) in golden_updates() {
        let bytes = encode_update(&update, once);
        for len in 0..bytes.len() {
            assert!(matches!(decode_update(&bytes[..len]), Err(Error::Protocol(_))), "{update:?} cut at {len}");
        }
    }
    let command = encode_command(&Command::Txn { txn: Txn::default(), once: None });
    assert!(!is_update(&command) && decode_update(&command).is_err());
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let input = [&[VERSION][..], &bytes].concat();
        if let Ok((update, once)) = decode_update(&input) {
            prop_assert_eq!(decode_update(&encode_update(&update, once)), Ok((update, once)));
        }
        let _ = (decode_lookup(&input), decode_updated(&input), decode_found(&input));
    }
}
