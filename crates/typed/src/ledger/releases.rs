//! Guards against releases that start from another initial state (C20).

use coracle_core::Index;
use coracle_storage::StorageError;

use super::{Ledger, Step, rows::Row};
use crate::{
    initial::{Origin, Recorded},
    wire::Response,
};

impl Ledger {
    /// Applies an entry that stores the initial state. The first one wins, unless a command has overtaken it.
    pub(super) fn initialize<'a>(&mut self, after: Index, state: &'a [u8]) -> Step<'a> {
        let reply = Response::Done(&[]).encode();
        if self.status.initial.recorded == Some(Recorded::Stored) || self.changed != after {
            return Step::Reply(reply);
        }
        self.status.initial.recorded = Some(Recorded::Stored);
        self.status.initial.origin = Origin::Loaded;
        self.note(Row::Initial);
        // The proposer has announced its version by now. An upgrade from version 1 must allow a rollback.
        if self.status.versions.members.values().all(|version| *version == 1) {
            self.note_established();
        }
        Step::LoadInitial(state, reply)
    }

    /// Applies an entry that declares the initial state. Only the first one counts.
    pub(super) fn declare<'a>(&mut self, index: Index, state: &'a [u8]) -> Step<'a> {
        let reply = Response::Done(&[]).encode();
        if self.status.initial.recorded != Some(Recorded::Nothing) {
            return Step::Reply(reply);
        }
        self.status.initial.recorded = Some(Recorded::Declared);
        self.note(Row::Initial);
        let is_relevant = self.status.initial.origin != Origin::Loaded && index > self.options.accepted;
        if is_relevant { Step::CompareInitial(state, reply) } else { Step::Reply(reply) }
    }

    /// Returns the error for an application whose initial state is not the one declared at `index`.
    pub(crate) fn changed_initial(&self, index: Index, difference: &str) -> StorageError {
        let name = self.link.type_name();
        StorageError::Application(format!(
            "the initial state of {name} has changed ({difference}), so replaying the log may rewrite its history; nothing is lost: start each node once with the value that it ran with last, which is then stored; if that is this value, restart with accept_undecodable_up_to(Index({index}))"
        ))
    }

    /// Records that an entry has called the application.
    #[inline(always)]
    pub(super) fn note_used(&mut self) {
        if self.status.initial.is_unused() {
            self.status.initial.origin = Origin::Used;
        }
        if self.status.initial.is_new {
            self.note_established();
        }
    }

    /// Records that from now on, a migration waits for the first command that needs it.
    #[cold]
    fn note_established(&mut self) {
        self.status.initial.is_new = false;
        self.note(Row::New);
    }
}
