//! `coracle lease`: manages leases, whose keys are deleted together.

use std::time::Duration;

use clap::Subcommand;
use coracle::{
    client::Client,
    level::{
        Error, LeaseId, ReadAt,
        handle::LeaseStatus,
        store::{KvExt, ReadRequest, ReadResponse, WriteRequest, WriteResponse},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out, parse,
    shutdown::ShutdownRequest,
    text,
};

/// Renewals per shortest TTL, so that two attempts may fail.
const RENEWALS: u32 = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum Lease {
    /// Create a lease and print its ID
    Grant {
        /// TTL, restarted by each renewal, such as 30s
        #[arg(value_name = "DURATION", value_parser = parse::ttl)]
        ttl: Duration,
        /// ID for the new lease [default: chosen by the cluster]
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        id: Option<u64>,
    },
    /// List the leases with their remaining TTLs
    List,
    /// Keep leases alive until interrupted
    ///
    /// Each renewal restores the full TTL and is printed. Exits with code 1 if a lease has expired or been revoked.
    KeepAlive {
        /// Renew once, silently, and exit
        #[arg(long)]
        once: bool,
        /// Lease IDs
        #[arg(value_name = "ID", required = true)]
        ids: Vec<u64>,
    },
    /// Revoke a lease, delete its keys and print how many there were
    Revoke {
        /// Lease ID
        id: u64,
    },
    /// Show a lease's remaining TTL and attached keys
    Show {
        /// Lease ID
        id: u64,
    },
}

pub(crate) async fn run(cluster: &ClusterArgs, command: Lease) -> Outcome {
    match command {
        Lease::Grant { ttl, id } => {
            let granted = connect::with_level(cluster, async |level| match id {
                Some(id) => level.grant_with_id(LeaseId(id), ttl).await,
                None => level.grant(ttl).await,
            });
            let id = granted.await?.id();
            out::result(cluster, json!({ "id": id.0, "ttl_ms": ttl.as_millis() }), id)
        }
        Lease::List => {
            let leases = connect::with_level(cluster, async |level| level.leases().await).await?;
            leases.into_iter().try_for_each(|(id, LeaseStatus { ttl, remaining, .. })| {
                let json = json!({ "id": id.0, "ttl_ms": ttl.as_millis(), "remaining_ms": remaining.as_millis() });
                out::result(cluster, json, format_args!("{id}\t{} of {} remaining", millis(remaining), millis(ttl)))
            })
        }
        Lease::KeepAlive { once, ids } => {
            let client = connect::client(cluster)?;
            let leases: Vec<_> = ids.into_iter().map(LeaseId).collect();
            if once {
                renew(&client, &leases).await.map_err(failure)
            } else {
                keep_alive(cluster, &client, &leases).await
            }
        }
        Lease::Revoke { id } => {
            let revoked = connect::with_level(cluster, async |level| match level.lease(LeaseId(id)).await? {
                Some(lease) => lease.revoke().await,
                None => Err(Error::LeaseExpired(LeaseId(id))),
            });
            let removed = revoked.await?;
            out::result(cluster, json!({ "removed": removed }), removed)
        }
        Lease::Show { id } => {
            let status = status(&connect::client(cluster)?, LeaseId(id)).await?;
            if cluster.json {
                let keys: Vec<_> = status.keys.iter().map(|key| text::json(key)).collect();
                let ttl = status.ttl.as_millis();
                let remaining = status.remaining.as_millis();
                return out::line(json!({ "id": id, "ttl_ms": ttl, "remaining_ms": remaining, "keys": keys }));
            }
            out::line(format_args!("{} of {} remaining", millis(status.remaining), millis(status.ttl)))?;
            status.keys.iter().try_for_each(|key| out::line(text::line(key)))
        }
    }
}

/// Renews the leases until the process is asked to stop, or until one of them has expired.
async fn keep_alive(cluster: &ClusterArgs, client: &Client, leases: &[LeaseId]) -> Outcome {
    let mut shutdown = ShutdownRequest::watch(false)?;
    tokio::select! {
        expired = renew_repeatedly(cluster, client, leases) => expired,
        _ = shutdown.wait() => Ok(()),
    }
}

async fn renew_repeatedly(cluster: &ClusterArgs, client: &Client, leases: &[LeaseId]) -> Outcome {
    let mut ttls = Vec::new();
    for lease in leases {
        ttls.push(status(client, *lease).await.map_err(failure)?.ttl);
    }
    let interval = ttls.iter().min().copied().unwrap_or_default() / RENEWALS;
    loop {
        let sent = Instant::now();
        match renew(client, leases).await {
            Ok(()) => {
                for (lease, ttl) in leases.iter().zip(&ttls) {
                    let renewed = json!({ "id": lease.0, "ttl_ms": ttl.as_millis() });
                    out::result(cluster, renewed, format_args!("lease {lease} renewed for {}", millis(*ttl)))?;
                }
            }
            // Leases cannot expire while the cluster has no leader, so only an answer ends the command.
            Err(error) if error.is_retryable() || error.has_unknown_outcome() => {
                out::message(format_args!("warning: lease renewal failed, retrying: {error}"));
            }
            Err(error) => return Err(failure(error)),
        }
        sleep(interval.saturating_sub(sent.elapsed())).await;
    }
}

async fn renew(client: &Client, leases: &[LeaseId]) -> Result<(), Error> {
    let WriteResponse::KeptAlive(renewed) = client.update(WriteRequest::KeepAlive(leases.to_vec()), None).await? else {
        return Err(connect::mismatched());
    };
    let expired = leases.iter().zip(renewed).find(|(_, is_renewed)| !is_renewed);
    expired.map_or(Ok(()), |(lease, _)| Err(Error::LeaseExpired(*lease)))
}

async fn status(client: &Client, lease: LeaseId) -> Result<LeaseStatus, Error> {
    match client.lookup(ReadAt::Linearizable, ReadRequest::Lease(lease)).await?.value {
        ReadResponse::Lease(status) => status.ok_or(Error::LeaseExpired(lease)),
        _ => Err(connect::mismatched()),
    }
}

fn failure(error: Error) -> Failure {
    let Error::LeaseExpired(lease) = error else { return error.into() };
    // The reply to a renewal does not tell these cases apart.
    Failure::new(Code::NotFound, format!("lease {lease} has expired, never existed, or can no longer be renewed")).hint(
        "A lease cannot be renewed once its owner is removed or loses write access to one of its keys. \
         Its keys are deleted when it expires. Create a new lease with `coracle lease grant`.",
    )
}

/// Formats a duration in command-line notation.
fn millis(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}
