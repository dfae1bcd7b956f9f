//! Writes payloads. Each has the oldest RDB version that can hold it, because servers reject newer versions than their
//! own.

use bytes::Bytes;

use crate::{
    Entry, Field, Group, Id, StreamState, Value,
    file::FUNCTION,
    input::{CHECKSUM, LONG, VERY_LONG},
    packed::Listpack,
    stream::SHARES_FIELDS,
    value::{HASH, HASH_WITH_TTLS, LIST, REDIS_7_4, SET, SORTED_SET, STREAM, STREAM_WITH_COUNTERS, STRING},
};

/// Maximum number and approximate size of the entries in a stream node, as in Redis's default configuration.
const NODE_MAX: (usize, usize) = (100, 4096);

impl Value {
    /// Returns the value as a payload for `RESTORE`.
    pub fn dump(&self) -> Vec<u8> {
        let mut out = Output(Vec::new());
        match self {
            Value::String(value) => {
                out.0.push(STRING);
                out.string(value);
            }
            Value::List(elements) | Value::Set(elements) => {
                out.start(if matches!(self, Value::List(_)) { LIST } else { SET }, elements.len());
                elements.iter().for_each(|element| out.string(element));
            }
            Value::SortedSet(members) => {
                out.start(SORTED_SET, members.len());
                for (name, score) in members {
                    out.string(name);
                    out.0.extend(score.to_le_bytes());
                }
            }
            Value::Hash(fields) => out.hash(fields),
            Value::Stream(entries, state) => out.stream(entries, state),
        }
        let version = match out.0[0] {
            HASH_WITH_TTLS => REDIS_7_4,
            STREAM_WITH_COUNTERS => 10,
            STREAM => 9,
            SORTED_SET => 8,
            // The first version with `RESTORE`.
            _ => 6,
        };
        out.finish(version)
    }
}

/// Returns libraries' source code as a payload for `FUNCTION RESTORE`.
pub fn dump_functions(sources: &[Bytes]) -> Vec<u8> {
    let mut out = Output(Vec::new());
    for source in sources {
        out.0.push(FUNCTION);
        out.string(source);
    }
    out.finish(10)
}

struct Output(Vec<u8>);

impl Output {
    fn length(&mut self, length: u64) {
        match length {
            ..0x40 => self.0.push(length as u8),
            0x40..0x4000 => self.0.extend((0x4000 | length as u16).to_be_bytes()),
            0x4000..0x1_0000_0000 => self.0.extend([LONG].into_iter().chain((length as u32).to_be_bytes())),
            _ => self.0.extend([VERY_LONG].into_iter().chain(length.to_be_bytes())),
        }
    }

    fn count(&mut self, count: usize) {
        self.length(count as u64);
    }

    fn start(&mut self, tag: u8, count: usize) {
        self.0.push(tag);
        self.count(count);
    }

    fn string(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.extend_from_slice(bytes);
    }

    fn id(&mut self, id: Id) {
        self.length(id.0);
        self.length(id.1);
    }

    fn hash(&mut self, fields: &[Field]) {
        let earliest = fields.iter().filter_map(|field| field.expires_at).min();
        self.0.push(if earliest.is_some() { HASH_WITH_TTLS } else { HASH });
        self.0.extend(earliest.into_iter().flat_map(i64::to_le_bytes));
        self.count(fields.len());
        for Field { name, value, expires_at } in fields {
            if let Some(earliest) = earliest {
                self.length(expires_at.map_or(0, |deadline| deadline.abs_diff(earliest) + 1));
            }
            self.string(name);
            self.string(value);
        }
    }

    fn stream(&mut self, entries: &[Entry], state: &StreamState) {
        let first_id = entries.first().map_or(Id::default(), |entry| entry.id);
        let mut assumed = state.clone();
        assumed.assume_counters(entries.len() as u64, first_id);
        let has_counters = assumed != *state;
        let mut len = 0;
        let mut bytes = 0;
        let ends_node = |entry: &Entry| {
            (len, bytes) = (len + 1, bytes + entry.words.iter().map(Bytes::len).sum::<usize>());
            let is_full = len >= NODE_MAX.0 || bytes >= NODE_MAX.1;
            if is_full {
                (len, bytes) = (0, 0);
            }
            is_full
        };
        let nodes: Vec<&[Entry]> = entries.split_inclusive(ends_node).collect();
        self.start(if has_counters { STREAM_WITH_COUNTERS } else { STREAM }, nodes.len());
        for entries in nodes {
            self.string(&raw_id(entries[0].id));
            self.string(&node(entries));
        }
        self.count(entries.len());
        self.id(state.last_id);
        if has_counters {
            self.id(first_id);
            self.id(state.max_deleted_id);
            self.length(state.entries_added);
        }
        self.count(state.groups.len());
        state.groups.iter().for_each(|group| self.group(group, has_counters));
    }

    fn group(&mut self, group: &Group, has_counters: bool) {
        self.string(&group.name);
        self.id(group.last_id);
        if has_counters {
            self.length(group.entries_read.unwrap_or(u64::MAX));
        }
        self.count(group.pending.len());
        let mut owned = vec![Vec::new(); group.consumers.len()];
        for pending in &group.pending {
            self.0.extend(raw_id(pending.id));
            self.0.extend(pending.delivered_at.to_le_bytes());
            self.length(pending.deliveries);
            owned[pending.consumer].push(raw_id(pending.id));
        }
        self.count(group.consumers.len());
        for (consumer, ids) in group.consumers.iter().zip(owned) {
            self.string(&consumer.name);
            self.0.extend(consumer.seen_at.to_le_bytes());
            self.count(ids.len());
            self.0.extend(ids.as_flattened());
        }
    }

    fn finish(mut self, version: u16) -> Vec<u8> {
        self.0.extend(version.to_le_bytes());
        self.0.extend(CHECKSUM.checksum(&self.0).to_le_bytes());
        self.0
    }
}

fn raw_id(id: Id) -> [u8; 16] {
    (u128::from(id.0) << 64 | u128::from(id.1)).to_be_bytes()
}

/// Encodes a [stream node](crate::stream), based on its first entry.
fn node(entries: &[Entry]) -> Vec<u8> {
    let mut node = Listpack::default();
    let base = &entries[0];
    let shared = || base.words.iter().step_by(2);
    [entries.len(), 0, shared().len()].into_iter().for_each(|count| node.integer(count as i64));
    shared().for_each(|field| node.string(field));
    node.integer(0);
    for Entry { id, words } in entries {
        let shares_fields = words.iter().step_by(2).eq(shared());
        let pairs = words.len() as i64 / 2;
        node.integer(if shares_fields { SHARES_FIELDS } else { 0 });
        node.integer(id.0.wrapping_sub(base.id.0).cast_signed());
        node.integer(id.1.wrapping_sub(base.id.1).cast_signed());
        if shares_fields {
            words.iter().skip(1).step_by(2).for_each(|value| node.string(value));
            node.integer(3 + pairs);
        } else {
            node.integer(pairs);
            words.iter().for_each(|word| node.string(word));
            node.integer(4 + 2 * pairs);
        }
    }
    node.finish()
}
