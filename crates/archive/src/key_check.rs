//! Tells wrong keys from damage, by trying them on a few objects.

use std::cmp::Reverse;

use crate::{
    Archive, ArchiveError,
    catalog::Listed,
    name::{File, Group, Name},
};

impl Archive {
    /// Fails if the keys fit neither end of any group's archive. A reader may lack the keys for some of the time.
    pub(crate) fn check_keys_for_reading(&self, objects: &[Listed]) -> Result<(), ArchiveError> {
        let groups = objects.chunk_by(|one, other| one.name.run.group == other.name.run.group);
        self.try_keys(groups.flat_map(|group| {
            // Snapshot descriptions are the smallest objects.
            let bases = newest_first(group, |file| matches!(file, File::Base { .. }));
            [bases.first().copied(), bases.last().copied()].into_iter().flatten().chain(last_segments(group))
        }))
    }

    /// Lists a group's objects, unless the keys do not fit its last segments. A leader without a record would otherwise
    /// start another timeline with them.
    pub(crate) fn list_for_writing(&self, group: Group) -> Result<Vec<Listed>, ArchiveError> {
        let objects = self.list(&group.to_string())?.objects;
        self.try_keys(last_segments(&objects)).map(|()| objects)
    }

    /// Succeeds at the first object that the keys fit.
    fn try_keys(&self, samples: impl Iterator<Item = Name>) -> Result<(), ArchiveError> {
        let mut mismatch = None;
        for name in samples {
            match self.get(&name) {
                Ok(_) => return Ok(()),
                Err(ArchiveError::Damaged { .. } | ArchiveError::Cold { .. }) => {}
                Err(error) if error.is_unreadable() => mismatch = mismatch.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        mismatch.map_or(Ok(()), Err)
    }
}

/// Returns two segments, because damage to one can look like a wrong key.
fn last_segments(objects: &[Listed]) -> impl Iterator<Item = Name> + use<> {
    newest_first(objects, |file| matches!(file, File::Segment { .. })).into_iter().take(2)
}

fn newest_first(objects: &[Listed], is_wanted: fn(File) -> bool) -> Vec<Name> {
    let mut wanted = Vec::from_iter(objects.iter().filter(|object| is_wanted(object.name.file)));
    wanted.sort_by_key(|object| Reverse((object.modified, object.name.end())));
    wanted.into_iter().map(|object| object.name).collect()
}
