//! Finds commands by name.

use std::{collections::HashMap, ptr, sync::LazyLock};

use super::{
    Flags, Group, Run, Spec, bitmaps, channels, connection, geo, hashes, hyperloglog, keys, lists, maintenance, scan,
    scripts, sets, sort, sorted_sets, streams, strings,
};

/// Maximum command name length.
const NAME_BYTES_MAX: usize = 24;

/// Redis commands that Coracle does not support.
const UNSUPPORTED: &[&str] = &[
    "bgrewriteaof",
    "bgsave",
    "debug",
    "failover",
    "migrate",
    "pfdebug",
    "pfselftest",
    "psync",
    "replconf",
    "replicaof",
    "save",
    "shutdown",
    "slaveof",
    "sync",
];

/// The commands, by their group in Redis's documentation.
const FAMILIES: [(&str, &[Spec]); 17] = [
    ("bitmap", bitmaps::COMMANDS),
    ("connection", connection::COMMANDS),
    ("generic", keys::COMMANDS),
    ("generic", scan::COMMANDS),
    ("generic", sort::COMMANDS),
    ("geo", geo::COMMANDS),
    ("hash", hashes::COMMANDS),
    ("hyperloglog", hyperloglog::COMMANDS),
    ("list", lists::COMMANDS),
    ("pubsub", channels::COMMANDS),
    ("scripting", scripts::COMMANDS),
    ("server", connection::SERVER_COMMANDS),
    ("server", maintenance::COMMANDS),
    ("set", sets::COMMANDS),
    ("sorted-set", sorted_sets::COMMANDS),
    ("stream", streams::COMMANDS),
    ("string", strings::COMMANDS),
];

static ALL: LazyLock<Vec<Spec>> = LazyLock::new(|| FAMILIES.iter().flat_map(|(_, specs)| *specs).copied().collect());

/// Returns all commands, including the internal ones.
pub(crate) fn all() -> impl Iterator<Item = &'static Spec> {
    ALL.iter()
}

impl Spec {
    /// Looks up a command by name, excluding internal commands.
    pub(crate) fn named(name: &[u8]) -> Option<&'static Spec> {
        find(name).filter(|spec| !spec.has(Flags::INTERNAL))
    }

    /// Returns the command's position in [`all`], from which it must have come.
    pub(crate) fn index(&self) -> usize {
        (ptr::from_ref(self).addr() - ALL.as_ptr().addr()) / size_of::<Spec>()
    }

    /// Returns the command's group in Redis's documentation.
    pub(crate) fn family(&self) -> &'static str {
        match self.run {
            Run::Connection(Group::Transaction) => "transactions",
            _ => {
                let mut families = FAMILIES.iter().flat_map(|(family, specs)| specs.iter().map(move |_| *family));
                families.nth(self.index()).unwrap_or_default()
            }
        }
    }
}

/// Looks up a command by name, ignoring case.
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
