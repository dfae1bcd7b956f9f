//! `coracle health`: tells a script whether the cluster has a quorum.

use std::time::Instant;

use coracle::{
    client::ClusterError,
    level::{Error, ReadAt, store::Kv},
};
use serde_json::json;

use crate::common::{
    connect::{self, ClusterArgs},
    exit::Outcome,
    out,
};

pub(crate) async fn run(cluster: &ClusterArgs) -> Outcome {
    let (client, started) = (connect::client(cluster)?, Instant::now());
    // This linearizable read needs no role.
    match client.data_size().await {
        Ok(_) => {}
        Err(ClusterError::Call(Error::Unsupported(_))) => {
            _ = client.contains_many(ReadAt::Linearizable, Vec::new()).await?
        }
        Err(error) => return Err(error.into()),
    }
    let millis = started.elapsed().as_millis();
    out::result(
        cluster,
        json!({ "healthy": true, "took_ms": millis }),
        format_args!("healthy: a quorum responded in {millis} ms"),
    )
}
