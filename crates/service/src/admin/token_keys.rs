//! The public keys that verify the members' etcd tokens. They travel with the [notes](super::notes).

use std::cmp::Reverse;

use coracle::core::NodeId;
use futures_util::future::join_all;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{LocalNode, notes::Notes};

/// Number of keys kept for each member. A member creates one at each start, and its tokens outlive the process.
const KEYS_PER_MEMBER: usize = 4;
const KEY_BYTES: usize = 32;

/// The Ed25519 public key that a member uses until it restarts.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct TokenKey {
    #[prost(fixed64, tag = "1")]
    member: u64,
    /// Orders a member's keys without a clock.
    #[prost(uint64, tag = "2")]
    generation: u64,
    #[prost(bytes = "vec", tag = "3")]
    public: Vec<u8>,
}

impl Notes {
    /// Adds valid keys, and keeps each member's newest keys.
    pub(super) fn merge_keys(&mut self, other: Vec<TokenKey>, is_member: impl Fn(u64) -> bool) {
        let mut all = std::mem::take(&mut self.token_keys);
        all.extend(other);
        all.retain(|key| key.public.len() == KEY_BYTES && is_member(key.member));
        all.sort_by_key(|key| (key.member, Reverse(key.generation), key.public.clone()));
        for key in all {
            let newer = || self.token_keys.iter().filter(|kept| kept.member == key.member);
            if newer().count() < KEYS_PER_MEMBER && newer().all(|kept| kept.public != key.public) {
                self.token_keys.push(key);
            }
        }
    }

    /// Makes `public` a member's newest key, so that no node drops it in favor of one from an earlier run.
    pub(super) fn set_newest_key(&mut self, member: u64, public: &[u8]) {
        let newest = self.token_keys.iter().find(|key| key.member == member);
        if newest.is_none_or(|key| key.public != public) {
            let generation = newest.map_or(0, |key| key.generation.saturating_add(1));
            self.merge_keys(vec![TokenKey { member, generation, public: public.to_vec() }], |_| true);
        }
    }
}

impl LocalNode {
    /// Returns the public key that starts with `id`, if it belongs to a current member. Asks the other members for a
    /// key that this node has not learned yet.
    pub(crate) async fn token_key(&self, id: &[u8]) -> Option<Vec<u8>> {
        let find = |notes: &Notes| notes.token_keys.iter().find(|key| key.public.starts_with(id)).cloned();
        let mut notes = self.monitor.notes.subscribe();
        tokio::select! {
            biased;
            _ = notes.wait_for(|notes| find(notes).is_some()) => {}
            () = self.collect_notes() => {}
        }
        let key = find(&notes.borrow())?;
        self.node.group().raft_status().membership.node(NodeId(key.member)).map(|_| key.public)
    }

    /// Collects the notes from all reachable members. Concurrent callers share a round, because any client can trigger
    /// one.
    async fn collect_notes(&self) {
        let requested = Instant::now();
        let mut last_round = self.monitor.notes_collected.lock().await;
        if last_round.is_some_and(|started| started > requested) {
            return;
        }
        let started = Instant::now();
        let status = self.node.group().raft_status();
        let others = status.membership.nodes.iter().filter(|member| member.id != status.id);
        join_all(others.map(|member| self.learn_from(member.id))).await;
        *last_round = Some(started);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_key_survives_the_keys_of_earlier_runs() {
        let mut peer = Notes::default();
        let mut restarted = Notes::default();
        for run in 1..=9 {
            peer.set_newest_key(1, &[run; KEY_BYTES]);
        }
        peer.set_newest_key(2, &[20; KEY_BYTES]);
        // The member has lost its notes, so it starts again at generation 0.
        restarted.set_newest_key(1, &[10; KEY_BYTES]);
        restarted.merge(peer.clone(), |_| true);
        restarted.set_newest_key(1, &[10; KEY_BYTES]);
        peer.merge(restarted, |member| member == 1);
        assert_eq!(peer.token_keys.iter().map(|key| key.public[0]).collect::<Vec<_>>(), [10, 9, 8, 7]);
    }
}
