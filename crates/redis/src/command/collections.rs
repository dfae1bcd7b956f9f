//! Steps and reads that hashes and sets have in common.

use bytes::Bytes;
use coracle_level::{Step, StepResult};

use crate::{
    error,
    layout::Kind,
    resp::Reply,
    work::{Work, Write, Written},
};

/// Returns the step that begins a collection if the key is absent.
pub(super) fn create(kind: Kind, key: &Bytes) -> Step {
    Step::Create { key: key.clone(), value: kind.marker(), elements: kind.elements(key) }
}

/// Returns whether the first step of a write has found a value of another type. The later steps have changed nothing
/// then.
pub(super) fn is_wrong_type(kind: Kind, written: &Written) -> bool {
    written.first_value().is_some_and(|value| Kind::of(value) != Some(kind))
}

/// Returns a read of elements, which makes its reply from their values. An absent collection has no elements.
pub(super) fn read_elements(
    kind: Kind,
    key: Bytes,
    names: &[Bytes],
    reply: impl FnOnce(Vec<Option<Bytes>>) -> Reply + Send + 'static,
) -> Work {
    let elements: Vec<Bytes> = names.iter().map(|name| kind.element(&key, name)).collect();
    let keys = std::iter::once(key).chain(elements).collect();
    Work::read(keys, move |mut values| {
        let elements = values.split_off(1);
        match values.pop().flatten().map(|value| Kind::of(&value)) {
            None => reply(vec![None; elements.len()]),
            Some(found) if found == Some(kind) => reply(elements),
            Some(_) => error::wrong_type(),
        }
    })
}

/// Returns a write that removes elements, and the collection with its last element.
pub(super) fn remove(kind: Kind, key: Bytes, names: &[Bytes]) -> Work {
    let mut then = vec![Step::Get(key.clone())];
    then.extend(names.iter().map(|name| Step::Delete(kind.element(&key, name))));
    then.push(Step::DeleteEmpty { value: kind.marker(), elements: kind.elements(&key), key });
    let reply = move |written: Written| match written.first_value() {
        // Elements of an earlier collection do not count.
        None => Reply::Integer(0),
        Some(_) if is_wrong_type(kind, &written) => error::wrong_type(),
        Some(_) => {
            let elements = written.results.len().saturating_sub(1);
            let removed = |result: &&StepResult| **result == StepResult::Removed(1);
            Reply::count(written.results.iter().take(elements).filter(removed).count())
        }
    };
    Write::steps(then, reply).into()
}
