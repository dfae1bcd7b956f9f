//! Saves what is intact in damaged data directories, without changing them.
//!
//! The newest copy of the state is the base. A row from another copy is used only if it provably matches: the log
//! has advanced that copy to the same index, or the row has the checksum that the base recorded for it.

mod copies;
mod logs;

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs::File,
    path::{Path, PathBuf},
};

use coracle_core::{ClusterFormat, ClusterId, Index, NodeId};
use coracle_level::machine::internal::{Losses, PartialState};
use coracle_node::recorded_machine;
use coracle_storage::{
    MachineKind, StorageError,
    files::{self, identity},
};
use coracle_storage_file::{Layout, inspect};

use self::{
    copies::{Source, StateCopy},
    logs::{Log, Logs},
};
use super::{GROUP, RecoveryError, check_format};

/// The intact key-value data in one or more directories of a cluster's stopped nodes.
pub struct Salvage {
    /// The reasons why saved values may be older than the last acknowledged writes. Empty if all of them are current.
    pub doubts: Vec<String>,
    /// Descriptions of the files that could not be used at all.
    pub skipped: Vec<String>,
    /// Whether a directory also holds groups other than group 1, which are not salvaged.
    pub has_other_groups: bool,
    state: PartialState,
    format: u32,
    _locks: Vec<File>,
}

#[derive(Default)]
struct Sources {
    logs: Vec<Log>,
    /// The nodes with a log that has everything they acknowledged.
    witnesses: BTreeSet<NodeId>,
    /// The node, if it is known, of each directory that may have lost such entries. An older copy of the same directory
    /// proves nothing.
    forgetful: Vec<Option<NodeId>>,
    copies: Vec<StateCopy>,
    /// The cluster, and the first directory that names it.
    cluster: Option<(ClusterId, PathBuf)>,
    format: u32,
    skipped: Vec<String>,
    has_other_groups: bool,
    locks: Vec<File>,
}

impl Salvage {
    /// Reads and combines the directories. No node can start on them until this is dropped.
    ///
    /// # Errors
    /// Fails if a node is running, if the directories belong to different clusters or to another state machine, or if
    /// nothing is intact.
    pub fn open(directories: &[PathBuf]) -> Result<Salvage, RecoveryError> {
        let mut sources = Sources::default();
        for directory in directories {
            sources.add(directory, directories.len() > 1)?;
        }
        let Sources {
            logs, mut witnesses, forgetful, mut copies, format, mut skipped, has_other_groups, locks, ..
        } = sources;
        copies.push(StateCopy { path: PathBuf::new(), applied: Index::ZERO, source: Source::Empty });
        copies.sort_by_key(|copy| Reverse(copy.applied));
        let logs = Logs::new(logs);
        let mut doubts = Vec::new();
        let mut state = assemble(&copies, 0, None, &logs, &mut skipped)?.ok_or_else(|| nothing_intact(&skipped))?;
        logs.advance(&mut state, Index::MAX)?;
        if let Some(copy) = copies.iter().find(|copy| copy.is_outdated() && copy.applied > state.applied()) {
            doubts.push(format!(
                "recent changes to unknown keys are missing from the journal in {}",
                copy.path.display()
            ));
            (state, _) = copy.load()?;
            state.distrust();
            logs.advance(&mut state, Index::MAX)?;
        }
        match logs.end() {
            _ if state.applied() == Index::ZERO => return Err(nothing_intact(&skipped).into()),
            None => {
                doubts.push(format!("no log is readable, so all writes after entry {} are missing", state.applied()))
            }
            Some(last) if last > state.applied() => {
                let first = state.applied().next();
                doubts
                    .push(format!("no log has entry {first}, so all writes in entries {first} to {last} are missing"));
            }
            Some(last) if last < state.applied() => doubts.push(format!(
                "every readable log is older than the state, so writes after entry {} may be missing",
                state.applied()
            )),
            Some(_) => {}
        }
        witnesses.retain(|node| !forgetful.contains(&Some(*node)));
        let unproven = logs.doubt_about_end(&witnesses).filter(|_| doubts.is_empty());
        // A minority's intact logs keep their users, as they do in an ordinary backup.
        if !doubts.is_empty() || unproven.is_some() && !forgetful.is_empty() {
            state.distrust();
        }
        doubts.extend(unproven.map(|why| format!("{why}, so writes after entry {} may be missing", state.applied())));
        Ok(Salvage { doubts, skipped, has_other_groups, state, format, _locks: locks })
    }

    /// Passes an ordinary backup to `write`, in chunks, and returns what it lacks.
    ///
    /// # Errors
    /// Fails if the data can no longer be read, or if `write` fails.
    pub fn write(&self, write: &mut dyn FnMut(&[u8]) -> Result<(), StorageError>) -> Result<Losses, RecoveryError> {
        Ok(self.state.export(self.format, write)?)
    }
}

impl Sources {
    fn add(&mut self, directory: &Path, needs_cluster: bool) -> Result<(), RecoveryError> {
        let place = || directory.display().to_string();
        self.locks.extend(files::lock_shared(directory)?);
        let identity = self.unless_damaged(Layout::of(directory).and_then(|_| identity::read(directory)))?.flatten();
        if identity.is_none() && !directory.join("log").is_dir() {
            return Err(RecoveryError::NoNode { place: place() });
        }
        let log = inspect::open_log(directory).and_then(|store| Ok(Log { found: store.recover(GROUP, 0)?, store }));
        let log = self.unless_damaged(log)?;
        if let Some(log) = &log
            && let Some(machine) = self.unless_damaged(recorded_machine(&*log.store, GROUP))?.flatten()
            && machine.kind != MachineKind::KeyValue
        {
            return Err(RecoveryError::CustomMachine { place: place(), machine });
        }
        let membership = log.as_ref().and_then(Log::membership);
        let recorded = identity.as_ref().map_or(1, |identity| identity.format);
        check_format(recorded)?;
        // The identity's number may be ahead of the cluster's, or may only lock out older versions.
        let recorded = if ClusterFormat::of(recorded).is_some() { recorded } else { ClusterFormat::V0_1_2.number() };
        self.format = self.format.max(membership.map_or(recorded, |membership| membership.format));
        self.has_other_groups |= identity.iter().flat_map(|it| it.clusters.keys()).any(|group| *group != GROUP);
        let node = identity.as_ref().map(|identity| identity.node).or_else(|| log.as_ref()?.only_node());
        if log.as_ref().is_some_and(Log::has_reliable_end)
            && inspect::has_durability_mark(directory)
            && !directory.join(coracle_node::internal::lost_writes::FILE).exists()
        {
            self.witnesses.extend(node);
        } else {
            self.forgetful.push(node);
        }
        let cluster = membership.map(|it| it.cluster).or_else(|| identity?.clusters.get(&GROUP).copied());
        match (cluster, &self.cluster) {
            (Some(cluster), None) => self.cluster = Some((cluster, directory.to_owned())),
            (Some(cluster), Some((first, other))) if cluster != *first => {
                return Err(RecoveryError::DifferentClusters { place: place(), other: other.display().to_string() });
            }
            (None, _) if needs_cluster => {
                self.skipped.push(format!("the cluster of {} is unknown", directory.display()));
                return Ok(());
            }
            _ => {}
        }
        self.copies.extend(copies::find(directory, log.as_ref().map(|log| log.found.last_index), &mut self.skipped)?);
        self.logs.extend(log);
        Ok(())
    }

    fn unless_damaged<T>(&mut self, result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
        match result {
            Err(error) if error.is_damage() => {
                self.skipped.push(error.to_string());
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Loads the newest usable copy from position `first` on, and completes it from the others. With a `target`, returns
/// `None` unless the logs lead from that copy to the target.
fn assemble(
    copies: &[StateCopy],
    first: usize,
    target: Option<Index>,
    logs: &Logs,
    skipped: &mut Vec<String>,
) -> Result<Option<PartialState>, StorageError> {
    for (at, copy) in copies.iter().enumerate().skip(first).filter(|(_, copy)| !copy.is_outdated()) {
        if target.is_some_and(|target| logs.reach(copy.applied) < target) {
            break;
        }
        let (mut state, mut lost) = match copy.load() {
            Err(StorageError::Damaged { what, .. }) => {
                skipped.push(StorageError::damaged(copy.path.display().to_string(), what).to_string());
                continue;
            }
            loaded => loaded?,
        };
        if !state.is_complete()
            && let Some(mut older) = assemble(copies, at + 1, Some(copy.applied), logs, skipped)?
        {
            logs.advance(&mut older, copy.applied)?;
            state.fill_from(&older)?;
        }
        // Only the base is worth reading all copies for.
        for other in copies.iter().skip(at + 1).filter(|_| target.is_none()) {
            lost.retain(|value| state.lacks(&value.key));
            let Some((other, _)) = (!lost.is_empty()).then(|| other.load().ok()).flatten() else { continue };
            for value in &lost {
                if let Some(found) = other.get(&value.key)?.filter(|found| value.matches(found)) {
                    state.supply(value.key.clone(), found)?;
                }
            }
        }
        return Ok(Some(state));
    }
    Ok(None)
}

fn nothing_intact(skipped: &[String]) -> StorageError {
    let reasons: String = skipped.iter().map(|reason| format!("; {reason}")).collect();
    StorageError::damaged("every copy of the state", format!("nothing can be salvaged{reasons}"))
}
