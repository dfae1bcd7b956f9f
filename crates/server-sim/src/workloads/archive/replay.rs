//! Replays an archive in memory.

use std::io::Read;

use anyhow::Result;
use bytes::{Buf, Bytes};
use coracle::{
    MemoryNetwork, Node, Recovery,
    core::GroupId,
    level::machine::{LevelMachine, LevelOptions},
    open_store,
    typed::Typed,
};
use coracle_archive::{Archive, Point, Replay, Timeline, Until};
use xxhash_rust::xxh3::Xxh3Default;

use crate::{
    application::journal::{Entry, SecondJournal},
    clients::Clients,
    trace::count,
};

/// The size of the parent timeline's record, which precedes a replayed snapshot.
const LINEAGE_BYTES: usize = 33;
/// The size of a snapshot's magic, version and revision.
const HEADER_BYTES: usize = 13;

/// Returns the point that a replay has reached, and the backup there.
pub(super) fn key_values(replay: Replay) -> Result<(Point, Bytes)> {
    let store = open_store(&"memory:".parse()?)?;
    let machine = LevelMachine::open(store.kv(GroupId(1))?, LevelOptions::default())?;
    let mut replayed = replay.state_machine(machine)?;
    let mut snapshot = Vec::new();
    replayed.read_to_end(&mut snapshot)?;
    count("archives replayed");
    Ok((replayed.point(), snapshot.into()))
}

/// Returns the hash that a replica comparison reports for a snapshot's state (C29). It covers the frames' payloads.
pub(super) fn hash(snapshot: &[u8]) -> String {
    let mut hash = Xxh3Default::new();
    let lineage = if LevelMachine::is_snapshot(snapshot) { 0 } else { LINEAGE_BYTES };
    let mut frames = &snapshot[lineage + HEADER_BYTES..];
    while frames.has_remaining() {
        let _kind = frames.get_u8();
        let len = frames.get_u32() as usize;
        hash.update(&frames[..len]);
        frames.advance(len + size_of::<u32>());
    }
    format!("{:032x}", hash.digest128())
}

/// Restores the journal as a node of the second release, and returns its entries.
pub(super) fn journal(clients: &Clients, archive: &Archive, timeline: &Timeline, target: Until) -> Result<Vec<Entry>> {
    let machine = || Typed::new(SecondJournal::default());
    let store = open_store(&"memory:".parse()?)?;
    let backup = archive.replay(target).timeline(timeline.id).state_machine(machine())?;
    Recovery::from_store(store.clone())?.restore(1, backup)?;
    clients.block_on(async {
        let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).store(store);
        let node = builder.state_machine(machine()).build().await?;
        let entries = node.typed::<SecondJournal>()?.query(()).await?;
        node.shutdown().await;
        Ok(entries)
    })
}
