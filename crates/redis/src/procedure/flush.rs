//! Protects other APIs' keys from a flush, and runs a lone `FLUSHDB` or `FLUSHALL` as one range deletion.
//!
//! A procedure deletes only the keys that it has seen, so it misses those that are written before it commits.

use std::{cell::Cell, sync::Arc, time::Duration};

use coracle_level::{
    Condition, Error, KeyRange, LeaseId, Level, ReadAt, Result, Step, Transaction,
    handle::LeaseStatus,
    history::{Operand, Relation},
    store::{Kv, KvExt, ReadRequest, ReadResponse, WriteRequest},
};
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use tokio::time::{Instant, timeout};

use super::{Caller, Invocation, Outcome, portable};
use crate::{
    command::{self, Services},
    data::{database_ranges, keys},
    resp::Reply,
};

/// Number of leases above which some of them are assumed to have keys.
const CHECKED_LEASES_MAX: usize = 1000;

/// Time for which the executor waits for a member survey.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(20);
/// Time for which the executor uses a survey's answers. It exceeds the pause before a procedure is retried.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(3);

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
        let answers = (services.survey_etcd)().await;
        if let Some(refusal) = Box::pin(refusal(&caller.procedures.kv, &answers)).await? {
            return Ok(Some(invocation.outcome(&refusal)));
        }
        // A lock may be acquired after that check. The entry checks again, which before format 26 exceeds a limit in a
        // large database. That one is flushed in steps.
        attempts.insert(0, database_ranges(0).into_iter().map(has_no_lease).collect());
    }
    let mut then: Vec<Step> = databases.flat_map(database_ranges).map(Step::clear).collect();
    if invocation.roles.is_none() {
        then.extend(services.hub.no_events().into_iter().map(portable::step));
    }
    for conditions in attempts {
        let is_conditional = !conditions.is_empty();
        let clear = WriteRequest::Transaction(Transaction { conditions, then: then.clone(), otherwise: Vec::new() });
        match Box::pin(caller.writer.update(clear)).await.and_then(coracle_level::Outcome::try_from) {
            Ok(outcome) => {
                return Ok(Some(invocation.outcome(&if outcome.held { Reply::OK } else { shared_with(HAS_LEASES) })));
            }
            Err(Error::Unsupported(_)) if is_conditional => {}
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

/// Returns the condition that no key in a range has a lease.
pub(super) fn has_no_lease(range: KeyRange) -> Condition {
    Condition::Compare(range, Relation::Equal, Operand::Lease(LeaseId(0)))
}

/// Whether each member serves etcd, if that is known.
type Answers = Vec<Option<bool>>;
/// A survey's answers, and the time when it ended.
type Survey = Shared<BoxFuture<'static, (Answers, Instant)>>;

/// The executor's last member survey. A member that is down delays a survey, and all other procedures would wait too.
#[derive(Default)]
pub(super) struct BackgroundSurvey(Cell<Option<Survey>>);

impl BackgroundSurvey {
    /// Returns recent answers. If there are none soon, fails with an error after which the client's node retries.
    pub(super) async fn answers(&self, services: &Services) -> Result<Answers> {
        let recent = self.0.take().filter(|last| last.peek().is_none_or(|(_, ended)| ended.elapsed() < SURVEY_AGE_MAX));
        let survey = recent.unwrap_or_else(|| {
            let survey = (services.survey_etcd)().map(|answers| (answers, Instant::now())).boxed().shared();
            tokio::spawn(survey.clone());
            survey
        });
        self.0.set(Some(survey.clone()));
        match timeout(SURVEY_TIMEOUT, survey).await {
            Ok((answers, _)) => Ok(answers),
            Err(_) => Err(Error::Unavailable("the members have not yet answered whether they serve etcd".to_owned())),
        }
    }
}

/// Returns the reply for a command that would empty database 0, if other APIs depend on its keys. `kv` must not check
/// permissions.
pub(super) async fn refusal(kv: &Arc<dyn Kv>, answers: &[Option<bool>]) -> Result<Option<Reply>> {
    let db = Level::new(kv.clone());
    if serves_etcd(&db, answers).await? {
        return Ok(Some(shared_with("etcd clients")));
    }
    Ok(has_leased_key(&db).await?.then(|| shared_with(HAS_LEASES)))
}

fn shared_with(what: &str) -> Reply {
    Reply::refusal(format!(
        "ERR database 0 is shared with {what}; delete your keys by name, use another database, or run `coracle clear \
         --all` to delete everything"
    ))
}

async fn serves_etcd(db: &Level, answers: &[Option<bool>]) -> Result<bool> {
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
