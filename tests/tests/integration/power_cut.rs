//! The power is cut repeatedly while a process writes to a durable store. Each acknowledged write survives, and the
//! store can be used again.

use std::{
    env,
    hash::{BuildHasher, RandomState},
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
};

use coracle::{StorageUrl, open_store};
use coracle_tests::{
    files::wait_until_unlocked,
    history::{self, Acknowledged},
    power::Rig,
    scope::skip,
    wait::TIMEOUT,
};

/// Number of power cuts, unless `CORACLE_POWER_CUTS` sets another one. With that variable, the test fails on machines
/// that do not support it.
const CUTS: u64 = 12;
/// Maximum number of acknowledgements before a cut. The next writer continues the history, so more of them would only
/// take longer.
const WRITES_MAX: u64 = 50;
/// Minimum size of an entry that counts as large: the log then reserves space for its next segment, and does not write
/// it beforehand.
const LARGE: usize = 200_000;

/// Process that writes to a store.
struct Writer {
    child: Child,
    lines: Receiver<String>,
}

impl Writer {
    fn start(url: &str, bytes_min: usize) -> Writer {
        let mut command = Command::new(env!("CARGO_BIN_EXE_store-writer"));
        let mut child = command.args([url, &bytes_min.to_string(), "1000000"]).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Writer { child, lines }
    }

    /// Records `count` acknowledgements, and all others that have arrived by then.
    fn acknowledge(&self, count: u64, acknowledged: &mut Acknowledged) {
        for _ in 0..count {
            acknowledged.record(&self.lines.recv_timeout(TIMEOUT).expect("the writer has stopped"));
        }
        self.lines.try_iter().for_each(|line| acknowledged.record(&line));
    }

    fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Tests a store with entries of at least `bytes_min` bytes.
fn survives_power_cuts(engine: &str, bytes_min: usize) {
    let mut rig = match Rig::new() {
        Ok(rig) => rig,
        Err(missing) => {
            assert!(env::var_os("CORACLE_POWER_CUTS").is_none(), "this machine does not support power cuts: {missing}");
            return skip("loop-mounts", &missing);
        }
    };
    let cuts = env::var("CORACLE_POWER_CUTS").map_or(CUTS, |cuts| cuts.parse().unwrap());
    let mut acknowledged = Acknowledged::default();
    for cut in 0..cuts {
        let url = |rig: &Rig| format!("{engine}:{}", rig.folder().join("store").display());
        let writer = Writer::start(&url(&rig), bytes_min);
        let count = RandomState::new().hash_one(cut) % WRITES_MAX + 1;
        writer.acknowledge(count, &mut acknowledged);
        rig.cut(|| writer.kill());
        let store = open_store(&url(&rig).parse::<StorageUrl>().unwrap());
        let store = store.unwrap_or_else(|error| panic!("cut {cut} after {count} lines, {acknowledged:?}: {error}"));
        let last = history::check(&store, bytes_min, &acknowledged);
        assert!(last >= acknowledged.log, "cut {cut} after {count} lines");
        drop(store);
        wait_until_unlocked(&rig.folder().join("store"));
    }
    assert!(acknowledged.log > cuts, "the writers made too little progress: {acknowledged:?}");
}

#[test]
fn p01_sled_keeps_acknowledged_writes_after_power_cuts() {
    survives_power_cuts("sled", 0);
}

#[test]
fn p01_files_keep_acknowledged_writes_after_power_cuts() {
    survives_power_cuts("file", 0);
}

#[test]
fn p01_files_keep_large_entries_after_power_cuts() {
    survives_power_cuts("file", LARGE);
}
