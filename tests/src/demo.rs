//! Runs `coracle demo words`.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{binary::binary, wait::eventually};

/// Running or completed word count.
#[derive(Debug)]
pub struct WordCount {
    child: Child,
    folder: TempDir,
    total: u64,
}

impl WordCount {
    /// Starts to count `total` words.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    pub fn start(endpoints: &str, total: u64) -> WordCount {
        let folder = tempfile::tempdir().unwrap();
        let words: Vec<String> = (0..total).map(|number| format!("w{}", number * number % 97)).collect();
        let input = folder.path().join("words");
        fs::write(&input, words.join(" ")).unwrap();
        let file = |name: &str| File::create(folder.path().join(name)).unwrap();
        let child = Command::new(binary())
            .args(["--endpoints", endpoints, "demo", "words", "--json", "--clients", "8", "--input"])
            .arg(input)
            .stdin(Stdio::null())
            .stdout(file("out"))
            .stderr(file("err"))
            .spawn()
            .unwrap();
        WordCount { child, folder, total }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the complete lines of the output.
    fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.file("out")).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Returns the number of counted words in the latest progress report.
    pub fn done(&self) -> u64 {
        self.lines().iter().rev().find_map(|line| line["done"].as_u64()).unwrap_or(0)
    }

    /// Waits until `done` words are counted. There have to be more words than that, so that the count still runs.
    ///
    /// # Panics
    /// Panics if this does not happen in time, or if the count is already complete.
    pub fn wait_for(&self, done: u64) {
        eventually(&format!("{done} words are counted"), || {
            let found = self.done();
            assert!(found < self.total, "the count is already complete");
            if found >= done { Ok(()) } else { Err(format!("{found}: {}", self.stderr())) }
        });
    }

    fn stderr(&self) -> String {
        fs::read_to_string(self.file("err")).unwrap_or_default()
    }

    /// Waits until the count is complete. All counts have to be correct, and the outcome of each increment has to be
    /// known.
    ///
    /// # Panics
    /// Panics if this is not the result.
    pub fn expect_exact(mut self) {
        let status = eventually("the word count ends", || {
            self.child.try_wait().unwrap().ok_or_else(|| format!("{} words are counted", self.done()))
        });
        let lines = self.lines();
        let last = lines.last().cloned().unwrap_or_default();
        assert!(
            status.success() && last["equal"] == true && last["unknown"] == 0,
            "{status}: {last}: {}",
            self.stderr()
        );
        assert_eq!(last["words"], self.total);
    }
}

impl Drop for WordCount {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
