//! Keys for writes without a session. A write with an unknown outcome is not retried, and its history stays open.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_core::Rng;
use coracle_level::machine::wire::{Command, Op, Txn};

use crate::linearizability::StoreOp;

/// Number of operations after which clients use another cell.
const CALLS_MAX: usize = 200;
/// Number of unknown outcomes after which clients use another cell. Each of them doubles the number of possible
/// histories.
const OPEN_MAX: usize = 6;

/// Keys that clients write and read, one after the other.
#[derive(Debug, Default)]
pub(super) struct Cells {
    number: u64,
    calls: usize,
    open: usize,
    /// Number of written values.
    values: i64,
    /// Clients with an operation on a cell. Each has at most one, because concurrent operations make the search longer.
    busy: BTreeSet<usize>,
}

impl Cells {
    /// Returns the current cell.
    pub(super) fn key(&self) -> Bytes {
        format!("cell {}", self.number).into()
    }

    /// Returns the next operation of `client` on the current cell, or `None` if it already has one in progress.
    pub(super) fn begin(&mut self, client: usize, rng: &mut Rng) -> Option<(Bytes, StoreOp)> {
        if !self.busy.insert(client) {
            return None;
        }
        if self.calls == CALLS_MAX {
            self.next_cell();
        }
        self.calls += 1;
        let op = match rng.below(4) {
            0 => StoreOp::Put(self.value().to_string().into()),
            1 => StoreOp::Increment(1),
            _ => StoreOp::Get,
        };
        Some((self.key(), op))
    }

    /// Ends an operation that was answered.
    pub(super) fn end(&mut self, client: usize) {
        self.busy.remove(&client);
    }

    /// Ends an operation on `key` with an unknown outcome.
    pub(super) fn end_unknown(&mut self, client: usize, key: &Bytes) {
        self.busy.remove(&client);
        if *key != self.key() {
            return;
        }
        self.open += 1;
        if self.open == OPEN_MAX {
            self.next_cell();
        }
    }

    fn next_cell(&mut self) {
        *self = Cells { number: self.number + 1, calls: 0, open: 0, ..std::mem::take(self) };
    }

    /// Returns a unique number, which increments of other numbers do not reach.
    fn value(&mut self) -> i64 {
        self.values += 1;
        self.values * 1_000_000
    }
}

/// Returns the command of a write without a session, or `None` for a read.
pub(super) fn command(key: &Bytes, op: &StoreOp) -> Option<Command> {
    let key = key.clone();
    let op = match op {
        StoreOp::Get => return None,
        StoreOp::Put(value) => Op::Put { key, value: value.clone() },
        StoreOp::Increment(by) => Op::Increment { key, by: *by },
    };
    Some(Command::Txn { txn: Txn { ops: vec![op] }, once: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_changes_after_many_operations_or_a_few_unknown_outcomes() {
        let mut cells = Cells::default();
        let mut rng = Rng::new(1);
        let first = cells.key();
        for _ in 0..CALLS_MAX {
            assert_eq!(cells.begin(0, &mut rng).map(|(key, _)| key), Some(first.clone()));
            assert!(cells.begin(0, &mut rng).is_none(), "the client has two operations at one time");
            cells.end(0);
        }
        for client in 0..OPEN_MAX {
            let (key, _) = cells.begin(client, &mut rng).unwrap();
            assert_ne!(key, first);
            cells.end_unknown(client, &key);
        }
        assert_eq!(cells.key(), "cell 2");
    }
}
