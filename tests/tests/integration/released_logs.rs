//! Logs that each release has applied lead to the same replies and the same state hash today (C26).
//!
//! A fixture holds logs from the state machine tests of that release, recorded in its `LevelMachine::apply`. It omits
//! tests that bypass the log, and version 0.1.0's replies to malformed commands, which later releases have reworded.
//! Version 0.1.4 applied 0.1.3's logs with its own cluster format, and the logs that its server wrote for random Redis
//! commands, etcd requests, users and expiring keys. Version 0.2.0 applied the start of each of those with its own
//! format, and logs from the tests of its nodes and ports.
//!
//! Each record is a tag, a big-endian `u32` length, and data:
//!
//! | Tag | Data |
//! |---|---|
//! | `L` | Name of the test, which starts a new log |
//! | `C`, `M`, `N` | A command, membership or no-op entry |
//! | `R` | The command's reply |
//! | `H` | The state hash after the entries so far, which were applied together |
//! | `S` | Like `H`, but a snapshot, because version 0.1.0 had another hash function |

use std::{path::Path, process::Command, sync::Arc};

use bytes::{Buf, Bytes};
use coracle::{
    level::machine::{LevelMachine, LevelOptions},
    storage::{MachineRoles, MemoryKvStore, StateMachine},
};
use coracle_core::{Entry, EntryBatch, EntryKind, Index, Term};

fn open() -> LevelMachine {
    LevelMachine::open(Arc::new(MemoryKvStore::default()), LevelOptions::default()).unwrap()
}

fn hash_of(mut snapshot: &[u8], index: Index) -> Option<u64> {
    let mut machine = open();
    machine.install(index, &mut snapshot).unwrap();
    machine.state_hash()
}

/// Returns the number of logs, and the name and index of each log's first difference.
fn replay(mut records: Bytes) -> (usize, Vec<String>) {
    let (mut machine, mut name, mut logs, mut differences) = (open(), None, 0, Vec::new());
    let (mut entries, mut expected) = (Vec::new(), Vec::new());
    while records.has_remaining() {
        let (tag, len) = (records.get_u8(), records.get_u32());
        let mut data = records.split_to(len as usize);
        match tag {
            b'L' => (machine, name, logs) = (open(), Some(data), logs + 1),
            b'C' => entries.push(Entry::command(data)),
            b'M' => entries.push(Entry { kind: EntryKind::Membership, data }),
            b'N' => entries.push(Entry { kind: EntryKind::Noop, data }),
            b'R' => expected.push(data),
            _ => {
                let (first, mut replies) = (machine.applied().applied.next(), Vec::new());
                machine.apply(&[EntryBatch::new(first, Term(1), entries.drain(..))], &mut replies).unwrap();
                let hash = if tag == b'H' { Some(data.get_u64()) } else { hash_of(&data, machine.applied().applied) };
                let same = (replies == std::mem::take(&mut expected), machine.state_hash() == hash);
                if let Some(name) = name.take_if(|_| same != (true, true)) {
                    differences.push(format!("{name:?} from index {first}: same (replies, state) = {same:?}"));
                }
            }
        }
    }
    (logs, differences)
}

#[test]
fn c26_logs_of_every_release_replay_to_the_same_replies_and_state() {
    for release in ["0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.2.0"] {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/{release}/logs.gz"));
        let (logs, differences) = replay(Command::new("gzip").arg("-dc").arg(fixture).output().unwrap().stdout.into());
        assert!(logs >= 10 && differences.is_empty(), "{release}, {logs} logs:\n{}", differences.join("\n"));
    }
}
