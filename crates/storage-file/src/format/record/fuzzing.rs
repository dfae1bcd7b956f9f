//! Fuzzing helpers for block records.

use super::{ENTRY_HEADER, Fields, Record, RecordRef, decode, encode_head, encode_run, entry_checksum, put_count};

/// Decodes the leading records, and checks that they survive an encoding round trip.
///
/// # Panics
/// If they differ.
pub(crate) fn records(bytes: &[u8]) -> Option<Vec<Record>> {
    let records = decode(&mut Fields(bytes))?;
    let mut again = Vec::new();
    encode(&records, &mut again);
    let mut rest = Fields(&again);
    assert_eq!(decode(&mut rest).as_ref(), Some(&records));
    assert!(rest.0.is_empty(), "{} bytes follow {records:?}", rest.0.len());
    Some(records)
}

/// Encodes records as a block contains them.
pub(crate) fn encode(records: &[Record], out: &mut Vec<u8>) {
    put_count(out, records.len());
    for record in records {
        let Record { group, deletes, truncate_from, hard_state, base, outline, runs } = record;
        let deletes = *deletes;
        let truncate_from = *truncate_from;
        let hard_state = *hard_state;
        let base = base.as_ref();
        let outline = outline.as_ref();
        encode_head(&RecordRef { deletes, truncate_from, hard_state, base, outline, ..RecordRef::new(*group) }, out);
        put_count(out, runs.len());
        runs.iter().for_each(|run| encode_run(run.meta(), out));
    }
}

/// Appends zeroed data for a record's entries, with valid or damaged entry headers.
pub(crate) fn put_data(record: &Record, is_whole: bool, out: &mut Vec<u8>) {
    for run in &record.runs {
        for (index, entry) in (run.first.0..).zip(&run.entries) {
            let kind = (entry.0 >> super::KIND_SHIFT) as u8;
            let data = vec![0; entry.len()];
            let checksum = entry_checksum(record.group, coracle_core::Index(index), run.term, kind, &data);
            let header: [&[u8]; 3] = [&checksum.to_le_bytes(), &[kind], &(data.len() as u32).to_le_bytes()];
            let header = if is_whole { header.concat() } else { vec![0; ENTRY_HEADER] };
            out.extend_from_slice(&header);
            out.extend_from_slice(&data);
        }
    }
}
