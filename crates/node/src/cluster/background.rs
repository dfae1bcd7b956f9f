//! Context for the tasks that run alongside a node's event loop.

use std::{sync::Arc, time::Duration};

use coracle_core::Status;
use coracle_transport::Transport;
use tokio::{sync::watch, task};
use tracing::Span;

use crate::{
    cluster::shared_state::SharedNodeState,
    inbox::{Inbox, Item},
    io::disk_reserve::DiskReserve,
};

/// Time between two disk measurements. The leader admits a part of the last reported room, so this bounds the write
/// rate.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// Room below which the interval is a tenth as long.
const TIGHT_BYTES: u64 = 2 << 30;

/// Context of the tasks that run beside a node's event loop, and end with it.
#[derive(Clone)]
pub(crate) struct Background {
    pub(crate) state: Arc<SharedNodeState>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) inbox: Arc<Inbox>,
    /// Closed when the event loop ends.
    pub(crate) status: watch::Receiver<Arc<Status>>,
}

impl Background {
    /// Waits for `duration`. Returns false as soon as the event loop has ended.
    pub(crate) async fn wait(&mut self, duration: Duration) -> bool {
        let ended = async { while self.status.changed().await.is_ok() {} };
        tokio::time::timeout(duration, ended).await.is_err()
    }

    /// Passes disk measurements to the event loop until it ends. They run off the loop, because the system call can
    /// block (C30).
    pub(crate) async fn measure_disk(mut self, reserve: DiskReserve) {
        loop {
            // Read first: the measurement covers at least these entries.
            let applied = self.status.borrow().applied_index;
            let (room, span) = (reserve.room.clone(), Span::current());
            let room = task::spawn_blocking(move || span.in_scope(|| room())).await.ok().flatten();
            self.inbox.push(room.map(|bytes| Item::DiskRoom { bytes, applied }));
            let is_tight = room.is_some_and(|bytes| bytes < TIGHT_BYTES);
            if !self.wait(if is_tight { DISK_INTERVAL / 10 } else { DISK_INTERVAL }).await {
                return;
            }
        }
    }
}
