//! Decides whether a command reaches the application, and records what each call into the application did.

use std::{any::type_name, collections::btree_map, mem};

use bytes::{Bytes, BytesMut};
use coracle_core::{Entry, EntryKind, Index};
use coracle_storage::Result;
use coracle_tables::{
    UserId,
    session::{Admission, IdempotencyKey, Rejection},
};
use serde::{Serialize, de::DeserializeOwned};

use super::{Ledger, Written, check_version, put_response, rows::Row};
use crate::{
    ApplyContext, Caller,
    codec::{Encoding, token::NIL},
    history::Cause,
    internal::probes,
    wire::{Command, DIRECT_REPLY_BYTES_MAX, REPLY_BYTES_MAX, Response, split_caller, split_no_growth, split_user},
};

/// Number of no-op commands to remember for change data capture.
const INEFFECTIVE_MAX: usize = 1 << 16;
/// [`Response::Done`] with `()` or `None`, which needs no buffer.
const NIL_RESPONSE: [u8; 2] = [0, NIL];
/// Maximum capacity to retain for the reply encoding buffer.
const SCRATCH_BYTES_MAX: usize = 64 << 10;
/// Size of the replies that one batch returns directly. A replay's batch has up to 16 MiB of commands, whose replies
/// could be larger than any memory.
const BATCH_REPLY_BYTES_MAX: usize = 32 << 20;
/// Size up to which a reply is returned directly even then, because a fetch would cost more.
const SMALL_REPLY_BYTES_MAX: usize = 256;

/// An application's command in the log.
pub struct Call<'a> {
    /// `None` for a command without a session.
    once: Option<IdempotencyKey>,
    /// The user whose budget the reply counts against.
    user: Option<UserId>,
    /// The caller's name, and whether it is an admin.
    caller: Option<(&'a str, bool)>,
    version: u32,
    pub(crate) encoding: Encoding,
    pub(crate) payload: &'a [u8],
}

impl Ledger {
    /// Returns the application's command in an entry. Pass any other entry to [`Ledger::step`].
    #[inline(always)]
    pub fn call<'a>(&self, entry: &'a Entry) -> Option<Call<'a>> {
        let (caller, data) = split_caller(self.without_growth_mark(&entry.data));
        let (user, data) = split_user(data);
        let Command::Apply { once, version, encoding, payload } = Command::decode_apply(data)? else { return None };
        // Before its cluster format is active, a kind of entry is not a command.
        let is_known = (encoding == Encoding::Legacy || self.encoding == Encoding::Lossless)
            && (user.is_none() || self.status.initial.recorded.is_some())
            && (caller.is_none() || self.has_runs());
        (entry.kind == EntryKind::Command && is_known).then_some(Call {
            once,
            user,
            caller,
            version,
            encoding,
            payload,
        })
    }

    /// Strips the envelope that only tables know.
    #[inline(always)]
    pub(super) fn without_growth_mark<'a>(&self, data: &'a [u8]) -> &'a [u8] {
        match split_no_growth(data) {
            (true, command) if self.link.has_tables() => command,
            _ => data,
        }
    }

    /// Decodes a command that must be executed: run the [migrations](Ledger::migrations), apply it with
    /// [`Ledger::context`], and pass its reply to [`Ledger::finish`]. Any other command's reply goes to `replies`.
    ///
    /// # Errors
    /// Fails if this code cannot apply all of a command that the group has accepted (C20).
    #[inline(always)]
    pub fn begin<C: Serialize + DeserializeOwned>(
        &mut self,
        index: Index,
        call: &Call<'_>,
        replies: &mut Vec<Bytes>,
    ) -> Result<Option<C>> {
        let is_skipped = self.note_skip(index);
        if let Some(once) = call.once
            && let Some(reply) = self.admit(index, once, call.user)
        {
            replies.push(self.without_effect(index, reply));
            return Ok(None);
        }
        match self.accept(index, call.version, is_skipped, call.encoding, call.payload)? {
            Ok(command) => {
                if let Some((name, is_admin)) = call.caller {
                    self.context.caller = Some(Caller::new(name, is_admin));
                }
                Ok(Some(command))
            }
            Err(rejection) => {
                // The session caches the rejection, so that every retry gets the same result.
                if let Some(once) = call.once {
                    self.sessions.keep_reply(index, once, &rejection);
                }
                replies.push(self.without_effect(index, rejection));
                Ok(None)
            }
        }
    }

    /// Decodes a command that its session has admitted, and prepares its context. Otherwise, returns its rejection.
    #[inline(always)]
    pub(super) fn accept<C: Serialize + DeserializeOwned>(
        &mut self,
        index: Index,
        version: u32,
        is_skipped: bool,
        encoding: Encoding,
        payload: &[u8],
    ) -> Result<std::result::Result<C, Bytes>> {
        if (is_skipped || version > self.version())
            && let Some(rejection) = self.check_accepted(index, version, is_skipped)?
        {
            return Ok(Err(rejection.encode()));
        }
        match encoding.decode_command(payload) {
            Ok(command) => {
                self.check_loss(index, Written::Command, command.ignored)?;
                self.enter(index, version);
                Ok(Ok(command.value))
            }
            Err(why) => {
                self.check_undecodable(index, encoding, type_name::<C>(), &why)?;
                Ok(Err(Response::Undecodable.encode()))
            }
        }
    }

    /// Returns the versions to migrate to, in order, before the current entry calls the application.
    #[inline]
    pub fn migrations(&self) -> impl Iterator<Item = u32> + use<> {
        (self.previous_version..self.version()).map(|version| version + 1)
    }

    /// Records an executed command, and returns its encoded reply. Replies in a batch share `buffer`.
    #[inline(always)]
    pub fn finish(&mut self, call: &Call<'_>, reply: &impl Serialize, buffer: &mut BytesMut) -> Bytes {
        let index = self.context.index();
        let bytes_max = if call.once.is_some() { REPLY_BYTES_MAX } else { DIRECT_REPLY_BYTES_MAX };
        let mut response = mem::take(&mut self.scratch);
        response.clear();
        put_response(call.encoding, reply, bytes_max, &mut response);
        self.stage(index, call.version, Cause::Command(call.encoding), call.payload, &response);
        if let Some(once) = call.once {
            self.keep_reply(index, once, &response);
            if let Some(user) = call.user {
                self.sessions.enforce_budget(user);
            }
        }
        self.note_call();
        let stand_in = self.stand_in(&response, call.once.is_some());
        if response.capacity() > SCRATCH_BYTES_MAX {
            return stand_in.unwrap_or_else(|| response.into());
        }
        self.scratch = response;
        stand_in.unwrap_or_else(|| {
            if self.scratch == NIL_RESPONSE {
                return Bytes::from_static(&NIL_RESPONSE);
            }
            buffer.extend_from_slice(&self.scratch);
            buffer.split().freeze()
        })
    }

    /// Records a command whose changes were rolled back, and returns `refusal`. Its session keeps that for retries.
    #[cold]
    pub(crate) fn refuse(&mut self, call: &Call<'_>, refusal: Bytes) -> Bytes {
        let index = self.context.index();
        if let Some(once) = call.once {
            self.sessions.keep_reply(index, once, &refusal);
        }
        self.note_requests();
        self.without_effect(index, refusal)
    }

    /// Caches the reply to an entry that has been executed.
    #[inline]
    pub(super) fn keep_reply(&mut self, index: Index, once: IdempotencyKey, reply: &[u8]) {
        self.sessions.keep_reply(index, once, reply);
        if let Some(observer) = self.link.observer.get() {
            observer(index, once);
        }
    }

    /// Adds a change to the feed.
    #[inline(always)]
    pub(super) fn stage(&mut self, index: Index, version: u32, cause: Cause, command: &[u8], response: &[u8]) {
        self.staged.push((index, self.time, version), cause, command, response, self.options.history_bytes);
    }

    /// Returns the response that the client gets instead of `response`, if any. With `is_kept`, a session holds it.
    #[inline]
    pub(super) fn stand_in(&mut self, response: &[u8], is_kept: bool) -> Option<Bytes> {
        if !self.status.unconfirmed.is_empty() {
            // The response depends on a skip that the log may never confirm. The client retries.
            return Some(Response::Unconfirmed.encode());
        }
        // The limit per batch came with the format that has runs. Earlier entries keep their responses.
        let is_full = self.reply_bytes >= BATCH_REPLY_BYTES_MAX && self.has_runs();
        let bytes_max = if is_full { SMALL_REPLY_BYTES_MAX } else { DIRECT_REPLY_BYTES_MAX };
        if is_kept && response.len() > bytes_max {
            // The client fetches the reply from its own replica.
            return Some(Response::Stored.encode());
        }
        self.reply_bytes += response.len();
        None
    }

    /// Returns the context for the call that the current entry makes.
    #[inline]
    pub fn context(&mut self) -> &mut ApplyContext {
        &mut self.context
    }

    /// Returns the reply to a command that must not be executed.
    #[inline(always)]
    pub(super) fn admit(&mut self, index: Index, once: IdempotencyKey, user: Option<UserId>) -> Option<Bytes> {
        // Another owner's session looks like a missing one.
        if user.is_some() && self.sessions.owner(once.session) != user {
            return Some(Response::SessionExpired.encode());
        }
        Some(match self.sessions.admit(index, once) {
            Admission::Execute => return None,
            Admission::Repeated(reply) if reply.len() > DIRECT_REPLY_BYTES_MAX => Response::Stored.encode(),
            Admission::Repeated(reply) => reply,
            Admission::Rejected(Rejection::Expired(_)) => Response::SessionExpired.encode(),
            Admission::Rejected(Rejection::Full { .. }) => Response::SessionFull.encode(),
            Admission::Rejected(_) => Response::Undecodable.encode(),
        })
    }

    /// Returns the rejection, if any, for an entry that requires `version`.
    pub(super) fn check_accepted(
        &self,
        index: Index,
        version: u32,
        is_skipped: bool,
    ) -> Result<Option<Response<'static>>> {
        if version > self.version() {
            let (supported, node) = self.status.versions.accepted();
            if version > supported {
                probes::VERSION_NOT_ACCEPTED.reach();
                return Ok(Some(Response::Unsupported { node, supported }));
            }
            if !is_skipped {
                check_version(&format!("the command at index {index}"), version, self.link.supported())?;
            }
        }
        Ok(is_skipped.then_some(Response::Skipped))
    }

    #[cold]
    pub(super) fn without_effect(&mut self, index: Index, reply: Bytes) -> Bytes {
        self.note_ineffective(index);
        if self.status.unconfirmed.is_empty() { reply } else { Response::Unconfirmed.encode() }
    }

    /// Prepares the context for an entry that calls the application, and raises the state to the entry's version.
    #[inline(always)]
    pub(super) fn enter(&mut self, index: Index, version: u32) {
        self.previous_version = self.version();
        self.context.reset(index, self.time, version, self.version(), self.deadlines.len());
        self.context.now = self.wall.map_or(0, |wall| wall.now);
        self.context.seed = self.seed;
        if version > self.version() {
            probes::STATE_MIGRATED.reach();
            self.status.versions.state = version;
            // A later release would see the fields that two releases have removed and added as one rename.
            if !self.status.initial.is_new && !self.is_external() && version == self.link.supported() {
                self.note_unreplayable(index);
            }
            self.note(Row::Versions);
            self.record(Cause::Migration);
        }
    }

    pub(super) fn note_ineffective(&mut self, index: Index) {
        self.ineffective.insert(index.0);
        self.note(Row::Ineffective(index.0));
        if self.ineffective.len() > INEFFECTIVE_MAX
            && let Some(oldest) = self.ineffective.pop_first()
        {
            self.ineffective_from = oldest.saturating_add(1);
            self.note(Row::Ineffective(oldest));
            self.note(Row::Clock);
        }
    }

    /// Records a wake-up.
    pub fn finish_wake(&mut self) {
        self.record(Cause::Wake);
    }

    /// Records a call that has no command.
    fn record(&mut self, cause: Cause) {
        self.stage(self.context.index(), self.context.version(), cause, &[], &[]);
        self.note_call();
    }

    /// Records everything about a call but its place in the change feed.
    #[inline(always)]
    pub(super) fn note_call(&mut self) {
        self.changed = self.context.index();
        self.note_used();
        self.note_requests();
    }

    /// Records the wake-up requests of the calls that the current entry has made.
    #[inline(always)]
    pub(crate) fn note_requests(&mut self) {
        if !self.context.cancelled().is_empty() || !self.context.deadlines().is_empty() {
            let index = self.context.index();
            let context = mem::replace(&mut self.context, ApplyContext::new(index, self.time, 1));
            self.record_deadlines(&context);
        }
    }

    /// Records the deadlines that a call has requested and withdrawn.
    fn record_deadlines(&mut self, context: &ApplyContext) {
        let is_counted = self.encoding == Encoding::Lossless;
        for at in context.cancelled().iter().map(|deadline| deadline.as_millis()) {
            match self.deadlines.entry(at) {
                btree_map::Entry::Occupied(count) if *count.get() == 1 => _ = count.remove(),
                count => _ = count.and_modify(|count| *count = count.saturating_sub(1)),
            }
            self.note(Row::Deadline(at));
        }
        for at in context.deadlines().iter().map(|deadline| deadline.as_millis()) {
            let count = self.deadlines.entry(at).and_modify(|count| *count += u64::from(*count > 0));
            count.or_insert(is_counted.into());
            self.note(Row::Deadline(at));
        }
    }
}
