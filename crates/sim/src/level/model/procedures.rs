//! The model's rules for effects and garbage collection.

use bytes::Bytes;
use coracle_level::{
    Result, Revision, Step, Value,
    procedure::{CollectionHead, Effect, Effects, GUARDS, Splice, elements_prefix, fingerprint},
    store::WriteResponse,
};

use super::{Draft, Model, missing};

fn version(value: Option<&Value>) -> Option<u64> {
    CollectionHead::parse(&value?.value).map(|head| head.version)
}

/// Returns an edited value, or `None` if the splices overlap or exceed it. The workload stays below the size limit.
fn edit(old: &[u8], splices: &[Splice]) -> Option<Bytes> {
    let bounds = splices.iter().flat_map(|splice| [splice.replaced.start, splice.replaced.end]);
    if !bounds.map(usize::from).chain([old.len()]).is_sorted() {
        return None;
    }
    let mut new = old.to_vec();
    for Splice { replaced, bytes, .. } in splices.iter().rev() {
        new.splice(usize::from(replaced.start)..usize::from(replaced.end), bytes.iter().copied());
    }
    Some(new.into())
}

impl Model {
    pub(super) fn apply_effects(&mut self, index: u64, effects: Effects) -> Result<WriteResponse> {
        for expected in effects.expected {
            if self.value(&expected.key).map(|found| fingerprint(&found.value)) != expected.value {
                return Ok(WriteResponse::Conflict(Some(expected.key)));
            }
        }
        for condition in &effects.conditions {
            if !self.holds(condition)? {
                return Ok(WriteResponse::Conflict(None));
            }
        }
        let mut draft = Draft::new();
        let mut released = Vec::new();
        for (key, effect) in effects.writes {
            released.extend((effect == Effect::Release).then(|| key.clone()));
            let step = match effect {
                Effect::Put(value, expiry) => Step::Put { key, value, expiry },
                Effect::Delete | Effect::Release => Step::Delete(key),
                Effect::Edit(splices, expiry) => {
                    let Some(value) = self.value(&key).and_then(|old| edit(&old.value, &splices)) else {
                        self.milestones.count("an edit did not fit its value");
                        return Ok(WriteResponse::Conflict(Some(key)));
                    };
                    self.milestones.count("a value was edited");
                    Step::Put { key, value, expiry }
                }
                Effect::Expire(_) => return Err(missing(&effect)),
            };
            self.step(index, step, &mut draft)?;
        }
        let earlier = self.ended.len();
        let is_changed = self.commit(index, draft, false);
        self.ended.extract_if(earlier.., |(key, _)| released.contains(key)).for_each(drop);
        Ok(WriteResponse::Completed(Revision(if is_changed { index } else { index - 1 }), effects.reply))
    }

    /// Records the end of the collection under `key`, unless the new value is still its head.
    pub(super) fn end_collection(&mut self, key: &Bytes, new: Option<&Value>) {
        let old = version(self.value(key));
        self.ended.extend(old.filter(|_| old != version(new)).map(|version| (key.clone(), version)));
    }

    /// Deletes the elements of ended collections, without changes for watchers. The workload never needs a second step.
    pub(super) fn collect(&mut self, index: u64, ended: Vec<(Bytes, u64)>) {
        for (row, ended) in ended {
            let key = row.strip_prefix(GUARDS).unwrap_or(&row);
            let holders = [row.slice_ref(key), [GUARDS, key].concat().into()];
            if holders.iter().any(|holder| version(self.value(holder)) == Some(ended)) {
                continue;
            }
            let prefix = elements_prefix(key, ended);
            for (_, versions) in self.keys.iter_mut().filter(|(element, _)| element.starts_with(&prefix)) {
                self.revisions.extend(versions.last().is_some_and(|(_, stored)| stored.is_some()).then_some(index));
                versions.push((index, None));
            }
        }
    }
}
