//! Encoding of entries and memberships, on the wire and on disk.

use bytes::Bytes;
use coracle_core::{
    ClusterId, DecodeError, Entry, EntryBatch, EntryKind, Incarnation, Index, MemberRole, Membership, NodeId,
    NodeRecord, Term, decode_runs, encode_runs, encoded_len, internal::StoredMembership, salvage_run,
};
use proptest::prelude::*;

fn encode(runs: &[EntryBatch]) -> Bytes {
    let mut out = Vec::new();
    encode_runs(runs, &mut out);
    assert_eq!(out.len(), encoded_len(runs));
    out.into()
}

fn two_runs() -> Vec<EntryBatch> {
    let first = EntryBatch::new(Index(7), Term(3), [Entry::noop(), Entry::command("ab")]);
    vec![first, EntryBatch::new(Index(9), Term(4), [Entry::command("")])]
}

fn membership() -> Membership {
    let node = |id: u64, role: MemberRole| NodeRecord {
        id: NodeId(id),
        incarnation: Incarnation(id + 100),
        addresses: vec![format!("/memory/{id}")],
        client_address: "c".to_owned(),
        role,
        metadata: Bytes::from_static(b"m"),
    };
    let nodes = vec![node(1, MemberRole::Voter), node(2, MemberRole::Learner), node(3, MemberRole::Promotable)];
    Membership { outgoing: vec![NodeId(1), NodeId(2)], ..Membership::new(ClusterId(9), nodes) }
}

/// Returns the same membership with node 4, which leaves by another request than the promotion of node 3.
fn two_changes() -> Membership {
    let mut membership = membership();
    let leaving = NodeRecord { id: NodeId(4), role: MemberRole::Retiring, ..membership.nodes[0].clone() };
    membership.nodes.push(leaving);
    Membership { changes: vec![vec![NodeId(3)], vec![NodeId(4)]], ..membership }
}

/// Repeats the check of version 0.1.0, in which `changes` contained only requests.
fn is_read_by_version_0_1_0(membership: &Membership) -> bool {
    let changes = StoredMembership::from(membership.clone()).changes;
    let is_sorted = |change: &Vec<NodeId>| !change.is_empty() && change.windows(2).all(|pair| pair[0] < pair[1]);
    changes.len() != 1 && changes.iter().all(is_sorted)
}

/// Version 0.1.4 has produced these bytes.
#[test]
fn c26_format_keeps_its_released_encoding() {
    let membership = Membership::of_voters([NodeId(1)]).with_format(19);
    let released = "01000000000000000001000000010000000000000000000000000000000000000000000000000000000000000000\
                    0100000002000000ffffffffffffffff1300000000000000";
    assert_eq!(hex::encode(membership.encode()), released);
    assert_eq!(Membership::decode(hex::decode(released).unwrap().into()), Ok(membership));
}

#[test]
fn c26_version_0_1_0_rejects_a_membership_of_a_later_format() {
    for membership in [membership(), two_changes()] {
        assert_eq!((membership.format, is_read_by_version_0_1_0(&membership)), (1, true));
        for format in [2, 3, u32::MAX] {
            let switched = membership.clone().with_format(format);
            assert!(!is_read_by_version_0_1_0(&switched));
            let read = Membership::decode(switched.encode()).unwrap();
            assert_eq!((&read, read.format), (&switched, format));
            assert_eq!(read.with_format(1), membership);
        }
    }
}

#[test]
fn golden_bytes_of_a_block_of_runs() {
    let expected = concat!(
        "01",
        "02000000",
        "0700000000000000",
        "0300000000000000",
        "02000000",
        "1d2f2995",
        "00",
        "00000000",
        "36fd8157",
        "01",
        "02000000",
        "6162",
        "0900000000000000",
        "0400000000000000",
        "01000000",
        "450cf506",
        "01",
        "00000000",
    );
    assert_eq!(hex::encode(encode(&two_runs())), expected);
}

#[test]
fn golden_bytes_of_a_membership() {
    let node = |id: u8, role: u8| {
        format!(
            "{id:02x}00000000000000{:02x}00000000000000{role:02x}01000000090000002f6d656d6f72792f{:02x}0100000063010000006d",
            id + 100,
            b'0' + id
        )
    };
    let expected = format!(
        "01090000000000000003000000{}{}{}0200000001000000000000000200000000000000",
        node(1, 0),
        node(2, 1),
        node(3, 2)
    );
    assert_eq!(hex::encode(membership().encode()), expected);
    assert_eq!(Membership::decode(membership().encode()), Ok(membership()));
    let changes = "02000000010000000300000000000000010000000400000000000000";
    assert!(hex::encode(two_changes().encode()).ends_with(&format!("0200000000000000{changes}")));
    assert_eq!(Membership::decode(two_changes().encode()), Ok(two_changes()));
}

#[test]
fn decoding_detects_each_flipped_bit() {
    let whole = encode(&two_runs());
    for at in 0..whole.len() {
        for bit in 0..8 {
            let mut damaged = whole.to_vec();
            damaged[at] ^= 1 << bit;
            let decoded = decode_runs(damaged.into());
            assert_ne!(decoded.as_deref(), Ok(&two_runs()[..]), "bit {bit} of byte {at}");
            assert!(decoded.is_err(), "bit {bit} of byte {at} gives {decoded:?}");
        }
    }
}

#[test]
fn decoding_rejects_truncated_and_trailing_bytes() {
    let whole = encode(&two_runs());
    for len in 0..whole.len() {
        assert!(decode_runs(whole.slice(..len)).is_err(), "{len} bytes");
    }
    let longer = [&whole[..], b"x"].concat();
    assert_eq!(decode_runs(longer.into()), Err(DecodeError::Trailing { bytes: 1 }));
}

#[test]
fn decoding_error_names_an_unknown_version() {
    let mut other = encode(&two_runs()).to_vec();
    other[0] = 2;
    let error = decode_runs(other.into()).unwrap_err();
    assert_eq!(error, DecodeError::Version { found: 2 });
    assert!(error.to_string().contains("version 2"), "{error}");
}

#[test]
fn decoding_rejects_forged_counts() {
    let mut forged = vec![1];
    forged.extend(u32::MAX.to_le_bytes());
    assert_eq!(decode_runs(forged.into()), Err(DecodeError::Truncated));
    let mut forged = encode(&two_runs()).to_vec();
    forged[21..25].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(decode_runs(forged.into()), Err(DecodeError::Truncated));
}

#[test]
fn decoding_rejects_an_entry_at_a_wrong_index() {
    let mut moved = encode(&two_runs()[..1]).to_vec();
    moved[5] += 1;
    assert_eq!(decode_runs(moved.into()), Err(DecodeError::Checksum { index: Index(8) }));
}

#[test]
fn decoding_rejects_invalid_memberships() {
    let unsorted = Membership { outgoing: vec![NodeId(2), NodeId(1)], ..membership() };
    let unknown = Membership { outgoing: vec![NodeId(8)], ..membership() };
    let mut no_voters = membership();
    no_voters.nodes.retain(|node| node.role != MemberRole::Voter);
    no_voters.outgoing.clear();
    let mut twice = membership();
    twice.nodes.insert(0, twice.nodes[0].clone());
    let pending = |changes: &[&[u64]]| {
        let changes = changes.iter().map(|ids| ids.iter().map(|id| NodeId(*id)).collect()).collect();
        Membership { changes, ..two_changes() }
    };
    let alone = pending(&[&[3]]);
    let shared = pending(&[&[3, 4], &[4]]);
    let settled = pending(&[&[1], &[3]]);
    let empty = pending(&[&[], &[3]]);
    for bad in [unsorted, unknown, no_voters, twice, alone, shared, settled, empty] {
        assert_eq!(Membership::decode(bad.encode()), Err(DecodeError::Membership), "{bad:?}");
    }
    let (whole, several) = (membership().encode(), two_changes().encode());
    for len in 0..whole.len() {
        assert_eq!(Membership::decode(whole.slice(..len)), Err(DecodeError::Membership));
    }
    let none = [whole.to_vec(), vec![0; 4]].concat();
    assert_eq!(Membership::decode(none.into()), Err(DecodeError::Membership), "each membership has a single encoding");
    let one = Membership { changes: vec![], ..two_changes() }.encode();
    for len in one.len() + 1..several.len() {
        assert_eq!(Membership::decode(several.slice(..len)), Err(DecodeError::Membership));
    }
}

fn runs() -> impl Strategy<Value = Vec<EntryBatch>> {
    let entry = (0u8..3, proptest::collection::vec(any::<u8>(), 0..40)).prop_map(|(kind, data)| Entry {
        kind: [EntryKind::Noop, EntryKind::Command, EntryKind::Membership][kind as usize],
        data: data.into(),
    });
    let run = (1u64..4, proptest::collection::vec(entry, 1..6));
    (1u64..1000, proptest::collection::vec(run, 0..5)).prop_map(|(first, runs)| {
        let (mut index, mut term, mut out) = (Index(first), Term(1), Vec::new());
        for (rise, entries) in runs {
            term = Term(term.0 + rise);
            let run = EntryBatch::new(index, term, entries);
            index = run.last().next();
            out.push(run);
        }
        out
    })
}

proptest! {
    #[test]
    fn decoding_reverses_encoding(runs in runs()) {
        prop_assert_eq!(decode_runs(encode(&runs)), Ok(runs));
    }

    #[test]
    fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_runs(bytes.clone().into());
        let _ = Membership::decode(bytes.into());
    }

    #[test]
    fn slice_has_the_requested_entries_and_their_size(runs in runs(), from in 0u64..30, len in 0u64..30) {
        for run in runs {
            let (from, to) = (run.first().plus(from), run.first().plus(from + len));
            let expected: Vec<_> = run.iter().filter(|(index, _)| *index >= from && *index <= to).collect();
            let slice = run.slice(from, to);
            prop_assert_eq!(slice.iter().flat_map(EntryBatch::iter).collect::<Vec<_>>(), expected);
            let sizes = slice.iter().flat_map(EntryBatch::entries).map(Entry::size);
            prop_assert_eq!(slice.iter().map(EntryBatch::size).sum::<usize>(), sizes.sum::<usize>());
        }
    }
}

/// Returns first index, term and entries of each run. Runs are equal even if one is a slice of another run.
fn content(runs: &[EntryBatch]) -> Vec<(Index, Term, Vec<Entry>)> {
    runs.iter().map(|run| (run.first(), run.term(), run.entries().to_vec())).collect()
}

#[test]
fn salvage_returns_all_undamaged_entries() {
    let entries: Vec<Entry> = (0..4).map(|i| Entry::command(format!("data {i}"))).collect();
    let run = EntryBatch::new(Index(7), Term(3), entries);
    let whole = encode(std::slice::from_ref(&run)).to_vec();
    let part = |first: Index, last: Index| run.slice(first, last).unwrap();
    assert_eq!(content(&salvage_run(whole.clone().into())), content(std::slice::from_ref(&run)));
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x40;
        for found in salvage_run(damaged.into()).into_iter().chain(salvage_run(whole[..at].to_vec().into())) {
            let written = part(found.first(), found.last());
            assert_eq!(content(&[found]), content(&[written]), "byte {at}");
        }
    }
    let mut damaged = whole.clone();
    // This byte belongs to the data of the second entry.
    damaged[25 + 15 + 9] ^= 1;
    let expected = [part(Index(7), Index(7)), part(Index(9), Index(10))];
    assert_eq!(content(&salvage_run(damaged.into())), content(&expected));
}

#[test]
fn c40_archive_record_follows_the_format_and_needs_its_cluster_format() {
    let plain = two_changes().with_format(coracle_core::FORMAT_MAX);
    let with_record = plain.clone().with_archive_record(b"\x01\x02\0\0\0\0\0\0\x03");
    assert_eq!(StoredMembership::from(with_record.clone()).changes[2][2..], [9, 0x0201, 3].map(NodeId));
    assert_eq!(Membership::decode(with_record.encode()).unwrap().archive_record, b"\x01\x02\0\0\0\0\0\0\x03"[..]);
    assert_eq!(with_record.clone().with_archive_record(b""), plain);
    assert_eq!(with_record.clone().with_format(19), two_changes().with_format(19));
    for (at, value) in [(1, 19), (2, 8), (2, 17)] {
        let mut invalid = StoredMembership::from(with_record.clone());
        invalid.changes[2][at] = NodeId(value);
        let invalid = Membership::from(invalid);
        assert!(Membership::decode(invalid.encode()).is_err(), "{invalid:?}");
    }
}
