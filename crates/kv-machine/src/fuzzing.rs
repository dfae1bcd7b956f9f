//! Fuzz targets for rows and snapshots, not part of the public interface.

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_tables::session::replies;

use super::{
    comparison, expiry,
    head::StoredValue,
    layout::{self, ReplyRow, SessionRow},
    leases,
    past::{deletions, pins},
    size::Size,
    users,
};
use coracle_tables::comparison::Message;

/// Snapshot header length: magic, version, revision.
const HEAD: usize = 4 + 1 + 8;
/// Frame header length: kind and length.
const FRAME_HEAD: usize = 1 + 4;
const CHECKSUM: usize = 4;

/// Decodes a row key or value, and re-encodes it. The first byte selects the kind.
///
/// # Panics
/// If the re-encoded bytes differ, because every key and value has one canonical encoding.
pub fn rows(data: &[u8]) {
    let Some((kind, row)) = data.split_first() else { return };
    let bytes = Bytes::copy_from_slice(row);
    let encoded = match kind % 16 {
        0 => layout::parse_history(row).map(|(key, revision)| layout::history_key(&key, revision)),
        1 => layout::parse_session(row).map(layout::session_key),
        2 => layout::parse_reply(row).map(|(id, sequence)| layout::reply_key(id, sequence)),
        3 => StoredValue::decode(b"d", bytes).map(|stored| stored.head.encode(&stored.value)),
        4 => SessionRow::decode(b"s", row).map(SessionRow::encode),
        5 => ReplyRow::decode(b"r", bytes).map(|reply| reply.encode()),
        6 => leases::parse(&leases::row_key(1), row).map(|(_, lease)| lease.encode(true)),
        7 => pins::parse(&pins::encode(1, LogTime::ZERO).0, row)
            .map(|(pinned, deadline)| pins::encode(pinned, deadline).1),
        8 => deletions::parse(b"g\0\0", row).map(|(number, revision, key)| deletions::encode(number, revision, key)),
        9 if kind & 16 == 0 => expiry::decode_time(row).map(|time| expiry::time_row(time).1),
        9 => super::outages::Outages::decode(row).map(|outages| outages.row().unwrap_or_default().1),
        10 => users::parse_user(b"un", row).map(|(_, user)| users::encode_user(&user)),
        12 => Size::decode(row).map(|size| size.row().1),
        13 => expiry::Summary::decode(row).map(|summary| summary.row().1),
        14 => comparison::parse(row).map(|table| table.encode(layout::VERSION)),
        15 => Message::decode(row).map(|message| message.encode()).or(Ok(bytes)),
        _ => replies::decode_shared(b"q", row).map(|replies| {
            let mut value = Vec::new();
            replies.iter().for_each(|kept| replies::append_shared(kept, &mut value));
            value.into()
        }),
    };
    if let Ok(encoded) = encoded {
        assert_eq!(encoded, row);
    }
}

/// Returns a snapshot with correct checksums and row count, which a fuzzer cannot guess.
pub fn with_checksums(data: &[u8]) -> Vec<u8> {
    let mut out = data.to_vec();
    let mut at = HEAD;
    let mut rows = 0_u64;
    while let Some(payload) = payload(&out, at) {
        let end = at + FRAME_HEAD + payload;
        if out[at] == 2 && payload == 8 {
            out[end - 8..end].copy_from_slice(&rows.to_be_bytes());
        }
        rows += rows_in(&out[at + FRAME_HEAD..end]);
        let sum = crc32fast::hash(&out[..end]);
        out[end..end + CHECKSUM].copy_from_slice(&sum.to_be_bytes());
        at = end + CHECKSUM;
    }
    out
}

/// Returns the payload length for the frame at `at`, or `None` if the frame is incomplete.
fn payload(bytes: &[u8], at: usize) -> Option<usize> {
    let len = u32::from_be_bytes(bytes.get(at + 1..at + FRAME_HEAD)?.try_into().ok()?) as usize;
    bytes.get(at + FRAME_HEAD..(at + FRAME_HEAD).checked_add(len)?.checked_add(CHECKSUM)?)?;
    Some(len)
}

fn rows_in(mut payload: &[u8]) -> u64 {
    let mut fields = 0;
    while let Some((len, rest)) = payload.split_first_chunk::<4>() {
        let Some((_, rest)) = rest.split_at_checked(u32::from_be_bytes(*len) as usize) else { break };
        payload = rest;
        fields += 1;
    }
    fields / 2
}
