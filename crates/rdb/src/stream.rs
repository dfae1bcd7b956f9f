//! Decodes streams.
//!
//! Entries are stored in nodes: a base ID and a listpack. The listpack starts with the numbers of live and deleted
//! entries, and with field names that its entries can share. Each entry has flags, its distance from the base ID, its
//! content, and the number of elements that it has taken. The stream's metadata and groups follow the last node.

use std::io::Read;

use bytes::Bytes;

use crate::{
    Consumer, Entry, Error, Group, Id, Item, Pending, StreamState,
    input::{Input, Result},
    packed::{Format, Packed},
    value::{STREAM, STREAM_WITH_ACTIVITY, STREAM_WITH_PRODUCERS, STREAM_WITH_RELEASES, Sink},
};

const IS_DELETED: i64 = 1;
pub(crate) const SHARES_FIELDS: i64 = 2;
/// The owner of a pending entry that no consumer has listed yet.
const UNOWNED: usize = usize::MAX;
/// Maximum number of fields in an entry. In memory, a field takes up to 32 times its encoded size.
const FIELDS_MAX: i64 = 1 << 19;

/// The entries that have been read so far.
#[derive(Default)]
struct Seen {
    len: u64,
    first: Id,
    last: Id,
}

impl<R: Read> Input<R> {
    pub(crate) fn stream<E: From<Error>>(&mut self, tag: u8, sink: Sink<'_, E>) -> Result<(), E> {
        let mut seen = Seen::default();
        let mut node_bytes = 0;
        let max = self.stream_bytes_max;
        for _ in 0..self.length()? {
            let base = self.string()?;
            let node = self.string()?;
            node_bytes += node.len() as u64;
            if node_bytes > max {
                return Err(Error::TooLarge(format!("stream too large: maximum {max} bytes")).into());
            }
            if self.skipped.is_none() {
                let base = base[..].try_into().map_err(|_| Error::Invalid("stream node ID"))?;
                read_node(raw_id(base), Packed::open(Format::Listpack, node)?, &mut seen, sink)?;
            }
        }
        let len = self.length()?;
        let mut state = StreamState { last_id: self.id()?, ..StreamState::default() };
        if tag != STREAM {
            let _first_id = self.id()?;
            (state.max_deleted_id, state.entries_added) = (self.id()?, self.length()?);
        }
        let mut bytes = 0;
        for _ in 0..self.length()? {
            state.groups.push(self.group(tag, &mut bytes)?);
        }
        if tag >= STREAM_WITH_PRODUCERS {
            self.skip_producers()?;
        }
        if self.skipped.is_some() {
            return Ok(());
        }
        if len != seen.len || state.last_id < seen.last {
            return Err(Error::Invalid("stream length or last ID").into());
        }
        if tag == STREAM {
            state.assume_counters(len, seen.first);
        }
        sink(Item::State(state))
    }

    fn id(&mut self) -> Result<Id> {
        Ok(Id(self.length()?, self.length()?))
    }

    /// Reads a group, and adds its memory to `bytes`.
    fn group(&mut self, tag: u8, bytes: &mut usize) -> Result<Group> {
        let max = self.limits.groups_bytes_max;
        let mut keep = |more: usize| {
            *bytes = bytes.saturating_add(more);
            let error = || Error::TooLarge(format!("consumer groups too large: maximum {max} bytes per stream"));
            if *bytes <= max { Ok(()) } else { Err(error()) }
        };
        let mut group = Group { name: self.string()?, last_id: self.id()?, ..Group::default() };
        keep(size_of::<Group>() + group.name.len())?;
        if tag != STREAM {
            group.entries_read = Some(self.length()?).filter(|read| *read != u64::MAX);
        }
        for _ in 0..self.length()? {
            keep(size_of::<Pending>())?;
            let id = raw_id(self.array()?);
            let delivered_at = self.time()?;
            let deliveries = self.length()?;
            group.pending.push(Pending { id, consumer: UNOWNED, delivered_at, deliveries });
        }
        group.pending.sort_by_key(|pending| pending.id);
        for _ in 0..self.length()? {
            let consumer = Consumer { name: self.string()?, seen_at: self.time()? };
            keep(size_of::<Consumer>() + consumer.name.len())?;
            if tag >= STREAM_WITH_ACTIVITY {
                self.time()?;
            }
            self.assign_pending(&mut group.pending, group.consumers.len())?;
            group.consumers.push(consumer);
        }
        if tag >= STREAM_WITH_RELEASES {
            let nameless = group.consumers.iter().position(|consumer| consumer.name.is_empty());
            let released = self.assign_pending(&mut group.pending, nameless.unwrap_or(group.consumers.len()))?;
            if released > 0 && nameless.is_none() {
                keep(size_of::<Consumer>())?;
                group.consumers.push(Consumer { name: Bytes::new(), seen_at: 0 });
            }
        }
        // This also catches a repeated ID, because the search always finds the same copy.
        if group.pending.iter().any(|pending| pending.consumer == UNOWNED) {
            return Err(Error::Invalid("pending entry"));
        }
        Ok(group)
    }

    /// Reads a list of pending IDs, and assigns them to a consumer. Returns their number.
    fn assign_pending(&mut self, pending: &mut [Pending], consumer: usize) -> Result<u64> {
        let count = self.length()?;
        for _ in 0..count {
            let id = raw_id(self.array()?);
            match pending.binary_search_by_key(&id, |pending| pending.id) {
                Ok(at) if pending[at].consumer == UNOWNED => pending[at].consumer = consumer,
                _ => return Err(Error::Invalid("pending entry")),
            }
        }
        Ok(count)
    }

    /// Skips the cache with which `XADD IDMP` recognizes a producer's retries.
    fn skip_producers(&mut self) -> Result<()> {
        let _retention = self.length()?;
        let _capacity = self.length()?;
        for _ in 0..self.length()? {
            self.skip_string()?;
            for _ in 0..self.length()? {
                self.skip_string()?;
                self.id()?;
                self.idempotency_ids += 1;
            }
        }
        let _added = self.length()?;
        let _duplicates = self.length()?;
        Ok(())
    }
}

fn raw_id(bytes: [u8; 16]) -> Id {
    let id = u128::from_be_bytes(bytes);
    Id((id >> 64) as u64, id as u64)
}

fn field_count(node: &mut Packed) -> Result<i64> {
    match node.integer()? {
        count @ ..=FIELDS_MAX => Ok(count),
        count => Err(Error::TooLarge(format!("stream entry too large: {count} fields, maximum {FIELDS_MAX}"))),
    }
}

fn read_node<E: From<Error>>(base: Id, mut node: Packed, seen: &mut Seen, sink: Sink<'_, E>) -> Result<(), E> {
    let _live = node.integer()?;
    let _deleted = node.integer()?;
    let shared = (0..field_count(&mut node)?).map(|_| node.string()).collect::<Result<Vec<Bytes>>>()?;
    let _terminator = node.integer()?;
    while !node.is_empty() {
        let flags = node.integer()?;
        let mut words = Vec::new();
        let id = Id(base.0.wrapping_add_signed(node.integer()?), base.1.wrapping_add_signed(node.integer()?));
        if flags & SHARES_FIELDS != 0 {
            for field in &shared {
                words.extend([field.clone(), node.string()?]);
            }
        } else {
            for _ in 0..field_count(&mut node)? {
                words.extend([node.string()?, node.string()?]);
            }
        }
        let _elements = node.integer()?;
        if flags & IS_DELETED != 0 {
            continue;
        }
        if id <= seen.last || words.is_empty() {
            return Err(Error::Invalid("stream entry").into());
        }
        *seen = Seen { len: seen.len + 1, first: if seen.len == 0 { id } else { seen.first }, last: id };
        sink(Item::Entry(Entry { id, words }))?;
    }
    Ok(())
}
