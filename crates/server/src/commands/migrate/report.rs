//! Shows a move's progress, names everything that it cannot copy, and sums it up.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use indicatif::ProgressBar;
use serde_json::{Value as Json, json};

use crate::{
    commands::progress,
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
        out, text,
    },
};

/// Number of problems after which a move gives up.
const PROBLEMS_MAX: u64 = 100_000;
/// Maximum number of a key's bytes in a message.
const SHOWN_BYTES: usize = 4096;

pub(super) struct Report {
    pub(super) is_json: bool,
    bar: ProgressBar,
    /// The last status's phase and time.
    shown: (&'static str, Instant),
    problems: u64,
    /// The arguments of [`Report::keys`], while its phase lasts.
    progress: Option<(u64, Option<(u64, u64)>)>,
    /// The number of bytes that this phase has written.
    written: u64,
}

impl Report {
    pub(super) fn new(cluster: &ClusterArgs) -> Report {
        let bar = if cluster.json { ProgressBar::hidden() } else { progress::bar("{spinner} {wide_msg}") };
        Report { is_json: cluster.json, bar, shown: ("", Instant::now()), problems: 0, progress: None, written: 0 }
    }

    /// Shows the status if the phase is new or some time has passed. Without a terminal, each status is a line.
    pub(super) fn status(&mut self, phase: &'static str, describe: impl FnOnce() -> (Json, String)) -> Outcome {
        let millis = match (self.is_json, self.bar.is_hidden()) {
            (true, _) => 1000,
            (false, true) => 5000,
            (false, false) => 100,
        };
        if phase != self.shown.0 {
            (self.progress, self.written) = (None, 0);
        } else if self.shown.1.elapsed() < Duration::from_millis(millis) {
            return Ok(());
        }
        self.shown = (phase, Instant::now());
        let (mut json, text) = describe();
        if self.is_json {
            json["phase"] = phase.into();
            // Ctrl-C also ends the reader of a pipe, and the switch-over must still finish.
            out::line(json).unwrap_or_default();
        } else if self.bar.is_hidden() {
            out::message(format_args!("{phase}: {text}"));
        } else {
            self.bar.set_message(format!("{phase}: {text}"));
        }
        Ok(())
    }

    /// Shows how many keys a phase has handled, with the share of its work that is done, if that is known.
    pub(super) fn keys(&mut self, phase: &'static str, keys: u64, done_and_total: Option<(u64, u64)>) -> Outcome {
        let written = if phase == self.shown.0 { self.written } else { 0 };
        self.status(phase, || {
            let percent = done_and_total.and_then(|(done, total)| (100 * done.min(total)).checked_div(total));
            let share = percent.map(|percent| format!(" ({percent} %)")).unwrap_or_default();
            let bytes = if written > 0 { format!(", {} sent", ByteSize(written)) } else { String::new() };
            let json = json!({ "keys": keys, "percent": percent, "bytes": written });
            (json, text::count(keys, "key", "keys") + &share + &bytes)
        })?;
        self.progress = Some((keys, done_and_total));
        Ok(())
    }

    /// Counts bytes that were sent to the target, which shows the progress within a large key.
    pub(super) fn sent(&mut self, bytes: usize) -> Outcome {
        self.written += bytes as u64;
        self.progress.map_or(Ok(()), |(keys, share)| self.keys(self.shown.0, keys, share))
    }

    /// Prints advice for the operator.
    pub(super) fn note(&self, text: impl Display) {
        match self.is_json {
            true => out::message(json!({ "note": text.to_string() })),
            false => self.bar.suspend(|| out::message(text)),
        }
    }

    /// Names something that was not copied as it is. The command will then fail.
    pub(super) fn problem(&mut self, subject: impl Display, problem: impl Display) -> Outcome {
        match self.is_json {
            true => out::message(json!({ "subject": subject.to_string(), "problem": problem.to_string() })),
            false => self.bar.suspend(|| out::message(format_args!("{subject}: {problem}"))),
        }
        self.problems += 1;
        if self.problems < PROBLEMS_MAX {
            return Ok(());
        }
        Err(Failure::new(Code::Damaged, format!("giving up after {PROBLEMS_MAX} problems")))
    }

    /// Prints the summary, and fails if there were problems.
    pub(super) fn finish(&self, cluster: &ClusterArgs, mut json: Json, text: impl Display) -> Outcome {
        self.bar.finish_and_clear();
        (json["phase"], json["problems"]) = ("done".into(), self.problems.into());
        // The exit code must describe the copy, even if the output is lost, as when Ctrl-C ends a pipe's reader.
        out::result(cluster, json, text).unwrap_or_default();
        if self.problems == 0 {
            return Ok(());
        }
        let problems = text::count(self.problems, "problem", "problems");
        Err(Failure::new(Code::Damaged, format!("the copy differs from its source: see the {problems} above")))
    }

    /// Like [`Report::finish`], with the result of the search for a change to the source.
    pub(super) fn finish_checked(
        &self,
        cluster: &ClusterArgs,
        json: Json,
        text: impl Display,
        change: Outcome<Option<String>>,
    ) -> Outcome {
        let finished = self.finish(cluster, json, text);
        require_unchanged(change).and(finished)
    }
}

/// Names a key in a message.
pub(crate) fn key_name(database: u64, key: &[u8]) -> String {
    let shown = text::line(&key[..key.len().min(SHOWN_BYTES)]);
    let more = if key.len() > SHOWN_BYTES { "…" } else { "" };
    let place = if database == 0 { String::new() } else { format!(" in database {database}") };
    format!("key \"{shown}{more}\"{place}")
}

/// Returns the failure for a target that has data.
pub(super) fn not_empty(name: &str, content: &str, advice: &str) -> Failure {
    Failure::new(Code::NotHeld, format!("{name} is not empty: it has {content}"))
        .hint(format!("Nothing was copied. {advice}."))
}

/// Fails if the search after a copy has found a change to the source, or has failed itself.
pub(crate) fn require_unchanged(change: Outcome<Option<String>>) -> Outcome {
    let unchecked = |it: Failure| it.note("The copy is finished, but lacks any changes that were made meanwhile.");
    let Some(change) = change.map_err(unchecked)? else { return Ok(()) };
    Err(Failure::new(Code::Damaged, format!("the source changed during the copy: {change}")).hint(
        "The copy is finished, but lacks such changes. Stop the source's writers, empty the target, and run the command again.",
    ))
}

/// Adds the state of the target to a failure in the middle of a move.
pub(super) fn incomplete(failure: Failure) -> Failure {
    failure.note("The copy is incomplete. Empty the target, or after --overwrite delete its *~coracle-copy:* keys, and run the command again.")
}
