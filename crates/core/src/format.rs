//! The cluster formats that releases use (C26).

/// Highest cluster format that this build supports.
pub const FORMAT_MAX: u32 = ClusterFormat::V0_2_0.number();

/// Lowest cluster format at which Coracle's nodes accept requests and admit peers. Data in an earlier format opens and
/// replays unchanged, and its group then switches with a log entry.
pub const FORMAT_MIN: u32 = ClusterFormat::V0_1_3.number();

/// First cluster format with hibernation and leader priorities, for other drivers of the core.
pub const HIBERNATION_FORMAT: u32 = 6;

/// A cluster format, named after the release that introduced it.
///
/// The format versions the contents of the log, snapshots and state. A release that writes anything new adds a format,
/// and uses it only at log positions where [`Membership::format`](crate::Membership::format) allows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ClusterFormat {
    /// Plain writes and sessions.
    #[default]
    V0_1_0 = 1,
    /// Adds [time entries](crate::Entry::log_time). The key-value store gains transactions, expiry, leases, pins,
    /// watches, users and the first Redis collection layout.
    V0_1_1 = 3,
    /// Adds hibernation, leader priorities, replica deletion and the disk reserve. The key-value store gains ordered
    /// writes, ownership and quotas, replica comparison, page checksums, unlimited expiring keys, procedures, the
    /// second collection layout, MVCC history and the backup role.
    V0_1_2 = 9,
    /// Adds checked commands, a lossless encoding, skips, early migrations, withdrawn deadlines and replica comparison
    /// to typed state machines. The key-value store gains unlimited range deletes, and limits the bytes that one entry
    /// reads. It also gains a margin above the quota, history that expires without writes, given-up states, the third
    /// collection layout, and smaller expiry steps for long keys.
    V0_1_3 = 15,
    /// Adds [light time entries](crate::Entry::light_time). Typed state machines gain initial states, session owners
    /// and the key-value store's record. The key-value store gains prompt expiry, oversized rows on `sled:` storage,
    /// edits of packed collections, permission checks for renamed collections, and a limit on the ranking members in a
    /// reply.
    V0_1_4 = 19,
    /// Adds [dated time entries](crate::Entry::dated_time), the [archive record](crate::Membership::archive_record),
    /// and the expiry of idle sessions' replies. Typed state machines gain runs, callers, wall time, a random seed and
    /// announced commands, and may have tables. In the key-value store, TTLs count outages and may exceed ten years,
    /// keyspace events are disabled by default, and a doubtful majority rebuilds no replica.
    V0_2_0 = 26,
}

impl ClusterFormat {
    /// The number that version 0.1.2 gives data imported from etcd, until the restored node first becomes leader. It
    /// differs from [`V0_1_2`](ClusterFormat::V0_1_2) only in rejecting the backup role and two user commands.
    pub const IMPORTED: u32 = 8;

    /// Returns the format with this number, or `None` if no release writes it.
    pub const fn of(number: u32) -> Option<ClusterFormat> {
        match number {
            1 => Some(ClusterFormat::V0_1_0),
            3 => Some(ClusterFormat::V0_1_1),
            ClusterFormat::IMPORTED | 9 => Some(ClusterFormat::V0_1_2),
            15 => Some(ClusterFormat::V0_1_3),
            19 => Some(ClusterFormat::V0_1_4),
            26 => Some(ClusterFormat::V0_2_0),
            _ => None,
        }
    }

    /// Returns whether a number belongs to a later version, or to a draft that has been replaced. An identity may hold
    /// any other number, even one that no release writes, to lock out older versions.
    pub const fn is_unsupported(number: u32) -> bool {
        number > ClusterFormat::V0_1_4.number() && ClusterFormat::of(number).is_none()
    }

    /// Returns the latest format whose number is at most `number`, or else the first format.
    pub fn at_most(number: u32) -> ClusterFormat {
        let mut known = (1..=number.min(FORMAT_MAX)).rev().filter_map(ClusterFormat::of);
        known.find(|format| format.number() <= number).unwrap_or_default()
    }

    /// Returns the lowest format that a node with support up to `format_max` runs at. That is [`FORMAT_MIN`], except in
    /// tests that imitate an earlier release.
    pub const fn floor(format_max: u32) -> u32 {
        if format_max < FORMAT_MIN { ClusterFormat::V0_1_0.number() } else { FORMAT_MIN }
    }

    /// Returns the number that memberships, handshakes and stores record.
    pub const fn number(self) -> u32 {
        self as u32
    }
}
