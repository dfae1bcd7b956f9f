//! The requests that the application executes on one of its ledgers.

use anyhow::Result;
use coracle::{
    Consistency, Detail, Node, Observation, Reply, RequestError, SubscriptionError, core::Index, storage::files,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Application, PEER_TIMEOUT};
use crate::{
    clients::{Failure, Outcome},
    shape::millis,
    trace::{count, violation},
};

/// A request. The response is a list of entries, or empty.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    /// Returns the ledger that ends with the new entry.
    Append(String),
    /// Like `Append`, but also waits until all members have applied the entry.
    AppendAndWait(String),
    /// Returns the replica's own ledger.
    ReadStale,
    /// Returns the ledger, with a linearizable query.
    Read,
    /// Returns the ledger, with a stale query after the replica has caught up.
    CatchUp,
    /// Returns the entries in the replica's log, and those that follow soon.
    Subscribe,
    /// Returns `TERM LEADER` for each leader that the replica knows now or soon.
    Observe,
    /// Returns the metadata of all members.
    Metadata,
    /// Sets the member's metadata.
    SetMetadata(String),
    /// Removes the member, and deletes its replica.
    Leave,
    /// Makes the process a voter.
    Join,
    /// Deletes the group on all members.
    Delete,
    /// Returns the replica's [`GroupState`](coracle::GroupState), if it has one.
    State,
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        match error {
            RequestError::Unknown => Failure::Unknown(error.to_string()),
            RequestError::Rejected(_) | RequestError::LowSpace => Failure::Rejected(error.to_string()),
            _ => violation(format_args!("no fault explains this error: {error}")),
        }
    }
}

fn entries(reply: &Reply) -> Vec<String> {
    String::from_utf8_lossy(&reply.data).lines().map(str::to_owned).collect()
}

impl Application {
    pub(super) async fn execute(&self, group: u64, request: Request) -> Outcome<Vec<String>> {
        let node = || self.node(group);
        if node().is_ok_and(|node| node.group().is_hibernating()) {
            count("requests to hibernating groups");
        }
        let done = match request {
            Request::Append(entry) => return Ok(entries(&node()?.propose(entry).await?)),
            Request::AppendAndWait(entry) => return append_and_wait(&node()?, entry).await,
            Request::Read => return Ok(entries(&node()?.query("", Consistency::Linearizable).await?)),
            Request::ReadStale => return Ok(entries(&node()?.query("", Consistency::Stale).await?)),
            Request::CatchUp => return catch_up(&node()?).await,
            Request::Subscribe => return Ok(subscribe(&node()?).await),
            Request::Observe => return Ok(observe(&node()?).await),
            Request::Metadata => return Ok(metadata(&node()?)),
            Request::State => return Ok(vec![format!("{:?}", self.state(group))]),
            Request::SetMetadata(text) => node()?.set_metadata(text, PEER_TIMEOUT).await.map_err(Into::into),
            Request::Leave => self.leave(group).await,
            Request::Join => self.join(group).await,
            Request::Delete => self.delete(group).await,
        };
        done.map(|()| Vec::new()).map_err(|error| self.failure(error))
    }

    async fn leave(&self, group: u64) -> Result<()> {
        let _placement = self.placement[&group].try_lock()?;
        if let Some(node) = self.groups.get(group) {
            // An earlier attempt may have succeeded.
            timeout(PEER_TIMEOUT, node.leave(node.id())).await.ok();
        }
        Ok(self.groups.delete_replica(group).await?)
    }

    async fn join(&self, group: u64) -> Result<()> {
        let _placement = self.placement[&group].try_lock()?;
        // A delayed request may have removed the member again.
        if self.groups.delete_replica(group).await.is_ok() {
            files::remove(&self.ledger_path(group))?;
        }
        let node = match self.groups.get(group) {
            Some(node) => node,
            None => self.start_ledger(group, |builder| builder.join(&self.peers)).await?,
        };
        Ok(node.wait_until_voter(node.id(), PEER_TIMEOUT).await.map(drop)?)
    }

    async fn delete(&self, group: u64) -> Result<()> {
        let _placement = self.placement[&group].try_lock()?;
        Ok(self.groups.delete_group(group).await?)
    }
}

async fn append_and_wait(node: &Node, entry: String) -> Outcome<Vec<String>> {
    let reply = node.propose(entry).await?;
    for member in node.peers().iter().map(|peer| peer.id).chain([node.id()]) {
        let applied = node.wait_until_applied(member, reply.index, PEER_TIMEOUT).await;
        applied.map_err(|error| Failure::Unknown(error.to_string()))?;
    }
    Ok(entries(&reply))
}

fn metadata(node: &Node) -> Vec<String> {
    let members = &node.group().raft_status().membership.nodes;
    members.iter().map(|member| String::from_utf8_lossy(&member.metadata).into_owned()).collect()
}

async fn catch_up(node: &Node) -> Outcome<Vec<String>> {
    node.group().catch_up().await?;
    Ok(entries(&node.query("", Consistency::Stale).await?))
}

async fn subscribe(node: &Node) -> Vec<String> {
    let mut subscription = node.subscribe(Index(1));
    let mut entries = Vec::new();
    let read = async {
        while let Some(next) = subscription.next().await {
            match next {
                Ok(command) => entries.push(String::from_utf8_lossy(&command.data).into_owned()),
                Err(SubscriptionError::Compacted { first_available, .. }) if entries.is_empty() => {
                    subscription = node.subscribe(first_available);
                }
                Err(_) => break,
            }
        }
    };
    timeout(millis(500), read).await.ok();
    entries
}

async fn observe(node: &Node) -> Vec<String> {
    let mut observer = node.observe(Detail::Traffic);
    let status = node.group().raft_status();
    let mut leaders = vec![(status.term, status.leader)];
    let read = async {
        while let Some(observation) = observer.next().await {
            if let Observation::LeaderChanged { term, leader } = observation {
                leaders.push((term, leader));
            }
        }
    };
    timeout(millis(500), read).await.ok();
    leaders.into_iter().filter_map(|(term, leader)| Some(format!("{term} {}", leader?))).collect()
}
