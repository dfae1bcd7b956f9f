//! Tells a remote store which rows a run of entries will read, so that it needs no round trip for each.

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind};
use coracle_kv::{Condition, Step, WriteRequest};

use super::{
    command::{self, Request},
    layout,
};

/// Returns the data rows that the entries name. This is only a hint, so it may ignore any part of a command.
pub(super) fn rows(entries: &[EntryBatch]) -> Vec<Bytes> {
    let mut rows = Vec::new();
    for entry in entries.iter().flat_map(EntryBatch::entries).filter(|entry| entry.kind == EntryKind::Command) {
        let (_, data) = command::split_previous(&entry.data);
        let (_, command) = command::split_user(data);
        if let Ok(request) = command::decode_request(&entry.data, command) {
            visit_keys(request, &mut |key| rows.push(layout::data_key(key)));
        }
    }
    rows
}

fn visit_keys(request: Request<'_>, visit: &mut dyn FnMut(&[u8])) {
    match request {
        Request::Put(key, ..) => visit(key),
        Request::Plain(steps, _) => steps.iter().for_each(|step| visit_step(step, visit)),
        Request::Update(WriteRequest::Transaction(transaction), _) => {
            transaction.into_steps().for_each(|step| visit_step(&step, visit));
        }
        Request::Update(WriteRequest::Effects(effects), _) => {
            effects.writes.iter().for_each(|(key, _)| visit(key));
            effects.conditions.iter().for_each(|condition| visit_condition(condition, visit));
        }
        Request::Update(..) | Request::OpenSession(_) | Request::CloseSession(_) => {}
    }
}

fn visit_step(step: &Step, visit: &mut dyn FnMut(&[u8])) {
    match step {
        Step::Get(key) => visit(key),
        Step::If { conditions, .. } => conditions.iter().for_each(|condition| visit_condition(condition, visit)),
        _ => step.written_key().into_iter().for_each(|key| visit(key)),
    }
}

fn visit_condition(condition: &Condition, visit: &mut dyn FnMut(&[u8])) {
    if let Condition::Exists(key)
    | Condition::Absent(key)
    | Condition::RevisionIs(key, _)
    | Condition::ValueIs(key, _) = condition
    {
        visit(key);
    }
}
