//! The requests that the application executes on the journal.

use std::time::Duration;

use anyhow::{Result, ensure};
use coracle::{
    Consistency, Node,
    core::Index,
    level::machine::Verdict,
    typed::{ChangeKind, TypedError, TypedHandle},
};
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::timeout};

use super::{Application, Command, Entry, FirstJournal, GROUP, Journal, Line, SecondJournal, runs};
use crate::{
    clients::{Failure, Outcome},
    shape::millis,
    trace::{count, violation},
};

/// A request. The response is a list of lines, or empty.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    /// Returns the command's reply.
    Propose(Command),
    /// Like `Propose`, without a session or retries.
    ProposeAtMostOnce(Command),
    /// Proposes commands that reply with their line at the same time, so that they form runs. Each is cancelled after
    /// its time, if it has one. Returns the replies.
    ProposeTogether(Vec<(Command, Option<Duration>)>),
    /// Checks a subscription to this many of the last entries against the replica's state.
    Subscribe(usize),
    /// Returns the journal, with a linearizable query.
    Read,
    /// Returns the replica's own journal.
    ReadStale,
    /// Returns the replies in the replica's change feed, and those that follow soon.
    Changes,
    /// Succeeds if there is one replica per host, and all agree.
    Verify,
    /// Restores a new backup as this group, and returns the journal that the backup holds.
    Restore(u64),
    /// Restarts the replica with the installed release.
    Deploy,
}

impl From<TypedError> for Failure {
    fn from(error: TypedError) -> Failure {
        match error {
            TypedError::Unknown(_) => Failure::Unknown(error.to_string()),
            TypedError::UnsupportedVersion { .. } => {
                count("journal commands refused during an upgrade");
                Failure::Rejected(error.to_string())
            }
            // The process reports why a replica has stopped.
            TypedError::Unavailable(_) | TypedError::Stopped | TypedError::Failed(_) => {
                Failure::Rejected(error.to_string())
            }
            _ => violation(format_args!("no fault explains this error: {error}")),
        }
    }
}

/// Converts a command to a release's own type.
pub(crate) fn convert<J: Journal>(command: &Command) -> Outcome<J::Command> {
    let converted = serde_json::to_value(command).and_then(serde_json::from_value);
    converted.map_err(|_| Failure::Rejected(format!("version {} has no such command", J::VERSION)))
}

pub(crate) fn lines(entries: Vec<Entry>) -> Vec<Line> {
    entries.into_iter().map(|entry| entry.text).enumerate().collect()
}

impl Application {
    pub(in crate::application) async fn execute_on_journal(&self, request: Request) -> Outcome<Vec<Line>> {
        let node = self.node(GROUP)?;
        match node.typed::<FirstJournal>() {
            Ok(journal) => self.execute_with(node, journal, request).await,
            Err(_) => self.execute_with(node.clone(), node.typed::<SecondJournal>()?, request).await,
        }
    }

    async fn execute_with<J: Journal>(
        &self,
        node: Node,
        journal: TypedHandle<J>,
        request: Request,
    ) -> Outcome<Vec<Line>> {
        let done = match request {
            Request::Propose(command) => {
                let reply = journal.propose(convert::<J>(&command)?);
                return Ok(Vec::from_iter(reply.await?));
            }
            Request::ProposeAtMostOnce(command) => {
                let reply = journal.propose_at_most_once(convert::<J>(&command)?);
                return Ok(Vec::from_iter(reply.await?));
            }
            Request::ProposeTogether(commands) => return Ok(runs::propose_together(&journal, &commands).await),
            Request::Subscribe(depth) => return runs::check_subscription(&journal, depth).await.map(|()| Vec::new()),
            Request::Read => return Ok(lines(runs::read(&journal).await?)),
            Request::ReadStale => return Ok(lines(runs::read(&journal.with_consistency(Consistency::Stale)).await?)),
            Request::Changes => return Ok(changes(&journal).await),
            Request::Restore(group) => {
                return self.restore(&node, &journal, group).await.map_err(|error| self.failure(error));
            }
            Request::Verify => verify(&node, self.shape.nodes.into()).await,
            Request::Deploy => self.deploy(node).await,
        };
        done.map(|()| Vec::new()).map_err(|error| self.failure(error))
    }

    /// Checks that a restored group starts with exactly the entries up to the backup's index, and accepts another.
    async fn restore<J: Journal>(&self, node: &Node, journal: &TypedHandle<J>, group: u64) -> Result<Vec<Line>> {
        let backup = node.backup().await?;
        let index = backup.index();
        let mut bytes = Vec::new();
        backup.write_to(&mut bytes).await?;
        let mut expected = journal.query(()).await?;
        expected.retain(|entry| entry.index <= index.0);

        let mut recovery = self.groups.recovery()?;
        spawn_blocking(move || recovery.restore(group, &bytes[..])).await??;
        let copy = self.journal::<J>(group).start().await?.typed::<J>()?;
        let reply = copy.propose(convert::<J>(&Command::Append("restored".to_owned()))?);
        let reply = reply.await?;
        let found = copy.query(()).await?;
        // The backup also holds the delayed entries that were not due yet.
        let added = found.iter().enumerate().skip(expected.len()).filter(|(_, entry)| !entry.is_delayed);
        if !found.starts_with(&expected) || !added.map(|(position, entry)| (position, entry.text.clone())).eq(reply) {
            violation(format_args!("a backup at index {index} was restored as {found:?}, not {expected:?}"));
        }
        count("journals restored");
        self.groups.delete_group(group).await?;
        Ok(lines(expected))
    }
}

async fn verify(node: &Node, replicas: usize) -> Result<()> {
    let comparison = node.verify().await?;
    if ![Verdict::Agreed, Verdict::Incomplete].contains(&comparison.verdict) {
        violation(format_args!("the journal's replicas differ: {comparison:?}"));
    }
    ensure!(comparison.verdict == Verdict::Agreed && comparison.replicas.len() == replicas, "{comparison:?}");
    count("journals compared");
    Ok(())
}

async fn changes<J: Journal>(journal: &TypedHandle<J>) -> Vec<Line> {
    let mut changes = journal.changes(Index(1));
    let mut lines: Vec<Line> = Vec::new();
    // The next entry's position, unless a wake-up may have appended some.
    let mut next = None;
    let read = async {
        while let Some(change) = changes.next().await {
            match change.map(|change| change.kind) {
                Ok(ChangeKind::Command { reply: Some(line), .. }) => {
                    if next.replace(line.0 + 1).is_some_and(|next| next != line.0) {
                        violation(format_args!("a change feed has {line:?} after {:?}", lines.last()));
                    }
                    lines.push(line);
                }
                Ok(ChangeKind::WakeUp) => next = None,
                Ok(_) => {}
                Err(TypedError::Compacted { first_available, .. }) if lines.is_empty() => {
                    changes = journal.changes(first_available);
                }
                Err(TypedError::Compacted { .. } | TypedError::Stopped | TypedError::Failed(_)) => break,
                Err(error) => violation(format_args!("no fault explains this error in a change feed: {error}")),
            }
        }
    };
    timeout(millis(300), read).await.ok();
    lines
}
