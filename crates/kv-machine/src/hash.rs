//! State hashes: one for replica comparison, and one for tests.

use coracle_storage::{Result, SnapshotSource};

use super::{
    LevelMachine, expiry,
    head::ValueHead,
    layout::{self, RowScan},
    leases,
    past::history,
    snapshot::Source,
};
use coracle_tables::comparison::{Hashing, StateHash};

/// Hash version for replica comparison. Bump it whenever the same log can produce different snapshot rows.
const VERSION: u32 = 1;
/// Number of state bytes hashed per step.
const PIECE_BYTES: usize = 256 << 10;

/// Hashes a snapshot's rows with XXH3-128. They are exactly the state that the log determines, in a canonical order and
/// encoding.
pub(super) fn in_pieces(source: Source) -> Hashing {
    let mut source = source.with_digest();
    Box::new(move || {
        let is_complete = source.read(PIECE_BYTES)?.is_none();
        Ok(source.digest().filter(|_| is_complete).map(|digest| StateHash::new(VERSION, digest)))
    })
}

/// 64-bit FNV-1a, which gives the same result on every machine and in every build.
struct Fnv(u64);

impl Fnv {
    fn add(&mut self, bytes: &[u8]) {
        // The length prefix keeps different field lists from producing the same bytes.
        for byte in (bytes.len() as u64).to_le_bytes().iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}

/// Hashes all state that the log alone determines: the tables, the current values with their expiry, the garbage queue,
/// the MVCC history, and the values visible at replicated pins. Other old versions are excluded, because they depend on
/// each replica's clients and snapshots.
pub(super) fn state(machine: &LevelMachine) -> Result<u64> {
    let mut hash = Fnv(0xcbf2_9ce4_8422_2325);
    let mut add = |row: &[u8], bytes: &[u8]| {
        hash.add(row);
        hash.add(bytes);
    };
    machine.table_rows().for_each(|(row, bytes)| add(&row, &bytes));
    let ranges = [layout::DATA, expiry::EXPIRING_KEY, leases::LEASED_KEY].map(layout::all);
    let floor = machine.past.history.span().map(|(floor, _)| floor);
    let changes = floor.map(|floor| history::rows_from(floor, machine.applied.0));
    for range in ranges.into_iter().chain(changes).chain(machine.garbage.queued_rows().map(|rows| rows.range)) {
        for row in RowScan::new(&*machine.kv, range) {
            let (row, bytes) = row?;
            add(&row, &bytes);
        }
    }
    for row in RowScan::new(&*machine.kv, layout::all(layout::HISTORY)) {
        let (row, bytes) = row?;
        let (_, replaced) = layout::parse_history(&row)?;
        let (head, _) = ValueHead::decode(&row, &bytes)?;
        let is_kept = floor.is_some_and(|floor| replaced >= floor);
        if replaced <= machine.applied.0
            && (is_kept || machine.past.pins.is_replicated_history(head.modified.0, replaced))
        {
            add(&row, &bytes);
        }
    }
    Ok(hash.0)
}
