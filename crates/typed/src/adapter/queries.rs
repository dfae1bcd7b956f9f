//! Passes queries through the ledger to the application.

use std::{
    any::type_name,
    panic::{AssertUnwindSafe, catch_unwind},
};

use bytes::Bytes;
use coracle_storage::{Result, internal::panic_message};

use super::{Kept, Typed};
use crate::{
    TypedMachine,
    ledger::Asked,
    poll::answer_poll,
    wire::{Cap, Response},
};

impl<M: TypedMachine> Typed<M> {
    /// Answers one query, or a poll with several.
    pub(super) fn respond_to_any(&mut self, query: &[u8]) -> Result<Bytes> {
        let mut failure = None;
        let polled = answer_poll(query, |query| {
            self.respond(query).unwrap_or_else(|error| {
                failure.get_or_insert(error);
                Bytes::new()
            })
        });
        match (failure, polled) {
            (Some(error), _) => Err(error),
            (None, Some(answers)) => Ok(answers),
            (None, None) => self.respond(query),
        }
    }

    fn respond(&mut self, query: &[u8]) -> Result<Bytes> {
        // The application only gets a shared reference, so a panic leaves its state unchanged.
        catch_unwind(AssertUnwindSafe(|| self.answer(query))).unwrap_or_else(|payload| {
            let index = self.applied.applied;
            let message = panic_message(&*payload);
            let what = format!("{} panicked in a query at index {index}: {message}", type_name::<M>());
            Ok(Response::Panicked(&what).encode())
        })
    }

    fn answer(&mut self, query: &[u8]) -> Result<Bytes> {
        let index = self.applied.applied;
        let (cap, query) = Cap::split(query);
        let response = match (self.ledger.query(query), &self.kept) {
            (Asked::Done(response), _) => Ok(response),
            (Asked::Application(query), Kept::Memory(_)) => Ok(self.ledger.answer(index, &self.machine.query(query))),
            (Asked::Application(query), Kept::Tables(tables)) => {
                let answer = tables.query(&self.machine, query)?;
                Ok(answer.map_or_else(|failure| failure, |answer| self.ledger.answer(index, &answer)))
            }
            (Asked::Dump, _) if self.ledger.link().initial().is_unused() => {
                Err("the initial state is not stored yet".to_owned())
            }
            (Asked::Dump, _) => {
                self.rehearse(true);
                self.dump().map(|dump| dump.to_response())
            }
            (Asked::Snapshot, _) => self
                .whole_snapshot()
                .map_err(|error| error.to_string())
                .map(|snapshot| Response::Done(&[&index.0.to_be_bytes()[..], &snapshot].concat()).encode()),
        };
        Ok(cap.limit(response.unwrap_or_else(|why| Response::Unencodable(&why).encode())))
    }

    fn whole_snapshot(&self) -> Result<Vec<u8>> {
        match &self.kept {
            Kept::Memory(memory) => Ok(memory.encode(&self.machine, &self.ledger)?.0),
            Kept::Tables(tables) => {
                let mut source = tables.stored.snapshot()?;
                let pieces: Result<Vec<Bytes>> = std::iter::from_fn(|| source.read(usize::MAX).transpose()).collect();
                Ok(pieces?.concat())
            }
        }
    }
}
