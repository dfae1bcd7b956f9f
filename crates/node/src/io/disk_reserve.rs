//! The disk space that a node keeps free (C30).

use coracle_storage::Growth;

/// Disk space that a node keeps free, if its store has a [`Volume`](coracle_storage::Volume). Unless a majority of the
/// voters has space beyond the reserve, the leader rejects commands that may grow the state with
/// [`RequestError::LowSpace`](crate::RequestError::LowSpace).
#[derive(Clone, Copy, Debug)]
pub struct DiskReserve {
    pub(crate) bytes: Option<u64>,
    pub(crate) classify: fn(&[u8]) -> Growth,
}

impl DiskReserve {
    /// Creates a reserve of `bytes`, or of a share of the volume for `None`. With 0, the node only measures the disk.
    /// `classify` tells how much a command may add to the state.
    pub fn new(bytes: Option<u64>, classify: fn(&[u8]) -> Growth) -> DiskReserve {
        DiskReserve { bytes, classify }
    }
}

/// Space on the volume that holds a node's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUsage {
    /// Free space in bytes.
    pub free_bytes: u64,
    /// Space that the node keeps free for elections, deletes and compaction; 0 if the reserve is disabled.
    pub reserve_bytes: u64,
    /// Free space beyond the reserve and any unflushed data. Unless a majority of the voters has some, writes that add
    /// data are rejected.
    pub room_bytes: u64,
    /// Size of all groups' key-value data on disk, including history.
    pub state_bytes: u64,
}

impl DiskUsage {
    /// Returns whether the node is down to its reserve.
    pub fn is_low(&self) -> bool {
        self.reserve_bytes > 0 && self.room_bytes == 0
    }
}
