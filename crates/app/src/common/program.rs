//! The running program: the `coracle` binary, or an application with its own state machine.
//!
//! Hints are written for `coracle`, including those that come from other crates and from remote nodes. An application
//! renames them as it prints them.

use std::{borrow::Cow, path::Path, sync::OnceLock};

use coracle::{
    StorageUrl,
    storage::{StorageError, files},
};

use crate::machine::Machine;

const CORACLE: &str = "coracle";
const CORACLE_DIRECTORY: &str = "./coracle-data";

static APPLICATION: OnceLock<Application> = OnceLock::new();

struct Application {
    name: String,
    directory: String,
    /// Hints for any other command still name `coracle`, whose key commands work with an application's store.
    commands: Vec<String>,
    machine: Machine,
}

/// Makes this process an application with these commands. Only the first call has an effect.
pub(crate) fn become_application(name: String, commands: Vec<String>, machine: Machine) {
    APPLICATION.get_or_init(|| Application { name, directory: format!("./{}-data", machine.name), commands, machine });
}

/// Returns the name by which the user runs this program.
pub(crate) fn name() -> &'static str {
    APPLICATION.get().map_or(CORACLE, |application| &application.name)
}

/// Returns the application's state machine, or `None` in the `coracle` binary.
pub(crate) fn machine() -> Option<&'static Machine> {
    APPLICATION.get().map(|application| &application.machine)
}

/// Returns the data directory for a node without --storage.
pub(crate) fn default_directory() -> &'static str {
    APPLICATION.get().map_or(CORACLE_DIRECTORY, |application| &application.directory)
}

/// Returns the directory for an application's own files. Fails if a node is running there, because opening an external
/// state may change it.
pub(crate) fn machine_directory(storage: &StorageUrl) -> Result<&Path, StorageError> {
    match storage {
        StorageUrl::File { path, .. } | StorageUrl::Sled { path } => {
            path.join("lock").exists().then(|| files::lock_shared(path)).transpose().map(|_| path.as_path())
        }
        _ => Ok(Path::new(default_directory())),
    }
}

/// Returns the command that backs up the cluster.
pub(crate) fn backup_command() -> String {
    format!("coracle backup {}.backup", name())
}

/// Makes the commands in a message name this program.
pub(crate) fn rename(text: &str) -> Cow<'_, str> {
    match APPLICATION.get().filter(|_| text.contains("coracle ")) {
        Some(application) => rename_commands(text, &application.name, &application.commands).into(),
        None => text.into(),
    }
}

/// Like [`rename`], and also renames the paths in examples. Help contains no text from users.
pub(crate) fn rename_help(text: &str) -> String {
    let name = name();
    let directory = default_directory().trim_start_matches("./");
    let text = rename(text).replace("coracle --", &format!("{name} --")).replace("/coracle/", &format!("/{name}/"));
    text.replace("coracle-data", directory)
}

fn rename_commands(text: &str, name: &str, commands: &[String]) -> String {
    let is_in_word = |character: char| character.is_alphanumeric() || "-_./".contains(character);
    let mut renamed = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("coracle ") {
        renamed += before;
        // In JSON, a line starts after an escape.
        let starts_word = !renamed.ends_with(is_in_word) || renamed.ends_with(r"\n");
        let command = after.split(|character: char| !character.is_alphanumeric() && character != '-').next();
        let is_command = starts_word && commands.iter().any(|known| Some(&known[..]) == command);
        renamed += if is_command { name } else { CORACLE };
        renamed.push(' ');
        rest = after;
    }
    renamed + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_application_s_commands_are_renamed() {
        let renamed = |text| rename_commands(text, "jobs", &["status", "serve"].map(str::to_owned));
        for (text, expected) in [
            ("coracle status", "jobs status"),
            ("Run `coracle status`, or:\n  coracle serve A", "Run `jobs status`, or:\n  jobs serve A"),
            (r#"{"hint":"a\ncoracle status"}"#, r#"{"hint":"a\njobs status"}"#),
            ("coracle serve --cluster coracle --insecure", "jobs serve --cluster coracle --insecure"),
        ] {
            assert_eq!(renamed(text), expected);
        }
        for text in ["`coracle scan`", "coracle statuses", "/srv/coracle status", "my-coracle serve", "coracle "] {
            assert_eq!(renamed(text), text);
        }
    }
}
