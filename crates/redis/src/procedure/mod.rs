//! Runs procedures: single commands, transactions and scripts.
//!
//! A procedure that may write goes through the [router](router) to a serial [executor](executor), normally the
//! leader's. A read-only procedure runs [on the client's node](query). On a store in another process,
//! procedures run [optimistically](portable).

mod backlog;
mod blocking;
mod contention;
mod executor;
mod flush;
mod invocation;
mod job;
#[cfg(test)]
mod layout_tests;
mod link;
mod long;
mod message;
mod notes;
mod outbox;
mod portable;
mod query;
mod recent;
mod router;
mod runner;
mod speculation;
mod threads;
mod throttled;
mod tickets;
mod turns;
mod waiting;

use std::{collections::VecDeque, sync::Arc};

use coracle_level::{
    Error, HandleOptions, Level, ReadAt,
    handle::Sessions,
    internal::retry,
    procedure::{LocalReplica, StateReader},
    store::{Answer, Call, Kv, KvExt, OrderedWriter, WriteRequest, WriteResponse},
};
use coracle_listener::{Account, Budget, Purpose};

pub(crate) use self::{
    blocking::Wait,
    invocation::{Invocation, Outcome, Watched},
    portable::hold,
};
use self::{
    router::{RoutedKv, Router},
    threads::Threads,
    waiting::Waiting,
};
use crate::{
    access::Access,
    command::{Services, direct::Context},
    cpu,
    discovery::Topology,
};

/// The state that all connections share for their procedures.
pub(crate) struct Procedures {
    services: Arc<Services>,
    /// The store, without permission checks.
    kv: Arc<dyn Kv>,
    /// `None` if the store has no replica in this process.
    router: Option<Arc<Router>>,
    waiting: Arc<Waiting>,
    threads: Threads,
}

impl Procedures {
    /// Creates the state. Other nodes' procedures are charged to `budget`.
    pub(crate) fn new(
        kv: Arc<dyn Kv>,
        services: Arc<Services>,
        topology: Option<Arc<dyn Topology>>,
        budget: &Budget,
    ) -> Procedures {
        let waiting = Arc::new(Waiting::new(Level::new(kv.clone())));
        let router = |replica| Router::new(kv.clone(), replica, services.clone(), waiting.clone(), topology, budget);
        let router = kv.replica().map(router).map(Arc::new);
        Procedures { services, kv, router, waiting, threads: Threads::default() }
    }

    /// Receives the other nodes' procedures and replies until dropped.
    pub(crate) fn run(&self) -> impl Future<Output = ()> + Send + use<> {
        let running = self.router.clone().map(Router::run);
        async move {
            if let Some(running) = running {
                running.await;
            }
        }
    }

    /// Waits until another node probes for an executor.
    pub(crate) async fn wait_for_probe(&self) {
        match &self.router {
            Some(router) => router.was_probed.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the number of clients that wait in a blocking command.
    pub(crate) fn blocked_clients(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the local replica's state, if there is one.
    pub(crate) fn state(&self) -> Option<&dyn StateReader> {
        self.router.as_ref().map(|router| &*router.state)
    }
}

/// One connection's access to the store.
pub(crate) struct Caller {
    procedures: Arc<Procedures>,
    pub(crate) account: Account,
    pub(crate) access: Access,
    /// The store with the client's permissions, for reads.
    pub(crate) db: Level,
    /// Orders the connection's writes and procedures.
    pub(crate) writer: OrderedWriter,
    /// `None` if the client's store must see every request.
    replica: Option<(Arc<dyn LocalReplica>, Arc<dyn StateReader>)>,
}

impl Caller {
    pub(crate) fn new(procedures: Arc<Procedures>, account: Account, access: Access, sessions: &Sessions) -> Caller {
        let kv = access.0.as_ref().map_or_else(|| procedures.kv.clone(), |rights| rights.kv());
        let (writes, replica): (Arc<dyn Kv>, _) = match procedures.router.clone().zip(kv.replica()) {
            Some((router, replica)) => {
                let state = router.state.clone();
                (
                    Arc::new(RoutedKv { kv: kv.clone(), router, user: replica.user(), account: account.clone() }),
                    Some((replica, state)),
                )
            }
            None => (kv.clone(), None),
        };
        Caller {
            procedures,
            account,
            access,
            db: Level::new(kv),
            writer: OrderedWriter::new(writes, sessions),
            replica,
        }
    }

    /// Returns the replica's state if procedures can use it, and can be pipelined with [`Invocation::call`].
    fn state(&self) -> Option<&Arc<dyn StateReader>> {
        self.replica.as_ref().map(|(_, state)| state).filter(|state| state.is_supported())
    }

    pub(crate) fn has_executor(&self) -> bool {
        self.state().is_some()
    }

    pub(crate) fn has_third_layout(&self) -> bool {
        self.state().is_some_and(|state| state.has_third_layout())
    }

    /// Returns whether the client may write an internal row as [`Effects`](coracle_level::procedure::Effects), which
    /// can exceed the quota. The store checks no roles for such a row then.
    pub(crate) fn may_use_margin(&self, row: &[u8]) -> bool {
        self.state().is_some_and(|state| state.has_margin()) && self.access.may_write(row)
    }

    /// Calls `find` with the context for direct requests.
    pub(crate) fn with_context<T>(&self, database: u32, find: impl FnOnce(&Context<'_>) -> T) -> T {
        let Procedures { services, router, .. } = &*self.procedures;
        let is_contended = |key: &_| router.as_ref().is_some_and(|router| router.contention.includes(key));
        let has_executor = self.has_executor();
        let may_use_margin = &|row: &[u8]| self.may_use_margin(row);
        find(&Context { services, database, has_executor, is_contended: &is_contended, may_use_margin })
    }

    /// Runs one procedure. The connection must have nothing else in flight.
    pub(crate) async fn invoke(self: &Arc<Caller>, at: ReadAt, invocation: Invocation) -> Result<Outcome, Error> {
        if let Some((replica, state)) = &self.replica
            && !state.is_supported()
        {
            replica.wait_for_support().await;
        }
        if let Some(outcome) = flush::at_once(self, &invocation).await? {
            return Ok(outcome);
        }
        let is_query = invocation.is_read || !self.access.is_writer();
        match self.state() {
            Some(state) if is_query && invocation.watched.is_empty() => {
                self.read_barrier(at).await?;
                query::run(self, state, at, invocation).await
            }
            // Checking watched keys takes a log entry, and a user who cannot write has no session for the executor.
            Some(_) if self.access.is_writer() => {
                let answer = Answer::Updated(self.writer.update(invocation.request()).await?);
                cpu::spend(outcome_cost(&answer)).await;
                self.outcome(answer)
            }
            _ => Box::pin(portable::run(self, invocation)).await,
        }
    }

    /// Runs read-only procedures after one shared read barrier. Stops once their replies exceed `bytes_max`, and leaves
    /// the rest in `invocations`.
    pub(crate) async fn query(
        self: &Arc<Caller>,
        at: ReadAt,
        invocations: &mut VecDeque<(u64, Invocation)>,
        bytes_max: usize,
    ) -> Vec<(u64, Result<Outcome, Error>)> {
        let barrier = if self.has_executor() { Some(self.read_barrier(at).await) } else { None };
        let mut outcomes = Vec::with_capacity(invocations.len());
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some((number, invocation)) = invocations.pop_front()
        {
            let outcome = match (&barrier, self.state()) {
                (Some(Err(error)), _) => Err(error.clone()),
                (Some(Ok(())), Some(state)) => query::run(self, state, at, invocation).await,
                _ => Box::pin(self.invoke(at, invocation)).await,
            };
            bytes += outcome.as_ref().map_or(0, Outcome::bytes);
            outcomes.push((number, outcome));
        }
        outcomes
    }

    /// Runs a blocking command on this node's replica. Returns its outcome if that is to wait, which writes nothing.
    async fn try_block_locally(self: &Arc<Caller>, invocation: &Invocation) -> Option<Outcome> {
        let state = self.state()?;
        let is_blocked = |outcome: &Outcome| matches!(outcome, Outcome::Blocked(..));
        let look = async || query::run(self, state, ReadAt::Stale, invocation.clone()).await.ok().filter(is_blocked);
        // The first look spares a busy queue the read barrier.
        look().await?;
        self.read_barrier(ReadAt::Linearizable).await.ok()?;
        look().await
    }

    /// Waits until the replica's state has the consistency `at`.
    async fn read_barrier(&self, at: ReadAt) -> Result<(), Error> {
        let kv = self.db.kv();
        retry(&HandleOptions::default(), || kv.contains_many(at, Vec::new())).await.map(drop)
    }

    /// Returns the outcome in the answer to [`Invocation::call`].
    pub(crate) fn outcome(&self, answer: Answer) -> Result<Outcome, Error> {
        let Answer::Updated(WriteResponse::Completed(revision, reply)) = answer else {
            return Err(Error::Unknown("unexpected response type from the store".to_owned()));
        };
        let outcome =
            message::decode::<Result<Outcome, Error>>(&reply).map_err(|error| Error::Unknown(error.to_string()))??;
        if matches!(outcome, Outcome::Replies { has_messages: true, .. }) {
            self.procedures.services.hub.record(revision);
        }
        // The decoded copy takes the place of the encoded one in the budget (C34).
        drop(reply);
        Ok(outcome.attach(self.account.reservation(Purpose::Write)))
    }
}

/// Returns the [cost](cpu) of [`Caller::outcome`].
pub(crate) fn outcome_cost(answer: &Answer) -> usize {
    if let Answer::Updated(WriteResponse::Completed(_, reply)) = answer { reply.len() } else { 0 }
}

impl Invocation {
    fn request(&self) -> WriteRequest {
        WriteRequest::Signal(message::encode(self))
    }

    /// Returns the call that runs the procedure in the [writer's](Caller::writer) pipeline.
    pub(crate) fn call(&self) -> Call {
        Call::Update { update: self.request(), once: None }
    }
}
