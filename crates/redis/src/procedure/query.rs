//! Runs procedures that only read, on this node's replica.
//!
//! Most are small, and run on the connection's thread while entries continue to be applied. Such a run counts only if
//! the keys that it has read are unchanged afterwards. A larger one runs on a blocking thread at a pinned revision.

use std::sync::Arc;

use coracle_level::{
    Error, ReadAt, Result, Revision,
    procedure::{StateReader, fingerprint},
};
use tokio::{runtime::Handle, task::spawn_blocking};

use super::{
    Caller, Invocation, Outcome,
    invocation::{Execution, Place},
};
use crate::{
    command::{self, Flags, Services},
    cpu,
    data::{Layout, LocalSource, RemoteSource},
};

/// Maximum [cost](cpu) of a run without a pinned revision, which is about a thousand rows.
const BUDGET: usize = cpu::BUDGET / 2;

/// Runs a procedure after its read barrier.
pub(super) async fn run(
    caller: &Arc<Caller>,
    state: &Arc<dyn StateReader>,
    at: ReadAt,
    mut invocation: Invocation,
) -> Result<Outcome> {
    // The roles must be at least as new as the state.
    invocation.roles = caller.access.limited_user()?.map(|user| user.roles.clone());
    let is_script = |request: &Vec<_>| command::find_accepted(request).is_ok_and(|spec| spec.has(Flags::SCRIPTING));
    let has_scripts = invocation.requests.iter().any(is_script);
    let is_inline = !has_scripts && state.is_quick();
    if is_inline {
        let source = LocalSource { state: &**state, at: None, remote: None };
        let (outcome, cost) = attempt(&invocation, &caller.procedures.services, &source, BUDGET);
        cpu::spend(cost).await;
        if outcome != Err(Error::Conflict) {
            return outcome;
        }
    }
    let invocation = Arc::new(invocation);
    // A pin needs a leader, and a stale read must work without one.
    let budget = if matches!(at, ReadAt::Stale | ReadAt::Bounded(_)) {
        Some(usize::MAX)
    } else {
        (!is_inline).then_some(BUDGET)
    };
    if let Some(budget) = budget {
        let outcome = Box::pin(offload(caller, state, &invocation, false, budget)).await;
        if outcome != Err(Error::Conflict) {
            return outcome;
        }
    }
    Box::pin(offload(caller, state, &invocation, true, usize::MAX)).await
}

async fn offload(
    caller: &Arc<Caller>,
    state: &Arc<dyn StateReader>,
    invocation: &Arc<Invocation>,
    is_pinned: bool,
    budget: usize,
) -> Result<Outcome> {
    let permit = caller.procedures.threads.clone().acquire_owned().await.map_err(|_| Error::Closed)?;
    let snapshot = if is_pinned { Some(caller.db.snapshot().await?) } else { None };
    let at: Option<Revision> = snapshot.as_ref().map(|snapshot| snapshot.revision());
    let (caller, state, invocation) = (caller.clone(), state.clone(), invocation.clone());
    let running = spawn_blocking(move || {
        let (_permit, runtime) = (permit, Handle::current());
        let remote =
            RemoteSource { kv: &**caller.db.kv(), at: at.map_or(ReadAt::Stale, ReadAt::Revision), runtime: &runtime };
        let source = LocalSource { state: &*state, at, remote: Some(remote) };
        attempt(&invocation, &caller.procedures.services, &source, budget).0
    });
    running.await.map_err(|_| Error::Closed)?
}

/// Runs a procedure once. Returns its outcome, which is a conflict if it has not seen one state, and its cost.
fn attempt(
    invocation: &Invocation,
    services: &Services,
    source: &LocalSource<'_>,
    budget: usize,
) -> (Result<Outcome>, usize) {
    let epoch = source.state.epoch();
    let place = Place { budget, is_read_only: true, ..Place::new(services, source, Layout::Versioned) };
    let Execution { outcome, changes, cost } = invocation.execute(place);
    let validate = |outcome| {
        for expected in changes.expected.iter().filter(|_| source.at.is_none()) {
            let now = source.state.get(&expected.key, None)?;
            if now.as_ref().map(|now| fingerprint(&now.value)) != expected.value
                || expected.expiry.is_some_and(|expiry| now.is_none_or(|now| now.expiry != expiry))
            {
                return Err(Error::Conflict);
            }
        }
        if epoch.is_none() || source.state.epoch() != epoch {
            return Err(Error::Unavailable("the node is installing a snapshot".to_owned()));
        }
        if !changes.writes.is_empty() {
            return Err(Error::PermissionDenied("the user cannot write any keys".to_owned()));
        }
        Ok(outcome)
    };
    (outcome.and_then(validate), cost)
}
