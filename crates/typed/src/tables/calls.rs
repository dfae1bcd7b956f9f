//! Runs each call into the application as a transaction (C45).

use std::{
    any::type_name,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    thread,
};

use bytes::Bytes;
use coracle_storage::{Result, StorageError};

use super::{
    Fields, WORK_BYTES_MAX,
    space::Fault,
    stored::{ListFields, StoredTables},
};
use crate::{ApplyContext, TypedMachine, ledger::Ledger, wire::Response};

/// Size of an entry's writes from which its remaining commands are deferred, because a batch holds whole entries. Reads
/// do not count: a new release may read more for the same effect.
const ENTRY_BYTES_MAX: usize = 32 << 20;

/// A state machine's tables.
pub(crate) struct InTables<M> {
    pub(crate) stored: StoredTables,
    pub(crate) list: ListFields<M>,
    /// Whether the current entry's commands must not make the tables larger.
    pub(crate) forbids_growth: bool,
}

impl<M: TypedMachine> InTables<M> {
    /// Executes a command. Returns its reply, or the response with which a limit has refused it.
    pub(crate) fn execute(
        &mut self,
        machine: &mut M,
        ledger: &mut Ledger,
        command: M::Command,
    ) -> Result<std::result::Result<M::Reply, Bytes>> {
        // A migration's requests outlast the command.
        let requests = ledger.context().requests();
        let outcome = self.call(machine, ledger.context(), true, |machine, context| machine.apply(command, context))?;
        let mut space = self.stored.space.lock();
        let size = space.catalog.bytes();
        let has_grown = size > space.call.catalog.bytes();
        let outcome = match (outcome, ledger.quota()) {
            (Err(why), _) => Err(Response::Limit(&why).encode()),
            (Ok(reply), _) if M::is_failure(&reply) => Ok(reply),
            (Ok(_), Some(quota)) if has_grown && size > quota => Err(Response::QuotaExceeded { quota, size }.encode()),
            (Ok(_), _) if has_grown && self.forbids_growth => Err(Response::LowSpace.encode()),
            (Ok(reply), _) => {
                self.stored.entry_bytes += space.call.written;
                return Ok(Ok(reply));
            }
        };
        space.roll_back();
        ledger.context().restore_requests(requests);
        Ok(outcome)
    }

    /// Runs a wake-up or a migration, which has no caller to refuse.
    pub(crate) fn execute_own(
        &mut self,
        machine: &mut M,
        ledger: &mut Ledger,
        call: impl FnOnce(&mut M, &mut ApplyContext),
    ) -> Result<()> {
        let index = ledger.context().index();
        self.call(machine, ledger.context(), false, call)?.map_err(|why| ledger.panicked(index, &why))?;
        let (work, written) = {
            let call = &self.stored.space.lock().call;
            (call.work, call.written)
        };
        self.stored.entry_bytes += written;
        if work > WORK_BYTES_MAX {
            let name = type_name::<M>();
            self.stored.report_excess(&format!(
                "a timer or migration of {name} has done {work} bytes of work at index {index}, maximum {WORK_BYTES_MAX}; it delays all commands, so continue it with a timer"
            ));
        }
        Ok(())
    }

    /// Returns whether the current entry may execute another command.
    pub(crate) fn has_room(&self) -> bool {
        self.stored.entry_bytes < ENTRY_BYTES_MAX
    }

    /// Answers a query. Returns the answer, or the response with which it has failed.
    pub(crate) fn query(&self, machine: &M, query: M::Query) -> Result<std::result::Result<M::Answer, Bytes>> {
        match self.transact(true, || machine.query(query)) {
            (Some(Fault::Storage(error)), _) => Err(error),
            (Some(Fault::Schema(why)), _) => Ok(Err(Response::Panicked(&format!("cannot answer: {why}")).encode())),
            (Some(Fault::Limit(why)), _) => Ok(Err(Response::Limit(&why).encode())),
            (None, answer) => Ok(Ok(answer.unwrap_or_else(|payload| resume_unwind(payload)))),
        }
    }

    /// Returns a call's result, or the limit that it has exceeded.
    fn call<T>(
        &mut self,
        machine: &mut M,
        context: &mut ApplyContext,
        is_limited: bool,
        call: impl FnOnce(&mut M, &mut ApplyContext) -> T,
    ) -> Result<std::result::Result<T, String>> {
        let outcome = match self.transact(is_limited, || call(machine, context)) {
            (Some(Fault::Storage(error)), _) => return Err(error),
            (Some(Fault::Schema(why)), _) => {
                return Err(self.stored.misread(&format!("at index {}, {why}", context.index())));
            }
            (Some(Fault::Limit(why)), _) => Err(why),
            (None, result) => Ok(result.unwrap_or_else(|payload| resume_unwind(payload))),
        };
        self.stored.unflushed_work += self.stored.space.lock().call.work;
        self.check_fields(machine)?;
        Ok(outcome)
    }

    /// A fault takes precedence over the result, because the application may have caught its unwinding.
    fn transact<T>(&self, is_limited: bool, call: impl FnOnce() -> T) -> (Option<Fault>, thread::Result<T>) {
        self.stored.space.lock().begin(is_limited);
        let result = catch_unwind(AssertUnwindSafe(call));
        (self.stored.space.lock().end(), result)
    }

    /// Checks that the application has not assigned to a field. Its new table would live in memory, until a restart.
    fn check_fields(&self, machine: &mut M) -> Result<()> {
        let mut position = 0;
        let mut replaced = None;
        (self.list)(
            machine,
            &mut Fields(&mut |part| {
                if !Arc::ptr_eq(&part.slot.space, &self.stored.space) || part.slot.position != position {
                    replaced.get_or_insert(part.field);
                }
                position += 1;
            }),
        );
        let Some(field) = replaced else { return Ok(()) };
        Err(StorageError::Application(format!(
            "{} has assigned to its field {field:?}, which would not be stored; nothing is lost: restart with a release that calls `clear` or `insert` instead",
            type_name::<M>()
        )))
    }
}
