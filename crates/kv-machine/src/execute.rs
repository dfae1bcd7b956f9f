//! Executes a log entry's command, at most once per session.

use bytes::Bytes;
use coracle_core::ClusterFormat::{V0_1_2, V0_1_3};
use coracle_kv::{
    Committed, Error, IdempotencyKey, Limits, Revision, SessionId, Step, StepResult, WriteRequest, WriteResponse,
    procedure::Notice,
};
use coracle_storage::Result;
use coracle_tables::session::ReplyExpiry;

use super::{
    LevelMachine,
    collections::first_layout,
    command::{self, CommandReply, Request, encode_failure, encode_reply},
    commit::Cause,
    format,
    owners::Actor,
    sessions::{self, Admission},
    transaction::{Fallible, separate},
};
use crate::internal::probes;

/// Room that a session reserves for the reply to a plain write, besides its integers. An error fits.
const REPLY_BYTES: usize = 512;

impl LevelMachine {
    /// Executes the command in the entry at `index`. Returns the encoded reply.
    pub(super) fn execute(&mut self, index: u64, entry: &Bytes) -> Result<Bytes> {
        self.meter.start(self.format >= V0_1_3);
        self.end_outage();
        if let Some(expiry) = ReplyExpiry::decode(entry).filter(|_| self.format >= ReplyExpiry::FORMAT) {
            return Ok(self.sessions.expire_replies(expiry, &mut self.batch));
        }
        if let Some(reply) = self.execute_comparison(index, entry)? {
            return Ok(reply);
        }
        if self.format >= V0_1_2 && command::is_quota(entry) {
            return Ok(self.execute_quota(entry));
        }
        let (previous, data) = if self.format >= V0_1_2 { command::split_previous(entry) } else { (None, &entry[..]) };
        let (user, command) = command::split_user(data);
        if user.is_none() && command::is_user_command(command) {
            return Ok(self.execute_user_command(index, command));
        }
        let request = command::decode_request(entry, command);
        let admitted = previous
            .map_or(Ok(()), |(session, previous)| {
                self.sessions.check_previous(session, previous).map_err(sessions::error)
            })
            .and_then(|()| match self.admit(index, user, &request) {
                Err(error) if probes::WRITE_NOT_ADMITTED.finds(true) => Err(error),
                _ => Ok(()),
            })
            .and_then(|()| format::check(self.format, command, request));
        let fail = |error| encode_failure(command, error);
        if let Ok(request) = &admitted
            && let Err(error) = separate(self.check_claims(request))?
        {
            return Ok(fail(error));
        }
        match admitted {
            Ok(Request::Update(update, once)) => self.execute_update(index, &update, once, fail),
            Ok(Request::Plain(steps, once)) => {
                let increments = steps.iter().filter(|step| matches!(step, Step::Increment(..))).count();
                self.execute_once(index, once, REPLY_BYTES + 8 * increments, fail, |machine| {
                    plain_reply(machine.write_plain(index, &steps, Cause::Steps))
                })
            }
            Ok(Request::Put(key, value, once)) => self.execute_once(index, once, REPLY_BYTES, fail, |machine| {
                plain_reply(match machine.put_directly(index, key, value)? {
                    true => Ok(Committed { revision: Revision(index), integers: Vec::new() }),
                    false => machine.write_plain(index, &[command::put_step(entry, key, value)], Cause::Put),
                })
            }),
            Ok(Request::OpenSession(limits)) => {
                self.sessions.open(index, limits, self.actor.owner(), &mut self.batch);
                Ok(encode_reply(&Ok(CommandReply::SessionOpened(SessionId(index)))))
            }
            Ok(Request::CloseSession(session)) => {
                Ok(encode_reply(&self.close_session(session.0).map(|()| CommandReply::SessionClosed)))
            }
            Err(error) => Ok(fail(error)),
        }
    }

    fn execute_update(
        &mut self,
        index: u64,
        update: &WriteRequest,
        once: Option<IdempotencyKey>,
        fail: impl FnOnce(Error) -> Bytes,
    ) -> Result<Bytes> {
        if self.reads_ranges(update) {
            self.write_pending()?;
        }
        // The reply size is not known in advance, so the last reply that a session accepts may exceed its limit.
        let reply = self.execute_once(index, once, 0, fail, |machine| {
            let updated = separate(machine.update(index, update))?;
            // After a conflict, a procedure runs again under the same key.
            Ok((command::encode_updated(&updated), !matches!(updated, Ok(WriteResponse::Conflict(_)))))
        })?;
        if let (WriteRequest::Effects(effects), Some(once)) = (update, once)
            && effects.is_announced
            && self.procedures.has_subscribers()
            && let Ok(WriteResponse::Completed(revision, reply)) = command::decode_updated(&reply)
        {
            self.procedures.notify(|| Notice::Completed { once, revision, reply });
        }
        Ok(reply)
    }

    /// Executes a command, unless its session has a cached reply. `execute` also returns whether to cache the reply for
    /// retries.
    fn execute_once(
        &mut self,
        index: u64,
        once: Option<IdempotencyKey>,
        reply_bytes: usize,
        fail: impl FnOnce(Error) -> Bytes,
        execute: impl FnOnce(&mut LevelMachine) -> Result<(Bytes, bool)>,
    ) -> Result<Bytes> {
        let Some(once) = once else { return Ok(execute(self)?.0) };
        // Another user's session would reveal that user's replies, and could suppress its writes.
        if !self.actor.may_use(|| self.sessions.owner(once.session.0)) {
            return Ok(fail(Error::SessionExpired(once.session)));
        }
        match self.sessions.admit(index, once, reply_bytes, &mut self.batch) {
            Admission::Repeated(reply) => Ok(reply),
            Admission::Rejected(error) => Ok(fail(sessions::error(error))),
            Admission::Execute => {
                let (reply, is_final) = execute(self)?;
                if is_final {
                    self.sessions.keep_reply(index, once, &reply, &mut self.batch);
                }
                if let Actor::Writer(user) | Actor::Limited(user) = self.actor {
                    self.sessions.enforce_budget(user, &mut self.batch);
                }
                Ok(reply)
            }
        }
    }

    /// Executes a plain write. Unlike a transaction's, its revision is the entry's even if nothing changes.
    fn write_plain(&mut self, index: u64, steps: &[Step], cause: Cause) -> Fallible<Committed> {
        Limits::CEILING.check_lengths(steps.iter().map(|step| {
            let value_bytes = if let Step::Put { value, .. } = step { value.len() } else { 0 };
            (step.written_key().map_or(&[][..], |key| key), value_bytes)
        }))?;
        if self.format >= V0_1_2 {
            first_layout::check(steps.iter(), self.format)?;
        }
        let (results, _) = self.transact(index, cause, |machine, it| machine.run_steps(index, it, steps))?;
        let integer = |result: &StepResult| if let StepResult::Integer(sum) = result { Some(*sum) } else { None };
        Ok(Committed { revision: Revision(index), integers: results.iter().filter_map(integer).collect() })
    }
}

/// Encodes the reply to a plain write, which its session always keeps.
fn plain_reply(result: Fallible<Committed>) -> Result<(Bytes, bool)> {
    Ok((encode_reply(&separate(result)?.map(CommandReply::Committed)), true))
}
