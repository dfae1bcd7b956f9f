//! The disk space that a node keeps free (C30).

use std::{fmt, sync::Arc};

use coracle_storage::internal::DiskRoom;

/// Disk space that a node keeps free. Unless a majority of the voters has space beyond the reserve, the leader rejects
/// commands that may grow the state with [`RequestError::LowSpace`](crate::RequestError::LowSpace).
#[derive(Clone)]
pub struct DiskReserve {
    pub(crate) measure: Arc<dyn Fn(u64, u64) -> Option<DiskRoom> + Send + Sync>,
    pub(crate) may_grow: fn(&[u8]) -> bool,
    pub(crate) uses_margin: fn(&[u8]) -> bool,
}

impl DiskReserve {
    /// Creates a reserve.
    ///
    /// `room` returns how many bytes the node can write before it reaches the reserve, or `None` for no limit. It may
    /// block. `may_grow` returns whether a command can grow the state.
    pub fn new(room: impl Fn() -> Option<u64> + Send + Sync + 'static, may_grow: fn(&[u8]) -> bool) -> DiskReserve {
        DiskReserve::in_rounds(move |_| room(), may_grow)
    }

    /// Like [`DiskReserve::new`], but `room` receives a round number. Groups may share one measurement per round.
    #[doc(hidden)]
    pub fn in_rounds(
        room: impl Fn(u64) -> Option<u64> + Send + Sync + 'static,
        may_grow: fn(&[u8]) -> bool,
    ) -> DiskReserve {
        let measure = move |round, _| Some(DiskRoom { bytes: room(round)?, margin: None, above_floor: None });
        DiskReserve::with_margin(measure, may_grow, |_| false)
    }

    /// Like [`DiskReserve::in_rounds`], but also limits the commands that may add a little at the reserve.
    /// `measure` also receives the estimated size of the next snapshot, if the state machine cannot tell it.
    #[doc(hidden)]
    pub fn with_margin(
        measure: impl Fn(u64, u64) -> Option<DiskRoom> + Send + Sync + 'static,
        may_grow: fn(&[u8]) -> bool,
        uses_margin: fn(&[u8]) -> bool,
    ) -> DiskReserve {
        DiskReserve { measure: Arc::new(measure), may_grow, uses_margin }
    }
}

impl fmt::Debug for DiskReserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskReserve").finish_non_exhaustive()
    }
}
