//! Protects other APIs' keys from a flush, and runs a lone `FLUSHDB` or `FLUSHALL` as one range deletion.
//!
//! A procedure deletes only the keys that it has seen, so it misses those that are written before it commits.

use std::sync::Arc;

use coracle_kv::{
    Condition, Error, LeaseId, Level, ReadAt, Result, Step, Transaction,
    handle::LeaseStatus,
    history::{Operand, Relation},
    store::{Kv, ReadRequest, ReadResponse, WriteRequest},
};

use super::{Caller, Invocation, Outcome, portable};
use crate::{
    command::{self, Services},
    data::{database_ranges, keys},
    resp::Reply,
};

/// Number of leases above which some of them are assumed to have keys.
const CHECKED_LEASES_MAX: usize = 1000;

const HAS_LEASES: &str = "keys with leases, such as locks";

/// Returns `None` if the procedure is not a lone flush, has to run in steps, is refused for lack of space for its
/// event row, or has to run normally to produce the right error.
pub(super) async fn at_once(caller: &Caller, invocation: &Invocation) -> Result<Option<Outcome>> {
    let ([request], false) = (&invocation.requests[..], invocation.is_transaction) else { return Ok(None) };
    let Some(databases) = command::flushed_databases(request, invocation.database) else { return Ok(None) };
    let services = &caller.procedures.services;
    let mut attempts = vec![Vec::new()];
    if databases.contains(&0) {
        if !caller.access.may_write(b"") {
            return Ok(None);
        }
        if let Some(refusal) = Box::pin(refusal(&caller.procedures.kv, services)).await? {
            return Ok(Some(invocation.outcome(&refusal)));
        }
        // A lock may be acquired after that check. The entry checks again, unless the database is too large for that.
        let has_no_lease = |range| Condition::Compare(range, Relation::Equal, Operand::Lease(LeaseId(0)));
        attempts.insert(0, database_ranges(0).into_iter().map(has_no_lease).collect());
    }
    let mut then: Vec<Step> = databases.flat_map(database_ranges).map(Step::clear).collect();
    if invocation.roles.is_none() {
        then.extend(services.hub.no_events().into_iter().map(portable::step));
    }
    for conditions in attempts {
        let is_conditional = !conditions.is_empty();
        let clear = WriteRequest::Transaction(Transaction { conditions, then: then.clone(), otherwise: Vec::new() });
        match Box::pin(caller.writer.update(clear)).await.and_then(coracle_kv::Outcome::try_from) {
            Ok(outcome) => {
                return Ok(Some(invocation.outcome(&if outcome.held { Reply::OK } else { shared_with(HAS_LEASES) })));
            }
            Err(Error::LimitExceeded { .. } | Error::Unsupported(_)) if is_conditional => {}
            Err(
                Error::LimitExceeded { .. }
                | Error::PermissionDenied(_)
                | Error::QuotaExceeded { .. }
                | Error::LowSpace,
            ) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the reply for a command that would empty database 0, if other APIs depend on its keys. `kv` must not check
/// permissions.
pub(super) async fn refusal(kv: &Arc<dyn Kv>, services: &Services) -> Result<Option<Reply>> {
    let db = Level::new(kv.clone());
    let find = async {
        if serves_etcd(&db, services).await? {
            return Ok(Some(shared_with("etcd clients")));
        }
        Ok(has_leased_key(&db).await?.then(|| shared_with(HAS_LEASES)))
    };
    match find.await {
        // Before cluster format 9, there is no etcd API, and leases cannot be listed.
        Err(Error::Unsupported(_)) => Ok(None),
        found => found,
    }
}

fn shared_with(what: &str) -> Reply {
    Reply::refusal(format!(
        "ERR database 0 is shared with {what}; delete your keys by name, use another database, or run `coracle clear \
         --all` to delete everything"
    ))
}

async fn serves_etcd(db: &Level, services: &Services) -> Result<bool> {
    let answers = (services.survey_etcd)().await;
    if answers.contains(&Some(true)) {
        return Ok(true);
    }
    Ok(answers.contains(&None) && db.history().await?.is_some())
}

async fn has_leased_key(db: &Level) -> Result<bool> {
    let leases = db.leases().await?;
    if leases.len() > CHECKED_LEASES_MAX {
        return Ok(true);
    }
    // Subscriber counts have leases too.
    let has_key = |lease: LeaseStatus| lease.keys.iter().any(|key| !keys::is_reserved(key));
    for (id, _) in leases {
        // The list has brought the replica up to date.
        match db.kv().lookup(ReadAt::Stale, ReadRequest::Lease(id)).await.map(|read| read.value) {
            Ok(ReadResponse::Lease(lease)) => {
                if lease.is_some_and(has_key) {
                    return Ok(true);
                }
            }
            Ok(_) => return Err(Error::Protocol("unexpected response type".to_owned())),
            // The lease has too many keys for one response.
            Err(Error::LimitExceeded { .. }) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}
