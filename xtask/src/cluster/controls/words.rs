//! Counts the words of a text in one round after another, which shows that no acknowledged write is lost.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use serde::Serialize;

use super::Board;
use crate::{
    cluster::{
        demo::{Demo, Line},
        restart::run_command,
    },
    process::root,
};

/// Text whose beginning is counted.
const TEXT: &str = "README.md";
/// Number of words in a round, so that it takes a few seconds.
const WORDS: usize = 200;
const PAUSE: Duration = Duration::from_millis(500);

/// Result of all rounds, and progress of the latest one.
#[derive(Default, Serialize)]
pub(super) struct WordCount {
    done: u64,
    total: u64,
    /// Rounds in which all counts were correct, and the number of their words.
    rounds: u64,
    words: u64,
    /// Number of wrong counts in all rounds.
    wrong: usize,
    /// Reason for which the latest round is not complete.
    problem: Option<String>,
}

/// Counts words while somebody watches the page.
pub(super) fn count(board: &Board, binary: &Path, folder: &Path) {
    loop {
        if board.is_watched() && board.lock().busy.is_none() {
            let result = count_once(board, binary, folder);
            board.lock().words.problem = result.err().map(|error| format!("{error:#}"));
        }
        thread::sleep(PAUSE);
    }
}

fn count_once(board: &Board, binary: &Path, folder: &Path) -> Result<()> {
    let endpoints: Vec<String> = board.lock().nodes.iter().map(|node| node.endpoint.clone()).collect();
    let endpoints = endpoints.join(",");
    // Without the keys of the earlier rounds, the page shows the present counts.
    run_command(binary, &endpoints, &["clear", "--prefix", "word/"])?;
    let mut demo = Demo::start(binary, &endpoints, &[write_text(folder)?], 1, folder.join("words.log"))?;
    loop {
        let line = demo.next()?;
        let words = &mut board.lock().words;
        match line {
            Line::Progress(progress) => (words.done, words.total) = (progress.done, progress.total),
            Line::Outcome(outcome) if outcome.equal => {
                words.rounds += 1;
                words.words += outcome.words;
                return Ok(());
            }
            Line::Outcome(outcome) => {
                words.wrong += outcome.differences.len();
                bail!("{} words have the wrong count", outcome.differences.len());
            }
        }
    }
}

/// Writes the words of a round to a file, and returns its path.
fn write_text(folder: &Path) -> Result<PathBuf> {
    let text = fs::read_to_string(root().join(TEXT)).with_context(|| format!("could not read {TEXT}"))?;
    let words: Vec<&str> = text.split_whitespace().take(WORDS).collect();
    let path = folder.join("round.txt");
    fs::write(&path, words.join(" ")).with_context(|| format!("could not write {}", path.display()))?;
    Ok(path)
}
