//! Selects the tests that run under each emulator.

use super::System;

/// A package, and filters for its test names. Without filters, all its tests run.
pub(super) type Selection = (&'static str, &'static [&'static str]);

/// The conformance suites and the tests on real files. Random damage and simulated disks are too slow to emulate.
const STORES: &[Selection] = &[
    ("coracle-storage", &["codec::", "files::"]),
    ("coracle-storage-file", &["conformance::", "disk::", "golden::", "layout::", "segments::"]),
    ("coracle-storage-memory", &["conformance::"]),
    ("coracle-storage-redb", &["aside::", "conforms_with_default", "database_", "rename"]),
    ("coracle-storage-sled", &["conformance::", "engine::", "recovery::", "--skip=pages_of_"]),
];
const WINDOWS: &[Selection] = &[
    ("coracle", &["damaged_state::", "portable::", "recovery::", "storage_url::", "tcp::"]),
    ("coracle-listener", &["port_"]),
    ("coracle-transport", &["resets_"]),
    ("coracle-transport-grpc", &["grpc_passes"]),
    ("coracle-transport-tcp", &["names::", "tcp_passes"]),
    ("coracle-tutorial", &[]),
];
const ARM: &[Selection] = &[("coracle", &["portable::", "typed::"]), ("coracle-typed", &[])];

/// Returns the tests that run without `--all`.
pub(super) fn default(system: System) -> Vec<Selection> {
    [STORES, if system == System::Windows { WINDOWS } else { ARM }].concat()
}

/// Returns filters for the tests that cannot run here, with the reasons.
pub(super) fn excluded(system: System) -> Vec<(&'static str, &'static [&'static str])> {
    let mut excluded: Vec<(_, &[_])> = vec![(
        "the examples are not built",
        &["examples::", "example_with_", "counter_example", "example_succeeds", "three_nodes_find_each_other", "udp::"],
    )];
    if system == System::Windows {
        excluded.push(("Wine has no tar.exe", &["released::"]));
    }
    excluded
}
