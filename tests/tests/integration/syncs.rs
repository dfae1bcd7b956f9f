//! Durable stores sync each write before they acknowledge it, which a trace of system calls shows.

use coracle_tests::{history, scope::require, tools::has_strace, trace::Trace};

const WRITES: &str = "100";

/// Checks a store that keeps its data in a directory.
fn syncs_before_each_acknowledgement(engine: &str) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("{engine}:{}", folder.path().join("store").display());
    let writer = env!("CARGO_BIN_EXE_store-writer");
    let (output, trace) = Trace::run(writer, &[&url, "0", WRITES], &folder.path().join("trace")).unwrap();
    for line in output.lines() {
        let (kind, index) = line.split_once(' ').unwrap();
        let token = history::token(kind, index.parse().unwrap());
        if let Err(missing) = trace.synced_before(&token, line) {
            panic!("{engine}: {missing}");
        }
    }
    let acknowledged = |kind: &str| output.lines().filter(|line| line.starts_with(kind)).count();
    let counts = ["log ", "data ", "snapshot ", "identity "].map(acknowledged);
    assert_eq!(counts, [100, 10, 4, 1], "wrong number of acknowledged writes:\n{output}");
    assert!(trace.syncs() >= 115);
}

#[test]
fn c18_sled_syncs_before_each_acknowledgement() {
    require!(has_strace());
    syncs_before_each_acknowledgement("sled");
}

#[test]
fn c18_files_are_synced_before_each_acknowledgement() {
    require!(has_strace());
    syncs_before_each_acknowledgement("file");
}

/// The mark is a hint outside the log, and is written without a sync.
#[test]
fn log_write_takes_one_write_call_and_one_sync() {
    require!(has_strace());
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file:{}", folder.path().join("store").display());
    let writer = env!("CARGO_BIN_EXE_store-writer");
    let (_, trace) = Trace::run(writer, &[&url, "0", WRITES], &folder.path().join("trace")).unwrap();
    // These are the entries, the wrong tail after each seventh one, and the beginning of the segment.
    let writes = 100 + 100 / 7 + 1;
    assert_eq!(trace.calls_on(".segment"), ["pwrite64", "fdatasync"].repeat(writes));
    assert_eq!(trace.calls_on("/log/mark"), ["pwrite64"].repeat(writes));
}
