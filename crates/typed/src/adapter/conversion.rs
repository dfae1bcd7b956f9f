//! Moves a state from memory to tables.

use coracle_storage::{Result, RowEngine, StorageError};

use super::{Kept, Typed};
use crate::{State, TypedMachine};

/// Returns a state machine with the rows that `convert` fills in, and with `old`'s sessions, deadlines and versions.
/// `engine` must be empty.
///
/// # Errors
/// Fails unless `old` is in memory and `New` has tables, or if `New` has a lower version than the state.
pub fn convert_to_tables<Old: TypedMachine, New: TypedMachine + State>(
    old: Typed<Old>,
    convert: impl FnOnce(Old) -> New,
    engine: Box<dyn RowEngine>,
) -> Result<Typed<New>> {
    let Typed { machine, mut ledger, kept, applied, .. } = old;
    let mut new = Typed::new(convert(machine));
    let (Kept::Memory(_), Kept::Tables(tables)) = (kept, &mut new.kept) else {
        return Err(StorageError::Invalid("only a state in memory can be converted, and only to tables".to_owned()));
    };
    tables.stored.attach(engine);
    tables.stored.load()?;
    tables.stored.load_initial(new.ledger.link().initial_value().unwrap_or_default())?;
    ledger.note_initial_stored();
    tables.stored.write_with(applied.applied, ledger.rows())?;
    new.load_tables().map(|()| new)
}
