//! Runs: several commands in one entry, which the session admits or rejects as a whole.
//!
//! The leader puts a filler before the run for each command but the last, so that each has a log index of its own.

use std::num::NonZeroU16;

use bytes::Bytes;
use coracle_core::{ClusterFormat, Index};
use coracle_storage::Result;
use coracle_tables::session::{IdempotencyKey, ReplyExpiry};
use serde::{Serialize, de::DeserializeOwned};

use super::{Ledger, Step, put_response};
use crate::{
    codec::Encoding,
    history::Cause,
    internal::probes,
    wire::{DIRECT_REPLY_BYTES_MAX, ItemIter, Items, REPLY_BYTES_MAX, Response, run_start},
};

/// Maximum size of a run's replies. Its proposer expects at most 256 KiB.
const REPLIES_BYTES_MAX: usize = 1 << 30;
/// Initial buffer capacity per reply.
const REPLY_BYTES: usize = 16;

const _: () = assert!(matches!(ReplyExpiry::FORMAT, ClusterFormat::V0_2_0), "`Ledger::has_runs` relies on this");

/// A run in progress.
pub struct Run<'a> {
    count: NonZeroU16,
    once: IdempotencyKey,
    version: u32,
    commands: Items<'a>,
    remaining: ItemIter<'a>,
    /// The current command's index.
    index: Index,
    /// The current command.
    pub(crate) payload: &'a [u8],
    /// [`Response::Done`] with the responses so far.
    response: Vec<u8>,
}

impl Run<'_> {
    /// Moves on to the next command, and returns its index. Returns `None` after the last one.
    #[inline]
    pub fn advance(&mut self) -> Option<Index> {
        self.payload = self.remaining.next()?;
        self.index = self.index.next();
        Some(self.index)
    }
}

impl Ledger {
    /// Returns whether the cluster format has runs, callers, wall time, a seed and announced commands. They came with
    /// the expiry of replies, which the sessions record.
    pub(super) fn has_runs(&self) -> bool {
        self.sessions.can_expire()
    }

    pub(super) fn begin_run<'a>(
        &mut self,
        entry: Index,
        count: NonZeroU16,
        once: IdempotencyKey,
        version: u32,
        commands: Items<'a>,
    ) -> Step<'a> {
        let first = run_start(entry, count);
        // A leader that has not reserved the indexes would make commands share them.
        if first <= self.changed || commands.into_iter().count() != usize::from(count.get()) {
            return Step::Reply(self.without_effect(entry, Response::Undecodable.encode()));
        }
        if let Some(reply) = self.admit(entry, once, None) {
            probes::RUN_NOT_ADMITTED.reach();
            if !probes::REPEATED_RUN_IN_FEED.is_on() {
                (first.0..entry.0).for_each(|index| self.note_ineffective(Index(index)));
            }
            return Step::Reply(self.without_effect(entry, reply));
        }
        let mut response = Vec::with_capacity(REPLY_BYTES * usize::from(count.get()));
        Response::Done(&[]).put(&mut response);
        let remaining = commands.into_iter();
        Step::Run(Box::new(Run {
            count,
            once,
            version,
            commands,
            remaining,
            index: first.prev(),
            payload: &[],
            response,
        }))
    }

    /// Like [`Ledger::begin`], for the run's current command. Pass its reply to [`Ledger::finish_in_run`].
    ///
    /// # Errors
    /// See [`Ledger::begin`].
    #[inline(always)]
    pub fn begin_in_run<C: Serialize + DeserializeOwned>(&mut self, run: &mut Run<'_>) -> Result<Option<C>> {
        let is_skipped = self.note_skip(run.index);
        match self.accept(run.index, run.version, is_skipped, Encoding::Lossless, run.payload)? {
            Ok(command) => Ok(Some(command)),
            Err(rejection) => {
                self.reject_in_run(run, &rejection);
                Ok(None)
            }
        }
    }

    /// Records that the run's current command has not been executed.
    pub(crate) fn reject_in_run(&mut self, run: &mut Run<'_>, rejection: &[u8]) {
        Items::put(&mut run.response, |out| out.extend_from_slice(rejection));
        self.note_ineffective(run.index);
    }

    /// Like [`Ledger::refuse`], for the run's current command.
    pub(crate) fn refuse_in_run(&mut self, run: &mut Run<'_>, refusal: &[u8]) {
        self.reject_in_run(run, refusal);
        self.note_requests();
    }

    /// Records an executed command of a run.
    #[inline(always)]
    pub fn finish_in_run(&mut self, run: &mut Run<'_>, reply: &impl Serialize) {
        let bytes_max = if run.response.len() < REPLIES_BYTES_MAX { REPLY_BYTES_MAX } else { DIRECT_REPLY_BYTES_MAX };
        Items::put(&mut run.response, |out| put_response(Encoding::Lossless, reply, bytes_max, out));
        self.note_call();
    }

    /// Returns the reply to a run's entry, which its session keeps for retries even if no command was executed.
    pub fn finish_run(&mut self, run: Run<'_>) -> Bytes {
        let Run { index, count, once, version, commands, response, .. } = run;
        match self.changed < run_start(index, count) {
            true => self.sessions.keep_reply(index, once, &response),
            false => self.keep_reply(index, once, &response),
        }
        self.stage(index, version, Cause::Run(count), commands.0, &response);
        self.stand_in(&response, true).unwrap_or_else(|| response.into())
    }
}
