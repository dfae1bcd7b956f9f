//! Ends watches whose cluster has been replaced by `coracle restore` or `coracle recover`.

use std::sync::Arc;

use coracle_level::{Error, Result, Revision};
use tokio::task::JoinSet;

use crate::routing::{Inner, discovery::status};

/// Lowest revision at which a restored cluster starts by default.
const RESTORED_START_MIN: u64 = 1_000_000_000;

/// Waits for a watch after revision `after` to open. If a restored cluster has replaced the client's own, returns
/// [`Error::Compacted`] instead of [`Error::Unavailable`], on which the watch would retry forever.
pub(crate) async fn check<T>(
    client: Arc<Inner>,
    after: Option<u64>,
    opening: impl Future<Output = Result<T>>,
) -> Result<T> {
    let opened = opening.await;
    let (Err(Error::Unavailable(_)), Some(after)) = (&opened, after) else { return opened };
    let mut requests = JoinSet::new();
    for endpoint in client.known() {
        let timeout = client.options.status;
        requests.spawn(async move { status(&endpoint, timeout).await });
    }
    let nodes: Vec<_> = requests.join_all().await.into_iter().flatten().collect();
    // A node that bootstrapped an empty cluster by accident is foreign too, but its log starts low.
    let is_replaced = nodes.iter().all(|node| client.cluster.is_foreign(node.cluster_id));
    match nodes.iter().map(|node| node.base_index).max() {
        Some(start) if is_replaced && (start > after || start >= RESTORED_START_MIN) => {
            Err(Error::Compacted { after: Revision(after), oldest: Revision(start) })
        }
        _ => opened,
    }
}
