//! A typed node of version 0.1.4 with what cluster format 19 adds: a stored initial state, a session with an owner, and
//! the key-value store beside it. The archive holds its data directory, a backup, and its plaintext continuous backup.
//!
//! Only a program can write these, so they come from [`write`], compiled against that version's crates.

use std::{fs, io::Read, path::Path, time::Duration};

use coracle::{
    MemoryNetwork, Recovery, StoreOptions,
    internal::{Author, Gateway},
    level::{
        auth::UserId,
        store::{IdempotencyKey, SessionId},
    },
    prelude::*,
};
use coracle_archive::{Archive, Directory, Until};
use coracle_tests::{release::V0_1_4, wait::TIMEOUT};
use serde::{Deserialize, Serialize};

use super::unpack;

const OWNER: UserId = UserId(7);
/// Far shorter than the archive's age. This release stores no wall time, so its downtime must not count.
const SHORT_TTL: Duration = Duration::from_secs(900);

#[derive(Serialize, Deserialize)]
struct Tickets {
    left: u32,
}

impl TypedMachine for Tickets {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = u32;

    fn apply(&mut self, (): (), _: &mut ApplyContext) {
        self.left = self.left.saturating_sub(1);
    }

    fn query(&self, (): ()) -> u32 {
        self.left
    }
}

fn tickets(left: u32) -> Typed<Tickets> {
    Typed::new(Tickets { left })
}

fn archive(folder: &Path) -> Archive {
    Archive::plaintext(Directory::new(folder.join("archive")))
}

fn builder(data: &Path, left: u32) -> Builder {
    let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new());
    let builder = builder.storage(format!("file:{}", data.display())).key_value_store(true);
    builder.state_machine_name("tickets").state_machine(tickets(left))
}

/// Sells one of ten tickets before the backup, and one after it.
async fn write(folder: &Path) {
    fs::create_dir(folder.join("archive")).unwrap();
    let node = builder(&folder.join("data"), 10).archive(archive(folder)).build().await.unwrap();
    let (tickets, db) = (node.typed::<Tickets>().unwrap(), node.db());
    tickets.propose(()).await.unwrap();
    let session = Gateway::new::<Tickets>(&node).unwrap().open_session(Author::User(OWNER)).await.unwrap();
    db.put_with("session", session.0.to_string(), SHORT_TTL).await.unwrap();
    node.backup().await.unwrap().save(&folder.join("backup")).await.unwrap();
    let revision = db.put("late", "1").await.unwrap();
    tickets.propose(()).await.unwrap();
    let (index, _) = tickets.query_with_index(()).await.unwrap();
    let is_archived = || {
        let replayed = archive(folder).replay(Until::Latest).state_machine(self::tickets(10));
        replayed
            .is_ok_and(|it| it.point().index >= index && it.store_point().is_some_and(|it| it.index.0 >= revision.0))
    };
    let archived = async {
        while !tokio::task::block_in_place(is_archived) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, archived).await.unwrap();
    node.shutdown().await;
}

fn restore(data: &Path, backup: impl Read) {
    let storage = format!("file:{}", data.display()).parse().unwrap();
    Recovery::open(&storage, &StoreOptions::default()).unwrap().restore(1, backup).unwrap();
}

async fn check(folder: &Path) {
    restore(&folder.join("restored"), fs::File::open(folder.join("backup")).unwrap());
    // The stored initial state must win over this one.
    let other = 100;
    let replay = || archive(folder).replay(Until::Latest).state_machine(tickets(other)).unwrap();
    restore(&folder.join("replayed"), tokio::task::block_in_place(replay));
    for (name, left) in [("data", 8), ("restored", 9), ("replayed", 8)] {
        let node = builder(&folder.join(name), other).build().await.unwrap();
        let (tickets, db) = (node.typed::<Tickets>().unwrap(), node.db());
        tickets.propose(()).await.unwrap();
        assert_eq!(tickets.query(()).await.unwrap(), left - 1, "{name}");
        assert_eq!(db.get("late").await.unwrap().is_some(), name != "restored", "{name}");
        assert!(db.time_to_live("session").await.unwrap().unwrap() > SHORT_TTL / 3, "{name}");
        if name == "data" {
            check_owner(&node).await;
        }
        node.shutdown().await;
    }
}

async fn check_owner(node: &Node) {
    let session = String::from_utf8(node.db().get("session").await.unwrap().unwrap().into()).unwrap();
    let key = IdempotencyKey { session: SessionId(session.parse().unwrap()), sequence: 1, floor: 0 };
    let gateway = Gateway::new::<Tickets>(node).unwrap();
    assert!(gateway.touch(Author::User(UserId(OWNER.0 + 1)), key).await.is_err());
    gateway.touch(Author::User(OWNER), key).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_service_data_backup_and_archive_of_0_1_4_open_whole() {
    check(unpack(V0_1_4, "service").path()).await;
}

/// Shows whether a failure of the other test is about compatibility.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_data_backup_and_archive_of_this_version_open_whole() {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path()).await;
    check(folder.path()).await;
}
