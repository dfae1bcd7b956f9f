//! A typed state machine's data directory and library backup from versions 0.1.2 to 0.1.4.
//!
//! Only a program can write these, so each archive comes from [`write`], compiled against that version's crates.

use std::{fs::File, path::Path, time::Duration};

use coracle::{MemoryNetwork, Recovery, StoreOptions, prelude::*};
use coracle_tests::release::{V0_1_2, V0_1_3, V0_1_4};
use serde::{Deserialize, Serialize};

use super::unpack;

#[derive(Default, Serialize, Deserialize)]
struct Journal {
    lines: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Append { line: String },
    WakeAfter { seconds: u64 },
}

impl TypedMachine for Journal {
    type Command = Command;
    type Reply = usize;
    type Query = ();
    type Answer = String;

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> usize {
        match command {
            Command::Append { line } => self.lines.push(line),
            Command::WakeAfter { seconds } => _ = context.wake_after(Duration::from_secs(seconds)),
        }
        self.lines.len()
    }

    fn query(&self, (): ()) -> String {
        self.lines.join(" ")
    }
}

fn append(line: &str) -> Command {
    Command::Append { line: line.to_owned() }
}

fn storage(data: &Path) -> String {
    format!("file:{}", data.display())
}

async fn start(data: &Path) -> Node {
    let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(storage(data));
    builder.state_machine_name("journal").state_machine(Typed::new(Journal::default())).build().await.unwrap()
}

/// Writes a snapshot with a session and a deadline, and then commands with and without a session.
async fn write(folder: &Path) {
    let node = start(&folder.join("data")).await;
    let journal = node.typed::<Journal>().unwrap();
    journal.propose(append("snapshot")).await.unwrap();
    journal.propose(Command::WakeAfter { seconds: 86_400 }).await.unwrap();
    node.backup().await.unwrap().save(&folder.join("backup")).await.unwrap();
    journal.propose(append("session")).await.unwrap();
    journal.propose_at_most_once(append("plain")).await.unwrap();
    node.shutdown().await;
}

async fn check(folder: &Path) {
    let restored = folder.join("restored");
    let mut recovery = Recovery::open(&storage(&restored).parse().unwrap(), &StoreOptions::default()).unwrap();
    recovery.restore(1, File::open(folder.join("backup")).unwrap()).unwrap();
    drop(recovery);
    for (data, lines) in [(folder.join("data"), "snapshot session plain new"), (restored, "snapshot new")] {
        let node = start(&data).await;
        let journal = node.typed::<Journal>().unwrap();
        journal.propose(append("new")).await.unwrap();
        assert_eq!(journal.query(()).await.unwrap(), lines);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_typed_data_and_backup_of_0_1_2_open_whole() {
    check(unpack(V0_1_2, "typed").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_typed_data_and_backup_of_0_1_3_open_whole() {
    check(unpack(V0_1_3, "typed").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_typed_data_and_backup_of_0_1_4_open_whole() {
    check(unpack(V0_1_4, "typed").path()).await;
}

/// Shows whether a failure of the other tests is about compatibility.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typed_data_and_backup_of_this_version_open_whole() {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path()).await;
    check(folder.path()).await;
}
