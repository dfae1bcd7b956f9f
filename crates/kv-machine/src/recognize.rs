//! Distinguishes key-value data from other state machines' data, for stores that do not record their owner.

use coracle_storage::{KvStore, Result};

use super::{LevelMachine, format, head::ValueHead, layout, snapshot};
use crate::command;

impl LevelMachine {
    /// Returns `true` if `data` is a well-formed key-value command.
    pub fn is_command(data: &[u8]) -> bool {
        let (_, data) = command::split_previous(data);
        let (_, data) = command::split_user(data);
        command::read_command(data).is_ok()
            || command::decode_update(data).is_ok()
            || command::decode_user_command(data).is_ok()
            || command::decode_quota(data).is_ok()
            || coracle_tables::comparison::Message::decode(data).is_ok()
    }

    /// Returns `true` if `head` starts a key-value snapshot.
    pub fn is_snapshot(head: &[u8]) -> bool {
        head.starts_with(snapshot::MAGIC)
    }

    /// Returns `true` if `kv` contains key-value state.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn is_state(kv: &dyn KvStore) -> Result<bool> {
        let first = layout::scan(kv, &layout::all(layout::DATA), 1, 1)?;
        let has_value = first.iter().any(|(row, bytes)| ValueHead::decode(row, bytes).is_ok());
        Ok(has_value
            || kv.get(&[format::ROW])?.is_some_and(|row| !format::decode(&row).is_err_and(|error| error.is_damage())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use coracle_kv::{SessionId, Txn, UserId};

    #[test]
    fn ordered_commands_are_recognized() {
        for user in [None, Some(UserId(7))] {
            let write = command::encode_command_of(user, &Command::Txn { txn: Txn::default(), once: None });
            assert!(LevelMachine::is_command(&command::encode_ordered(SessionId(3), 1, &write)));
        }
        assert!(!LevelMachine::is_command(&command::encode_ordered(SessionId(3), 1, b"other")));
    }
}
