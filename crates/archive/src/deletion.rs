//! Deletes a timeline at an operator's request.

use std::collections::BTreeSet;

use crate::{
    Archive, ArchiveError, TimelineId,
    catalog::History,
    name::Name,
    timelines::{are_related, id_of, is_alone},
};

impl Archive {
    /// Deletes a timeline, except for the objects that another one shares. Stop its cluster first, or
    /// [turn its archive off](coracle::Node::disable_archive). After a failure, the call can be repeated.
    ///
    /// # Errors
    /// Fails if the store does, if the keys are wrong, or if there is no such timeline.
    pub fn delete_timeline(&self, id: TimelineId) -> Result<(), ArchiveError> {
        let all = self.open()?;
        let found = all.iter().find(|history| id_of(history, &all) == id);
        let history = found.ok_or(ArchiveError::NotFound { requested: Some(id) })?;
        if is_alone(history, &all) {
            let listing = self.list(&format!("{}/{}", history.tip.group, history.tip.timeline))?;
            self.delete(listing.labels)?;
            return self.delete_from(history, listing.objects.iter().map(|object| object.name).collect());
        }
        let others = all.iter().filter(|other| are_related(history, other) && other.tip != history.tip);
        let shared = BTreeSet::from_iter(others.flat_map(names));
        self.delete_from(history, names(history).filter(|name| !shared.contains(name)).collect())
    }
}

fn names(history: &History) -> impl Iterator<Item = Name> {
    let bases = history.bases_in(history.start()..=history.end()).flat_map(|base| base.parts().chain([base.name]));
    history.segments.iter().map(|span| span.name).chain(bases)
}
