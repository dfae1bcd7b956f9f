//! Measures MessagePack with fields by position against fields by name:
//! `cargo run --release -p coracle-transport-tcp --example encoding`. A number after `--` sets the number of rounds.
#![allow(clippy::print_stdout, reason = "its output is what it is for")]

use std::{env, error::Error, hint::black_box, time::Instant};

use bytes::Bytes;
use coracle_core::{AppendResult, Body, Entry, EntryBatch, GroupId, Index, Message, NodeId, Term};

const ROUNDS: u32 = 200_000;

fn append(count: usize, len: usize) -> Body {
    let entries = vec![Entry::command(Bytes::from(vec![7; len])); count];
    Body::AppendEntries {
        prev_log_index: Index(1_000_000),
        prev_log_term: Term(12),
        leader_commit: Index(1_000_000),
        entries: EntryBatch::new(Index(1_000_001), Term(12), entries).into(),
    }
}

/// Returns the number of bytes, and the nanoseconds to encode and to decode them.
fn measure(
    rounds: u32,
    frame: &(GroupId, Message),
    encode: impl Fn(&mut Vec<u8>, &(GroupId, Message)) -> Result<(), rmp_serde::encode::Error>,
) -> Result<(usize, u128, u128), Box<dyn Error>> {
    let mut out = Vec::new();
    let began = Instant::now();
    for _ in 0..rounds {
        out.clear();
        encode(&mut out, black_box(frame))?;
    }
    let encoding = began.elapsed().as_nanos() / u128::from(rounds);
    let began = Instant::now();
    for _ in 0..rounds {
        black_box(rmp_serde::from_slice::<(GroupId, Message)>(black_box(&out))?);
    }
    Ok((out.len(), encoding, began.elapsed().as_nanos() / u128::from(rounds)))
}

fn main() -> Result<(), Box<dyn Error>> {
    let rounds = env::args().nth(1).map_or(Ok(ROUNDS), |text| text.parse())?;
    println!("| Message | By name: bytes, encode, decode | By position: bytes, encode, decode |");
    println!("|---|---|---|");
    let matched = AppendResult::Matched { index: Index(1_000_001) };
    for (name, body) in [
        ("Heartbeat", Body::Heartbeat { round: 1_000, leader_commit: Index(1_000_000) }),
        ("AppendEntriesResponse", Body::AppendEntriesResponse { result: matched, needs_snapshot: false }),
        ("AppendEntries, 1 x 64 B", append(1, 64)),
        ("AppendEntries, 16 x 256 B", append(16, 256)),
    ] {
        let message = Message { from: NodeId(u64::MAX / 3), to: NodeId(u64::MAX / 5), term: Term(12), body };
        let frame = (GroupId(1), message);
        let named = measure(rounds, &frame, rmp_serde::encode::write_named)?;
        let array = measure(rounds, &frame, rmp_serde::encode::write)?;
        let cell = |(bytes, encode, decode): (usize, u128, u128)| format!("{bytes}, {encode} ns, {decode} ns");
        println!("| {name} | {} | {} |", cell(named), cell(array));
    }
    Ok(())
}
