//! Removes the elements of collections that have ended.
//!
//! A collection ends when its key is removed, replaced or expired. This must not take longer for a large one, so the
//! elements stay behind.

use std::{collections::BTreeSet, ops::Bound, sync::Weak, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Condition, Error, Expiry, KeyRange, Level, ReadAt, Step, StepResult, Transaction, Value,
    store::{ScanSpec, WriteRequest},
};
use tokio::time::sleep;

use crate::{
    layout::{Collection, Kind},
    node::Node,
    work,
};

/// Key that marks the entries of the sweeper for those who watch the elements.
pub(crate) const SWEPT: &[u8] = b"!redis!cleaned";

/// Pause between two searches.
const INTERVAL: Duration = Duration::from_secs(60);
/// Pause between two pages of a search.
const PAUSE: Duration = Duration::from_millis(20);
/// Number of elements in a page, and maximum number of elements that an entry removes.
const PAGE_LEN: u32 = 1000;

/// Searches from time to time, while this node is the leader.
pub(crate) async fn run(node: Weak<Node>) {
    loop {
        sleep(INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        if !(node.options.status)().is_leader {
            continue;
        }
        let db = node.db.clone();
        // The search may take long, and must not keep the node.
        drop(node);
        if let Err(error) = sweep(&db).await {
            tracing::debug!(%error, "failed to remove elements of deleted collections");
        }
    }
}

/// Searches all collections once.
pub(crate) async fn sweep(db: &Level) -> Result<(), Error> {
    for kind in Kind::ALL {
        let mut rest = KeyRange::prefix(kind.prefix());
        loop {
            let scan = ScanSpec {
                from: rest.from.clone(),
                to: rest.to.clone(),
                reverse: false,
                limit: PAGE_LEN,
                values: false,
            };
            // The conditions of the removal protect from old data.
            let page = db.kv().page(ReadAt::Stale, scan).await?.value;
            let elements = page.entries.iter().filter_map(|(row, _)| Collection::of_element(row));
            let keys: BTreeSet<Bytes> = elements.map(|collection| collection.key).collect();
            let Some((last, _)) = page.entries.last() else { break };
            // One element of each collection is enough.
            let end = Collection::of_element(last).map(|last| kind.elements(&last.key).to);
            rest.from = match end {
                Some(Bound::Excluded(end)) => Bound::Included(end),
                _ => Bound::Excluded(last.clone()),
            };
            remove_ended(db, kind, &Vec::from_iter(keys)).await?;
            sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// Removes the elements of those collections that have ended.
async fn remove_ended(db: &Level, kind: Kind, mut keys: &[Bytes]) -> Result<(), Error> {
    let mut count = keys.len();
    while !keys.is_empty() {
        let (some, rest) = keys.split_at(count.min(keys.len()));
        let values = match db.kv().get_many(ReadAt::Stale, some.to_vec()).await {
            // Most values are markers, but large strings may have replaced them.
            Err(Error::LimitExceeded { .. }) if some.len() > 1 => {
                count = some.len() / 2;
                continue;
            }
            read => read?.value,
        };
        for (key, value) in some.iter().zip(values) {
            let is_ended = |value: &Value| Kind::of(&value.value) != Some(kind);
            if value.as_ref().is_none_or(is_ended) {
                while remove_some(db, kind, key).await? == u64::from(PAGE_LEN) {
                    sleep(PAUSE).await;
                }
            }
        }
        keys = rest;
    }
    Ok(())
}

/// Removes some elements of a collection, unless it exists. Returns their number.
async fn remove_some(db: &Level, kind: Kind, key: &Bytes) -> Result<u64, Error> {
    let clear = Step::Clear { range: kind.elements(key), limit: Some(PAGE_LEN), reverse: false };
    let mark = Step::Put { key: Bytes::from_static(SWEPT), value: Bytes::new(), expiry: Expiry::Never };
    let transaction = Transaction {
        conditions: vec![Condition::ValueIs(key.clone(), kind.marker())],
        then: Vec::new(),
        otherwise: vec![clear, mark],
    };
    let updated = db.kv().update(WriteRequest::Transaction(transaction), None).await?;
    Ok(match work::outcome(updated)?.results.first() {
        Some(StepResult::Removed(elements)) => *elements,
        _ => 0,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_level::MemoryKv;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_elements_of_ended_collections_are_removed() {
        let db = Level::new(Arc::new(MemoryKv::new()));
        for number in 0..1500 {
            let element = Kind::Set.element(b"ended", number.to_string().as_bytes());
            db.put(element, "").await.unwrap();
        }
        db.put("live", Kind::Hash.marker()).await.unwrap();
        db.put(Kind::Hash.element(b"live", b"f"), "v").await.unwrap();
        db.put("replaced", "a string").await.unwrap();
        db.put(Kind::Hash.element(b"replaced", b"f"), "v").await.unwrap();
        sweep(&db).await.unwrap();
        let keys: Vec<Bytes> = db.prefix("").keys().collect_all().await.unwrap();
        assert_eq!(keys, ["!redis!cleaned", "!redis!h4:livef", "live", "replaced"]);
    }
}
