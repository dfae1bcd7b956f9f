//! Runs a lone `FLUSHDB` or `FLUSHALL` as one range deletion.
//!
//! A procedure deletes only the keys that it has seen, so it misses those that are written before it commits.

use coracle_kv::{Error, Result, Step, Transaction, store::WriteRequest};

use super::{Caller, Invocation, Outcome, portable};
use crate::{command, data::database_ranges, resp::Reply};

/// Returns `None` if the procedure is not a lone flush, has to run in steps, is refused for lack of space for its
/// event row, or has to run normally to produce the right error.
pub(super) async fn at_once(caller: &Caller, invocation: &Invocation) -> Result<Option<Outcome>> {
    let ([request], false) = (&invocation.requests[..], invocation.is_transaction) else { return Ok(None) };
    let Some(databases) = command::flushed_databases(request, invocation.database) else { return Ok(None) };
    let mut then: Vec<Step> = databases.flat_map(database_ranges).map(Step::clear).collect();
    if invocation.roles.is_none() {
        then.extend(caller.procedures.services.hub.no_events().into_iter().map(portable::step));
    }
    let clear = WriteRequest::Transaction(Transaction { then, ..Transaction::default() });
    match Box::pin(caller.writer.update(clear)).await {
        Err(
            Error::LimitExceeded { .. } | Error::PermissionDenied(_) | Error::QuotaExceeded { .. } | Error::LowSpace,
        ) => Ok(None),
        Err(error) => Err(error),
        Ok(_) => Ok(Some(invocation.outcome(&Reply::OK))),
    }
}
