//! Changes in the middle of a list before cluster format 15, when its positions have to stay consecutive.

use bytes::Bytes;

use crate::data::{
    Db, Failure, Result,
    list::{End, List, Piece, suffix},
};

/// Maximum size of an in-place change, which must fit in one log entry.
const CHANGE_BYTES_MAX: u64 = 3 << 20;
/// Approximate log entry overhead per write, excluding its value.
const WRITE_BYTES: u64 = 10;

impl List {
    /// Replaces the contents. The longest run of kept elements stays where it is, and the others move next to it.
    pub(in crate::data) fn shift(&mut self, db: &mut Db<'_>, pieces: &[Piece]) -> Result<()> {
        let runs = pieces.iter().enumerate().filter_map(|(at, piece)| match piece {
            Piece::Kept(run) => Some((at, run.clone())),
            Piece::New(_) => None,
        });
        let (before, fixed, after) = match runs.max_by_key(|(_, run)| run.end - run.start) {
            Some((at, run)) => (&pieces[..at], run, &pieces[at + 1..]),
            None => (&[][..], 0..0, pieces),
        };
        let [left, right] = [before, after].map(|pieces| pieces.iter().map(Piece::len).sum::<u64>());
        let len = left + (fixed.end - fixed.start) + right;
        let writes = left + right + self.len().saturating_sub(len);
        if List::should_rebuild(writes, len) {
            return self.rebuild(db, pieces);
        }
        let mut moved = Vec::new();
        let mut bytes = writes.saturating_mul(WRITE_BYTES);
        for piece in before.iter().chain(after) {
            let mut scan = match piece {
                Piece::Kept(run) => self.scan(db, run.clone(), End::Left)?.expecting(usize::MAX),
                Piece::New(element) => {
                    bytes += element.len() as u64;
                    moved.push(element.clone());
                    continue;
                }
            };
            for _ in 0..piece.len() {
                let (_, element) = scan.next(db)?.ok_or_else(Failure::inconsistent)?;
                bytes += element.len() as u64;
                if bytes > CHANGE_BYTES_MAX {
                    return self.rebuild(db, pieces);
                }
                db.keep(size_of::<Bytes>() + element.len())?;
                moved.push(element);
            }
        }
        let old = self.position(0)..self.position(self.len());
        self.resize(self.position(fixed.start).saturating_sub_unsigned(left), len);
        for (index, element) in (0..left).chain(len - right..len).zip(moved) {
            self.set(db, index, element)?;
        }
        let mut vacated = (old.start..self.position(0)).chain(self.position(len)..old.end);
        vacated.try_for_each(|position| self.collection.elements().delete(db, &suffix(position)))
    }
}
