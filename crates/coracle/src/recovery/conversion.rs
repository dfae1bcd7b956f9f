//! Converts a backup of a state in memory into one of tables.

use std::io::{BufReader, Read};

use coracle_storage::{MachineId, MachineKind, StateMachine};
use coracle_typed::{State, Typed, TypedMachine, internal::convert_to_tables};

use super::{
    PIECE_BYTES, RecoveryError, check_format,
    format::{Decoder, Header, Origin},
    restore::Frames,
    staged::{SnapshotOrigin, encode_backup},
    stopped_node::{BackupReader, Encoded},
};
use crate::{BuildError, Configuration, overlay::engine_in_memory};

/// Turns a backup of a state in memory into a backup of a state with [tables](crate::typed::tables).
///
/// The backup is loaded into `old`, and `convert` fills the tables from that state. Sessions, deadlines, the version,
/// and the keys and users beside the state carry over. Move a [`Timers`](crate::typed::Timers) field as it is. Restore
/// the result like any backup.
///
/// This needs memory for both states, several times over, and blocks.
///
/// # Errors
/// Fails if the backup is corrupt or not `old`'s, or if `New` has no tables or a lower version than the state.
pub fn convert_backup<Old: TypedMachine, New: TypedMachine + State>(
    backup: impl Read + Send + 'static,
    mut old: Typed<Old>,
    convert: impl FnOnce(Old) -> New,
) -> Result<impl Read + Send, RecoveryError> {
    let (mut decoder, header) = Decoder::open(BufReader::with_capacity(PIECE_BYTES, backup))?;
    let Header { machine: found, origin } = header.unwrap_or_default();
    let name = Some(Old::NAME.to_owned()).filter(|name| !name.is_empty()).or_else(|| found.name.clone());
    let expected = MachineId::new(MachineKind::Typed, name);
    let Some(Origin { cluster, index, term, format }) = origin.filter(|_| expected.may_open(&found)) else {
        return Err(BuildError::from(Configuration::StateMachine { group: super::GROUP, found, expected }).into());
    };
    check_format(format)?;
    Frames::pass(&mut decoder, |snapshot| Ok(old.install(index, snapshot)?))?;
    let snapshot = convert_to_tables(old, convert, engine_in_memory()?)?.snapshot()?;
    let name = Some(New::NAME.to_owned()).filter(|name| !name.is_empty()).or(found.name);
    let origin = SnapshotOrigin { machine: MachineId::new(MachineKind::Tables, name), cluster, index, term, format };
    let store = decoder.has_store.then(|| BackupReader::new(Box::new(Encoded(Box::new(decoder.rest)))));
    Ok(encode_backup(origin, BackupReader::new(snapshot), store))
}
