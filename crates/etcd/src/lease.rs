//! The `Lease` service.

use std::time::Duration;

use coracle_level::{
    LeaseId, ReadAt,
    handle::LeaseStatus,
    store::{ReadRequest, WriteRequest},
};

use crate::{
    convert::{lease_id, signed},
    error::{Result, lease_not_found, status},
    internal::probes,
    pb,
    store::Store,
};

/// The longest TTL that the store accepts, in seconds.
const TTL_MAX: i64 = 10 * 365 * 86_400;

pub(crate) async fn grant(store: &Store, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
    let ttl = request.ttl.clamp(1, TTL_MAX);
    let grant = WriteRequest::GrantWithId(lease_id(request.id), Duration::from_secs(ttl.unsigned_abs()));
    let LeaseId(id) = store.write(grant).await?;
    Ok(pb::LeaseGrantResponse {
        header: store.current_header().await?,
        id: id.cast_signed(),
        ttl,
        error: String::new(),
    })
}

async fn list(store: &Store, at: ReadAt, from: LeaseId, limit: u32) -> Result<Vec<(LeaseId, LeaseStatus)>> {
    store.read(at, ReadRequest::Leases { from, limit }).await.map_err(status)
}

/// Returns a lease without its keys.
async fn find(store: &Store, at: ReadAt, id: LeaseId) -> Result<Option<LeaseStatus>> {
    Ok(list(store, at, id, 1).await?.pop().filter(|(found, _)| *found == id).map(|(_, lease)| lease))
}

pub(crate) async fn revoke(store: &Store, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
    let id = lease_id(request.id);
    find(store, ReadAt::Linearizable, id).await?.ok_or_else(lease_not_found)?;
    probes::LEASE_FOUND.widen();
    store.write::<u64>(WriteRequest::Revoke(id)).await?;
    Ok(pb::LeaseRevokeResponse { header: store.current_header().await? })
}

pub(crate) async fn keep_alive(
    store: &Store,
    request: pb::LeaseKeepAliveRequest,
) -> Result<pb::LeaseKeepAliveResponse> {
    let id = lease_id(request.id);
    let renewed: Vec<bool> = store.retry(WriteRequest::KeepAlive(vec![id])).await?;
    let mut lease = None;
    // This node may not have applied the grant yet.
    for at in [ReadAt::Stale, ReadAt::Linearizable] {
        if renewed == [true] && lease.is_none() {
            lease = find(store, at, id).await?;
        }
    }
    // A TTL of 0 would mean that the lease is gone.
    let ttl = lease.map_or(0, |lease| signed(lease.ttl.as_secs().max(1)));
    Ok(pb::LeaseKeepAliveResponse { header: store.current_header().await?, id: request.id, ttl })
}

pub(crate) async fn time_to_live(
    store: &Store,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse> {
    let id = lease_id(request.id);
    let at = ReadAt::Linearizable;
    let lease = match request.keys {
        true => store.read(at, ReadRequest::Lease(id)).await.map_err(status)?,
        false => find(store, at, id).await?,
    };
    let (ttl, granted_ttl, keys) = lease.map_or((-1, 0, Vec::new()), |LeaseStatus { ttl, remaining, keys }| {
        (signed(remaining.min(ttl).as_secs()), signed(ttl.as_secs()), keys)
    });
    Ok(pb::LeaseTimeToLiveResponse { header: store.current_header().await?, id: request.id, ttl, granted_ttl, keys })
}

pub(crate) async fn leases(store: &Store, _: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse> {
    let mut leases = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let page = list(store, ReadAt::Linearizable, LeaseId(from), u32::MAX).await?;
        next = page.last().and_then(|(last, _)| last.0.checked_add(1));
        leases.extend(page.iter().map(|(id, _)| pb::LeaseStatus { id: id.0.cast_signed() }));
    }
    Ok(pb::LeaseLeasesResponse { header: store.current_header().await?, leases })
}
