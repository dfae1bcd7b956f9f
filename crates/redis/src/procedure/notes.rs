//! Tells the leader's executor which of this node's clients are blocked, without writing to the log.
//!
//! A note only affects the order in which blocked clients are served, so it may be lost.

use std::{mem, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, broadcast, oneshot};

use super::message;
use crate::{data::Block, discovery::Topology};

/// Maximum size of the notes that wait to be sent together. Further ones are dropped.
const BATCH_BYTES_MAX: usize = 512 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Note {
    /// The client with this ID has found nothing.
    Blocked(u64, Block),
    /// The client with this ID has stopped waiting.
    Left(u64),
}

pub(super) struct Notes {
    topology: Arc<dyn Topology>,
    batch: Mutex<Batch>,
    has_batch: Notify,
}

#[derive(Default)]
struct Batch {
    /// Each is an encoded [`Note`].
    notes: Vec<Bytes>,
    bytes: usize,
    /// Dropped once the batch is sent.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Notes {
    /// Returns `None` if the topology carries no notes.
    pub(super) fn new(topology: Arc<dyn Topology>) -> Option<Notes> {
        topology.notes().map(|_| Notes { topology, batch: Mutex::default(), has_batch: Notify::new() })
    }

    /// Queues a note. The result completes once the leader has it, or it is lost.
    pub(super) fn send(&self, note: &Note) -> oneshot::Receiver<()> {
        let (note, (sender, sent), batch) = (message::encode(note), oneshot::channel(), &mut *self.batch.lock());
        if batch.bytes + note.len() <= BATCH_BYTES_MAX {
            batch.bytes += note.len();
            batch.notes.push(note);
            batch.waiting.push(sender);
            self.has_batch.notify_one();
        }
        sent
    }

    /// Sends this node's notes, and passes those from other nodes to `receive`. Never returns.
    pub(super) async fn exchange(&self, receive: impl Fn(Note)) {
        let sending = async {
            loop {
                self.has_batch.notified().await;
                let batch = mem::take(&mut *self.batch.lock());
                if !batch.notes.is_empty() {
                    self.topology.tell_leader(message::encode(&batch.notes)).await;
                }
            }
        };
        let receiving = async {
            let Some(mut batches) = self.topology.notes() else { return };
            loop {
                let batch = match batches.recv().await {
                    Err(broadcast::error::RecvError::Closed) => return,
                    batch => batch.ok().and_then(|batch| message::decode::<Vec<Bytes>>(&batch).ok()),
                };
                batch.iter().flatten().filter_map(|note| message::decode(note).ok()).for_each(&receive);
            }
        };
        tokio::join!(sending, receiving);
    }
}
