//! The `Lock` and `Election` services.
//!
//! Both use the same keys as the recipes in etcd's client libraries, so a lock excludes those clients too. Each
//! contender creates `NAME/LEASE`, and the oldest such key wins.

use bytes::Bytes;
use coracle_level::{
    Changes, Condition, Error, Expiry, KeyRange, Outcome, ReadAt, Revision, Step, StepResult, Transaction, Value,
    history::{Operand, RangePage, RangeQuery, Relation, SortBy},
    store::{ChangeStream, WatchSpec, WriteRequest},
};
use futures_util::{Stream, StreamExt, stream};
use tonic::Status;

use crate::{
    convert::{self, lease_id, signed},
    error::{Result, status, unexpected},
    internal::probes,
    kv, lease, pb,
    store::Store,
};

/// Lease TTL in seconds for requests that specify no lease.
const DEFAULT_TTL: i64 = 60;

fn contenders(name: &[u8]) -> KeyRange {
    KeyRange::prefix([name, b"/"].concat())
}

/// Returns a query for the oldest or the newest contender.
fn outermost(name: &[u8], descending: bool) -> RangeQuery {
    RangeQuery { limit: 1, sort_by: SortBy::Created, descending, ..RangeQuery::new(contenders(name)) }
}

/// Runs a step if a contender still has its key. Returns whether the step ran.
async fn if_current(store: &Store, contender: &pb::LeaderKey, step: Step) -> Result<bool> {
    let created = Operand::Created(Revision(contender.rev.cast_unsigned()));
    let key = &contender.key;
    let conditions =
        vec![Condition::Exists(key.clone()), Condition::Compare(KeyRange::key(key), Relation::Equal, created)];
    let transaction = Transaction { conditions, then: vec![step], otherwise: Vec::new() };
    Ok(store.write::<Outcome>(WriteRequest::Transaction(transaction)).await?.held)
}

/// Withdraws a contender whose client gives up before it wins.
struct Withdrawal(Option<(Store, Transaction)>);

impl Withdrawal {
    /// Prepares to delete the key that a call has written as `own`, unless the client has rejoined by then.
    fn new(store: Store, name: &[u8], key: Bytes, own: &Value) -> Withdrawal {
        let conditions = vec![Condition::RevisionIs(key.clone(), own.modified)];
        let delete = Transaction { conditions, then: vec![Step::Delete(key)], otherwise: Vec::new() };
        if own.created == own.modified {
            return Withdrawal(Some((store, delete)));
        }
        // The client's earlier call may have won, unless there is still an older contender.
        let before = Operand::Created(Revision(own.created.0 - 1));
        let conditions = vec![Condition::Compare(contenders(name), Relation::Greater, before)];
        let otherwise = delete.into_steps().collect();
        Withdrawal(Some((store, Transaction { conditions, then: Vec::new(), otherwise })))
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        if let (Some((store, withdraw)), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            probes::CONTENDER_WITHDRAWN.reach();
            runtime.spawn(async move { store.write::<Outcome>(WriteRequest::Transaction(withdraw)).await });
        }
    }
}

/// Joins the contenders, and waits until all older ones are gone.
async fn acquire(
    store: &Store,
    name: Bytes,
    mut lease: i64,
    value: Bytes,
) -> Result<(Option<pb::ResponseHeader>, pb::LeaderKey)> {
    if lease == 0 {
        lease = lease::grant(store, pb::LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 }).await?.id;
    }
    let key = Bytes::from([&name, format!("/{lease:x}").as_bytes()].concat());
    let put = Step::Put { key: key.clone(), value, expiry: Expiry::Lease(lease_id(lease)) };
    let join = Transaction { then: vec![put, Step::Get(key.clone())], ..Transaction::default() };
    let contender = (store.clone(), name.clone(), key.clone());
    // The write takes effect even if the client gives up meanwhile. A spawned task outlives the call, so it can still
    // withdraw.
    let joining = tokio::spawn(async move {
        let (store, name, key) = contender;
        let mut outcome: Outcome = store.write(WriteRequest::Transaction(join)).await?;
        let Some(StepResult::Value(Some(own))) = outcome.results.pop() else { return Err(unexpected()) };
        Ok((Withdrawal::new(store, &name, key, &own), own))
    });
    let (mut withdrawal, own) = joining.await.map_err(|_| status(Error::Closed))??;
    let created = (Revision(0), Revision(own.created.0 - 1));
    let query = RangeQuery { values: false, created, ..outermost(&name, true) };
    let read = async |query| store.range(ReadAt::Linearizable, query).await.map_err(status);
    loop {
        let RangePage { records: older, latest, .. } = read(query.clone()).await?;
        probes::LOCK_QUEUE_READ.widen();
        let current = read(RangeQuery::new(KeyRange::key(&key))).await?.records;
        if probes::LOCK_KEY_LOST.finds(current.first().is_none_or(|record| record.value.created != own.created)) {
            return Err(Status::unknown("mutex: session is expired"));
        }
        let Some(older) = older.first() else { break };
        let changes = [&older.key, &key].map(|key| watch(store, KeyRange::key(key), latest));
        next_change(&mut stream::select_all(changes)).await?;
    }
    // Nothing may fail or wait after this, or the client would hold a lock without knowing it.
    let header = store.current_header().await?;
    withdrawal.0 = None;
    Ok((header, pb::LeaderKey { name, key, rev: signed(own.created.0), lease }))
}

fn watch(store: &Store, range: KeyRange, after: Revision) -> ChangeStream {
    store.kv.watch(WatchSpec { range, after: Some(after), values: false })
}

/// Waits for a change. Returns its revision, or `None` if the watch has lost track.
async fn next_change(
    changes: &mut (impl Stream<Item = coracle_level::Result<Changes>> + Unpin),
) -> Result<Option<Revision>> {
    loop {
        match changes.next().await.unwrap_or(Err(Error::Closed)) {
            Ok(Changes { changes, .. }) if changes.is_empty() => {}
            Ok(Changes { revision, .. }) => return Ok(Some(revision)),
            Err(Error::Compacted { .. }) => return Ok(None),
            Err(error) => return Err(status(error)),
        }
    }
}

pub(crate) async fn lock(store: &Store, request: pb::LockRequest) -> Result<pb::LockResponse> {
    let (header, holder) = acquire(store, request.name, request.lease, Bytes::new()).await?;
    Ok(pb::LockResponse { header, key: holder.key })
}

pub(crate) async fn unlock(store: &Store, request: pb::UnlockRequest) -> Result<pb::UnlockResponse> {
    let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
    Ok(pb::UnlockResponse { header: kv::delete_range(store, delete).await?.header })
}

pub(crate) async fn campaign(store: &Store, request: pb::CampaignRequest) -> Result<pb::CampaignResponse> {
    let (header, leader) = acquire(store, request.name, request.lease, request.value).await?;
    Ok(pb::CampaignResponse { header, leader: Some(leader) })
}

fn required(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

pub(crate) async fn proclaim(store: &Store, request: pb::ProclaimRequest) -> Result<pb::ProclaimResponse> {
    let leader = required(request.leader)?;
    let put = Step::Put { key: leader.key.clone(), value: request.value, expiry: Expiry::Keep };
    if !if_current(store, &leader, put).await? {
        return Err(Status::unknown("election: not leader"));
    }
    Ok(pb::ProclaimResponse { header: store.current_header().await? })
}

pub(crate) async fn resign(store: &Store, request: pb::ResignRequest) -> Result<pb::ResignResponse> {
    let leader = required(request.leader)?;
    if_current(store, &leader, Step::Delete(leader.key.clone())).await?;
    Ok(pb::ResignResponse { header: store.current_header().await? })
}

/// Returns the leader, if there is one, and the revision that was read.
async fn leader_at(store: &Store, name: &[u8], revision: Option<Revision>) -> Result<(pb::LeaderResponse, Revision)> {
    let query = RangeQuery { revision, ..outermost(name, false) };
    let mut page = store.range(ReadAt::Linearizable, query).await.map_err(status)?;
    let revision = revision.unwrap_or(page.latest);
    Ok((
        pb::LeaderResponse { header: store.header(revision), kv: page.records.pop().map(convert::key_value) },
        revision,
    ))
}

pub(crate) async fn leader(store: &Store, request: pb::LeaderRequest) -> Result<pb::LeaderResponse> {
    let (response, _) = leader_at(store, &request.name, None).await?;
    if response.kv.is_some() { Ok(response) } else { Err(Status::unknown("election: no leader")) }
}

/// Streams every change of leader or leader value.
pub(crate) fn observe(store: Store, request: pb::LeaderRequest) -> impl Stream<Item = Result<pb::LeaderResponse>> {
    let start = (store, request.name, None::<ChangeStream>, None);
    stream::try_unfold(start, |(store, name, mut changes, known)| async move {
        loop {
            let changed = if let Some(changes) = &mut changes { next_change(changes).await? } else { None };
            let (response, revision) = leader_at(&store, &name, changed).await?;
            if changed.is_none() {
                changes = Some(watch(&store, contenders(&name), revision));
            }
            if response.kv.is_some() && response.kv != known {
                let known = response.kv.clone();
                return Ok(Some((response, (store, name, changes, known))));
            }
        }
    })
}
