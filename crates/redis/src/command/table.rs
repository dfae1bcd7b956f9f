//! Finds commands by name.

use std::{collections::HashMap, sync::LazyLock};

use super::{
    Spec, bitmaps, channels, connection, geo, hashes, hyperloglog, keys, lists, maintenance, scan, scripts, sets, sort,
    sorted_sets, streams, strings,
};

/// Maximum length of a command's name.
const NAME_BYTES_MAX: usize = 24;

/// Redis commands that Coracle does not have.
const UNSUPPORTED: [&str; 19] = [
    "acl",
    "bgrewriteaof",
    "bgsave",
    "debug",
    "failover",
    "migrate",
    "module",
    "monitor",
    "pfdebug",
    "pfselftest",
    "psync",
    "replconf",
    "replicaof",
    "restore-asking",
    "save",
    "shutdown",
    "slaveof",
    "sync",
    "lolwut",
];

/// Returns all commands, including the internal ones.
pub(crate) fn all() -> impl Iterator<Item = &'static Spec> {
    [
        bitmaps::COMMANDS,
        channels::COMMANDS,
        connection::COMMANDS,
        geo::COMMANDS,
        hashes::COMMANDS,
        hyperloglog::COMMANDS,
        keys::COMMANDS,
        lists::COMMANDS,
        maintenance::COMMANDS,
        scan::COMMANDS,
        scripts::COMMANDS,
        sets::COMMANDS,
        sort::COMMANDS,
        sorted_sets::COMMANDS,
        streams::COMMANDS,
        strings::COMMANDS,
    ]
    .into_iter()
    .flatten()
}

/// Returns the command with a name in any case.
pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    static BY_NAME: LazyLock<HashMap<&[u8], &Spec>> =
        LazyLock::new(|| all().map(|spec| (spec.name.as_bytes(), spec)).collect());
    let mut buffer = [0; NAME_BYTES_MAX];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.get(&*lower).copied()
}

pub(super) fn is_unsupported(name: &[u8]) -> bool {
    UNSUPPORTED.iter().any(|unsupported| name.eq_ignore_ascii_case(unsupported.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_name_of_its_own() {
        for spec in all() {
            assert!(find(spec.name.to_uppercase().as_bytes()).is_some(), "{}", spec.name);
            assert_eq!(all().filter(|other| other.name == spec.name).count(), 1, "{}", spec.name);
        }
        for other in ["", "ge", "gett", "1"] {
            assert!(find(other.as_bytes()).is_none());
        }
    }
}
