//! Kills and restarts the leader while words are counted.

use std::{
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use super::{
    demo::{Demo, Line, Outcome, Progress},
    node::{Node, StartError},
    restart,
    state::{belongs_to, endpoints, leader_in, query},
    storage::Storage,
    view::View,
};

/// Minimum time before the killed node is restarted.
const DOWN_MIN: Duration = Duration::from_secs(1);
/// Time after which the killed node is restarted even without a new leader.
const DOWN_MAX: Duration = Duration::from_secs(5);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings of the scenario.
pub(super) struct Scenario<'a> {
    pub(super) binary: &'a Path,
    pub(super) folder: &'a Path,
    pub(super) texts: &'a [PathBuf],
    pub(super) clients: u16,
    pub(super) storage: &'a Storage,
}

/// Result of the scenario.
pub(super) struct ScenarioResult {
    pub(super) outcome: Outcome,
    /// Number of the leader that was killed, and the number of words that were counted by then.
    pub(super) killed: Option<(usize, u64)>,
    /// Whether the node returned as a new one, because its data was lost.
    pub(super) is_new: bool,
    /// Applied index of the restarted node after it has caught up; `None` if no node was restarted.
    pub(super) caught_up: Option<Result<u64>>,
    /// Number of the leader at the end, and its term.
    pub(super) last_leader: Option<(usize, u64)>,
}

impl ScenarioResult {
    /// Returns whether the counts are correct, and the leader was killed and has caught up again.
    pub(super) fn is_good(&self) -> bool {
        self.outcome.equal && self.killed.is_some() && matches!(self.caught_up, Some(Ok(_)))
    }
}

/// Killed node.
struct Killed {
    /// Index of the node.
    index: usize,
    at: Instant,
    done: u64,
    is_restarted: bool,
}

impl Scenario<'_> {
    pub(super) fn run(&self, nodes: &mut [Node], view: &View) -> Result<ScenarioResult> {
        let log = self.folder.join("demo.log");
        let mut demo = Demo::start(self.binary, &endpoints(nodes), self.texts, self.clients, log)?;
        let mut killed: Option<Killed> = None;
        let outcome = loop {
            match demo.next()? {
                Line::Outcome(outcome) => break outcome,
                Line::Progress(progress) => {
                    view.count(&progress);
                    view.show(nodes, &progress.nodes);
                    match &mut killed {
                        None => killed = kill_if_half_way(nodes, &progress, view)?,
                        Some(killed) => self.restart_if_due(nodes, killed, &progress, view)?,
                    }
                }
            }
        };
        if let Some(killed) = killed.as_mut().filter(|killed| !killed.is_restarted) {
            self.restart(nodes, killed, view)?;
        }
        let restarted = killed.as_ref().filter(|killed| killed.is_restarted).map(|killed| killed.index);
        let caught_up = restarted.map(|index| self.wait_until_caught_up(nodes, index, view));
        let killed = killed.map(|killed| (nodes[killed.index].number, killed.done));
        let is_new = *self.storage == Storage::Memory;
        Ok(ScenarioResult { outcome, killed, is_new, caught_up, last_leader: self.leader(nodes) })
    }

    fn restart_if_due(&self, nodes: &mut [Node], killed: &mut Killed, now: &Progress, view: &View) -> Result<()> {
        let other_leads = leader_in(&now.nodes).is_some_and(|leader| !belongs_to(leader, &nodes[killed.index]));
        let down = killed.at.elapsed();
        let is_due = down >= DOWN_MIN && (other_leads || nodes.len() == 1 || down >= DOWN_MAX);
        if !killed.is_restarted && is_due {
            self.restart(nodes, killed, view)?;
        }
        Ok(())
    }

    fn restart(&self, nodes: &mut [Node], killed: &mut Killed, view: &View) -> Result<()> {
        view.print(&restart::restart(self.binary, self.storage, nodes, killed.index)?);
        killed.is_restarted = true;
        Ok(())
    }

    /// Waits until the restarted node is a voter, and has applied all entries that were committed at the end of the
    /// count.
    fn wait_until_caught_up(&self, nodes: &mut [Node], index: usize, view: &View) -> Result<u64> {
        if let Err(StartError::PortTaken(error) | StartError::Other(error)) = nodes[index].wait_until_ready() {
            return Err(error);
        }
        let start = Instant::now();
        let mut goal = 0;
        while start.elapsed() < CATCH_UP_TIMEOUT {
            let states = query(self.binary, &endpoints(nodes))?;
            view.show(nodes, &states);
            if goal == 0 {
                goal = states.iter().map(|state| state.commit.max(state.applied)).max().unwrap_or_default();
            }
            let own = states.iter().find(|state| belongs_to(state, &nodes[index])).filter(|state| state.is_up);
            if let Some(own) = own.filter(|own| goal > 0 && own.applied >= goal && own.is_voter()) {
                return Ok(own.applied);
            }
            if let Some(status) = nodes[index].exit_status() {
                bail!("the node exited ({status}); see {}", nodes[index].log().display());
            }
            thread::sleep(Duration::from_millis(100));
        }
        bail!(
            "the node did not apply index {goal} within {} s; see {}",
            CATCH_UP_TIMEOUT.as_secs(),
            nodes[index].log().display()
        )
    }

    fn leader(&self, nodes: &[Node]) -> Option<(usize, u64)> {
        let states = query(self.binary, &endpoints(nodes)).ok()?;
        let leader = leader_in(&states)?;
        nodes.iter().find(|node| belongs_to(leader, node)).map(|node| (node.number, leader.term))
    }
}

fn kill_if_half_way(nodes: &mut [Node], progress: &Progress, view: &View) -> Result<Option<Killed>> {
    if progress.done * 2 < progress.total || progress.done >= progress.total {
        return Ok(None);
    }
    // There is no leader during an election. The next progress report may have one.
    let Some(leader) = leader_in(&progress.nodes) else { return Ok(None) };
    let index =
        nodes.iter().position(|node| belongs_to(leader, node)).context("the leader is not a node of this cluster")?;
    nodes[index].kill()?;
    view.print(&format!("killed node {}, the leader, at word {}", nodes[index].number, progress.done));
    Ok(Some(Killed { index, at: Instant::now(), done: progress.done, is_restarted: false }))
}
