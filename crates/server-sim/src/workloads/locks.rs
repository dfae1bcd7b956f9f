//! A lock or an election has one holder at a time, in the native API and in etcd's.
//!
//! Each holder writes twice on the condition that it still holds. No other holder's write may come between the two.
//! An etcd holder sometimes revokes a waiter's lease first, and that waiter must not win.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
    time::Duration,
};

use coracle::level::{Condition, Election, Level, Lock, Result, WriteBatch};
use coracle_etcd::pb::{self, compare, request_op::Request};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{Client, Workload};
use crate::{
    clients::{Etcd, Failure, Outcome, eventually},
    os,
    shape::{millis, up_to},
    trace::{count, violation},
};

/// Time after which a lock is released if its holder is cut off.
const TTL: Duration = Duration::from_secs(3);
/// Time after which a native client leaves the queue.
const PATIENCE: Duration = Duration::from_secs(8);
const GUARDED: &str = "locks/guarded";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Lock,
    Election,
    EtcdLock,
    EtcdElection,
}

const KINDS: [Kind; 4] = [Kind::Lock, Kind::Election, Kind::EtcdLock, Kind::EtcdElection];

/// One attempt to hold a lock.
#[derive(Clone, Copy)]
struct Turn {
    kind: Kind,
    holder: u64,
    ttl: Duration,
    pause: Duration,
    evicts: bool,
}

#[derive(Default)]
pub(super) struct Locks {
    /// The holder of each guarded write, by its revision.
    writes: Mutex<BTreeMap<(Kind, u64), u64>>,
    /// The leases of the etcd contenders that are waiting, that have won, and that were revoked while another held.
    waiting: Mutex<BTreeMap<i64, Kind>>,
    winners: Mutex<BTreeSet<i64>>,
    evicted: Mutex<BTreeSet<i64>>,
}

impl Workload for Locks {
    fn clients(&self) -> usize {
        5
    }

    fn run(&self, client: &mut Client) {
        while client.think(2) {
            // The clients take up the kinds together, so that they queue behind each other.
            let phase = os::now().as_secs() as usize / 2 + usize::from(client.rng.u8(..4) == 0);
            let kind = KINDS[phase % if client.shape().has_etcd { 4 } else { 2 }];
            self.take_turn(client, kind, TTL).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        for kind in KINDS.into_iter().take(if client.shape().has_etcd { 4 } else { 2 }) {
            eventually("a lock is free again", || Ok(self.take_turn(client, kind, TTL * 10)?));
        }
        if let Some(lease) = self.evicted.lock().intersection(&self.winners.lock()).next() {
            violation(format_args!("a contender has won although its lease {lease} was revoked while it waited"));
        }
        let mut turns: Vec<_> = self.writes.lock().iter().map(|((kind, _), holder)| (*kind, *holder)).collect();
        turns.dedup();
        turns.sort_unstable();
        if let Some(pair) = turns.windows(2).find(|pair| pair[0] == pair[1]) {
            violation(format_args!("another holder has written during the turn of {:?}", pair[0]));
        }
    }
}

impl Locks {
    fn take_turn(&self, client: &mut Client, kind: Kind, ttl: Duration) -> Outcome<()> {
        let pause = up_to(&mut client.rng, millis(600));
        let turn = Turn { kind, ttl, holder: client.rng.u64(..), pause, evicts: client.rng.u8(..3) == 0 };
        if kind >= Kind::EtcdLock {
            return client.etcd(|etcd| self.etcd(etcd, turn));
        }
        let was_held =
            client.native(async |db| Ok(timeout(PATIENCE, self.native(db, turn)).await.ok().transpose()?))?;
        was_held.ok_or_else(|| Failure::Rejected("timed out waiting for the lock".to_owned()))
    }

    fn note_write(&self, turn: Turn, revision: u64) {
        count("writes under a lock");
        self.writes.lock().insert((turn.kind, revision), turn.holder);
    }

    async fn native(&self, db: &Level, turn: Turn) -> Result<()> {
        if turn.kind == Kind::Lock {
            let guard = Lock::new(db, "locks/lock").with_ttl(turn.ttl).lock().await?;
            self.write_twice(db, turn, guard.condition()).await?;
            return guard.unlock().await;
        }
        let election = Election::new(db, "locks/election").with_ttl(turn.ttl);
        let leadership = election.campaign("candidate").await?;
        leadership.proclaim("leader").await?;
        let observed = election.observe().await?.next().await.transpose()?.flatten();
        if observed.as_ref().is_some_and(|leader| leader.token < leadership.token()) {
            violation(format_args!("{observed:?} is observed after {:?} was elected", leadership.token()));
        }
        self.write_twice(db, turn, leadership.condition()).await?;
        leadership.resign().await
    }

    async fn write_twice(&self, db: &Level, turn: Turn, condition: Condition) -> Result<()> {
        for pause in [turn.pause, Duration::ZERO] {
            let mut batch = WriteBatch::new();
            batch.put(GUARDED, "");
            if let Some(committed) = db.write_if([condition.clone()], batch).await? {
                self.note_write(turn, committed.revision.0);
            }
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    fn contend<T>(&self, turn: Turn, lease: i64, call: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        self.waiting.lock().insert(lease, turn.kind);
        let outcome = call();
        self.waiting.lock().remove(&lease);
        outcome.inspect(|_| _ = self.winners.lock().insert(lease))
    }

    /// Revokes a waiter's lease, and returns it.
    fn evict(&self, etcd: &Etcd, turn: Turn) -> Option<i64> {
        let id = *self.waiting.lock().iter().find(|(_, kind)| **kind == turn.kind)?.0;
        etcd.call("lease/revoke", pb::LeaseRevokeRequest { id }).ok().map(|pb::LeaseRevokeResponse { .. }| id)
    }

    fn etcd(&self, etcd: &Etcd, turn: Turn) -> Outcome<()> {
        let lease = etcd.grant(turn.ttl.as_secs() as i64)?;
        if turn.kind == Kind::EtcdLock {
            let request = pb::LockRequest { name: "locks/etcd-lock".into(), lease };
            let pb::LockResponse { key, .. } = self.contend(turn, lease, || etcd.call("lock/lock", request))?;
            self.write_twice_in_etcd(etcd, turn, &key)?;
            let pb::UnlockResponse { .. } = etcd.call("lock/unlock", pb::UnlockRequest { key })?;
        } else {
            let name = || "locks/etcd-election".into();
            let request = pb::CampaignRequest { name: name(), lease, value: "candidate".into() };
            let pb::CampaignResponse { leader, .. } =
                self.contend(turn, lease, || etcd.call("election/campaign", request))?;
            let request = pb::ProclaimRequest { leader: leader.clone(), value: "leader".into() };
            let pb::ProclaimResponse { .. } = etcd.call("election/proclaim", request)?;
            let request = pb::LeaderRequest { name: name() };
            let seen = [Some(etcd.call("election/leader", request.clone())?), etcd.observe(request)?];
            let own = leader.clone().unwrap_or_default();
            if let Some(current) = seen.into_iter().filter_map(|it| it?.kv).find(|it| it.create_revision < own.rev) {
                violation(format_args!("{current:?} leads after {own:?} was elected"));
            }
            self.write_twice_in_etcd(etcd, turn, &own.key)?;
            let pb::ResignResponse { .. } = etcd.call("election/resign", pb::ResignRequest { leader })?;
        }
        let pb::LeaseRevokeResponse { .. } = etcd.call("lease/revoke", pb::LeaseRevokeRequest { id: lease })?;
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
        let pb::LeaseTimeToLiveResponse { ttl, .. } = etcd.call("lease/timetolive", request)?;
        let pb::LeaseLeasesResponse { leases, .. } = etcd.call("lease/leases", pb::LeaseLeasesRequest {})?;
        if ttl != -1 || leases.iter().any(|listed| listed.id == lease) {
            violation(format_args!("a revoked lease still exists, with a TTL of {ttl}"));
        }
        Ok(())
    }

    fn write_twice_in_etcd(&self, etcd: &Etcd, turn: Turn, key: &[u8]) -> Outcome<()> {
        let exists = pb::Compare {
            key: key.to_vec().into(),
            result: compare::CompareResult::Greater.into(),
            target: compare::CompareTarget::Create.into(),
            target_union: Some(compare::TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let request = Some(Request::RequestPut(pb::PutRequest { key: GUARDED.into(), ..Default::default() }));
        let txn =
            pb::TxnRequest { compare: vec![exists], success: vec![pb::RequestOp { request }], failure: Vec::new() };
        for pause in [turn.pause, Duration::ZERO] {
            let evicted = turn.evicts.then(|| self.evict(etcd, turn)).flatten();
            if let pb::TxnResponse { succeeded: true, header: Some(header), .. } = etcd.txn(txn.clone())? {
                self.note_write(turn, header.revision as u64);
                self.evicted.lock().extend(evicted);
            }
            sleep(pause);
        }
        Ok(())
    }
}
