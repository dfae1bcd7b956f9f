//! Passes log entries through the ledger to the application.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::{Bytes, BytesMut};
use coracle_core::{Entry, EntryBatch, Index};
use coracle_storage::{Result, internal::panic_message};

use super::{Kept, Typed};
use crate::{
    ApplyContext, TypedMachine,
    codec::Encoding,
    ledger::{Ledger, Run, Step},
    wire::{Response, split_no_growth},
};

/// Initial buffer capacity per reply in a batch.
const REPLY_BYTES: usize = 16;

impl<M: TypedMachine> Typed<M> {
    pub(super) fn apply_entries(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        if let Kept::Memory(memory) = &self.kept
            && self.applied.applied == Index::ZERO
        {
            let encode = || catch_unwind(AssertUnwindSafe(|| memory.encode_initial(&self.machine))).ok().flatten();
            self.ledger.link().initial_value.get_or_init(encode);
        }
        for part in Ledger::parts(entries) {
            let mut at = self.applied.applied;
            let applied = catch_unwind(AssertUnwindSafe(|| self.apply_part(&part, replies, &mut at)));
            applied.map_err(|payload| self.ledger.panicked(at, panic_message(&*payload)))??;
            if let Kept::Tables(tables) = &mut self.kept {
                tables.stored.write(self.applied.applied, &mut self.ledger)?;
                self.applied.flushed = self.ledger.compactable(tables.stored.engine()?.applied().flushed);
            }
            // A state that cannot be serialized reports no hash, and its snapshots raise the alarm.
            let copy = || catch_unwind(AssertUnwindSafe(|| self.copy().ok())).ok().flatten();
            let copy = self.ledger.needs_copy(self.applied.applied).then(copy).flatten();
            if let (Some(_), Kept::Memory(memory)) = (&copy, &self.kept) {
                self.ledger.publish_details(|| memory.storage.order_hashes(&self.machine));
            }
            self.ledger.publish(copy);
        }
        self.rehearse(false);
        Ok(())
    }

    /// Applies entries. `at` holds the index of the entry or command in progress.
    fn apply_part(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>, at: &mut Index) -> Result<()> {
        let mut buffer = BytesMut::with_capacity(REPLY_BYTES * replies.spare_capacity_mut().len());
        let mut latest = None;
        for batch in entries {
            for (index, entry) in batch.iter().filter(|(_, entry)| !entry.is_filler()) {
                *at = index;
                if let Kept::Tables(tables) = &mut self.kept {
                    tables.forbids_growth = split_no_growth(&entry.data).0;
                }
                if let Some(call) = self.ledger.call(entry) {
                    if let Some(command) = self.ledger.begin(index, &call, replies)? {
                        replies.push(match self.execute(command)? {
                            Ok(reply) => self.ledger.finish(&call, &reply, &mut buffer),
                            Err(refusal) => self.ledger.refuse(&call, refusal),
                        });
                        if call.encoding == Encoding::Lossless {
                            latest = Some(call.payload);
                        }
                    }
                } else {
                    self.step(index, entry, replies, at)?;
                }
                if let Kept::Tables(tables) = &mut self.kept {
                    tables.stored.end_entry(index, &mut self.ledger)?;
                }
            }
            self.applied.applied = batch.last();
        }
        self.keep_sample(latest);
        Ok(())
    }

    fn apply_run(&mut self, mut run: Run<'_>, at: &mut Index) -> Result<Bytes> {
        let mut latest = None;
        while let Some(index) = run.advance() {
            *at = index;
            if matches!(&self.kept, Kept::Tables(tables) if !tables.has_room()) {
                self.ledger.reject_in_run(&mut run, &Response::Deferred.encode());
                continue;
            }
            let Some(command) = self.ledger.begin_in_run(&mut run)? else { continue };
            match self.execute(command)? {
                Ok(reply) => self.ledger.finish_in_run(&mut run, &reply),
                Err(refusal) => self.ledger.refuse_in_run(&mut run, &refusal),
            }
            latest = Some(run.payload);
        }
        self.keep_sample(latest);
        Ok(self.ledger.finish_run(run))
    }

    fn keep_sample(&mut self, command: Option<&[u8]>) {
        if let (Some(command), Kept::Memory(memory)) = (command, &mut self.kept) {
            memory.sample.set(command);
        }
    }

    /// Executes a command after the migrations that it requires. Returns its reply, or the response that refuses it.
    #[inline(always)]
    fn execute(&mut self, command: M::Command) -> Result<std::result::Result<M::Reply, Bytes>> {
        if self.ledger.migrations().next().is_some() {
            self.migrate()?;
        }
        match &mut self.kept {
            Kept::Memory(memory) => {
                memory.unrehearsed += 1;
                Ok(Ok(self.machine.apply(command, self.ledger.context())))
            }
            Kept::Tables(tables) => tables.execute(&mut self.machine, &mut self.ledger, command),
        }
    }

    #[cold]
    fn migrate(&mut self) -> Result<()> {
        // The command that has caused the migration is not its sender.
        let caller = self.ledger.context().caller.take();
        for version in self.ledger.migrations() {
            self.execute_own(&mut |machine, context| {
                machine.migrate(version);
                machine.migrated(version, context);
            })?;
        }
        self.ledger.context().caller = caller;
        Ok(())
    }

    /// Runs a wake-up or a migration.
    fn execute_own(&mut self, call: &mut dyn FnMut(&mut M, &mut ApplyContext)) -> Result<()> {
        match &mut self.kept {
            Kept::Memory(memory) => {
                memory.unrehearsed += 1;
                call(&mut self.machine, self.ledger.context());
                Ok(())
            }
            Kept::Tables(tables) => tables.execute_own(&mut self.machine, &mut self.ledger, call),
        }
    }

    /// Applies an entry that is not a single command for the application.
    #[inline(never)]
    fn step(&mut self, index: Index, entry: &Entry, replies: &mut Vec<Bytes>, at: &mut Index) -> Result<()> {
        let reply = match (self.ledger.step(index, entry)?, &mut self.kept) {
            (Step::Nothing, _) => return Ok(()),
            (Step::Wake, _) => return self.execute_own(&mut M::wake).map(|()| self.ledger.finish_wake()),
            (Step::Reply(reply), _) | (Step::CompareInitial(_, reply), Kept::Tables(_)) => reply,
            (Step::Run(run), _) => self.apply_run(*run, at)?,
            (Step::Migrate(reply), _) => {
                self.migrate()?;
                self.ledger.note_requests();
                reply
            }
            (Step::LoadInitial(state, reply), Kept::Memory(memory)) => {
                memory.load_initial(&mut self.machine, &mut self.ledger, index, state).map(|()| reply)?
            }
            (Step::LoadInitial(rows, reply), Kept::Tables(tables)) => {
                tables.stored.load_initial(rows).map(|()| reply)?
            }
            (Step::CompareInitial(state, reply), Kept::Memory(memory)) => {
                memory.compare_initial(&self.ledger, index, state).map(|()| reply)?
            }
            (Step::Contradicted(_, reply), Kept::Memory(memory))
                if !memory.storage.has_one_hash(&self.machine, self.ledger.is_exact()) =>
            {
                self.ledger.note_unreplayable(index);
                reply
            }
            (Step::Contradicted(error, _), _) => return Err(error),
        };
        replies.push(reply);
        Ok(())
    }

    /// Round-trips a state in memory through a snapshot, if a test has enabled that. Rows are always checked.
    pub(super) fn rehearse(&mut self, is_forced: bool) {
        if let Kept::Memory(memory) = &mut self.kept {
            memory.rehearse(&mut self.machine, &self.ledger, self.applied.applied, is_forced);
        }
    }
}
