//! `coracle watch`: prints key changes as they are committed.

use std::{ffi::OsString, io::Write, process::Stdio};

use clap::Args;
use coracle::level::{Change, KeyRange, Revision, handle::WatchEvent};
use serde_json::{Value as Json, json};

use crate::{
    commands::{
        options::{KEY_HELP, Notation},
        program,
    },
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, text,
    },
};

#[derive(Debug, Args)]
#[command(after_help = KEY_HELP)]
pub(crate) struct WatchArgs {
    /// Key to watch. Default: all keys, unless --prefix is given
    key: Option<String>,
    /// Watch all keys with this prefix
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with = "key")]
    prefix: Option<String>,
    #[command(flatten)]
    notation: Notation,
    /// Start after this revision, for example to resume an earlier watch
    #[arg(long, value_name = "REVISION")]
    after: Option<u64>,
    /// Program to run for each change instead of printing it, with the value on its standard input, and CORACLE_KEY,
    /// CORACLE_CHANGE and CORACLE_REVISION in its environment. One word without KEY or --prefix is the key
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl WatchArgs {
    /// Returns the key, which may follow `--`, and the command.
    fn key_and_command(&self) -> (Option<&str>, &[OsString]) {
        match (&self.key, &self.prefix, &self.command[..]) {
            (None, None, [key]) if key.to_str().is_some() => (key.to_str(), &[]),
            (key, _, command) => (key.as_deref(), command),
        }
    }

    pub(crate) fn range(&self) -> Outcome<KeyRange> {
        Ok(match (self.key_and_command().0, &self.prefix) {
            (Some(key), _) => KeyRange::key(self.notation.bytes(key)?),
            (None, Some(prefix)) => KeyRange::prefix(self.notation.bytes(prefix)?),
            (None, None) => KeyRange::all(),
        })
    }

    pub(crate) fn after(&self) -> Option<Revision> {
        self.after.map(Revision)
    }
}

pub(crate) async fn run(cluster: &ClusterArgs, args: WatchArgs) -> Outcome {
    let range = args.range()?;
    let level = connect::level(cluster)?;
    let mut watch = match args.after() {
        Some(after) => level.watch_after(range, after).await?,
        None => level.watch(range).await?,
    };
    while let Some(event) = watch.next_event().await {
        match event? {
            WatchEvent::Changes(changes) => {
                for change in &changes.changes {
                    match program::command(args.key_and_command().1) {
                        Some(command) => react(command, changes.revision, change).await?,
                        None => {
                            out::result(cluster, as_json(changes.revision, change), line(changes.revision, change))?
                        }
                    }
                }
            }
            WatchEvent::Disconnected(error) => {
                out::message(format_args!("warning: watch disconnected, retrying: {error}"));
            }
            WatchEvent::Reconnected => out::message("watch reconnected"),
            _ => {}
        }
    }
    Err(Failure::new(Code::Unavailable, "watch closed"))
}

/// Runs a command for a change, and waits for it. A command that fails does not end the watch.
async fn react(mut command: std::process::Command, revision: Revision, change: &Change) -> Outcome {
    let (name, value) = match change {
        Change::Put { value, .. } => ("put", value.value.clone()),
        Change::Expired { .. } => ("expired", Default::default()),
        _ => ("deleted", Default::default()),
    };
    command.env("CORACLE_KEY", text::line(change.key())).env("CORACLE_CHANGE", name);
    let mut child = program::start(command.env("CORACLE_REVISION", revision.to_string()).stdin(Stdio::piped()))?;
    let exited = tokio::task::spawn_blocking(move || {
        // The command does not have to read the value.
        let _ = child.stdin.take().map(|mut input| input.write_all(&value));
        child.wait()
    });
    let status = exited.await.map_err(std::io::Error::other).flatten();
    let status = status.map_err(|error| Failure::io("could not wait for the command", &error))?;
    if !status.success() {
        out::message(format_args!("warning: the command failed for revision {revision} ({status})"));
    }
    Ok(())
}

fn line(revision: Revision, change: &Change) -> String {
    let key = text::line(change.key());
    match change {
        Change::Put { value, .. } => format!("{revision}\tput\t{key}\t{}", text::line(&value.value)),
        Change::Expired { .. } => format!("{revision}\texpired\t{key}"),
        _ => format!("{revision}\tdeleted\t{key}"),
    }
}

fn as_json(revision: Revision, change: &Change) -> Json {
    let key = text::json(change.key());
    match change {
        Change::Put { value, .. } => json!({
            "revision": revision.0,
            "change": "put",
            "key": key,
            "value": text::json(&value.value),
            "created": value.created.0,
            "version": value.version,
        }),
        Change::Expired { .. } => json!({ "revision": revision.0, "change": "expired", "key": key }),
        _ => json!({ "revision": revision.0, "change": "deleted", "key": key }),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle::level::Value;

    use super::*;

    #[test]
    fn each_change_is_one_line() {
        let key = Bytes::from("a\tb");
        let value = Value { value: Bytes::from("x\ny"), created: Revision(1), modified: Revision(2), version: 2 };
        for (change, expected) in [
            (Change::Put { key: key.clone(), value }, "2\tput\ta\\x09b\tx\\x0ay"),
            (Change::Deleted { key: key.clone() }, "2\tdeleted\ta\\x09b"),
            (Change::Expired { key }, "2\texpired\ta\\x09b"),
        ] {
            assert_eq!(line(Revision(2), &change), expected);
            let json = as_json(Revision(2), &change);
            assert!(expected.contains(json["change"].as_str().unwrap()) && json["key"] == "a\tb", "{json}");
        }
    }
}
