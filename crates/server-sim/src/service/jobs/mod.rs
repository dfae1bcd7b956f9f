//! A job queue whose state machine and clients `#[coracle::machine]` generates.

pub(crate) mod audit;
mod queue;
pub(crate) mod releases;
pub(crate) mod tasks;

use std::future::pending;

use anyhow::Result;
use coracle::{Node, StopReason, typed::Typed};
use coracle_service::TypedAccess;
use parking_lot::Mutex;

use self::{
    releases::{AnyRelease, first, second, unmarked_argument, unmarked_command},
    tasks::Place,
};
use super::{Release, Service};
use crate::{
    os,
    trace::{note, violation},
};

/// The change for which a release lacks an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unmarked {
    Command,
    Argument,
}

/// The reason why the latest release without an attribute has stopped.
pub(crate) static REJECTION: Mutex<Option<String>> = Mutex::new(None);

impl Service<'_> {
    /// Runs the job queue until another release is installed.
    pub(super) async fn run_jobs(&self) -> Result<()> {
        let storage = self.prepare_storage()?;
        match self.release {
            Release::First => self.serve_jobs::<first::Jobs>(&storage, None).await,
            Release::Unmarked(change) => self.run_unmarked(&storage, *change).await,
            release => {
                if matches!(release, Release::Restored(_)) {
                    audit::note_restore(self.arguments.host);
                }
                self.serve_jobs::<second::Jobs>(&storage, None).await
            }
        }
    }

    /// Runs a release that at once proposes a command which the other members cannot decode.
    async fn run_unmarked(&self, storage: &str, change: Unmarked) -> Result<()> {
        let served = match change {
            Unmarked::Command => {
                let command = unmarked_command::JobsCommand::Redraw {};
                self.serve_jobs::<unmarked_command::Jobs>(storage, Some(command)).await
            }
            Unmarked::Argument => {
                let command = unmarked_argument::JobsCommand::Draw { redraws: Some(1) };
                self.serve_jobs::<unmarked_argument::Jobs>(storage, Some(command)).await
            }
        };
        let Err(error) = served else { return Ok(()) };
        let reason = format!("{error:#}");
        // Any other error ends the process, as in the other releases.
        if !reason.contains("#[since(3)]") {
            return Err(error);
        }
        note(&reason);
        os::without_preemption(|| *REJECTION.lock() = Some(reason));
        self.wait_until_replaced().await;
        Ok(())
    }

    async fn serve_jobs<J: AnyRelease>(&self, storage: &str, unmarked: Option<J::Command>) -> Result<()> {
        let access = TypedAccess::<J>::default().commands(|_, _| true).queries(|_, _| true);
        let machine = || Typed::new(J::default()).compare_exactly();
        let builder = async || Ok(self.builder(storage).state_machine(machine()));
        self.serve(access, builder, async |node| self.run_tasks::<J>(node, unmarked).await).await
    }

    /// Runs the member's own worker and watcher.
    async fn run_tasks<J: AnyRelease>(&self, node: &Node, unmarked: Option<J::Command>) -> StopReason {
        let place = Place::Member(self.arguments.host);
        let handle = node.typed::<J>().expect("the node's own state machine");
        let work = async {
            if let Some(command) = unmarked
                && !handle.propose(command).await.is_err_and(|error| !error.has_unknown_outcome())
            {
                violation("Jobs: a release without an attribute has proposed its new command");
            }
            tasks::work(handle.clone(), place, tasks::lease(&self.arguments.shape)).await;
            pending().await
        };
        tokio::select! {
            reason = node.stopped() => reason,
            reason = work => reason,
            never = tasks::watch(handle.clone(), place) => match never {},
        }
    }
}
