//! The quota command, from cluster format 9 on, and command classification for the disk reserve.
//!
//! The command is the byte 7, then `Option<u64>`. Its reply is encoded like the reply to a user administration command.

use bytes::Bytes;
use coracle_kv::{
    Effect, Result, Step, WriteRequest,
    collection::{CollectionHead, PACKED, is_client_key},
    procedure::Margin,
};
use coracle_storage::Growth;

use super::{
    BUFFER_BYTES, CommandRef, OpRef, decode, decode_update, encode, is_update, read_command, read_put, split_previous,
    split_user,
};
use crate::unknown_variant;

/// The command's tag byte.
const QUOTA: u8 = 7;
/// Maximum value length that counts as bookkeeping for a removal, such as a collection's new length.
const BOOKKEEPING_BYTES_MAX: usize = 32;
/// Maximum length for a head or index row that a procedure rewrites when it removes elements.
const INDEX_BYTES_MAX: usize = 8 << 10;
/// Number of such rows that a procedure may rewrite beyond one for each row that it removes.
const INDEX_ROWS_MAX: usize = 8;

/// Encodes a command that sets the quota on the data size, or removes it.
/// [`decode_administered`](crate::wire::decode_administered) decodes the reply.
pub fn encode_quota(bytes: Option<u64>) -> Bytes {
    encode(QUOTA, &bytes, BUFFER_BYTES)
}

pub(crate) fn is_quota(bytes: &[u8]) -> bool {
    bytes.first() == Some(&QUOTA)
}

pub(crate) fn decode_quota(bytes: &[u8]) -> Result<Option<u64>> {
    decode(QUOTA, "quota command", bytes)
}

/// Returns how much an encoded command may add to the data, judging by the command alone. A leader refuses growing
/// commands while disks are low on space.
pub fn growth(command: &[u8]) -> Growth {
    if may_grow(command) {
        Growth::Any
    } else if uses_margin(command) {
        Growth::Small
    } else {
        Growth::None
    }
}

/// Returns whether a command may add any amount.
///
/// Any put counts, since only the state shows whether it overwrites a key. Deletes, sessions, leases, pins and
/// administration do not, and neither do a procedure's effects that may exceed the quota.
fn may_grow(command: &[u8]) -> bool {
    let (_, command) = split_user(split_previous(command).1);
    if read_put(command).is_some() {
        return true;
    }
    if is_update(command) {
        return match decode_update(command) {
            Ok((WriteRequest::Transaction(it), _)) => steps_may_grow(&it.then) || steps_may_grow(&it.otherwise),
            Ok((WriteRequest::Effects(effects), _)) => {
                effects.split_margin().0 == Margin::None
                    && (!effects.patches.is_empty() || effects_may_grow(Margin::None, &effects.writes))
            }
            _ => false,
        };
    }
    let Ok(CommandRef::Txn { ops, .. }) = read_command(command) else { return false };
    ops.iter().any(|op| !matches!(op, OpRef::Delete { .. }))
}

/// Returns whether a command that does not [grow the data](may_grow) may still add a little, such as a put beside a
/// delete that finds nothing.
fn uses_margin(command: &[u8]) -> bool {
    let (_, command) = split_user(split_previous(command).1);
    match is_update(command).then(|| decode_update(command)) {
        Some(Ok((WriteRequest::Transaction(it), _))) => {
            it.then.iter().chain(&it.otherwise).any(|step| matches!(step, Step::Put { .. }))
        }
        Some(Ok((WriteRequest::Effects(effects), _))) => match effects.split_margin() {
            // Shrinking a collection rewrites its head, and must work after other clients have used up the margin.
            (Margin::Full, writes) => !effects.patches.is_empty() || effects_may_grow(Margin::Full, writes),
            _ => effects.has_puts(),
        },
        _ => false,
    }
}

/// A procedure that removes elements also rewrites their collection's head and some index rows. Storing a string, or
/// writing without removing anything, is growth.
fn effects_may_grow(margin: Margin, writes: &[(Bytes, Effect)]) -> bool {
    let mut removals = 0;
    let mut puts = 0;
    for (key, effect) in writes {
        match effect {
            Effect::Expire(_) => {}
            Effect::Delete | Effect::Release => removals += 1,
            // Only packed heads are edited.
            Effect::Edit(splices, _) => {
                let added: usize = splices.iter().map(|splice| splice.bytes.len()).sum();
                let growth = added.saturating_sub(splices.iter().map(|splice| splice.replaced.len()).sum());
                if growth > INDEX_BYTES_MAX && margin != Margin::Full {
                    return true;
                }
                puts += usize::from(growth > 0);
            }
            Effect::Put(value, _) => {
                let is_head = CollectionHead::parse(value).is_some() || value.starts_with(PACKED);
                // Commands with the full margin never add to a head's elements.
                let may_be_large = is_head && margin == Margin::Full;
                if value.len() > INDEX_BYTES_MAX && !may_be_large || (is_client_key(key) && !is_head) {
                    return true;
                }
                puts += 1;
            }
        }
    }
    puts > 0 && (removals == 0 || puts > removals + INDEX_ROWS_MAX)
}

/// Each removal may come with one short put, because that is how clients shrink a collection.
#[deny(clippy::wildcard_enum_match_arm)]
fn steps_may_grow(steps: &[Step]) -> bool {
    let mut removals = 0;
    let mut short_puts = 0;
    for step in steps {
        match step {
            Step::Get(_) | Step::Expire { .. } | Step::Range(_) | Step::If { .. } => {}
            Step::Delete(_)
            | Step::Clear { .. }
            | Step::DeleteEmpty { .. }
            | Step::Trim { .. }
            | Step::Unrank { .. }
            | Step::Rank { score: None, .. } => removals += 1,
            Step::Put { value, .. } if value.len() <= BOOKKEEPING_BYTES_MAX => short_puts += 1,
            Step::Put { .. }
            | Step::Increment(..)
            | Step::TryIncrement(..)
            | Step::Rewrite { .. }
            | Step::Create { .. }
            | Step::Push { .. }
            | Step::Rank { .. } => {
                return true;
            }
            _ => unknown_variant(),
        }
    }
    short_puts > removals
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::command::{Command, encode_command, encode_command_of, encode_ordered, encode_update};
    use coracle_kv::{
        Expiry, KeyRange, LeaseId, Op, SessionId, SessionLimits, Transaction, Txn, UserId,
        collection::{CollectionHead, PACKED},
        procedure::{Effect, Effects},
    };

    #[test]
    fn quota_command_keeps_its_encoding() {
        assert_eq!(encode_quota(Some(258))[..], *b"\x07\x01\x02\x01\0\0\0\0\0\0");
        assert_eq!(encode_quota(None)[..], *b"\x07\0");
        assert_eq!(decode_quota(&encode_quota(Some(258))), Ok(Some(258)));
        assert!(decode_quota(b"\x07\x01").is_err());
    }

    #[test]
    fn c30_shrinking_a_collection_needs_no_margin() {
        let uses = |margin, removals| {
            let head = CollectionHead { version: 1, body: &[] }.encode();
            let mut effects = Effects::put("list".into(), head, Expiry::Never);
            effects.writes.extend(vec![(Bytes::from("element"), Effect::Delete); removals]);
            uses_margin(&encode_update(&WriteRequest::Effects(Box::new(effects.within(margin))), None))
        };
        let mut packed = Effects::put("hash".into(), [PACKED, &[0; 20_000]].concat().into(), Expiry::Never);
        packed.writes.push((Bytes::from("mark"), Effect::Release));
        assert!(!uses_margin(&encode_update(&WriteRequest::Effects(Box::new(packed.within(Margin::Full))), None)));
        assert_eq!([uses(Margin::Full, 1), uses(Margin::Full, 0), uses(Margin::Half, 1)], [false, true, true]);
    }

    #[test]
    fn c30_only_commands_that_can_add_data_count_as_growing() {
        let key = || Bytes::from("k");
        let ops = |ops| Command::Txn { txn: Txn { ops }, once: None };
        let steps = |then, otherwise| {
            encode_update(&WriteRequest::Transaction(Transaction { conditions: Vec::new(), then, otherwise }), None)
        };
        let put = |len| Step::Put { key: key(), value: vec![0; len].into(), expiry: Expiry::Never };
        let clear = || Step::Clear { range: KeyRange::prefix(b"a"), limit: None, reverse: false };
        let of_user = encode_command_of(Some(UserId(3)), &ops(vec![Op::Put { key: key(), value: key() }]));
        for growing in [
            encode_ordered(SessionId(1), 1, &of_user),
            encode_command(&ops(vec![Op::Delete { key: key() }, Op::Increment { key: key(), by: 1 }])),
            steps(vec![clear()], vec![put(1)]),
            steps(vec![clear(), put(33)], vec![]),
            steps(vec![clear(), put(1), put(1)], vec![]),
            steps(vec![Step::Push { list: key(), value: key(), front: true }], vec![]),
        ] {
            assert!(may_grow(&growing), "{growing:?}");
        }
        for harmless in [
            encode_command(&ops(vec![Op::Delete { key: key() }])),
            encode_command(&Command::OpenSession { limits: SessionLimits::default() }),
            encode_update(&WriteRequest::KeepAlive(vec![LeaseId(1)]), None),
            steps(vec![clear(), put(16)], vec![Step::Get(key())]),
            steps(vec![Step::Expire { key: key(), expiry: Expiry::After(Duration::from_secs(1)) }], vec![]),
            encode_quota(None),
        ] {
            assert!(!may_grow(&harmless), "{harmless:?}");
        }
    }
}
