//! The rows that a command may change, whatever state it runs on.

use bytes::Bytes;
use coracle_core::{Entry, EntryKind};
use coracle_kv::{Expiry, KeyRange, LeaseId, Step, WriteRequest};

use super::ranges::{Span, kind, only, span};
use crate::{
    command::{self, Request},
    layout::{self, RangeRows},
    leases,
    past::history,
    size, unknown_variant, users,
};

/// A write's session and sequence number.
pub(super) type WriteId = (u64, u64);

#[derive(Default)]
pub(super) struct Footprint {
    /// Current values.
    pub(super) keys: Vec<Span>,
    /// Other rows that a backup contains.
    pub(super) tables: Vec<Span>,
    /// Whether the command only puts and deletes single keys, so that no stored value affects what it writes.
    pub(super) is_blind: bool,
    pub(super) clears_range: bool,
    /// Whether a conflict lets another command run under the same ID.
    pub(super) may_conflict: bool,
    pub(super) id: Option<WriteId>,
    /// The write that must have been applied first.
    pub(super) previous: Option<WriteId>,
}

impl Footprint {
    pub(super) fn of(entry: &Entry) -> Footprint {
        let mut footprint = Footprint::default();
        if entry.kind == EntryKind::Command {
            footprint.add_command(&entry.data);
        }
        footprint
    }

    fn add_command(&mut self, entry: &Bytes) {
        if command::is_quota(entry) {
            return self.tables.push(kind(size::SIZE));
        }
        let (previous, data) = command::split_previous(entry);
        let (_, data) = command::split_user(data);
        if command::is_user_command(data) {
            return self.tables.push(kind(users::USER));
        }
        let once = match command::decode_request(entry, data) {
            Ok(Request::Put(key, _, once)) => {
                self.is_blind = true;
                self.add_key(key);
                once
            }
            Ok(Request::Plain(steps, once)) => {
                self.is_blind = true;
                steps.iter().for_each(|step| self.add_step(step));
                once
            }
            Ok(Request::Update(update, once)) => {
                self.add_update(&update);
                once
            }
            Ok(Request::OpenSession(_) | Request::CloseSession(_)) | Err(_) => None,
        };
        self.id = once.map(|once| (once.session.0, once.sequence));
        self.previous = previous.map(|(session, sequence)| (session.0, sequence));
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn add_update(&mut self, update: &WriteRequest) {
        let lease = |id: &LeaseId| only(&leases::row_key(id.0));
        match update {
            WriteRequest::Transaction(transaction) => {
                self.is_blind = transaction.conditions.is_empty();
                transaction.then.iter().chain(&transaction.otherwise).for_each(|step| self.add_step(step));
            }
            WriteRequest::Effects(effects) => {
                self.may_conflict = true;
                let patched = effects.patches.iter().map(|patch| &patch.key);
                effects.writes.iter().map(|(key, _)| key).chain(patched).for_each(|key| self.add_key(key));
            }
            WriteRequest::KeepAlive(ids) => self.tables.extend(ids.iter().map(lease)),
            WriteRequest::Revoke(id) | WriteRequest::GrantWithId(id, _) => self.tables.push(lease(id)),
            WriteRequest::History(_) => self.tables.push(kind(history::EXTENT)),
            WriteRequest::Grant(_) | WriteRequest::Pin { .. } | WriteRequest::Unpin(_) | WriteRequest::Signal(_) => {}
            _ => unknown_variant(),
        }
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn add_step(&mut self, step: &Step) {
        self.is_blind &= matches!(step, Step::Delete(_) | Step::Get(_) | Step::Range(_))
            || matches!(step, Step::Put { expiry, .. } if *expiry != Expiry::Keep);
        match step {
            Step::Put { key, .. }
            | Step::Delete(key)
            | Step::Increment(key, _)
            | Step::TryIncrement(key, _)
            | Step::Expire { key, .. }
            | Step::Rewrite { key, .. } => self.add_key(key),
            Step::Create { key, elements, .. } | Step::DeleteEmpty { key, elements, .. } => {
                self.add_key(key);
                self.add_range(elements);
            }
            Step::Push { list: key, .. }
            | Step::Trim { list: key, .. }
            | Step::Rank { ranking: key, .. }
            | Step::Unrank { ranking: key, .. } => self.add_range(&KeyRange::prefix(key)),
            Step::Clear { range, .. } => {
                self.clears_range |= range.single_key().is_none();
                self.add_range(range);
            }
            Step::Get(_) | Step::Range(_) | Step::If { .. } => {}
            _ => unknown_variant(),
        }
    }

    fn add_key(&mut self, key: &[u8]) {
        self.keys.push(only(&layout::data_key(key)));
    }

    fn add_range(&mut self, range: &KeyRange) {
        self.keys.push(span(&range.data(false)));
    }
}
