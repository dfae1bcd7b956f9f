//! Call routing: picks a node for each attempt, and retries until the deadline.

mod contact;
pub(crate) mod discovery;
mod leases;
mod members;
mod refusals;

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{Arc, atomic::AtomicBool},
    task::Poll,
    time::Duration,
};

use coracle_level::{
    Error, ReadAt, Result,
    internal::{Backoff, unless_timed_out},
    store::Call,
};
use parking_lot::Mutex;
use tokio::time::{self, Instant};

use self::{leases::SnapshotLeases, members::Members, refusals::Refusals};
use crate::{
    ClientOptions,
    connection::{
        Endpoint, Request,
        cluster_pin::ClusterPin,
        failure::{AttemptResult, Failure, RequestKind},
    },
    wire,
};

/// Minimum time between two searches for the leader while another node forwards the requests.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(300);

/// Time without a response after which a call starts looking for another leader.
pub(crate) const SILENCE: Duration = Duration::from_millis(400);

/// Cap that stands in for an unlimited duration, because clocks cannot represent every future instant.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(86_400 * 365);

#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// The leader, or any node while the leader is unknown. That node forwards the request.
    Leader,
    /// Any node, always the same one until it fails.
    Any,
    /// The given node.
    Node(Arc<Endpoint>),
}

/// State shared by a client's clones.
pub(crate) struct Inner {
    pub(crate) options: ClientOptions,
    pub(crate) cluster: ClusterPin,
    /// The configured endpoints. They are never forgotten, because a name or a load balancer may lead to another node
    /// later.
    pub(crate) given: Vec<Arc<Endpoint>>,
    pub(crate) members: Members,
    /// Whether an outage was logged, which happens once for all watches.
    pub(crate) are_watches_cut_off: AtomicBool,
    nodes: Mutex<Nodes>,
    pub(crate) leases: Mutex<SnapshotLeases>,
    /// Held during a background leader search, so that only one runs at a time.
    search: tokio::sync::Mutex<()>,
}

/// Nodes that receive requests.
struct Nodes {
    /// Never empty.
    all: Vec<Arc<Endpoint>>,
    /// Index in `all` for requests to the leader.
    preferred: usize,
    /// Index in `all` for stale reads. It starts out random, so that clients spread over the nodes.
    reader: usize,
    /// Whether the preferred node is believed to be the leader.
    is_leader: bool,
    /// Start time of the last background search.
    searched_at: Option<Instant>,
}

impl Inner {
    /// Creates the state for a new client. `all` must not be empty.
    pub(crate) fn new(options: ClientOptions, cluster: ClusterPin, all: Vec<Arc<Endpoint>>) -> Inner {
        let reader = getrandom::u32().unwrap_or(0) as usize % all.len();
        Inner {
            options,
            cluster,
            given: all.clone(),
            members: Members::default(),
            are_watches_cut_off: AtomicBool::new(false),
            nodes: Mutex::new(Nodes { all, preferred: 0, reader, is_leader: false, searched_at: None }),
            leases: Mutex::default(),
            search: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns the number of nodes that receive requests.
    pub(crate) fn node_count(&self) -> usize {
        self.nodes.lock().all.len()
    }

    /// Returns all known nodes, starting with the configured endpoints.
    pub(crate) fn known(&self) -> Vec<Arc<Endpoint>> {
        let nodes = self.nodes.lock();
        self.given.iter().chain(nodes.all.iter().filter(|endpoint| !self.is_given(endpoint))).cloned().collect()
    }

    pub(crate) fn is_given(&self, endpoint: &Arc<Endpoint>) -> bool {
        self.given.iter().any(|given| Arc::ptr_eq(given, endpoint))
    }

    /// Adds `responding` to the nodes that receive requests, and removes the former members unless no node would
    /// remain.
    pub(crate) fn update_nodes(&self, responding: &[&Arc<Endpoint>], is_former: impl Fn(&Arc<Endpoint>) -> bool) {
        let mut nodes = self.nodes.lock();
        let mut all = nodes.all.clone();
        for endpoint in responding {
            if all.iter().all(|known| known.address != endpoint.address) {
                all.push(Arc::clone(endpoint));
            }
        }
        all.retain(|endpoint| !is_former(endpoint));
        if all.is_empty() {
            return;
        }
        let moved = |at: usize| all.iter().position(|endpoint| Arc::ptr_eq(endpoint, &nodes.all[at]));
        let preferred = moved(nodes.preferred);
        let reader = moved(nodes.reader);
        let random = getrandom::u32().unwrap_or(0) as usize % all.len();
        nodes.is_leader &= preferred.is_some();
        (nodes.preferred, nodes.reader, nodes.all) = (preferred.unwrap_or(random), reader.unwrap_or(random), all);
    }

    /// Returns the nodes that currently receive writes and stale reads.
    pub(crate) fn in_use(&self) -> Vec<Arc<Endpoint>> {
        let nodes = self.nodes.lock();
        let reader = Some(nodes.reader).filter(|reader| *reader != nodes.preferred);
        [nodes.preferred].into_iter().chain(reader).map(|at| Arc::clone(&nodes.all[at])).collect()
    }

    /// Makes a node the preferred one, and adds it if it is new.
    pub(crate) fn set_leader(&self, leader: &Arc<Endpoint>) {
        let mut nodes = self.nodes.lock();
        let known = nodes.all.iter().position(|endpoint| endpoint.address == leader.address);
        nodes.preferred = known.unwrap_or_else(|| {
            nodes.all.push(Arc::clone(leader));
            nodes.all.len() - 1
        });
        nodes.is_leader = true;
    }

    /// Routes further requests to one of these responding nodes, which forwards them to the leader.
    pub(crate) fn prefer_one_of(&self, responding: &[&Arc<Endpoint>]) {
        let mut nodes = self.nodes.lock();
        let responds = |endpoint: &Arc<Endpoint>| responding.iter().any(|other| Arc::ptr_eq(other, endpoint));
        let Some(first) = nodes.all.iter().position(responds) else { return };
        if !responds(&nodes.all[nodes.preferred]) {
            nodes.preferred = first;
            nodes.is_leader = false;
        }
        if !responds(&nodes.all[nodes.reader]) {
            nodes.reader = first;
        }
    }

    fn choose(self: &Arc<Self>, target: &Target) -> Arc<Endpoint> {
        match target {
            Target::Leader => self.preferred(),
            Target::Any => {
                let nodes = self.nodes.lock();
                Arc::clone(&nodes.all[nodes.reader])
            }
            Target::Node(endpoint) => Arc::clone(endpoint),
        }
    }

    /// Returns the preferred node. If it may not be the leader, starts a search, at most once per interval.
    fn preferred(self: &Arc<Self>) -> Arc<Endpoint> {
        let (endpoint, is_search_due) = {
            let mut nodes = self.nodes.lock();
            let now = Instant::now();
            let is_search_due =
                !nodes.is_leader && nodes.searched_at.is_none_or(|searched_at| now - searched_at >= DISCOVERY_INTERVAL);
            if is_search_due {
                nodes.searched_at = Some(now);
            }
            (Arc::clone(&nodes.all[nodes.preferred]), is_search_due)
        };
        if is_search_due {
            self.search_leader();
        }
        endpoint
    }

    /// Searches for the leader in the background, unless such a search is running.
    fn search_leader(self: &Arc<Self>) {
        let inner = Arc::clone(self);
        tokio::spawn(async move {
            if let Ok(_guard) = inner.search.try_lock() {
                // Ignored here: the next request reports the error.
                let _ = inner.discover().await;
            }
        });
    }

    /// Routes further requests away from `failed`.
    pub(crate) fn avoid(&self, failed: &Arc<Endpoint>) {
        let mut nodes = self.nodes.lock();
        let count = nodes.all.len();
        if Arc::ptr_eq(&nodes.all[nodes.preferred], failed) {
            nodes.preferred = (nodes.preferred + 1) % count;
            nodes.is_leader = false;
        }
        if Arc::ptr_eq(&nodes.all[nodes.reader], failed) {
            nodes.reader = (nodes.reader + 1) % count;
        }
        self.members.refresh_soon();
    }

    /// Sends a request to one node after another until one serves it, a retry would be useless or unsafe, or the
    /// deadline is reached.
    pub(crate) async fn call<T, A, F>(self: &Arc<Self>, kind: RequestKind, target: Target, attempt: A) -> Result<T>
    where
        A: Fn(Arc<Endpoint>) -> F + Send + Sync,
        F: Future<Output = AttemptResult<T>> + Send,
    {
        let now = Instant::now();
        let deadline = now.checked_add(self.options.deadline).unwrap_or(now + DURATION_MAX);
        let mut backoff = backoff();
        let mut history = History::default();
        loop {
            let (endpoint, failure) = match self.ensure_cluster(deadline).await {
                Err(error) => (error.endpoint, error.failure),
                Ok(()) => {
                    let endpoint = history.refusals.next_node(|| self.known()).unwrap_or_else(|| self.choose(&target));
                    // A request for one node must wait for it, whichever node leads. So must a request that the leader
                    // may have refused.
                    let may_move = !matches!(target, Target::Node(_)) && history.refusals.latest().is_none();
                    match self.checked_attempt(kind, may_move, deadline, &endpoint, &attempt).await {
                        Ok(response) => return Ok(response),
                        Err(failure) => (endpoint, failure),
                    }
                }
            };
            history.record(kind, &endpoint, &failure);
            if let Some((endpoint, why)) = history.refusals.verdict(|| self.known()) {
                return Err(Inner::final_error(&endpoint, Error::Unsupported(why).into(), history, None));
            }
            let mut pause = backoff.next_pause();
            if let Failure::Error(Error::Busy { retry_after }) = failure {
                pause = pause.max(retry_after);
            }
            let is_retryable = failure.is_retryable(kind);
            if !is_retryable || Instant::now() + pause >= deadline {
                return Err(Inner::final_error(
                    &endpoint,
                    failure,
                    history,
                    is_retryable.then_some(self.options.deadline),
                ));
            }
            tracing::debug!(endpoint = %endpoint.address, reason = %failure.reason(), "retrying a request");
            if !matches!(failure, Failure::Error(Error::Busy { .. })) {
                self.avoid(&endpoint);
            }
            if unless_timed_out(time::sleep(pause)).await.is_none() {
                return Err(Inner::final_error(&endpoint, failure, history, Some(now.elapsed())));
            }
        }
    }

    /// Waits for one node's response. Gives up early if the request can be retried, may go to another node, and another
    /// node is the leader.
    async fn attempt<T>(
        self: &Arc<Self>,
        kind: RequestKind,
        may_move: bool,
        deadline: Instant,
        endpoint: &Arc<Endpoint>,
        request: impl Future<Output = AttemptResult<T>>,
    ) -> AttemptResult<T> {
        // Giving up early on a request that cannot be retried would only make its outcome unknown.
        let has_timeout = matches!(kind, RequestKind::Read | RequestKind::Idempotent);
        let may_give_up = has_timeout || kind == RequestKind::SlowIdempotent;
        let end = Instant::now().checked_add(self.options.attempt).filter(|_| has_timeout);
        let until = end.map_or(deadline, |end| end.min(deadline));
        let mut request = pin!(request);
        loop {
            let pause = (Instant::now() + SILENCE).min(until);
            match time::timeout_at(pause, &mut request).await {
                Ok(response) => return response,
                Err(_) if pause == until => return Err(Failure::NoResponse("request timed out".to_owned())),
                Err(_) if may_give_up && may_move && self.has_other_leader(endpoint) => {
                    return Err(Failure::NoResponse("no response, and another node has become leader".to_owned()));
                }
                // A hung leader keeps its connections open. Only the other nodes' statuses reveal its successor.
                Err(_) => self.search_leader(),
            }
        }
    }

    /// Waits for a read that may take long, as long as its node answers small reads at the same consistency.
    ///
    /// A retry would only restart the same work, but a hung node must still be abandoned.
    pub(crate) async fn while_responsive<T>(
        self: &Arc<Self>,
        endpoint: &Arc<Endpoint>,
        at: ReadAt,
        request: impl Future<Output = AttemptResult<T>>,
    ) -> AttemptResult<T> {
        let probe = Request::Pipelined(wire::request_to_wire(Call::GetMany { at, keys: Vec::new() })?);
        let may_move = !matches!(at, ReadAt::Revision(_));
        let watchdog = async {
            loop {
                time::sleep(SILENCE.min(self.options.attempt)).await;
                let deadline = Instant::now() + DURATION_MAX;
                let probed = self.attempt(RequestKind::Read, may_move, deadline, endpoint, endpoint.call(&probe));
                // An error from the node also shows that it is alive. The read gets its own error if it has one.
                if let Err(Failure::NotSent(reason) | Failure::NoResponse(reason)) = probed.await {
                    return Failure::NoResponse(reason);
                }
            }
        };
        // Boxed, so that the probe's state does not enlarge the future of every read.
        let mut request = pin!(request);
        let mut watchdog = Box::pin(watchdog);
        poll_fn(|cx| match request.as_mut().poll(cx) {
            Poll::Pending => watchdog.as_mut().poll(cx).map(Err),
            response => response,
        })
        .await
    }

    fn has_other_leader(&self, endpoint: &Arc<Endpoint>) -> bool {
        let nodes = self.nodes.lock();
        nodes.is_leader && !Arc::ptr_eq(&nodes.all[nodes.preferred], endpoint)
    }

    /// Returns the error for a call whose last attempt failed with `failure`. `waited` is set if only a deadline
    /// prevented another attempt.
    fn final_error(endpoint: &Endpoint, failure: Failure, history: History, waited: Option<Duration>) -> Error {
        let timed_out = waited.is_some();
        let History { may_have_taken_effect, no_space, unavailable, refusals } = history;
        // If all disks are full, there is no leader, and the last failure may be a mere timeout. The earlier one
        // explains more.
        let no_space = no_space.filter(|_| timed_out && !matches!(failure, Failure::Error(Error::NoSpace(_))));
        // A node that is down must not hide the reason that another one has given.
        let unavailable = unavailable.filter(|_| !matches!(failure, Failure::Error(_)));
        let refused = refusals.latest().filter(|_| !matches!(failure, Failure::Refused(_)));
        let refused = refused.map(|(node, why)| format!("from {}: {why}", node.address));
        let text = match &failure {
            _ if timed_out => {
                let earlier = no_space.as_ref().or(refused.as_ref()).or(unavailable.as_ref());
                let earlier = earlier.map(|it| format!("; earlier error {it}"));
                let waited = waited.unwrap_or_default().as_millis();
                let address = &endpoint.address;
                let reason = failure.reason();
                format!("gave up after {waited} ms; last error from {address}: {reason}{}", earlier.unwrap_or_default())
            }
            Failure::Error(Error::Unknown(reason)) => reason.clone(),
            _ => format!("{}: {}", endpoint.address, failure.reason()),
        };
        match failure {
            // The state machine returned this error, and it returns the same reply to every attempt.
            Failure::Error(
                error @ (Error::NotAnInteger { .. }
                | Error::QuotaExceeded { .. }
                | Error::SessionExpired(_)
                | Error::LeaseExpired(_)
                | Error::SnapshotGone(_)),
            ) => error,
            // Any other error describes only the last attempt, not those before it (C21).
            _ if may_have_taken_effect => Error::Unknown(text),
            Failure::Error(error @ Error::Busy { .. }) => error,
            Failure::Error(Error::NoSpace(_)) => Error::NoSpace(text),
            Failure::Error(error) if !timed_out => error,
            _ if no_space.is_some() => Error::NoSpace(text),
            _ => Error::Unavailable(text),
        }
    }
}

/// Returns the backoff between a call's attempts.
pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(5), Duration::from_millis(250))
}

/// Earlier attempts' results that matter for a call's next attempt or final error.
#[derive(Default)]
struct History {
    may_have_taken_effect: bool,
    refusals: Refusals,
    /// The last out-of-space failure, with the node's address.
    no_space: Option<String>,
    /// The last reason that a node has given for being unavailable, with its address.
    unavailable: Option<String>,
}

impl History {
    fn record(&mut self, kind: RequestKind, endpoint: &Arc<Endpoint>, failure: &Failure) {
        let is_read = matches!(kind, RequestKind::Read | RequestKind::SlowRead);
        self.may_have_taken_effect |= !is_read && failure.has_unknown_outcome();
        self.refusals.record(endpoint, failure);
        let described = || Some(format!("from {}: {}", endpoint.address, failure.reason()));
        match failure {
            Failure::Error(Error::NoSpace(_)) => self.no_space = described(),
            Failure::Error(Error::Unavailable(_)) => self.unavailable = described(),
            _ => {}
        }
    }
}
