//! A group with a typed state machine and default options, on which any release may be deployed at any time.

mod releases;

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use anyhow::Result;
use coracle::{
    BuildError, Consistency, GroupBuilder, Node, StopReason,
    typed::{Typed, TypedError},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub(crate) use self::releases::Release;
use self::releases::{Last, Notebook, Noted, Plain, Renamed};
use super::{Application, journal::Line};
use crate::{
    clients::{Failure, Outcome},
    os::Host,
    shape::millis,
    trace::{count, note, violation},
};

pub(crate) const GROUP: u64 = 4;
/// Interval at which a host looks for a new release, and for a suspension.
const POLL_INTERVAL: Duration = millis(200);

/// Each host's release. A replica restarts when its own changes.
pub(crate) static INSTALLED: Mutex<BTreeMap<Host, Release>> = Mutex::new(BTreeMap::new());
/// The release that each host has last begun to start, after shutting down the previous one.
pub(crate) static STARTED: Mutex<BTreeMap<Host, Release>> = Mutex::new(BTreeMap::new());

/// A request. The response is a list of lines.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    /// Writes a text with a note, and returns the line.
    Write(String, Option<String>),
    /// Returns all lines, with a linearizable query.
    Read,
    /// Returns the replica's own lines.
    ReadStale,
    /// Compares the replicas, which suspends any that a majority contradicts. Returns no lines.
    Verify,
}

impl Application {
    /// Runs the installed release. Returns only if it fails.
    pub(super) async fn run_notebook(&self) -> Result<()> {
        loop {
            let release = self.installed();
            STARTED.lock().insert(self.host, release);
            let node = match self.start_or_replace(GROUP, || self.notebook(release)).await {
                Ok(node) => Some(node),
                Err(BuildError::Stopped(StopReason::Application(reason))) if !reason.contains("panicked") => {
                    self.report_refusal(release, "notebook starts refused", reason);
                    None
                }
                Err(error) => return Err(error.into()),
            };
            let mut is_suspended = false;
            while self.installed() == release {
                if !is_suspended && let Some(reason) = node.as_ref().and_then(|node| node.suspension()) {
                    self.report_refusal(release, "notebook replicas suspended", reason);
                    is_suspended = true;
                }
                sleep(POLL_INTERVAL).await;
            }
            if let Some(node) = node {
                self.shut_down_for_deploy(&node).await?;
            }
        }
    }

    fn installed(&self) -> Release {
        INSTALLED.lock().get(&self.host).copied().unwrap_or_default()
    }

    fn notebook(&self, release: Release) -> GroupBuilder {
        let builder = self.groups.group(GROUP);
        // Two releases with one version and other fields look diverged, and no operator here would replace a member.
        let builder = if self.shape.has_wrong_releases { builder.verify_interval(None) } else { builder };
        let heading = release.heading();
        match release {
            Release::First | Release::Reheaded => builder.state_machine(Typed::new(Plain::new(heading))),
            Release::Noted => builder.state_machine(Typed::new(Noted::<2>::new(heading))),
            Release::Last => builder.state_machine(Typed::new(Last::new(heading))),
            Release::Unversioned => builder.state_machine(Typed::new(Noted::<1>::new(heading))),
            Release::Renamed => builder.state_machine(Typed::new(Renamed::new(heading))),
        }
    }

    fn report_refusal(&self, release: Release, kind: &str, reason: impl Display) {
        // Wrong releases write data that the earlier right ones cannot read.
        if !self.shape.has_wrong_releases || release == Release::Last {
            violation(format_args!("the right release {release:?} does not run: {reason}"));
        }
        note(format_args!("{release:?} does not run: {reason}"));
        count(kind);
    }

    pub(super) async fn execute_on_notebook(&self, request: Request) -> Outcome<Vec<Line>> {
        let node = self.node(GROUP)?;
        let started = STARTED.lock()[&self.host];
        match started {
            Release::First | Release::Reheaded => execute::<Plain>(&node, request).await,
            Release::Noted => execute::<Noted<2>>(&node, request).await,
            Release::Last => execute::<Last>(&node, request).await,
            Release::Unversioned => execute::<Noted<1>>(&node, request).await,
            Release::Renamed => execute::<Renamed>(&node, request).await,
        }
    }
}

async fn execute<N: Notebook>(node: &Node, request: Request) -> Outcome<Vec<Line>> {
    let notebook = node.typed::<N>().map_err(|error| Failure::Rejected(error.to_string()))?;
    let result: Result<Vec<Line>, TypedError> = match request {
        Request::Write(text, note) => {
            let command = N::command(text, note).ok_or(Failure::Rejected("this release has no notes".to_owned()))?;
            notebook.propose(command).await.map(|line| vec![line])
        }
        Request::Read => notebook.query(()).await,
        Request::ReadStale => notebook.with_consistency(Consistency::Stale).query(()).await,
        Request::Verify => {
            return node.verify().await.map(|_| Vec::new()).map_err(|error| Failure::Unknown(error.to_string()));
        }
    };
    Ok(result?)
}
