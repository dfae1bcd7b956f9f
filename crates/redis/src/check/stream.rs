//! Checks a stream's metadata against its entries, and its consumer groups against their pending entries.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    RowMap, Stored,
    plan::{Change, Plan},
    under,
};
use crate::data::{
    keys::with_len,
    stream::{Consumer, Id, Meta, Pending, group::State},
};

pub(super) fn plan(plan: &mut Plan, stored: &Stored) -> Result<(), String> {
    let ids: Option<Vec<Id>> = stored.elements.keys().map(|row| decode_id(row)).collect();
    let highest = ids.ok_or("a row has no valid ID")?.pop().unwrap_or_default();
    let mut meta = Meta::decode(stored.size.extra.clone()).ok_or("the head cannot be decoded")?;
    if meta.last_id < highest {
        plan.report(
            format!("the recorded last ID {} is below entry {highest}", meta.last_id),
            format!("record {highest}"),
        );
        meta.last_id = highest;
    }
    if meta.entries_added < plan.size.len {
        let added = meta.entries_added;
        let len = plan.size.len;
        plan.report(format!("the recorded number of added entries is {added}, below {len}"), format!("record {len}"));
        meta.entries_added = len;
    }
    plan.size.extra = meta.encode().into();

    let mut wanted = Groups::default();
    for (row, value) in under(&stored.index, b"g") {
        wanted.add(&stored.index, row, value).ok_or("a consumer group's row cannot be decoded")?;
    }
    let Groups { states, consumers, pending, owned } = &wanted;
    for (what, prefix, rows) in [
        ("consumers and their pending counts", b"c", consumers),
        ("consumers' pending IDs", b"q", owned),
        ("pending entries", b"p", pending),
        ("consumer group counts", b"g", states),
    ] {
        plan.rebuild(what, (&stored.index, prefix), rows, Change::Index);
    }
    Ok(())
}

/// The index rows expected from the existing groups and their pending entries.
#[derive(Default)]
struct Groups {
    states: RowMap,
    consumers: RowMap,
    pending: RowMap,
    owned: RowMap,
}

impl Groups {
    /// Adds the group with this row.
    fn add(&mut self, index: &RowMap, row: &Bytes, value: &Bytes) -> Option<()> {
        let [c, p, q] = b"cpq".map(|letter| with_len(vec![letter], &row[1..]));
        let mut state = State { pending: 0, ..State::decode(value.clone())? };
        let mut consumers = BTreeMap::new();
        for (row, value) in under(index, &c) {
            consumers.insert(row.slice(c.len()..), Consumer { pending: 0, ..Consumer::decode(value.clone())? });
        }
        for (row, value) in under(index, &p) {
            let id = &row[p.len()..];
            let Pending { consumer, delivered_at, .. } = Pending::decode(decode_id(id)?, value.clone())?;
            self.pending.insert(row.clone(), value.clone());
            self.owned.insert([&with_len(q.clone(), &consumer), id].concat().into(), Bytes::new());
            consumers
                .entry(consumer)
                .or_insert(Consumer { seen_at: delivered_at, active_at: delivered_at, pending: 0 })
                .pending += 1;
            state.pending += 1;
        }
        state.consumers = consumers.len() as u64;
        self.states.insert(row.clone(), state.encode().into());
        let rows = consumers.iter().map(|(name, consumer)| ([&c[..], name].concat().into(), consumer.encode().into()));
        self.consumers.extend(rows);
        Some(())
    }
}

fn decode_id(row: &[u8]) -> Option<Id> {
    let id = u128::from_be_bytes(row.try_into().ok()?);
    Some(Id::new((id >> 64) as u64, id as u64))
}
