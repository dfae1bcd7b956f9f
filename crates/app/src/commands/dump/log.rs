//! `log`: prints the commands in the log.

use clap::Args;
use coracle::{client::pb, core::Index, internal::LogPage};
use coracle_typed::{
    internal::Untyped,
    wire::{Command, caller_of, run_start},
};
use serde::Serialize;
use serde_json::json;

use super::{Lines, SourceArgs, open_stopped, remote::Remote};
use crate::{
    commands::recovery::blocking,
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
    },
};

const LOG_HELP: &str = "\
Each line holds a command's index, its caller and the command. The caller is null for a member's own code, and in a cluster without users.

A running cluster lists the commands that took effect. Once it has users, this needs the admin role.
--storage lists all commands in a stopped node's log, including retries, rejected commands and uncommitted ones.

Examples:
  coracle log --from 1200
  coracle log --storage ./coracle-data | tail";

#[derive(Debug, Args)]
#[command(after_help = LOG_HELP)]
pub(crate) struct LogArgs {
    /// First index to print. Default: the oldest one that has not been compacted
    #[arg(long, value_name = "INDEX")]
    from: Option<u64>,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Serialize)]
struct Line<'a> {
    index: u64,
    caller: Option<&'a str>,
    command: Untyped<'a>,
}

pub(crate) async fn log(cluster: &ClusterArgs, args: LogArgs, machine: &'static str) -> Outcome {
    let mut printer = Printer { requested: args.from.map(Index), range: None, lines: Lines::new() };
    if let Some(place) = args.source.storage {
        return blocking(move || {
            let (data, _openable) = open_stopped(&place, machine)?;
            while let Some(from) = printer.next_index() {
                printer.print(&data.read_log(from)?)?;
            }
            Ok(())
        })
        .await;
    }
    let mut remote = Remote::new(cluster)?;
    while let Some(from) = printer.next_index() {
        let pb::ReadLogResponse { first_index, entries, ineffective, next_index, end_index } =
            remote.read_log(from.0).await?;
        let entries = entries.into_iter().map(|entry| (Index(entry.index), entry.data)).collect();
        printer.print(&LogPage {
            first: Index(first_index),
            entries,
            ineffective,
            next: Index(next_index),
            end: Index(end_index),
        })?;
    }
    Ok(())
}

/// Prints consecutive pages.
struct Printer {
    /// The index at which the next page must start, unless any will do.
    requested: Option<Index>,
    /// The first and the last index to print, which the first page sets.
    range: Option<(Index, Index)>,
    lines: Lines,
}

impl Printer {
    /// Returns the index of the next page, or `None` at the end.
    fn next_index(&self) -> Option<Index> {
        Some(self.requested.unwrap_or_default()).filter(|next| self.range.is_none_or(|(_, end)| *next <= end))
    }

    fn print(&mut self, page: &LogPage) -> Outcome {
        if let Some(requested) = self.requested.filter(|requested| *requested < page.first) {
            return Err(Failure::new(Code::NotFound, format!("index {requested} has been compacted")).hint(format!(
                "Use --from {} or later. `coracle state` shows the effect of earlier commands.",
                page.first
            )));
        }
        let (first, _) = *self.range.get_or_insert((page.first, page.end));
        self.requested = Some(page.next);
        for (entry, data) in &page.entries {
            let caller = caller_of(data);
            let caller = caller.as_ref().map(|caller| caller.name());
            for (index, command) in commands_in(*entry, data) {
                if index < first.0 || page.ineffective.binary_search(&index).is_ok() {
                    continue;
                }
                let line = serde_json::to_string(&Line { index, caller, command: Untyped::new(command) });
                let unprintable = |error: serde_json::Error| {
                    json!({ "index": index, "caller": caller, "error": error.to_string() }).to_string()
                };
                self.lines.print(&line.unwrap_or_else(unprintable))?;
            }
        }
        self.lines.flush()
    }
}

/// Returns the application's commands in an entry, each with its index.
fn commands_in(entry: Index, data: &[u8]) -> Vec<(u64, &[u8])> {
    match Command::decode(data) {
        Some(Command::Apply { payload, .. }) => vec![(entry.0, payload)],
        Some(Command::Run { count, commands, .. }) => (run_start(entry, count).0..=entry.0).zip(commands).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use coracle::level::store::{IdempotencyKey, SessionId};
    use coracle_typed::wire::Items;

    use super::*;

    #[test]
    fn commands_in_a_run_have_the_indexes_before_their_entry() {
        let mut items = Vec::new();
        (1..=3).for_each(|command| Items::put(&mut items, |out| out.push(command)));
        let once = IdempotencyKey { session: SessionId(1), sequence: 1, floor: 0 };
        let run = Command::Run { count: NonZeroU16::new(3).unwrap(), once, version: 1, commands: Items(&items) };
        assert_eq!(commands_in(Index(9), &run.encode()), [(7, &[1][..]), (8, &[2]), (9, &[3])]);
        assert_eq!(commands_in(Index(9), &Command::Touch(once).encode()), []);
    }
}
