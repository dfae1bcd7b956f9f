//! A lock or an election has one holder at a time, in the native API and in etcd's.
//!
//! Each holder writes twice on the condition that it still holds. No other holder's write may come between the two.
//! An etcd holder sometimes revokes a waiter's lease first, and that waiter must not win.
//! An etcd contender sometimes abandons its call and repeats it, and keeps its key for as long as its lease exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::{self, sleep},
    time::Duration,
};

use coracle::level::{Condition, Election, Level, Lock, Result, WriteBatch};
use coracle_etcd::pb::{self, compare, request_op::Request};
use parking_lot::Mutex;
use prost::Message;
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
const ETCD_LOCK: &str = "locks/etcd-lock";
const ETCD_ELECTION: &str = "locks/etcd-election";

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
    /// The time between the start of a repeated call and the end of the abandoned one.
    overlap: Option<Duration>,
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
            let phase =
                os::now().div_duration_f64(client.shape().duration / 4) as usize + usize::from(client.rng.u8(..4) == 0);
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
        let pause = up_to(&mut client.rng, client.clients.shape.think_time * 4);
        let overlap = client.rng.bool().then(|| up_to(&mut client.rng, millis(20)));
        let turn = Turn { kind, ttl, holder: client.rng.u64(..), pause, evicts: client.rng.u8(..3) == 0, overlap };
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

    fn contend<T: Message + Default + 'static>(
        &self,
        etcd: &Etcd,
        turn: Turn,
        lease: i64,
        request: impl Message + Clone + 'static,
    ) -> Outcome<T> {
        let (path, name) = match turn.kind {
            Kind::EtcdLock => ("lock/lock", ETCD_LOCK),
            _ => ("election/campaign", ETCD_ELECTION),
        };
        let abandoned = turn.overlap.map(|overlap| (etcd.start(path, request.clone()), overlap));
        // A first call that joins only after the second one would rightly withdraw their common key.
        if let Some((call, _)) = &abandoned {
            wait_for_key(etcd, &format!("{name}/{lease:x}")).inspect_err(|_| call.abort())?;
        }
        self.waiting.lock().insert(lease, turn.kind);
        let outcome = thread::scope(|scope| {
            if let Some((call, overlap)) = abandoned {
                count("lock calls abandoned and repeated");
                scope.spawn(move || {
                    sleep(overlap);
                    call.abort();
                });
            }
            etcd.call(path, request)
        });
        self.waiting.lock().remove(&lease);
        if matches!(&outcome, Err(Failure::Unknown(why)) if why.ends_with("session is expired")) {
            check_lease_is_gone(etcd, lease)?;
        }
        outcome.inspect(|_| _ = self.winners.lock().insert(lease))
    }

    /// Revokes a waiter's lease, and returns it.
    fn evict(&self, etcd: &Etcd, turn: Turn) -> Option<i64> {
        let id = *self.waiting.lock().iter().find(|(_, kind)| **kind == turn.kind)?.0;
        etcd.call("lease/revoke", pb::LeaseRevokeRequest { id }).ok().map(|pb::LeaseRevokeResponse { .. }| id)
    }

    fn etcd(&self, etcd: &Etcd, turn: Turn) -> Outcome<()> {
        let lease = etcd.grant(turn.ttl.as_secs() as i64)?;
        // A contender that has failed would otherwise block the others until its lease expires.
        let held = self.hold_in_etcd(etcd, turn, lease);
        let pb::LeaseRevokeResponse { .. } = etcd.call("lease/revoke", pb::LeaseRevokeRequest { id: lease })?;
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
        let pb::LeaseTimeToLiveResponse { ttl, .. } = etcd.call("lease/timetolive", request)?;
        let pb::LeaseLeasesResponse { leases, .. } = etcd.call("lease/leases", pb::LeaseLeasesRequest {})?;
        if ttl != -1 || leases.iter().any(|listed| listed.id == lease) {
            violation(format_args!("a revoked lease still exists, with a TTL of {ttl}"));
        }
        held
    }

    fn hold_in_etcd(&self, etcd: &Etcd, turn: Turn, lease: i64) -> Outcome<()> {
        if turn.kind == Kind::EtcdLock {
            let request = pb::LockRequest { name: ETCD_LOCK.into(), lease };
            let pb::LockResponse { key, .. } = self.contend(etcd, turn, lease, request)?;
            self.write_twice_in_etcd(etcd, turn, lease, &key)?;
            let pb::UnlockResponse { .. } = etcd.call("lock/unlock", pb::UnlockRequest { key })?;
        } else {
            let name = || ETCD_ELECTION.into();
            let request = pb::CampaignRequest { name: name(), lease, value: "candidate".into() };
            let pb::CampaignResponse { leader, .. } = self.contend(etcd, turn, lease, request)?;
            let request = pb::ProclaimRequest { leader: leader.clone(), value: "leader".into() };
            let pb::ProclaimResponse { .. } = etcd.call("election/proclaim", request)?;
            let request = pb::LeaderRequest { name: name() };
            let seen = [Some(etcd.call("election/leader", request.clone())?), etcd.observe(request)?];
            let own = leader.clone().unwrap_or_default();
            if let Some(current) = seen.into_iter().filter_map(|it| it?.kv).find(|it| it.create_revision < own.rev) {
                violation(format_args!("{current:?} leads after {own:?} was elected"));
            }
            self.write_twice_in_etcd(etcd, turn, lease, &own.key)?;
            let pb::ResignResponse { .. } = etcd.call("election/resign", pb::ResignRequest { leader })?;
        }
        Ok(())
    }

    fn write_twice_in_etcd(&self, etcd: &Etcd, turn: Turn, lease: i64, key: &[u8]) -> Outcome<()> {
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
            } else {
                check_lease_is_gone(etcd, lease)?;
            }
            sleep(pause);
        }
        Ok(())
    }
}

fn wait_for_key(etcd: &Etcd, key: &str) -> Outcome<()> {
    for pause in [10, 30, 100, 300] {
        sleep(millis(pause));
        if etcd.range(pb::RangeRequest { key: key.to_owned().into(), ..Default::default() })?.count > 0 {
            return Ok(());
        }
    }
    Err(Failure::Unknown("timed out waiting for the contender's key".to_owned()))
}

/// Checks a contender that has lost its key.
fn check_lease_is_gone(etcd: &Etcd, id: i64) -> Outcome<()> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let pb::LeaseTimeToLiveResponse { ttl, .. } = etcd.call("lease/timetolive", request)?;
    if ttl > 0 {
        violation(format_args!("a contender has lost its key, although its lease {id} has {ttl} s left"));
    }
    Ok(())
}
