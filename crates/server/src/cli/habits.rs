//! Points users of etcdctl, Consul and redis-cli to the equivalent command.

use std::ffi::OsString;

use clap::{Error, error::ErrorKind};
use coracle_app::internal::positional;

use super::Cli;

/// A command's name, another argument or an empty string, and the equivalent.
const HABITS: [(&str, &str, &str); 18] = [
    ("set", "", "put KEY VALUE"),
    ("delete", "", "del KEY"),
    ("rm", "", "del KEY"),
    ("ls", "", "scan --keys"),
    ("keys", "", "scan --keys"),
    ("kv", "", "put`, `get`, `del` or `scan"),
    ("get", "--prefix", "scan --prefix PREFIX"),
    ("del", "--prefix", "clear --prefix PREFIX"),
    ("snapshot", "save", "backup FILE"),
    ("snapshot", "restore", "restore FILE"),
    ("snapshot", "status", "backup --verify FILE"),
    ("member", "add", "join ADDRESS"),
    ("member", "remove", "leave ID"),
    ("member", "", "members"),
    ("endpoint", "health", "health"),
    ("endpoint", "", "status"),
    ("move-leader", "", "transfer ID"),
    ("compaction", "", "history compact REVISION"),
];

/// Replaces a usage error if the command line is another tool's way to do something.
pub(super) fn explain(error: Error, args: &[OsString]) -> Error {
    let mut definition = Cli::definition();
    let Some(at) = positional(&definition, args, 1).filter(|_| error.use_stderr()) else { return error };
    let has =
        |word: &str| args[at + 1..].iter().any(|arg| arg.to_str().and_then(|arg| arg.split('=').next()) == Some(word));
    let habit = HABITS.iter().find(|(name, word, _)| args[at] == **name && (word.is_empty() || has(word)));
    let Some((name, word, equivalent)) = habit else { return error };
    let text =
        format!("`coracle {}` is not a command; use `coracle {equivalent}`", format!("{name} {word}").trim_end());
    definition.error(ErrorKind::InvalidSubcommand, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn habits_from_other_tools_name_the_equivalent() {
        for (line, equivalent) in [
            ("set a 1", "`coracle put KEY VALUE`"),
            ("--json get a --prefix", "`coracle scan --prefix PREFIX`"),
            ("del --prefix=a", "`coracle clear --prefix PREFIX`"),
            ("snapshot save file", "`coracle backup FILE`"),
            ("snapshot save", "`coracle backup FILE`"),
            ("snapshot status", "`coracle backup --verify FILE`"),
            ("snapshot restore", "`coracle restore FILE`"),
            ("member list", "`coracle members`"),
            ("get", "<KEY>"),
        ] {
            let args: Vec<OsString> = ["coracle"].into_iter().chain(line.split(' ')).map(Into::into).collect();
            let error = Cli::read(&args, &|_| None).unwrap_err().to_string();
            assert!(error.contains(equivalent), "{line}: {error}");
        }
    }
}
