//! Measures a node's disk for the reserve (C30), off the event loop, because the system call can wait for the device.

use std::{fmt, sync::Arc, time::Duration};

use tokio::task;
use tracing::Span;

use crate::{bootstrap::Background, inbox::Item};

/// Time between two measurements. The leader admits a part of the last reported room, so this bounds the write rate.
const INTERVAL: Duration = Duration::from_secs(1);
/// Room below which the interval is a tenth as long.
const TIGHT_BYTES: u64 = 2 << 30;

/// Disk space that a node keeps free. Unless a majority of the voters has space beyond the reserve, the leader rejects commands that may grow the state with [`RequestError::LowSpace`](crate::RequestError::LowSpace).
#[derive(Clone)]
pub struct DiskReserve {
    room: Arc<dyn Fn() -> Option<u64> + Send + Sync>,
    pub(crate) may_grow: fn(&[u8]) -> bool,
}

impl DiskReserve {
    /// Creates a reserve.
    ///
    /// `room` returns how many bytes the node can write before it reaches the reserve, or `None` for no limit. It may block.
    /// `may_grow` returns whether a command can grow the state.
    pub fn new(room: impl Fn() -> Option<u64> + Send + Sync + 'static, may_grow: fn(&[u8]) -> bool) -> DiskReserve {
        DiskReserve { room: Arc::new(room), may_grow }
    }
}

impl Background {
    /// Passes measurements to the event loop until it ends.
    pub(crate) async fn measure_disk(mut self, reserve: DiskReserve) {
        loop {
            // Read first: the measurement covers at least these entries.
            let applied = self.status.borrow().applied_index;
            let (room, span) = (reserve.room.clone(), Span::current());
            let room = task::spawn_blocking(move || span.in_scope(|| room())).await.ok().flatten();
            self.inbox.push(room.map(|bytes| Item::DiskRoom { bytes, applied }));
            let is_tight = room.is_some_and(|bytes| bytes < TIGHT_BYTES);
            if !self.wait(if is_tight { INTERVAL / 10 } else { INTERVAL }).await {
                return;
            }
        }
    }
}

impl fmt::Debug for DiskReserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskReserve").finish_non_exhaustive()
    }
}
