//! `state`: prints a snapshot.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use clap::Args;
use coracle::{
    RecoveryError,
    core::Index,
    level::machine::{LevelMachine, read_backup},
    storage::StorageError,
};
use coracle_typed::internal::{PathStep, RowPaths, Untyped, read_head, split_state};
use serde::Serialize;
use tokio::{runtime::Handle, time::timeout};

use super::{
    Lines, SourceArgs, open_stopped,
    remote::{Remote, from_status, timed_out},
};
use crate::{
    commands::recovery::blocking,
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
        out,
        quote::quote,
    },
};

const STATE_HELP: &str = "\
Each line holds one element of one field, as {\"path\":[FIELD,KEY],\"value\":…}. A map with other keys than strings is printed as pairs.
The snapshot's index goes to standard error, and `coracle log` shows the commands after it.

A running node takes a new snapshot, which compacts its log. Once the cluster has users, this needs the admin role.
--storage prints the node's last snapshot. A custom snapshot or an external state cannot be printed.";

const PIECE_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
#[command(after_help = STATE_HELP)]
pub(crate) struct StateArgs {
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Serialize)]
struct Line<'a> {
    path: &'a [PathStep],
    value: Untyped<'a>,
}

pub(crate) async fn state(cluster: &ClusterArgs, args: StateArgs, machine: &'static str) -> Outcome {
    if let Some(place) = args.source.storage {
        return blocking(move || print_stopped(&place, machine)).await;
    }
    let mut remote = Remote::new(cluster)?;
    let mut pieces = remote.read_state().await?;
    let patience = remote.timeout;
    blocking(move || {
        let mut next = || {
            let received = Handle::current().block_on(timeout(patience, pieces.message()));
            received.map_err(|_| timed_out(patience))?.map_err(|status| from_status(&status))
        };
        let first = next()?.unwrap_or_default();
        print(Index(first.index), Snapshot::new(first.data, &mut || Ok(next()?.map(|piece| piece.data))))
    })
    .await
}

fn print_stopped(place: &str, machine: &str) -> Outcome {
    let (data, _openable) = open_stopped(place, machine)?;
    let Some((index, mut source)) = data.snapshot()? else {
        let failure = Failure::new(Code::NotFound, "this node has no snapshot yet");
        return Err(failure.steps(
            "Start it to print its state, or print its log:",
            [format!("coracle log --storage {}", quote(place))],
        ));
    };
    let mut next = || Ok(source.read(PIECE_BYTES).map_err(RecoveryError::from)?);
    print(index, Snapshot::new(next()?.unwrap_or_default(), &mut next))
}

fn print(index: Index, mut snapshot: Snapshot<'_>) -> Outcome {
    if snapshot.piece.starts_with(b"external") {
        return Err(Failure::new(Code::Refused, "cannot print an external state; read its database instead"));
    }
    let has_tables = LevelMachine::is_snapshot(&snapshot.piece);
    if !has_tables && let Err(error) = read_head(&mut snapshot, u32::MAX) {
        return Err(snapshot.failure.unwrap_or_else(|| RecoveryError::from(error).into()));
    }
    out::message(format_args!("state at index {index}"));
    let mut lines = Lines::new();
    let mut unwritten = None;
    let split = if has_tables { split_tables } else { split_state };
    let split = split(&mut snapshot, &mut |path, value| {
        unwritten = lines.print(&serde_json::to_string(&Line { path, value })?).err();
        unwritten.as_ref().map_or(Ok(()), |_| Err(io::ErrorKind::Other.into()))
    });
    let flushed = lines.flush();
    let unprintable = |error| {
        Failure::new(Code::Refused, format!("cannot print the state: {error}"))
            .hint("Only a state that serde has written can be printed, not a custom snapshot.")
    };
    split.map_err(|error| unwritten.or(snapshot.failure).unwrap_or_else(|| unprintable(error))).and(flushed)
}

/// Like [`split_state`], with one call for each row.
fn split_tables(
    snapshot: &mut dyn Read,
    visit: &mut dyn FnMut(&[PathStep], Untyped<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut paths = RowPaths::default();
    let read = read_backup(snapshot, |row| {
        let Some(path) = paths.next(&row.key, &row.value)? else { return Ok(()) };
        visit(&path, Untyped::new(&row.value)).map_err(|error| StorageError::io("print a row", error))
    });
    read.map(drop).map_err(io::Error::other)
}

/// Reads a snapshot's chunks, and keeps their failure, which an I/O error cannot carry.
struct Snapshot<'a> {
    piece: Bytes,
    next: &'a mut dyn FnMut() -> Outcome<Option<Bytes>>,
    failure: Option<Failure>,
}

impl<'a> Snapshot<'a> {
    fn new(piece: Bytes, next: &'a mut dyn FnMut() -> Outcome<Option<Bytes>>) -> Snapshot<'a> {
        Snapshot { piece, next, failure: None }
    }
}

impl Read for Snapshot<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match (self.next)() {
                Ok(Some(piece)) => self.piece = piece,
                Ok(None) => return Ok(0),
                Err(failure) => return Err(io::Error::other(self.failure.insert(failure).to_string())),
            }
        }
        let len = out.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coracle_typed::internal::Encoding;
    use serde_json::json;

    use super::*;

    fn encode(value: &impl Serialize) -> Vec<u8> {
        let mut out = Vec::new();
        Encoding::Lossless.encode(value, &mut out).unwrap();
        out
    }

    fn transcode(bytes: &[u8]) -> Result<String, String> {
        serde_json::to_string(&Untyped::new(bytes)).map_err(|error| error.to_string())
    }

    fn lines(mut state: &[u8]) -> (Vec<String>, io::Result<()>) {
        let mut lines = Vec::new();
        let split = split_state(&mut state, &mut |path, value| {
            lines.push(serde_json::to_string(&Line { path, value })?);
            Ok(())
        });
        (lines, split)
    }

    #[test]
    fn values_that_json_has_are_printed_as_by_their_types() {
        let integers = [0, 127, 128, 256, 1 << 16, 1 << 32, -1, -32, -33, -129, -(1 << 16), -(1 << 32), i64::MIN];
        let texts = [0, 31, 32, 256, 1 << 16].map(|len| "é".repeat(len));
        let value = (integers, u64::MAX, 0.1_f32, -2.5e300, true, (), texts, json!({ "a": { "b": [null] } }));
        assert_eq!(transcode(&encode(&value)), Ok(serde_json::to_string(&value).unwrap()));
    }

    #[test]
    fn values_that_json_lacks_stay_distinguishable() {
        let value = (BTreeMap::from([((1, 2), "a")]), Some(None::<u8>), f64::NAN, f32::NEG_INFINITY);
        assert_eq!(transcode(&encode(&value)).unwrap(), r#"[[[[1,2],"a"]],{"Some":null},"NaN","-inf"]"#);
        assert_eq!(transcode(&[0xc4, 2, 0, 255]).unwrap(), "[0,255]");
    }

    #[test]
    fn malformed_and_deep_values_are_errors() {
        for bytes in [&[][..], &[0x92, 1], &[1, 2], &[0xdd, 255, 255, 255, 255], &[0xa1, 0xff]] {
            assert!(transcode(bytes).is_err(), "{bytes:?}");
        }
        let nested = |depth| transcode(&[vec![0x91; depth], vec![0]].concat());
        assert!(nested(256).is_ok() && nested(10_000).unwrap_err().contains("256"));
    }

    #[test]
    fn state_has_a_line_for_each_element_of_each_field() {
        let long = "x".repeat(200_000);
        let state = json!({ "count": 2, "empty": [], "jobs": { "a": { "done": true } }, "ready": [long, "b"] });
        let (found, split) = lines(&encode(&state));
        split.unwrap();
        let expected = [
            json!({ "path": ["count"], "value": 2 }),
            json!({ "path": ["empty"], "value": [] }),
            json!({ "path": ["jobs", "a"], "value": { "done": true } }),
            json!({ "path": ["ready", 0], "value": long }),
            json!({ "path": ["ready", 1], "value": "b" }),
        ];
        assert_eq!(found, expected.map(|line| line.to_string()));
        assert_eq!(lines(&[7]).0, [r#"{"path":[],"value":7}"#]);
    }

    #[test]
    fn custom_or_truncated_snapshot_is_refused() {
        for bytes in [&b"total=7"[..], &[], &[0x81, 0xa1]] {
            let (found, split) = lines(bytes);
            assert!(found.is_empty() && split.unwrap_err().kind() == io::ErrorKind::InvalidData, "{bytes:?}");
        }
    }
}
