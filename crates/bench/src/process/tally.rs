//! The state of the measured machines, which shows a lost, repeated or reordered command, and a wrong reply.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Failure;
use crate::payload;

/// Counts each client's commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tally {
    counts: Vec<u64>,
    /// Depends on the commands' order and indexes.
    digest: u64,
    last_index: u64,
    has_shared_index: bool,
}

/// A client's command, and the reply that it expects next.
pub(super) struct Caller {
    pub(super) command: Bytes,
    expected: u64,
}

/// Returns the reply to a client's command with this number, from 1.
fn reply(client: usize, count: u64) -> u64 {
    (client as u64) << 40 | count
}

impl Tally {
    /// Counts a command from [`Caller`], and returns its reply.
    #[inline]
    pub(super) fn apply(&mut self, index: u64, command: &[u8]) -> u64 {
        let client = command.first_chunk().map_or(0, |number| u32::from_le_bytes(*number)) as usize;
        if self.counts.len() <= client {
            self.counts.resize(client + 1, 0);
        }
        self.counts[client] += 1;
        self.digest = (self.digest.rotate_left(5) ^ client as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ index;
        self.has_shared_index |= index <= self.last_index;
        self.last_index = index;
        reply(client, self.counts[client])
    }

    /// Checks that all replicas have applied each client's `sent` commands once, and in the same order.
    pub(super) fn check(replicas: &[Tally], sent: &[u64]) -> Result<(), Failure> {
        if replicas.iter().any(|replica| replica.counts != sent) {
            return Err("a replica has lost or repeated a command".into());
        }
        if replicas.iter().any(|replica| *replica != replicas[0] || replica.has_shared_index) {
            return Err("the replicas disagree on the order, or two commands share an index".into());
        }
        Ok(())
    }
}

impl Caller {
    pub(super) fn new(client: usize) -> Caller {
        let mut command = payload().to_vec();
        command[..4].copy_from_slice(&(client as u32).to_le_bytes());
        Caller { command: command.into(), expected: reply(client, 1) }
    }

    #[inline]
    pub(super) fn check(&mut self, reply: u64) -> Result<(), Failure> {
        if reply != self.expected {
            return Err(format!("got the reply {reply:#x} instead of {:#x}", self.expected).into());
        }
        self.expected += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(commands: &[(u64, usize)]) -> Tally {
        let mut tally = Tally::default();
        commands.iter().for_each(|(index, client)| _ = tally.apply(*index, &Caller::new(*client).command));
        tally
    }

    #[test]
    fn wrong_states_and_replies_are_found() {
        let right = tally(&[(1, 0), (2, 1)]);
        assert!(Tally::check(&[right.clone(), right.clone()], &[1, 1]).is_ok());
        assert!(Tally::check(&[right.clone(), tally(&[(1, 1), (2, 0)])], &[1, 1]).is_err(), "reordered");
        assert!(Tally::check(&[right], &[2, 1]).is_err(), "lost");
        assert!(Tally::check(&[tally(&[(1, 0), (1, 1)])], &[1, 1]).is_err(), "shared index");
        let mut caller = Caller::new(1);
        assert!(caller.check(reply(0, 1)).is_err() && caller.check(reply(1, 2)).is_err());
        assert!(caller.check(reply(1, 1)).is_ok() && caller.check(reply(1, 2)).is_ok());
    }
}
