//! Tests of snapshots with several pieces on a real server.

use crate::common::{Server, network::Network, options};
use coracle_core::{GroupId, Index, Membership, NodeId, SnapshotMeta, Term};
use coracle_storage::{SnapshotStore, StorageError, Store};
use coracle_storage_redis::RedisStore;
use coracle_test_scope::{has_redis, require};

const GROUP: GroupId = GroupId(1);
const PIECE: usize = 256 << 10;

fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i % 251) as u8).collect()
}

fn meta(content: u64, data: &[u8]) -> SnapshotMeta {
    SnapshotMeta {
        content,
        last_included_index: Index(content),
        last_included_term: Term(1),
        membership_index: Index(1),
        membership: Membership::of_voters([NodeId(1)]),
        size: data.len() as u64,
        checksum: crc32fast::hash(data),
    }
}

fn read_all(snapshots: &dyn SnapshotStore, content: u64) -> Option<Vec<u8>> {
    snapshots.read(content, 0, usize::MAX).unwrap().map(Vec::from)
}

/// Returns the number of hashes with pieces.
fn hashes(server: &Server) -> String {
    server.ask(&["EVAL", "return #redis.call('KEYS', ARGV[1])", "0", "coracle:{n1}:snapshots:1:*"])
}

#[test]
fn received_pieces_survive_restart() {
    require!(has_redis());
    let server = Server::start();
    let data = bytes(3 * PIECE + 1_000);
    let meta = meta(5, &data);
    let store = server.open("n1");
    let mut writer = store.snapshots(GROUP).unwrap().resume(&meta).unwrap();
    writer.write(&data[..2 * PIECE + 7]).unwrap();
    drop((writer, store));
    let store = server.open("n1");
    let snapshots = store.snapshots(GROUP).unwrap();
    let mut writer = snapshots.resume(&meta).unwrap();
    assert_eq!(writer.offset(), 2 * PIECE as u64);
    writer.write(&data[2 * PIECE..]).unwrap();
    writer.commit(&meta).unwrap();
    assert_eq!(read_all(&*snapshots, 5), Some(data.clone()));
    let part = snapshots.read(5, PIECE as u64 - 3, 10).unwrap();
    assert_eq!(part.as_deref(), Some(&data[PIECE - 3..PIECE + 7]));
}

#[test]
fn open_deletes_unfinished_snapshot() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    let mut writer = store.snapshots(GROUP).unwrap().begin().unwrap();
    writer.write(&bytes(2 * PIECE)).unwrap();
    assert_eq!(hashes(&server), ":1\r\n");
    // Dropping the store first simulates a crash: the writer can no longer delete the snapshot.
    drop((store, writer));
    let store = server.open("n1");
    store.snapshots(GROUP).unwrap();
    assert_eq!(hashes(&server), ":0\r\n");
}

#[test]
fn replaced_snapshots_are_deleted() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    let snapshots = store.snapshots(GROUP).unwrap();
    for content in 1..=5 {
        let data = bytes(PIECE + content as usize);
        let mut writer = snapshots.begin().unwrap();
        writer.write(&data).unwrap();
        writer.commit(&meta(content, &data)).unwrap();
    }
    assert_eq!(hashes(&server), ":2\r\n", "expected the newest snapshot and its predecessor");
    let abandoned = snapshots.resume(&meta(9, &[])).unwrap();
    let mut other = snapshots.resume(&meta(10, &[])).unwrap();
    other.write(&bytes(PIECE)).unwrap();
    assert!(
        matches!(abandoned.commit(&meta(9, &[])), Err(StorageError::Invalid(_))),
        "expected an error: another snapshot replaced it"
    );
    snapshots.keep_only(5).unwrap();
    assert_eq!(hashes(&server), ":2\r\n", "expected one complete and one partly received snapshot");
}

#[test]
fn p07_damaged_piece_is_detected() {
    require!(has_redis());
    let server = Server::start();
    let store = server.open("n1");
    let snapshots = store.snapshots(GROUP).unwrap();
    let data = bytes(2 * PIECE);
    let mut writer = snapshots.begin().unwrap();
    writer.write(&data).unwrap();
    writer.commit(&meta(1, &data)).unwrap();
    server.ask(&["HSET", "coracle:{n1}:snapshots:1:1", "1", "garbage"]);
    assert_eq!(snapshots.read(1, 0, PIECE).unwrap().as_deref(), Some(&data[..PIECE]));
    let damaged = snapshots.read(1, PIECE as u64, 10);
    assert!(matches!(damaged, Err(StorageError::Damaged { .. })), "{damaged:?}");
}

#[test]
fn c18_piece_with_lost_reply_is_stored_once() {
    require!(has_redis());
    let server = Server::start();
    let network = Network::to(&server, "proxy.sock");
    let store = RedisStore::open(&network.url("n1"), options()).unwrap();
    let snapshots = store.snapshots(GROUP).unwrap();
    let data = bytes(2 * PIECE + 5);
    let mut writer = snapshots.begin().unwrap();
    network.drop_replies(2, "snapshots:1:1");
    writer.write(&data).unwrap();
    network.drop_replies(2, "catalog");
    writer.commit(&meta(1, &data)).unwrap();
    assert_eq!(network.dropped_replies(), 4);
    assert_eq!(read_all(&*snapshots, 1), Some(data));
}
