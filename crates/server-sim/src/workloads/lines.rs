//! Everything that clients have seen of one journal.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    application::journal::{Command, Line},
    clients::{Failure, Outcome},
    trace::violation,
};

/// Starts the text of each command that needs the second release.
pub(super) const NEW: &str = "new";

#[derive(Default)]
pub(super) struct Seen {
    texts: BTreeMap<usize, String>,
    positions: BTreeMap<String, usize>,
    pub(super) acknowledged: BTreeSet<String>,
    rejected: BTreeSet<String>,
}

impl Seen {
    /// Returns the greatest length of the journal.
    pub(super) fn len(&self) -> usize {
        self.texts.last_key_value().map_or(0, |(position, _)| position + 1)
    }

    /// Records a command's outcome. Returns whether it is possible in a journal that had `len_before` entries.
    pub(super) fn add_outcome(&mut self, command: &Command, outcome: &Outcome<Vec<Line>>, len_before: usize) -> bool {
        match outcome {
            Ok(lines) => {
                self.acknowledged.insert(command.text().clone());
                let is_own = |(position, text): &Line| *position >= len_before && text == command.text();
                matches!(command, Command::AppendLater(_)) || lines.first().is_some_and(is_own)
            }
            Err(Failure::Rejected(_) | Failure::Denied(_)) => self.rejected.insert(command.text().clone()),
            Err(Failure::Unknown(_)) => true,
        }
    }

    pub(super) fn add(&mut self, (position, text): &Line, is_upgraded: bool) {
        if let Some(other) = self.texts.insert(*position, text.clone()).filter(|other| other != text) {
            violation(format_args!("both {other} and {text} are at position {position}"));
        }
        if let Some(other) = self.positions.insert(text.clone(), *position).filter(|other| other != position) {
            violation(format_args!("{text} was applied twice, at positions {other} and {position}"));
        }
        if text.starts_with(NEW) && !is_upgraded {
            violation(format_args!("{text} was applied before all hosts were upgraded"));
        }
    }

    pub(super) fn check_rejections(&self) {
        if let Some(text) = self.rejected.iter().find(|text| self.positions.contains_key(*text)) {
            violation(format_args!("{text} was rejected, but has been applied"));
        }
    }
}
