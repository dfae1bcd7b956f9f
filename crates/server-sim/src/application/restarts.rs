//! Restarts of a group's replica, for a deployment or on a machine that has lost its data.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};
use coracle::{BuildError, GroupBuilder, JoinRefusal, Node, StartError, StopReason, core::NodeId};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Application, Call, PEER_TIMEOUT, call};
use crate::{
    clients::Outcome,
    os::{self, Host},
    shape::millis,
    trace::count,
};

/// The time at which each host last began to shut down a replica for a deployment.
static SHUTDOWNS: Mutex<BTreeMap<Host, Duration>> = Mutex::new(BTreeMap::new());

/// Returns whether a host's disk has hung since its last deployment began.
pub(crate) fn was_shut_down_on_hung_disk(host: Host) -> bool {
    let hangs_until = os::with_disk(host, |disk| disk.hangs_until);
    SHUTDOWNS.lock().get(&host).is_some_and(|began| *began < hangs_until)
}

impl Application {
    /// Starts a replica. On a machine that has lost its data, it replaces the previous member.
    pub(super) async fn start_or_replace(
        &self,
        group: u64,
        builder: impl Fn() -> GroupBuilder,
    ) -> Result<Node, BuildError> {
        loop {
            let builder = if self.is_replacement { builder().join(&self.peers) } else { builder().peers(&self.peers) };
            let member = match self.start(group, builder).await {
                Err(BuildError::Start(StartError::NotTakenIn(JoinRefusal::Wiped { member }))) => member,
                started => return started,
            };
            for other in self.others() {
                let removal = Call::Remove { group, member: member.0 };
                let removed: Result<Outcome<()>, _> = timeout(PEER_TIMEOUT, call(other, &removal)).await;
                if matches!(removed, Ok(Ok(()))) {
                    count("members of typed groups replaced");
                    break;
                }
            }
            sleep(millis(100)).await;
        }
    }

    pub(super) async fn remove(&self, group: u64, member: u64) -> Outcome<()> {
        self.node(group)?.leave(NodeId(member)).await.map(drop).map_err(|error| self.failure(error.into()))
    }

    pub(super) async fn shut_down_for_deploy(&self, node: &Node) -> Result<()> {
        let now = os::now();
        SHUTDOWNS.lock().insert(self.host, now);
        let reason = node.shutdown().await;
        ensure!(reason == StopReason::Shutdown, reason);
        Ok(())
    }
}
