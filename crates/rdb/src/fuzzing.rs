//! The fuzz target for files, and sample values.

use crate::{
    Error, Item, Kind, Limits, Part, Payload, Reader, Value,
    input::{CHECKSUM, Result},
};

pub(crate) const LIMITS: Limits = Limits { string_bytes_max: 1 << 16, groups_bytes_max: 1 << 16 };
/// The same keys in every encoding, as saved by real servers.
pub(crate) const SAMPLES: [&[u8]; 5] = [
    include_bytes!("../samples/redis-6.2.rdb"),
    include_bytes!("../samples/redis-7.4.rdb"),
    include_bytes!("../samples/valkey-9.1.rdb"),
    include_bytes!("../samples/redis-8.6.rdb"),
    include_bytes!("../samples/redis-8.8.rdb"),
];

/// Reads a file up to its first error.
///
/// # Panics
/// If a value changes when it is dumped and read again.
pub fn file(data: &[u8]) {
    for value in records(data).0.into_iter().filter_map(|(_, value)| value) {
        let dumped = value.dump();
        let limits = Limits { string_bytes_max: dumped.len(), ..LIMITS };
        assert_eq!(Payload::open(&dumped, limits).and_then(read).ok().flatten(), Some(value));
    }
}

/// Returns the seed corpus for [`file()`].
pub fn file_seeds() -> Vec<Vec<u8>> {
    SAMPLES.map(<[u8]>::to_vec).into()
}

/// Returns payloads of each type, without their checksums.
pub fn value_seeds() -> Vec<Vec<u8>> {
    let payload = |record| match record {
        (Part::Function(source), _) => Some(crate::dump_functions(&[source])),
        (_, value) => Option::<Value>::map(value, |value| value.dump()),
    };
    records(SAMPLES[1]).0.into_iter().filter_map(payload).map(|payload| payload[..payload.len() - 8].to_vec()).collect()
}

/// Appends a payload's checksum.
pub fn with_checksum(data: &[u8]) -> Vec<u8> {
    [data, &CHECKSUM.checksum(data).to_le_bytes()].concat()
}

/// Returns a file's records with their values, and the error that ended it. A value that exceeds a limit is `None`.
pub(crate) fn records(data: &[u8]) -> (Vec<(Part, Option<Value>)>, Result<()>) {
    let mut records = Vec::new();
    let result = Reader::open(data, LIMITS).and_then(|mut reader| {
        while let Some(record) = reader.part()? {
            let mut items = Vec::new();
            let skipped = reader.value(|item| keep(&mut items, item))?;
            let value = if let (Part::Key(_, kind), None) = (&record, skipped) { join(*kind, items) } else { None };
            records.push((record, value));
        }
        Ok(())
    });
    (records, result)
}

pub(crate) fn read(payload: Payload<'_>) -> Result<Option<Value>> {
    let kind = payload.kind();
    let mut items = Vec::new();
    payload.read(|item| keep(&mut items, item)).map(|()| join(kind, items))
}

fn keep(items: &mut Vec<Item>, item: Item) -> Result<(), Error> {
    items.push(item);
    Ok(())
}

fn join(kind: Kind, items: Vec<Item>) -> Option<Value> {
    let mut elements = Vec::new();
    let mut members = Vec::new();
    let mut fields = Vec::new();
    let mut entries = Vec::new();
    for item in items {
        match item {
            Item::Element(element) => elements.push(element),
            Item::Member(name, score) => members.push((name, score)),
            Item::Field(field) => fields.push(field),
            Item::Entry(entry) => entries.push(entry),
            Item::State(state) => return Some(Value::Stream(entries, state)),
        }
    }
    match kind {
        Kind::String => elements.pop().map(Value::String),
        Kind::List => Some(Value::List(elements)),
        Kind::Set => Some(Value::Set(elements)),
        Kind::SortedSet => Some(Value::SortedSet(members)),
        Kind::Hash => Some(Value::Hash(fields)),
        Kind::Stream => None,
    }
}
