//! Tells a cluster that a restore or recovery has replaced from one that is only unavailable.

use std::sync::Arc;

use coracle_level::Error;
use tokio::task::JoinSet;

use crate::{
    connection::{
        Endpoint,
        failure::{AttemptResult, Failure},
    },
    routing::{Inner, discovery::status},
};

/// Returns the cluster that a node last reported, unless it is the client's own.
fn foreign_cluster(client: &Inner, node: &Endpoint) -> Option<u64> {
    node.contact.cluster_id().filter(|id| client.cluster.is_foreign(Some(*id)))
}

/// Keeps a request from a node that would reject it. The retries end if all nodes would, because one that is merely
/// down may still return with the client's cluster.
pub(super) fn check_node(client: &Inner, node: &Endpoint) -> AttemptResult<()> {
    let Some(id) = foreign_cluster(client, node) else { return Ok(()) };
    let why = format!("the node belongs to another cluster, {id:016x}");
    let is_final = client.known().iter().all(|node| foreign_cluster(client, node).is_some());
    Err(if is_final { Failure::Error(Error::Rejected(why)) } else { Failure::NotSent(why) })
}

/// Describes the change if some node now belongs to another cluster, and none from the client's own responds.
pub(super) async fn describe_change(client: &Arc<Inner>) -> Option<String> {
    let nodes = client.known();
    nodes.iter().find_map(|node| foreign_cluster(client, node))?;
    let mut requests = JoinSet::new();
    for node in nodes {
        let timeout = client.options.status;
        requests.spawn(async move { (status(&node, timeout).await.map_err(Failure::from), node) });
    }
    let mut change = None;
    for (response, node) in requests.join_all().await {
        match response {
            Ok(status) => {
                let id = status.cluster_id.filter(|id| client.cluster.is_foreign(Some(*id)))?;
                change = Some(format!("{} now belongs to cluster {id:016x}", node.address));
            }
            // A node that is starting does not name its cluster yet.
            Err(Failure::Error(_)) => return None,
            Err(_) => {}
        }
    }
    change
}
