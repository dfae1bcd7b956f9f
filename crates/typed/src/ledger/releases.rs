//! Guards against releases that start from another initial state, or have other commands (C20).

use bytes::Bytes;
use coracle_core::{Index, NodeId};
use coracle_storage::{Result, StorageError};

use super::{Ledger, Step, rows::Row};
use crate::{
    initial::{Origin, Recorded},
    internal::probes,
    signatures::Release,
    wire::Response,
};

impl Ledger {
    /// Records a member's version, and its commands if it lists them.
    pub(super) fn announce(&mut self, node: NodeId, version: u32, signatures: Option<&[u8]>) -> Bytes {
        if let Some(recorded) = self.status.versions.members.get_mut(&node) {
            *recorded = version;
            let previous = self.status.described.remove(&node);
            self.status.described.extend(signatures.map(|signatures| (node, Bytes::copy_from_slice(signatures))));
            if previous.as_deref() != signatures {
                self.note(Row::Described(node));
            }
        }
        self.note(Row::Versions);
        Response::Done(&[]).encode()
    }

    /// Records a member's version and commands, unless they contradict another member's. Fails if they do, and this
    /// process has proposed them.
    pub(super) fn describe(&mut self, index: Index, node: NodeId, version: u32, signatures: &[u8]) -> Result<Bytes> {
        let Some(release) = Release::decode(version, signatures) else { return Ok(Response::Undecodable.encode()) };
        let conflict =
            self.status.described.iter().filter(|(member, _)| **member != node).find_map(|(member, theirs)| {
                release.conflict(*member, &Release::decode(*self.status.versions.members.get(member)?, theirs)?)
            });
        let Some(conflict) = conflict.filter(|_| !probes::CONFLICTING_COMMANDS_ACCEPTED.is_on()) else {
            return Ok(self.announce(node, version, Some(signatures)));
        };
        if self.link.announcer.get().is_some_and(|(own, after)| *own == node && *after < index)
            && self.link.signatures == signatures
        {
            let name = self.link.type_name();
            return Err(StorageError::Application(format!(
                "this release of {name} contradicts the one that another member has last announced: {conflict}; nothing is lost"
            )));
        }
        Ok(Response::Undecodable.encode())
    }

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

    /// Records that a converted state needs no initial rows.
    pub(crate) fn note_initial_stored(&mut self) {
        self.status.initial.recorded = self.status.initial.recorded.and(Some(Recorded::Stored));
    }

    /// Lets loaded tables wait for their initial rows, unless the log has stored those. They come only from the log.
    pub(crate) fn expect_initial(&mut self) {
        if self.status.initial.recorded != Some(Recorded::Stored) {
            self.status.initial.origin = Origin::Unused;
            self.status.initial.switched = self.changed;
        }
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
