//! System calls of a process, as `strace` records them. They show whether each write was synced before its
//! acknowledgement.

use std::{collections::HashMap, fs, path::Path, process::Command};

use crate::tools;

const CALLS: &str = "trace=write,writev,pwrite64,pwritev,pwritev2,fsync,fdatasync,rename,renameat,renameat2";
/// Longer than any buffer of a store under test. A text that `strace` has shortened would not be found.
const TEXT_BYTES_MAX: &str = "16777216";

/// System call.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Call {
    name: String,
    /// File of the first argument.
    path: String,
    /// All arguments as text.
    arguments: String,
    /// Lines of the trace at which the call begins and ends.
    begins: usize,
    ends: usize,
    /// Return value.
    result: String,
}

/// System calls of all threads of a process, in the order in which they began.
#[derive(Debug)]
pub struct Trace {
    calls: Vec<Call>,
}

impl Trace {
    /// Runs a program to its end under `strace`, and returns its output and system calls.
    ///
    /// # Errors
    /// Returns an error if `strace` is missing or is not allowed to trace, or if the program fails.
    pub fn run(program: &str, arguments: &[&str], trace: &Path) -> Result<(String, Trace), String> {
        let mut strace: Command = tools::command("strace")?;
        strace.args(["-f", "-y", "-s", TEXT_BYTES_MAX, "-e", CALLS, "-e", "signal=none", "-o"]).arg(trace);
        let output = strace.arg("--").arg(program).args(arguments).output();
        let output = output.map_err(|error| format!("could not run strace: {error}"))?;
        if !output.status.success() {
            return Err(format!("strace {program}: {}", String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok((String::from_utf8_lossy(&output.stdout).into_owned(), Trace::read(trace)?))
    }

    /// Reads the output file of `strace -f -y`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn read(output: &Path) -> Result<Trace, String> {
        let text = fs::read(output).map_err(|error| format!("could not read {}: {error}", output.display()))?;
        Ok(Trace::parse(&String::from_utf8_lossy(&text)))
    }

    fn parse(text: &str) -> Trace {
        let (mut calls, mut begun) = (Vec::new(), HashMap::new());
        for (at, line) in text.lines().enumerate() {
            let Some((thread, rest)) = line.split_once(' ') else { continue };
            let rest = rest.trim_start();
            if let Some(call) = rest.strip_suffix(" <unfinished ...>").and_then(|rest| Call::begin(rest, at)) {
                begun.insert(thread, calls.len());
                calls.push(call);
            } else if rest.starts_with("<... ") {
                if let Some(call) = begun.remove(thread).and_then(|call: usize| calls.get_mut(call)) {
                    call.end(rest, at);
                }
            } else if let Some(mut call) = Call::begin(rest, at) {
                call.end(rest, at);
                calls.push(call);
            }
        }
        Trace { calls }
    }

    /// Checks that before `line` was printed, a write with `token` and a later sync of its file were complete, and that
    /// the file's name was durable.
    ///
    /// # Errors
    /// Returns an error that names what is missing.
    pub fn synced_before(&self, token: &str, line: &str) -> Result<(), String> {
        let quoted = format!("\"{line}\\n\"");
        let is_line = |call: &&Call| call.name == "write" && call.arguments.contains(&quoted);
        let printed = self.calls.iter().find(is_line).ok_or_else(|| format!("\"{line}\" was never printed"))?.begins;
        let mut missing = format!("no write before \"{line}\" contains \"{token}\"");
        // The latest writes come first. The search would take long in earlier ones, such as the zeros of a whole
        // segment.
        let earlier = self.calls.iter().rev().filter(|call| call.ends < printed && call.name.contains("write"));
        for write in earlier.filter(|write| write.arguments.contains(token)) {
            let Some(sync) = self.sync(&write.path, write.ends, printed) else {
                missing = format!("{} was written, but not synced before \"{line}\"", write.path);
                continue;
            };
            if self.has_durable_name(&write.path, sync.ends, printed) {
                return Ok(());
            }
            missing = format!("{} was renamed, but its folder was not synced before \"{line}\"", write.path);
        }
        Err(missing)
    }

    /// Returns a successful sync of `path` that begins after `from` and ends before `to`.
    fn sync(&self, path: &str, from: usize, to: usize) -> Option<&Call> {
        let syncs = self.calls.iter().filter(|call| call.name.ends_with("sync") && call.path == path);
        syncs.filter(|call| call.result == "0").find(|call| call.begins > from && call.ends < to)
    }

    /// Returns whether the file's name was durable at `to`: it was not renamed after `from`, or its folder was synced
    /// after that.
    fn has_durable_name(&self, path: &str, from: usize, to: usize) -> bool {
        // The quoted names may be relative to the directory in the first argument.
        let names = |call: &Call, name: &str| Path::new(&call.path).join(name) == Path::new(path);
        let is_rename = |call: &&Call| {
            call.name.starts_with("rename")
                && call.arguments.split('"').skip(1).step_by(2).any(|name| names(call, name))
        };
        let Some(rename) = self.calls.iter().filter(is_rename).find(|call| call.begins > from && call.ends < to) else {
            return true;
        };
        let folder = Path::new(path).parent().unwrap_or(Path::new("/"));
        self.sync(&folder.to_string_lossy(), rename.ends, to).is_some()
    }

    /// Returns the files of which a sync has failed, each with the names of its later syncs.
    pub fn failed_syncs(&self) -> Vec<(&str, Vec<&str>)> {
        let syncs = || self.calls.iter().filter(|call| call.name.ends_with("sync"));
        let again = |first: &Call| {
            let later = syncs().filter(|call| call.path == first.path && call.begins > first.ends);
            later.map(|call| call.name.as_str()).collect()
        };
        let failed = syncs().filter(|call| call.result.starts_with('-'));
        failed.map(|first| (first.path.as_str(), again(first))).collect()
    }

    /// Returns the names of all calls on files with this end of their path, in order.
    pub fn calls_on(&self, path_end: &str) -> Vec<&str> {
        self.calls.iter().filter(|call| call.path.ends_with(path_end)).map(|call| call.name.as_str()).collect()
    }

    /// Returns the number of successful syncs.
    pub fn syncs(&self) -> usize {
        self.calls.iter().filter(|call| call.name.ends_with("sync") && call.result == "0").count()
    }
}

impl Call {
    fn begin(text: &str, at: usize) -> Option<Call> {
        let (name, arguments) = text.split_once('(')?;
        let path = arguments.split_once('<').and_then(|(_, rest)| rest.split_once('>')).map_or("", |(path, _)| path);
        let (name, path) = (name.to_owned(), path.to_owned());
        // A call without an end in the trace is never complete.
        let (ends, result) = (usize::MAX, String::new());
        Some(Call { name, path, arguments: arguments.to_owned(), begins: at, ends, result })
    }

    fn end(&mut self, text: &str, at: usize) {
        self.ends = at;
        self.result = text.rsplit_once("= ").map_or("", |(_, result)| result).to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: &str = "7 pwrite64(9</x/db>, \"\\1<log 5>\", 8, 0) = 8\n";
    const SYNC: &str = "7 fdatasync(9</x/db>) = 0\n";
    const PRINT: &str = "7 write(1<pipe:[3]>, \"log 5\\n\", 6) = 6\n";

    fn check(lines: &[&str]) -> Result<(), String> {
        Trace::parse(&lines.concat()).synced_before("<log 5>", "log 5")
    }

    #[test]
    fn sync_between_write_and_acknowledgement_is_found() {
        assert_eq!(check(&[WRITE, SYNC, PRINT]), Ok(()));
        let begins = "8 fdatasync(9</x/db> <unfinished ...>\n";
        let ends = "8 <... fdatasync resumed>) = 0\n";
        assert_eq!(check(&[WRITE, begins, ends, PRINT]), Ok(()));
        assert!(check(&[WRITE, begins, PRINT, ends]).unwrap_err().contains("not synced"));
        assert!(
            check(&[begins, WRITE, ends, PRINT]).unwrap_err().contains("not synced"),
            "the sync began before the write"
        );
    }

    #[test]
    fn missing_write_or_sync_is_reported() {
        assert!(check(&[SYNC, PRINT]).unwrap_err().contains("no write before"));
        assert!(check(&[SYNC, WRITE, PRINT]).unwrap_err().contains("not synced"));
        assert!(check(&[WRITE, PRINT, SYNC]).unwrap_err().contains("not synced"));
        assert!(check(&[WRITE, &SYNC.replace("db", "other"), PRINT]).unwrap_err().contains("/x/db was written"));
        assert!(check(&[WRITE, &SYNC.replace("= 0", "= -1 EIO (Input/output error)"), PRINT]).is_err());
        assert!(check(&[WRITE, SYNC]).unwrap_err().contains("never printed"));
    }

    #[test]
    fn repeated_sync_after_a_failure_is_found() {
        let failed = "8 fdatasync(9</x/db>) = -1 EIO (Input/output error) (INJECTED)\n";
        let other = "7 fsync(4</x/other>) = 0\n";
        let trace = |lines: &[&str]| Trace::parse(&lines.concat());
        assert_eq!(trace(&[SYNC, other]).failed_syncs(), []);
        assert_eq!(trace(&[SYNC, failed, other]).failed_syncs(), [("/x/db", vec![])]);
        assert_eq!(trace(&[failed, other, SYNC]).failed_syncs(), [("/x/db", vec!["fdatasync"])]);
    }

    #[test]
    fn renamed_file_requires_a_sync_of_its_folder() {
        for rename in ["7 rename(\"/x/db\", \"/x/new\") = 0\n", "7 renameat(4</x>, \"db\", 4</x>, \"new\") = 0\n"] {
            assert!(check(&[WRITE, SYNC, rename, PRINT]).unwrap_err().contains("folder"));
            assert_eq!(check(&[WRITE, SYNC, rename, "7 fsync(4</x>) = 0\n", PRINT]), Ok(()));
        }
    }
}
