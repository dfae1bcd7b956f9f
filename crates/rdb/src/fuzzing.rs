//! The fuzz target for files, and sample values.

use crate::{
    Error, Item, Kind, Limits, Part, Payload, Reader, Value,
    input::{CHECKSUM, Result},
    packed::Listpack,
    template::{PACKED_WITH_ID, PACKED_WITH_NAMES, PLAIN_WITH_ID, PLAIN_WITH_NAMES},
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

/// Returns the hash `age 3 name Rex` in each of Redis 8.10's compact forms, with its type. The last two refer to the
/// template in [`compact_file`].
pub(crate) fn compact_hashes() -> [(u8, Vec<u8>); 6] {
    let packed = |id: Option<i64>, words: [&str; 2]| {
        let mut listpack = Listpack::default();
        id.into_iter().for_each(|id| listpack.integer(id));
        words.iter().for_each(|word| listpack.string(word.as_bytes()));
        let bytes = listpack.finish();
        [vec![bytes.len() as u8], bytes].concat()
    };
    let packed_names = &[&[0][..], &packed(None, ["age", "name"])].concat()[..];
    let plain_names = &b"\x01\x02\x03age\x04name"[..];
    let packed_values = &packed(Some(7), ["3", "Rex"])[..];
    let plain_values = &b"\xc0\x03\x03Rex"[..];
    [
        (PACKED_WITH_NAMES, [packed_names, packed_values].concat()),
        (PACKED_WITH_NAMES, [plain_names, packed_values].concat()),
        (PLAIN_WITH_NAMES, [packed_names, plain_values].concat()),
        (PLAIN_WITH_NAMES, [plain_names, plain_values].concat()),
        (PACKED_WITH_ID, packed_values.to_vec()),
        (PLAIN_WITH_ID, [&[7], plain_values].concat()),
    ]
}

/// Returns a file with all [`compact_hashes`]. Unlike the samples, it does not come from a real server.
pub(crate) fn compact_file() -> Vec<u8> {
    let mut file = b"REDIS0015\xf2\x07\x02\x03age\x04name".to_vec();
    for (key, (tag, value)) in (b'a'..).zip(compact_hashes()) {
        file.extend([tag, 1, key].into_iter().chain(value));
    }
    file.push(0xff);
    with_checksum(&file)
}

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
    SAMPLES.into_iter().map(<[u8]>::to_vec).chain([compact_file()]).collect()
}

/// Returns payloads of each type, without their checksums.
pub fn value_seeds() -> Vec<Vec<u8>> {
    let payload = |record| match record {
        (Part::Function(source), _) => Some(crate::dump_functions(&[source])),
        (_, value) => Option::<Value>::map(value, |value| value.dump()),
    };
    let dumped = records(SAMPLES[1]).0.into_iter().filter_map(payload);
    let compact = compact_hashes().map(|(tag, value)| [&[tag], &value[..], b"\x0f\x00"].concat());
    dumped.map(|payload| payload[..payload.len() - 8].to_vec()).chain(compact).collect()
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
