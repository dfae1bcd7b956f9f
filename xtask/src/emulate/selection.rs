//! Selects the tests that run under each emulator.

use super::System;

/// A package, and filters for its test names. Without filters, all its tests run.
pub(super) type Selection = (&'static str, &'static [&'static str]);

const STORES: &[Selection] = &[
    ("coracle-storage", &[]),
    ("coracle-storage-file", &[]),
    ("coracle-storage-memory", &[]),
    ("coracle-storage-redb", &[]),
    ("coracle-storage-sled", &[]),
];
const WINDOWS: &[Selection] = &[
    ("coracle", &[]),
    ("coracle-listener", &[]),
    ("coracle-transport", &[]),
    ("coracle-transport-grpc", &[]),
    ("coracle-transport-tcp", &[]),
    ("coracle-tutorial", &[]),
];
const ARM: &[Selection] = &[("coracle", &["conformance::", "portable::", "typed::"]), ("coracle-typed", &[])];

/// Returns the tests that run without `--all`.
pub(super) fn default(system: System) -> Vec<Selection> {
    [STORES, if system == System::Windows { WINDOWS } else { ARM }].concat()
}

/// Returns filters for the tests that cannot run here, with the reasons.
pub(super) fn excluded(system: System) -> Vec<(&'static str, &'static [&'static str])> {
    let mut excluded: Vec<(_, &[_])> =
        vec![("the examples are not built", &["examples::", "example_with_", "three_nodes_find_each_other", "udp::"])];
    if system == System::Windows {
        excluded.push(("Wine has no tar.exe", &["released::"]));
    }
    excluded
}
