//! A chunked snapshot transfer resumes after a connection is cut.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{Body, Index, InstallSnapshot, Membership, SnapshotMeta, Term};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Factory, Verdict,
    messages::pattern,
    process::{Process, eventually, pair},
    proxy::Line,
};

const SIZE: usize = 1 << 20;
const PIECE: usize = 32 << 10;
/// Retransmission timeout for a chunk. Resending sooner would only fill the queue.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

fn meta(a: &Process) -> SnapshotMeta {
    SnapshotMeta {
        content: 42,
        last_included_index: Index(7),
        last_included_term: Term(3),
        membership_index: Index(1),
        membership: Membership::of_voters([a.node]),
        size: SIZE as u64,
        checksum: 5,
    }
}

/// Verifies each chunk, and returns the length of the contiguous prefix that has arrived.
fn assembled(receiver: &Process, meta: &SnapshotMeta, whole: &Bytes) -> usize {
    let mut end = 0;
    for frame in &receiver.host.state().received {
        let Body::InstallSnapshot(piece) = &frame.message.body else { continue };
        let from = piece.offset as usize;
        assert_eq!(&piece.meta, meta, "each piece has the metadata of its snapshot");
        assert_eq!(piece.data, whole[from..from + piece.data.len()], "the piece at {from} is unchanged");
        if from == end {
            end += piece.data.len();
        }
    }
    end
}

/// Returns the highest offset that the receiver has acknowledged.
fn acknowledged(sender: &Process) -> usize {
    let state = sender.host.state();
    let offsets = state.received.iter().filter_map(|frame| match frame.message.body {
        Body::InstallSnapshotResponse { content: 42, offset, .. } => Some(offset as usize),
        _ => None,
    });
    offsets.max().unwrap_or(0)
}

pub(super) async fn a_snapshot_resumes_after_a_cut(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(line) = Line::between(factory, &a, &b).await else { return Verdict::Skipped };
    let meta = meta(&a);
    let whole = pattern(SIZE);
    // The last chunk's offset and send time.
    let last = Mutex::new(None::<(usize, Instant)>);
    let step = || {
        let offset = acknowledged(&a);
        let mut last = last.lock();
        if last.is_none_or(|(previous, at)| previous != offset || at.elapsed() >= REPEAT_INTERVAL) {
            *last = Some((offset, Instant::now()));
            let data = whole.slice(offset..(offset + PIECE).min(SIZE));
            let piece = InstallSnapshot { meta: meta.clone(), offset: offset as u64, data };
            a.send_body(b.node, Body::InstallSnapshot(Box::new(piece)));
        }
        let offset = assembled(&b, &meta, &whole);
        b.send_body(a.node, Body::InstallSnapshotResponse { content: 42, offset: offset as u64, done: offset == SIZE });
        offset
    };
    for cut in [SIZE / 4, SIZE / 2, SIZE / 4 * 3] {
        eventually("more of the snapshot arrives", || step() >= cut).await;
        line.cut();
        eventually("the cut is noticed", || {
            step();
            !a.is_connected_to(&b)
        })
        .await;
        let before = assembled(&b, &meta, &whole);
        line.mend();
        assert!(before >= cut, "a received piece was lost");
    }
    eventually("the whole snapshot arrives", || step() == SIZE && acknowledged(&a) == SIZE).await;
    Verdict::Passed
}
