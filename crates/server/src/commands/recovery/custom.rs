//! Backups of custom state machines. The commands check and copy them without looking inside.

use std::io::{self, BufReader, Cursor, Read};

use coracle::{Recovery, RecoveryError, RestoredGroup, StorageUrl, StoreOptions};
use serde_json::{Value as Json, json};

use super::PIECE_BYTES;
use crate::common::{
    exit::{Code, Failure, Outcome},
    node_state::id,
};

/// Number of leading bytes that identify a backup's state machine.
const HEAD_BYTES: u64 = 1024;

/// A result, as JSON and as text.
pub(super) type Summary = (Json, String);

/// Returns whether a backup belongs to a custom state machine, and a reader for all of it.
pub(super) fn detect<R: Read>(name: &str, mut from: R) -> Outcome<(bool, impl Read + use<R>)> {
    let mut head = Vec::new();
    let read = from.by_ref().take(HEAD_BYTES).read_to_end(&mut head);
    read.map_err(|error| Failure::io(format_args!("could not read {name}"), &error))?;
    Ok((coracle::is_custom_backup(&head), Cursor::new(head).chain(from)))
}

/// A reader that can be rewound, as long as it has not gone far beyond a backup's header.
///
/// A restore marks its destination before it reads anything, so it cannot [`detect`] the kind of backup first.
pub(super) struct Rewindable<R> {
    from: R,
    head: Vec<u8>,
}

impl<R: Read> Rewindable<R> {
    pub(super) fn new(from: R) -> Rewindable<R> {
        Rewindable { from, head: Vec::new() }
    }

    pub(super) fn rewind(self) -> impl Read {
        Cursor::new(self.head).chain(self.from)
    }
}

impl<R: Read> Read for Rewindable<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.from.read(out)?;
        if self.head.len() < PIECE_BYTES {
            self.head.extend_from_slice(&out[..len]);
        }
        Ok(len)
    }
}

/// Reads a backup to its end, and checks it.
pub(super) fn check(name: &str, from: impl Read) -> Outcome<Summary> {
    let checked = coracle::check_custom_backup(BufReader::with_capacity(PIECE_BYTES, from));
    let (machine, index, format) = checked.map_err(|error| failure(name, error))?;
    let json = json!({ "state_machine": machine.to_string(), "index": index.0, "format": format });
    Ok((json, format!("{machine} at index {index}")))
}

/// Creates a new cluster's first node.
pub(super) fn restore(name: &str, from: impl Read, storage: &StorageUrl, cluster: &str) -> Outcome<Summary> {
    let mut recovery = Recovery::open(storage, &StoreOptions::default())?.cluster(cluster);
    let restored = recovery.restore(1, from).map_err(|error| failure(name, error))?;
    let RestoredGroup { cluster, node, machine, index, .. } = restored;
    let (cluster, node) = (id(cluster.0), id(node.0));
    let text = format!(
        "created cluster {cluster} with {machine} at index {index}\nStart the application on {storage}, and with an empty database if it has its own.\nDo not restore on the other nodes: start them with empty storage, and let them join."
    );
    let backup = json!({ "state_machine": machine.to_string(), "index": index.0 });
    Ok((json!({ "cluster": cluster, "node": node, "backup": backup }), text))
}

fn failure(name: &str, error: RecoveryError) -> Failure {
    match error {
        RecoveryError::InvalidBackup { reason } => {
            Failure::new(Code::Damaged, format!("{name} is not a complete backup: {reason}"))
        }
        error @ RecoveryError::NotEmpty { .. } => Failure::new(Code::Configuration, error.to_string())
            .hint("Choose a new directory, such as --storage file:./restored."),
        error => error.into(),
    }
}
