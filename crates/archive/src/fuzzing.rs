//! Entry points for fuzzing the archive's decoders.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use coracle::{
    core::{ClusterId, Entry, EntryBatch, Index, Term},
    internal::{ArchiveProgress, ArchiveRecord},
    storage::{MachineId, MachineKind},
};

use crate::{
    TimelineId,
    catalog::{self, Listed},
    name::{Label, Name},
    object::{Head, Note, Segment, seal, unseal},
    writer::Position,
};

const NAMES: &str = "\
00000000000000ab/1/0000000000000007/0000000000000007-0000000000000000-0-1/0000000000000001-0000000000000002-5.log
00000000000000ab/1/0000000000000007/0000000000000007-0000000000000000-0-1/0000000000000002-0000000000000001-0.part
00000000000000ab/1/0000000000000007/0000000000000007-0000000000000000-0-1/0000000000000002-0000000000000001-1.base
00000000000000ab/1/0000000000000007/0000000000000008-0000000000000007-2-3/0000000000000003-0000000000000004-6.log
00000000000000ab/1/0000000000000007/0000000000000007-0000000000000006-1.label";

fn first_name() -> Option<Name> {
    Name::parse(NAMES.lines().next()?)
}

/// Decodes `data` as an object, a segment, a snapshot's description, a listing or a record, as its first byte selects.
///
/// # Panics
/// Panics if a decoded value is inconsistent.
pub fn check_object(data: &[u8]) {
    let Some((which, data)) = data.split_first() else { return };
    match which % 5 {
        0 => drop(first_name().map(|name| unseal(&name, data))),
        1 => assert!(Segment::decode(Bytes::copy_from_slice(data)).map_or(true, |segment| segment.encode() == data)),
        2 => assert!(Head::decode(data).map_or(true, |head| head.encode() == data)),
        3 => check_listing(&String::from_utf8_lossy(data)),
        _ => {
            let position = ArchiveRecord::read(data).progress.map(|progress| progress.position).unwrap_or_default();
            assert!(Position::decode(&position).is_none_or(|decoded| decoded.encode() == position));
        }
    }
}

fn check_listing(text: &str) {
    assert!(text.lines().all(|name| Label::parse(name).is_none() || Name::parse(name).is_none()));
    let names = text.lines().filter_map(Name::parse);
    let mut objects: Vec<Listed> = names.map(|name| Listed { name, bytes: u64::MAX, modified: UNIX_EPOCH }).collect();
    objects.sort_by_key(|object| object.name);
    for history in catalog::histories(&objects) {
        assert!(!history.segments.is_empty());
        assert!(history.ranges().all(|range| history.bases_in(range).next().is_some()));
    }
}

/// Returns valid inputs for [`check_object`].
pub fn object_seeds() -> Vec<Vec<u8>> {
    let entries = vec![EntryBatch::new(Index(1), Term(1), [Entry::noop(), Entry::command("put")])];
    let segment = Segment { notes: vec![Note { time: 5, index: Index(2), since: Index(1) }], entries }.encode();
    let head = Head::new(MachineId::new(MachineKind::Typed, Some("orders".to_owned())), ClusterId(3), Term(2), 15);
    let object = first_name().and_then(|name| seal(&name, &segment).ok()).unwrap_or_default();
    let last = first_name().map(|name| (name, 90));
    let position =
        Position { timeline: TimelineId(7), oldest: None, end: Index(2), segment: last, date: Some(5), base: None };
    let progress = ArchiveProgress { end: Index(2), restorable: None, time: 5, position: position.encode().into() };
    let record = ArchiveRecord { progress: Some(progress), ..ArchiveRecord::default() };
    let inputs = [object, segment, head.encode(), NAMES.into(), record.to_bytes().into()];
    (0..).zip(inputs).map(|(which, input)| [vec![which], input].concat()).collect()
}
