//! Runs read-only procedures on this node's replica.
//!
//! Most are small, and run on the connection's thread while entries continue to be applied. Such a run is valid only if
//! the keys that it has read are unchanged afterwards, and after a scan only if no entry was applied at all. Otherwise,
//! the procedure reruns on a blocking thread at a pinned revision.

use std::sync::Arc;

use coracle_level::{
    Error, ReadAt, Result, Revision,
    procedure::{Expected, StateReader, fingerprint},
};

use super::{Caller, Invocation, Outcome, invocation::Execution, threads};
use crate::{
    blocker::Blocker,
    command::{Flags, Services, Spec},
    cpu,
    data::{LocalSource, RemoteSource, Settings},
    internal::probes,
};

/// Maximum [cost](cpu) without a pinned revision, which is about a thousand rows.
const BUDGET: usize = cpu::BUDGET / 2;

/// Maximum attempts to validate a run's reads against a state that keeps changing.
const VALIDATIONS_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Pinned,
    Unpinned { budget: usize, is_stale: bool },
}

/// Runs a procedure after its read barrier.
pub(super) async fn run(
    caller: &Arc<Caller>,
    state: &Arc<dyn StateReader>,
    at: ReadAt,
    mut invocation: Invocation,
) -> Result<Outcome> {
    let user = caller.access.limited_user()?;
    if user.is_some() {
        probes::QUERY_AUTHORIZED.widen();
    }
    invocation.roles = user.as_ref().map(|user| user.roles.clone());
    let outcome = run_with_roles(caller, state, at, invocation).await?;
    // The store publishes user changes before later key changes, so this check must follow the reads.
    let has_lost_roles = caller
        .access
        .limited_user()?
        .is_some_and(|now| user.is_none_or(|before| !before.roles.iter().all(|role| now.roles.contains(role))));
    if probes::QUERY_ROLES_CHANGED.finds(has_lost_roles) {
        return Err(Error::Conflict);
    }
    Ok(outcome)
}

async fn run_with_roles(
    caller: &Arc<Caller>,
    state: &Arc<dyn StateReader>,
    at: ReadAt,
    invocation: Invocation,
) -> Result<Outcome> {
    let has_scripts = invocation.has_command(|spec| spec.has(Flags::SCRIPTING));
    // A pin needs a leader, and a stale read must work without one.
    let is_stale = matches!(at, ReadAt::Stale | ReadAt::Bounded(_));
    let is_inline = !has_scripts && state.is_quick();
    if is_inline {
        let source = LocalSource { state: &**state, at: None, remote: None };
        // The budget keeps its memory small too.
        let mode = Mode::Unpinned { budget: BUDGET, is_stale };
        let (outcome, cost) = attempt(&invocation, &caller.procedures.services, &source, mode, &|_| Ok(()));
        cpu::spend(cost).await;
        if outcome != Err(Error::Conflict) {
            return outcome;
        }
    }
    let invocation = Arc::new(invocation);
    let budget = if is_stale { Some(usize::MAX) } else { (!is_inline).then_some(BUDGET) };
    if let Some(budget) = budget {
        let outcome = Box::pin(offload(caller, state, &invocation, Mode::Unpinned { budget, is_stale })).await;
        if outcome != Err(Error::Conflict) {
            return outcome;
        }
    }
    Box::pin(offload(caller, state, &invocation, Mode::Pinned)).await
}

async fn offload(
    caller: &Arc<Caller>,
    state: &Arc<dyn StateReader>,
    invocation: &Arc<Invocation>,
    mode: Mode,
) -> Result<Outcome> {
    let has_scripts = invocation.has_command(|spec| spec.has(Flags::SCRIPTING));
    let shared = caller.clone();
    let state = state.clone();
    let invocation = invocation.clone();
    let run = move |at: Option<Revision>, reserve: threads::Reserve<'_>| {
        let kv = &**shared.db.kv();
        let blocker = &Blocker::new();
        let remote = RemoteSource { kv, at: at.map_or(ReadAt::Stale, ReadAt::Revision), blocker, state: Some(&*state) };
        let source = LocalSource { state: &*state, at, remote: Some(remote) };
        attempt(&invocation, &shared.procedures.services, &source, mode, reserve).0
    };
    let (outcome, memory) = threads::run(caller, has_scripts, mode == Mode::Pinned, run).await?;
    Ok(outcome?.attach(memory))
}

/// Runs a procedure once. Returns its outcome and cost. The outcome is a conflict if it did not see a consistent state.
fn attempt(
    invocation: &Invocation,
    services: &Services,
    source: &LocalSource<'_>,
    mode: Mode,
    reserve: threads::Reserve<'_>,
) -> (Result<Outcome>, usize) {
    let epoch = source.state.epoch();
    let (budget, is_stale) = match mode {
        Mode::Pinned => (usize::MAX, false),
        Mode::Unpinned { budget, is_stale } => (budget, is_stale),
    };
    // A count on its own is one read, and a stale scan does not guarantee a consistent view.
    let is_count =
        !invocation.is_transaction && invocation.has_command(|spec| matches!(spec.name, "dbsize" | "memory"));
    let needs_one_state = mode != Mode::Pinned && !is_stale && !is_count;
    let scans = |spec: &Spec| matches!(spec.name, "keys" | "scan" | "randomkey") || spec.has(Flags::SCRIPTING);
    let may_scan = !needs_one_state || invocation.is_transaction || invocation.has_command(scans);
    let generation = (needs_one_state && may_scan).then(|| source.state.generation());
    let settings = Settings::new(source, &services.clock);
    let settings = Settings { budget, reserve, is_read_only: true, may_scan, ..settings };
    let Execution { outcome, changes, cost } = invocation.execute(services, settings);
    let validate = |outcome| {
        let is_overtaken = changes.has_scan && generation.is_some_and(|before| before != source.state.generation());
        if probes::QUERY_RANGE_CHANGED.finds(is_overtaken) {
            return Err(Error::Conflict);
        }
        if mode != Mode::Pinned {
            check_reads(source.state, &changes.expected)?;
        }
        if probes::QUERY_STATE_REPLACED.finds(epoch.is_none() || source.state.epoch() != epoch) {
            return Err(Error::Unavailable("the node is installing a snapshot".to_owned()));
        }
        if !changes.writes.is_empty() {
            return Err(Error::PermissionDenied("the user cannot write any keys".to_owned()));
        }
        Ok(outcome)
    };
    (outcome.and_then(validate), cost)
}

/// Fails with a conflict unless all reads were valid at one point in time.
fn check_reads(state: &dyn StateReader, reads: &[Expected]) -> Result<()> {
    let generation = || (reads.len() > 1).then(|| state.generation());
    for _ in 0..VALIDATIONS_MAX {
        let before = generation();
        for expected in reads {
            let now = state.get(&expected.key, None)?;
            let has_changed = now.as_ref().map(|now| fingerprint(&now.value)) != expected.value
                || expected.expiry.is_some_and(|expiry| now.is_none_or(|now| now.expiry != expiry));
            if probes::QUERY_KEY_CHANGED.finds(has_changed) {
                return Err(Error::Conflict);
            }
            if before.is_some() {
                probes::QUERY_VALIDATING.widen();
            }
        }
        if !probes::QUERY_VALIDATION_OVERTAKEN.finds(generation() != before) {
            return Ok(());
        }
    }
    Err(Error::Conflict)
}
