//! The thresholds that follow from a node's disk reserve (C30).

/// Upper limit for the floor, the part of the reserve that not even committed writes may use.
const FLOOR_BYTES_MAX: u64 = 64 << 20;

/// Decides how far each kind of work may fill a disk.
///
/// | Free space | Effect |
/// |---|---|
/// | Below twice the reserve | The store collects garbage at once |
/// | Below the reserve plus as much again, up to 1 GiB | The leader halves the history, and drops it in the last quarter |
/// | Below the reserve | The leader rejects commands that may grow the state |
/// | Below half the reserve | It also rejects small additions, and a snapshot no longer fits |
/// | Below the floor: a quarter of it, up to 64 MiB | A node that can give up its state stops appending growing commands |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskPolicy {
    /// Space that the node keeps free.
    pub reserve_bytes: u64,
}

/// A disk's free space and a store's claims on it, in bytes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DiskMeasurement {
    /// Size of the volume. Some network and user-space file systems report 0, and the node then keeps no reserve.
    pub size: u64,
    /// Free space on the volume.
    pub free: u64,
    /// Space needed for accepted data that the store has not written yet.
    pub unflushed: u64,
    /// Space from deleted data that the store will reuse before it takes more from the disk.
    pub reusable: u64,
    /// Size of all groups' live key-value data on disk, including history.
    pub state: u64,
}

/// The amount that a command may add to the state, judging by the command alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Growth {
    /// Nothing, so the command is never rejected for lack of space.
    None,
    /// A little. Such commands are admitted until they have used half the disk reserve.
    Small,
    /// Any amount. Such commands are rejected at the disk reserve.
    Any,
}

/// The distance to each threshold, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRoom {
    /// Free space beyond the reserve.
    pub bytes: u64,
    /// Free space beyond half the reserve, if known.
    pub margin: Option<u64>,
    /// Free space beyond the floor, if the node can give up its state.
    pub above_floor: Option<u64>,
}

impl DiskRoom {
    /// Room above which a leader no longer reports a majority's disks.
    pub const AMPLE_BYTES: u64 = 1 << 30;
}

impl DiskPolicy {
    /// Returns the reserve that a node keeps by default on a volume of this size.
    ///
    /// The lower bound covers new log segments, one last large write, and the pages that deletes rewrite. There is an
    /// upper bound because a large volume may be shared, and nearly full for other reasons.
    pub fn default_reserve(volume_bytes: u64) -> u64 {
        (volume_bytes / 20).clamp(32 << 20, 1 << 30).min(volume_bytes / 3)
    }

    /// Returns the distance to each threshold, if compacting the log would write a snapshot of `snapshot` bytes. Only a
    /// node that `can_give_up` its state has a floor.
    pub fn room(self, disk: DiskMeasurement, snapshot: u64, can_give_up: bool) -> DiskRoom {
        let DiskMeasurement { free, unflushed, reusable, .. } = disk;
        let owed = unflushed.saturating_add(snapshot);
        let floor = (self.reserve_bytes / 4).min(FLOOR_BYTES_MAX);
        DiskRoom {
            bytes: room(free, self.reserve_bytes, owed, reusable),
            margin: Some(room(free, self.margin_threshold(), owed, reusable)),
            above_floor: can_give_up.then(|| room(free, floor, unflushed, reusable)),
        }
    }

    /// Returns the free space that small additions and received snapshots must leave.
    pub fn margin_threshold(self) -> u64 {
        self.reserve_bytes / 2
    }

    /// Returns the free space below which garbage is worth collecting at once.
    pub fn garbage_threshold(self) -> u64 {
        self.reserve_bytes.saturating_mul(2)
    }

    /// Returns the size to which the history should shrink, if a majority's room is short.
    pub fn history_limit(self, room_bytes: u64, history_bytes: u64) -> Option<u64> {
        let near = self.reserve_bytes.min(DiskRoom::AMPLE_BYTES);
        (room_bytes < near).then_some(if room_bytes < near / 4 { 0 } else { history_bytes / 2 })
    }
}

/// Returns how much more a node can write, given the space that it owes to accepted data and the space that it can
/// reuse.
///
/// A nearly full disk has no space for the copy that would shrink the data file, so deletes only help if reusable space
/// counts. It is an estimate, and of no use to the log, so it never replaces more than half the reserve.
fn room(free: u64, reserve: u64, owed: u64, reusable: u64) -> u64 {
    let credit = reusable.min(owed.saturating_add(reserve / 2));
    free.saturating_add(credit).saturating_sub(reserve.saturating_add(owed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reusable_space_covers_unflushed_data_and_half_of_the_reserve() {
        assert_eq!([0, 5, 20, 1000].map(|reusable| room(100, 100, 10, reusable)), [0, 0, 10, 50]);
        assert_eq!([room(300, 100, 10, 0), room(50, 100, 0, 1000)], [190, 0]);
    }

    #[test]
    fn default_reserve_scales_with_the_volume() {
        let reserves = [48, 96, 600, 10_240, 1 << 20].map(|mib: u64| DiskPolicy::default_reserve(mib << 20) >> 20);
        assert_eq!(reserves, [16, 32, 32, 512, 1024]);
    }

    #[test]
    fn c30_thresholds_follow_the_reserve() {
        let policy = DiskPolicy { reserve_bytes: 100 };
        let disk = DiskMeasurement { free: 200, unflushed: 10, ..DiskMeasurement::default() };
        assert_eq!(policy.room(disk, 20, true), DiskRoom { bytes: 70, margin: Some(120), above_floor: Some(165) });
        assert_eq!(policy.room(disk, 20, false).above_floor, None);
        assert_eq!([100, 25, 24].map(|room| policy.history_limit(room, 8)), [None, Some(4), Some(0)]);
    }
}
