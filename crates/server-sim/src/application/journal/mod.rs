//! A group with a typed state machine, which is upgraded while it runs.

mod releases;
mod requests;
mod runs;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use coracle::{
    GroupBuilder, Node,
    typed::{Typed, TypedMachine},
};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use self::{
    releases::{Command, Entry, FirstJournal, Line, SecondJournal},
    requests::{Request, convert, lines},
};
use super::Application;
use crate::{bucket, os::Host};

/// The group's number. Its restored copies have higher ones.
pub(crate) const GROUP: u64 = 10;

/// The hosts on which the second release is installed. A replica uses it from its next start.
pub(crate) static UPGRADED: Mutex<BTreeSet<Host>> = Mutex::new(BTreeSet::new());

/// Either release's state machine.
pub(crate) trait Journal:
    TypedMachine<Reply = Option<Line>, Query = (), Answer = Vec<Entry>> + Default + Serialize + DeserializeOwned
{
}

impl Journal for FirstJournal {}
impl Journal for SecondJournal {}

impl Application {
    pub(super) async fn start_journal(&self) -> Result<()> {
        if self.is_replacement {
            // The others may complete the upgrade while this host is not a member.
            UPGRADED.lock().insert(self.host);
        }
        let builder = || {
            let is_upgraded = UPGRADED.lock().contains(&self.host);
            let builder =
                if is_upgraded { self.journal::<SecondJournal>(GROUP) } else { self.journal::<FirstJournal>(GROUP) };
            if self.shape.has_archive() { builder.archive(bucket::JOURNAL.archive()) } else { builder }
        };
        self.start_or_replace(GROUP, builder).await?;
        Ok(())
    }

    fn journal<J: Journal>(&self, group: u64) -> GroupBuilder {
        let machine = Typed::new(J::default()).compare_exactly();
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
        self.shut_down_for_deploy(&node).await?;
        if let Err(error) = self.start_journal().await.context("the journal has not restarted") {
            self.failures.send(error).ok();
        }
        Ok(())
    }
}
