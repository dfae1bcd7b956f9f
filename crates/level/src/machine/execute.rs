//! Execution of a log entry's command, at most once per session.

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::Result;

use super::{
    LevelMachine,
    command::{self, CommandRef, CommandReply, OpRef, encode_reply, read_command, read_put},
    commit::Cause,
    first_layout, format,
    owners::Actor,
    sessions::Admission,
    transaction::{Transaction, separate},
};
use crate::api::{Committed, Error, IdempotencyKey, Limits, Revision, SessionId};

impl LevelMachine {
    /// Executes the command in the entry at `index`. Returns the encoded reply.
    pub(super) fn execute(&mut self, index: Index, data: &[u8]) -> Result<Bytes> {
        if let Some(reply) = self.execute_comparison(index.0, data)? {
            return Ok(reply);
        }
        if self.format >= format::QUOTA && command::is_quota(data) {
            return Ok(self.execute_quota(data));
        }
        let (previous, data) = if self.format >= format::ORDER { command::split_previous(data) } else { (None, data) };
        let (user, command) = command::split_user(data);
        if user.is_none() && command::is_user_command(command) {
            return Ok(self.execute_user_command(index.0, command));
        }
        let order = previous.map_or(Ok(()), |(session, previous)| self.sessions.check_previous(session, previous));
        let update = command::is_update(command).then(|| command::decode_update(command));
        match (order.and_then(|()| self.admit(index.0, user, command, update.as_ref())), update) {
            (Ok(()), None) => self.execute_command(index.0, command),
            (Ok(()), Some(update)) => self.execute_update(index.0, update),
            (Err(error), _) => Ok(command::encode_failure(command, error)),
        }
    }

    /// Executes a plain transaction, or a command on sessions.
    fn execute_command(&mut self, index: u64, data: &[u8]) -> Result<Bytes> {
        if let Some((key, value, once)) = read_put(data) {
            return self.execute_ops(index, &[OpRef::Put { key, value }], once);
        }
        let reply = match read_command(data) {
            Ok(CommandRef::Txn { ops, once }) => return self.execute_ops(index, &ops, once),
            Ok(CommandRef::OpenSession { limits }) => {
                self.sessions.open(index, limits, self.actor.owner(), &mut self.batch);
                Ok(CommandReply::SessionOpened(SessionId(index)))
            }
            Ok(CommandRef::CloseSession { session }) => {
                self.close_session(session.0).map(|()| CommandReply::SessionClosed)
            }
            Err(error) => Err(error),
        };
        Ok(encode_reply(&reply))
    }

    fn execute_ops(&mut self, index: u64, ops: &[OpRef<'_>], once: Option<IdempotencyKey>) -> Result<Bytes> {
        let execute =
            |machine: &mut LevelMachine| Ok(encode_reply(&machine.transact(index, ops)?.map(CommandReply::Committed)));
        match once {
            Some(once) => self.execute_once(index, once, reply_bytes(ops), execute, |error| encode_reply(&Err(error))),
            None => execute(self),
        }
    }

    /// Executes a command once. The session keeps its reply, also if that is an error, for repeated attempts.
    pub(super) fn execute_once(
        &mut self,
        index: u64,
        once: IdempotencyKey,
        reply_bytes: usize,
        execute: impl FnOnce(&mut LevelMachine) -> Result<Bytes>,
        encode_error: impl FnOnce(Error) -> Bytes,
    ) -> Result<Bytes> {
        self.execute_in_session(index, once, reply_bytes, |machine| Ok((execute(machine)?, true)), encode_error)
    }

    /// Executes a command unless its session has a reply. `execute` also returns whether the session keeps its reply.
    pub(super) fn execute_in_session(
        &mut self,
        index: u64,
        once: IdempotencyKey,
        reply_bytes: usize,
        execute: impl FnOnce(&mut LevelMachine) -> Result<(Bytes, bool)>,
        encode_error: impl FnOnce(Error) -> Bytes,
    ) -> Result<Bytes> {
        // Another user's session would reveal that user's replies, and could suppress its writes.
        if !self.actor.may_use(|| self.sessions.owner(once.session.0)) {
            return Ok(encode_error(Error::SessionExpired(once.session)));
        }
        match self.sessions.admit(index, once, reply_bytes, &mut self.batch) {
            Admission::Repeated(reply) => Ok(reply),
            Admission::Rejected(error) => Ok(encode_error(error)),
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

    /// Executes a transaction. The outer error is the store's, the inner one the transaction's.
    fn transact(&mut self, index: u64, ops: &[OpRef<'_>]) -> Result<crate::api::Result<Committed>> {
        if let Err(error) = Limits::CEILING.check_lengths(ops.iter().map(OpRef::field)) {
            return Ok(Err(error));
        }
        if self.format >= format::PROCEDURES
            && let Err(error) = first_layout::check_ops(ops)
        {
            return Ok(Err(error));
        }
        if let [OpRef::Put { key, value }] = ops
            && self.put_directly(index, key, value)?
        {
            return Ok(Ok(Committed { revision: Revision(index), integers: Vec::new() }));
        }
        let mut transaction = Transaction::new(&*self.kv, &self.batch, Revision(index), self.expiry.expired_at());
        let integers = match separate(transaction.run(ops))? {
            Ok(integers) => integers,
            Err(error) => return Ok(Err(error)),
        };
        let cause = if let [OpRef::Put { .. }] = ops { Cause::Put } else { Cause::Steps };
        let changes = transaction.into_changes();
        if let Err(error) = self.size.check(&changes) {
            return Ok(Err(error));
        }
        self.commit(index, changes, cause)?;
        Ok(Ok(Committed { revision: Revision(index), integers }))
    }
}

/// Returns the maximum length of the reply to a transaction: its integers, and room for the other fields or an error.
fn reply_bytes(ops: &[OpRef<'_>]) -> usize {
    let integers = ops.iter().filter(|op| matches!(op, OpRef::Increment { .. })).count();
    512 + 8 * integers
}
