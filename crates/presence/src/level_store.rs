//! The store backed by a Coracle database: leases expire with their processes, transactions declare deaths, and a watch
//! reports them.

mod view;

use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use coracle_level::{
    Condition, HandleOptions, KeyRange, Lease, LeaseId, Level, Step, StepResult, Transaction, Watch, store::Kv,
};
use tokio::time::{Instant, sleep};

use self::view::{Keys, View, claim_value, node_value, parse_node_value};
use crate::{
    Error, Incarnation, Node, Options, Result,
    session::{Backend, CONFIRMED_TTL, News, Outcome, Reply, Request, Session, Update},
};

/// Maximum number of deaths in a transaction.
const BATCH_MAX: usize = 1000;
/// Maximum number of unconfirmed deaths. Beyond that, new deaths evict existing deaths.
const DEATHS_MAX: usize = 10_000;

pub(crate) struct LevelStore(pub(crate) Arc<dyn Kv>);

impl Backend for LevelStore {
    fn open(&self, options: &Options) -> Box<dyn Session> {
        Box::new(LevelSession::new(self.0.clone(), options))
    }
}

struct LevelSession {
    db: Level,
    keys: Keys,
    view: View,
    timeout: Duration,
    /// Random per-process salt.
    salt: u64,
    opened: Instant,
    /// Keeps `view` up to date. `None` before the first request, and after an error.
    watch: Option<Watch>,
    /// Whether the driver has received the nodes since `view` was loaded.
    is_reported: bool,
    lease: Option<Lease>,
    /// The value stored under this node's key.
    value: String,
    /// The last claim's value, and the death that it claimed.
    last_claim: Option<(String, Incarnation)>,
    last_success: Option<Instant>,
    /// Time before which this process declares no deaths.
    quiet_until: Instant,
}

#[async_trait]
impl Session for LevelSession {
    async fn call(&mut self, request: &Request) -> Result<Reply> {
        let last_success = self.last_success.take();
        self.check_pause(last_success);
        // A heartbeat cannot wait, since it is already late after an outage. A registration loads the keys when it
        // completes.
        if self.watch.is_none() && !matches!(request, Request::Beat(_) | Request::Join { .. }) {
            self.load().await?;
        }
        let outcome = self.execute(request).await?;
        self.check_pause(last_success);
        self.last_success = Some(Instant::now());
        let news = if self.is_reported { News::Changes(Vec::new()) } else { News::Nodes(self.nodes()) };
        self.is_reported = true;
        let mut update = self.update(news);
        // If another process was faster, its claim arrives with the next changes. Until then, a further attempt would
        // also fail.
        update.has_deaths &= !matches!((request, &outcome), (Request::Claim { .. }, Outcome::Done));
        Ok(Reply { outcome, update, timeout: self.nodes_timeout() })
    }

    async fn changed(&mut self) -> Update {
        let Some(watch) = &mut self.watch else { return std::future::pending().await };
        let changes = match watch.next().await {
            Some(Ok(changes)) => self.view.apply(&changes),
            // The next request reloads the keys.
            Some(Err(_)) | None => {
                self.watch = None;
                Vec::new()
            }
        };
        self.update(News::Changes(changes))
    }

    fn poll_at(&self) -> Option<Instant> {
        if self.watch.is_none() {
            return Some(self.opened);
        }
        self.view.silent.values().min().map(|at| (*at).max(self.quiet_until))
    }
}

impl LevelSession {
    fn new(kv: Arc<dyn Kv>, options: &Options) -> LevelSession {
        let timeout = options.timeout;
        // A slower response would come too late for the next heartbeat.
        let handle_options =
            HandleOptions { deadline: timeout / 2, backoff_max: timeout / 10, ..HandleOptions::default() };
        let keys = Keys::new(&options.cluster_id);
        let salt = RandomState::new().hash_one(&options.node_id);
        // A process whose heartbeat was late gets a fifth of the timeout to return. The jitter then lets one process
        // declare the death before the others try.
        let delay = 0.2 + (salt % 1000) as f64 / 10_000.0;
        LevelSession {
            db: Level::with_options(kv, handle_options),
            view: View::new(keys.clone(), delay),
            keys,
            timeout,
            salt,
            opened: Instant::now(),
            watch: None,
            is_reported: true,
            lease: None,
            value: String::new(),
            last_claim: None,
            last_success: None,
            quiet_until: Instant::now(),
        }
    }

    /// Postpones declaring deaths if the last response was too long ago.
    ///
    /// The other processes may not have reached the database either, and need time to renew their leases.
    fn check_pause(&mut self, last_success: Option<Instant>) {
        let timeout = self.nodes_timeout();
        if last_success.is_none_or(|last| last.elapsed() > timeout / 2) {
            self.quiet_until = Instant::now() + timeout;
        }
    }

    /// Returns the nodes' timeout, which may differ from an observer's.
    fn nodes_timeout(&self) -> Duration {
        self.view.nodes.values().map(|node| node.timeout).max().unwrap_or(self.timeout)
    }

    fn update(&self, news: News) -> Update {
        Update { news, has_deaths: self.view.unclaimed().next().is_some() }
    }

    fn nodes(&self) -> Vec<Node> {
        let nodes = self.view.nodes.iter();
        nodes.map(|(id, node)| Node { id: id.clone(), incarnation: node.incarnation }).collect()
    }

    /// Reads all keys, and watches them from then on.
    async fn load(&mut self) -> Result<()> {
        let db = &self.db;
        let prefix = self.keys.prefix();
        let load = async {
            let snapshot = db.snapshot().await?;
            let entries = snapshot.prefix(prefix).collect_all().await?;
            let watch = db.watch_after(KeyRange::prefix(prefix), snapshot.revision()).await?;
            Ok::<_, coracle_level::Error>((entries, watch))
        };
        // Loading takes several requests, which could delay the next heartbeat for too long.
        let lease = &self.lease;
        let interval = self.timeout / 4;
        let keep_alive = async {
            loop {
                sleep(interval).await;
                if let Some(lease) = lease
                    && let Err(error) = lease.keep_alive().await
                {
                    return error;
                }
            }
        };
        let (entries, watch) = tokio::select! {
            loaded = load => loaded?,
            error = keep_alive => return Err(error.into()),
        };
        self.view.load(&entries);
        self.is_reported = false;
        self.watch = Some(watch);
        Ok(())
    }

    async fn execute(&mut self, request: &Request) -> Result<Outcome> {
        match request {
            Request::Join { node, is_back } => return self.join(node, *is_back).await,
            Request::Beat(node) => return self.beat(node).await,
            Request::Claim { node, sequence } => return self.claim(node, *sequence).await,
            Request::Poll => self.poll().await?,
            Request::Release { node, death } => {
                let claim =
                    self.view.claims.get(death).filter(|claim| claim.starts_with(&node.incarnation.to_string()));
                if let Some(claim) = claim {
                    let key = self.keys.claim(*death);
                    let conditions = vec![Condition::value_is(&key, claim)];
                    transact(&self.db, conditions, vec![Step::del(&key)], vec![]).await?;
                }
            }
            Request::Confirm(death) => {
                let remember = Step::put_with(self.keys.confirmed(*death), "", CONFIRMED_TTL);
                let then = vec![Step::del(self.keys.death(*death)), Step::del(self.keys.claim(*death)), remember];
                transact(&self.db, vec![], then, vec![]).await?;
            }
            Request::Leave(node) => {
                let key = self.keys.node(&node.id);
                let alive = self.keys.alive(&node.id);
                let conditions = vec![Condition::value_is(&key, &self.value)];
                transact(&self.db, conditions, vec![Step::del(&key), Step::del(alive)], vec![]).await?;
                if let Some(lease) = self.lease.take() {
                    // If this fails, the lease expires on its own.
                    let _ = lease.revoke().await;
                }
                let _ = self.db.close().await;
            }
        }
        Ok(Outcome::Done)
    }

    /// Returns this process's lease, or a new one if it has none.
    async fn lease(&mut self) -> Result<LeaseId> {
        if let Some(lease) = &self.lease {
            return Ok(lease.id());
        }
        let lease = self.db.grant(self.timeout).await?;
        Ok(self.lease.insert(lease).id())
    }

    async fn join(&mut self, node: &Node, is_back: bool) -> Result<Outcome> {
        self.renew().await?;
        let lease = self.lease().await?;
        self.value = node_value(node.incarnation, self.timeout, is_back);
        let key = self.keys.node(&node.id);
        let alive = self.keys.alive(&node.id);
        let then = vec![Step::put(&key, &self.value), Step::put_with(&alive, lease.to_string(), lease)];
        let otherwise = vec![Step::get(&key), Step::get(&alive)];
        let absent = [key.clone(), self.keys.death(node.incarnation), self.keys.confirmed(node.incarnation)];
        let conditions = absent.iter().map(Condition::absent).collect();
        let (has_joined, found) = transact(&self.db, conditions, then, otherwise).await?;
        let owner = found.first().cloned().flatten();
        // The response to an earlier attempt may have been lost.
        if has_joined || owner.as_ref() == Some(&self.value) {
            // Changes from before the registration would remove this node from the view, so the watch begins after it.
            self.load().await?;
            return self.check_keys(node).await;
        }
        // Without an owner, an earlier attempt was executed, and the node was declared dead since.
        let Some(owner) = owner else { return Ok(Outcome::Unknown) };
        let Some((owner, _)) = parse_node_value(&owner) else {
            return Err(Error::Refused(format!("key {} holds data that is not presence data", key.escape_ascii())));
        };
        let lease = found.get(1).cloned().flatten().and_then(|lease| lease.parse().ok());
        let remaining = match lease {
            Some(lease) => remaining(&self.db, LeaseId(lease)).await?,
            None => None,
        };
        let deadline = remaining.map_or(0, |remaining| (self.opened.elapsed() + remaining).as_millis());
        Ok(Outcome::Occupied { owner, deadline: i64::try_from(deadline).unwrap_or(i64::MAX) })
    }

    /// Renews the lease, or forgets it if it has expired.
    async fn renew(&mut self) -> Result<()> {
        let Some(lease) = &self.lease else { return Ok(()) };
        match lease.keep_alive().await {
            Err(coracle_level::Error::LeaseExpired(_)) => self.lease = None,
            other => other?,
        }
        Ok(())
    }

    async fn beat(&mut self, node: &Node) -> Result<Outcome> {
        self.renew().await?;
        self.check_keys(node).await
    }

    /// Checks that a node is registered, and that its `alive` key is attached to its lease.
    ///
    /// That key is missing if an earlier lease has expired. Both keys are missing if the node was declared dead, or if
    /// an application has deleted them.
    async fn check_keys(&mut self, node: &Node) -> Result<Outcome> {
        let lease = self.lease().await?;
        if self.view.is_alive(&node.id, &self.value, lease) {
            return Ok(Outcome::Done);
        }
        let conditions = vec![Condition::value_is(self.keys.node(&node.id), &self.value)];
        let then = vec![Step::put_with(self.keys.alive(&node.id), lease.to_string(), lease)];
        let (is_registered, _) = transact(&self.db, conditions, then, vec![]).await?;
        Ok(if is_registered { Outcome::Done } else { Outcome::Unknown })
    }

    /// Declares nodes dead that have been silent for too long. If there are none, only checks that the database
    /// responds.
    async fn poll(&mut self) -> Result<()> {
        let now = Instant::now();
        let is_due = |at: &Instant| *at <= now && self.quiet_until <= now;
        let silent = self.view.silent.iter().filter(|(_, at)| is_due(at)).take(BATCH_MAX);
        let due: Vec<String> = silent.map(|(id, _)| id.clone()).collect();
        let mut conditions = Vec::new();
        let mut then = Vec::new();
        for id in &due {
            let Some(node) = self.view.nodes.get(id) else { continue };
            let key = self.keys.node(id);
            conditions.extend([Condition::value_is(&key, &node.value), Condition::absent(self.keys.alive(id))]);
            then.extend([Step::del(&key), Step::put(self.keys.death(node.incarnation), id)]);
        }
        if due.is_empty() {
            self.db.contains_key(self.keys.prefix()).await?;
            return Ok(());
        }
        let excess = (self.view.deaths.len() + due.len()).saturating_sub(DEATHS_MAX).min(BATCH_MAX);
        for death in self.view.deaths.keys().take(excess) {
            then.extend([self.keys.death(*death), self.keys.claim(*death)].map(Step::del));
        }
        transact(&self.db, conditions, then, vec![]).await?;
        // If another process has declared some of these deaths, the watch reports that, and a later poll declares the
        // rest.
        let later = Instant::now() + self.nodes_timeout() / 10;
        self.view.silent.extend(due.into_iter().map(|id| (id, later)));
        Ok(())
    }

    /// Claims a death, unless another process is faster. A retried claim returns the same death.
    async fn claim(&mut self, node: &Node, sequence: u64) -> Result<Outcome> {
        let claim = claim_value(node, sequence);
        let repeated = self.last_claim.take().filter(|(last, _)| *last == claim).map(|(_, death)| death);
        // Each process uses a different order, so that few compete for the same death.
        let next = || self.view.unclaimed().min_by_key(|death| death.0 ^ self.salt);
        let Some(death) = repeated.or_else(next) else { return Ok(Outcome::Done) };
        self.last_claim = Some((claim.clone(), death));
        let own = self.keys.node(&node.id);
        let record = self.keys.death(death);
        let key = self.keys.claim(death);
        let is_free = match self.view.claims.get(&death) {
            // The node that made this claim is no longer registered.
            Some(ended) if !self.view.has_claimer(ended) => Condition::value_is(&key, ended),
            // After an unanswered claim, another node may have claimed this death.
            _ => Condition::absent(&key),
        };
        let conditions = vec![Condition::value_is(&own, &self.value), Condition::exists(&record), is_free];
        let then = vec![Step::get(&record), Step::put(&key, &claim)];
        let otherwise = vec![Step::get(&record), Step::get(&key), Step::get(&own)];
        let (has_claimed, found) = transact(&self.db, conditions, then, otherwise).await?;
        let [id, owner, registered] = [0, 1, 2].map(|at: usize| found.get(at).cloned().flatten());
        if !has_claimed && registered.as_ref() != Some(&self.value) {
            return Ok(Outcome::Unknown);
        }
        // The response to an earlier attempt may have been lost.
        let Some(id) = id.filter(|_| has_claimed || owner.as_ref() == Some(&claim)) else {
            self.last_claim = None;
            return Ok(Outcome::Done);
        };
        // The watch reports this change as well, but later.
        self.view.set(&key, Some(claim.as_bytes()));
        Ok(Outcome::Claimed(Node { id, incarnation: death }))
    }
}

/// Executes a transaction. Returns whether its conditions held, and the values that its steps have read.
async fn transact(
    db: &Level,
    conditions: Vec<Condition>,
    then: Vec<Step>,
    otherwise: Vec<Step>,
) -> Result<(bool, Vec<Option<String>>)> {
    let outcome = db.transact(Transaction { conditions, then, otherwise }).await?;
    let text = |result: StepResult| match result {
        StepResult::Value(value) => value.map(|value| String::from_utf8_lossy(&value.value).into_owned()),
        _ => None,
    };
    Ok((outcome.succeeded(), outcome.results.into_iter().map(text).collect()))
}

/// Returns a lease's remaining TTL, or `None` if it has expired.
async fn remaining(db: &Level, lease: LeaseId) -> Result<Option<Duration>> {
    let Some(lease) = db.lease(lease).await? else { return Ok(None) };
    Ok(lease.status().await?.map(|status| status.remaining))
}

impl From<coracle_level::Error> for Error {
    fn from(error: coracle_level::Error) -> Error {
        use coracle_level::Error as Cause;
        match error {
            // A new cluster only supports leases a moment after it starts.
            Cause::Unsupported(_)
            | Cause::Closed
            | Cause::LeaseExpired(_)
            | Cause::SnapshotGone(_)
            | Cause::Compacted { .. } => Error::Unavailable(error.to_string()),
            _ if error.is_retryable() || error.has_unknown_outcome() => Error::Unavailable(error.to_string()),
            _ => Error::Refused(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
