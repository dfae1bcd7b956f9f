//! A group with a typed state machine, which is upgraded while it runs.

mod releases;
mod requests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use coracle::{
    BuildError, GroupBuilder, JoinRefusal, Node, StartError, StopReason,
    typed::{Typed, TypedMachine},
};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{sleep, timeout};

pub(crate) use self::{
    releases::{Command, Entry, FirstJournal, Line, SecondJournal},
    requests::{Request, convert, lines},
};
use super::{Application, Call, PEER_TIMEOUT, call};
use crate::{
    bucket,
    clients::Outcome,
    os::{self, Host},
    shape::millis,
    trace::count,
};

/// The group's number. Its restored copies have higher ones.
pub(crate) const GROUP: u64 = 10;

/// The hosts on which the second release is installed. A replica uses it from its next start.
pub(crate) static UPGRADED: Mutex<BTreeSet<Host>> = Mutex::new(BTreeSet::new());

/// The time at which each host last began to shut down its replica for a deployment.
static SHUTDOWNS: Mutex<BTreeMap<Host, Duration>> = Mutex::new(BTreeMap::new());

/// Returns whether a host's disk has hung since its last deployment began.
pub(crate) fn was_shut_down_on_hung_disk(host: Host) -> bool {
    let hangs_until = os::with_disk(host, |disk| disk.hangs_until);
    SHUTDOWNS.lock().get(&host).is_some_and(|began| *began < hangs_until)
}

/// Either release's state machine.
pub(crate) trait Journal:
    TypedMachine<Reply = Option<Line>, Query = (), Answer = Vec<Entry>> + Default + Serialize + DeserializeOwned
{
}

impl Journal for FirstJournal {}
impl Journal for SecondJournal {}

impl Application {
    /// Starts the replica. On a machine that has lost its data, it replaces the previous member.
    pub(super) async fn start_journal(&self) -> Result<()> {
        if self.is_replacement {
            // The others may complete the upgrade while this host is not a member.
            UPGRADED.lock().insert(self.host);
        }
        loop {
            let is_upgraded = UPGRADED.lock().contains(&self.host);
            let builder =
                if is_upgraded { self.journal::<SecondJournal>(GROUP) } else { self.journal::<FirstJournal>(GROUP) };
            let builder = if self.is_replacement { builder.join(&self.peers) } else { builder.peers(&self.peers) };
            let builder = if self.shape.has_archive() { builder.archive(bucket::JOURNAL.archive()) } else { builder };
            let member = match self.start(GROUP, builder).await {
                Err(BuildError::Start(StartError::NotTakenIn(JoinRefusal::Wiped { member }))) => member,
                started => return Ok(started.map(drop)?),
            };
            for other in self.others() {
                let removal = Call::Journal(Request::Remove(member.0));
                let removed: Result<Outcome<Vec<Line>>, _> = timeout(PEER_TIMEOUT, call(other, &removal)).await;
                if matches!(removed, Ok(Ok(_))) {
                    count("journal members replaced");
                    break;
                }
            }
            sleep(millis(100)).await;
        }
    }

    fn journal<J: Journal>(&self, group: u64) -> GroupBuilder {
        let machine = Typed::new(J::default()).durable_initial_state().compare_exactly();
        let machine = if self.shape.migrates_early { machine.migrate_early() } else { machine };
        let machine = if self.host.is_multiple_of(2) { machine.inline() } else { machine };
        self.groups.group(group).state_machine(machine)
    }

    /// Restarts the replica, unless it runs the installed release.
    async fn deploy(&self, node: Node) -> Result<()> {
        let _placement = self.placement[&GROUP].try_lock()?;
        if node.typed::<SecondJournal>().is_ok() == UPGRADED.lock().contains(&self.host) {
            return Ok(());
        }
        let now = os::now();
        SHUTDOWNS.lock().insert(self.host, now);
        let reason = node.shutdown().await;
        ensure!(reason == StopReason::Shutdown, reason);
        if let Err(error) = self.start_journal().await.context("the journal has not restarted") {
            self.failures.send(error).ok();
        }
        Ok(())
    }
}
