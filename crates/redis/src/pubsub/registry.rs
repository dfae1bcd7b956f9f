//! Publishes this node's subscriber counts to the cluster.
//!
//! The counts are packed into pages, each of which is a row, so that a change rewrites little and 100,000 channels take
//! few rows. The rows are attached to a lease, and so disappear with the node. A node without subscribers has no lease.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{Error, Lease, Step, Transaction};
use tokio::time::{sleep, timeout};

use super::{CHANNEL_BYTES_MAX, Hub, Topic, rows};
use crate::{cpu, number};

/// Time after which a dead node's subscribers no longer count.
const LEASE_TTL: Duration = Duration::from_secs(6);
/// Time for which an unused lease is kept, because many clients subscribe only briefly.
const LINGER: Duration = Duration::from_secs(1);
/// Pause after a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time that a confirmation waits for the write. A normal election finishes much sooner.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// A page of this size accepts no more topics.
const PAGE_BYTES: usize = 2 << 10;
/// Size charged per topic in addition to its name, which limits a page to 64 topics.
const TOPIC_BYTES: usize = 32;
/// Maximum number of pages in one log entry.
pub(super) const PAGES_PER_ENTRY: usize = 64;

/// This node's subscriber counts, as they should be in the store.
pub(super) struct Registry {
    /// Prefix of this node's rows. It is random, because an earlier process's rows may still exist.
    prefix: Bytes,
    page_of: HashMap<Topic, usize>,
    pages: Vec<Page>,
    /// Pages with room for another topic.
    open: BTreeSet<usize>,
    /// Pages whose rows may be out of date.
    dirty: BTreeSet<usize>,
    /// Number of changes so far.
    version: u64,
}

#[derive(Default)]
struct Page {
    counts: BTreeMap<Topic, usize>,
    bytes: usize,
}

impl Default for Registry {
    fn default() -> Registry {
        Registry {
            prefix: [rows::COUNTS, format!("{:016x}:", fastrand::u64(..)).as_bytes()].concat().into(),
            page_of: HashMap::new(),
            pages: Vec::new(),
            open: BTreeSet::new(),
            dirty: BTreeSet::new(),
            version: 0,
        }
    }
}

impl Registry {
    /// Sets a topic's subscriber count, and returns the version that includes the change.
    pub(super) fn set(&mut self, topic: &Topic, count: usize) -> u64 {
        // Nobody can publish to such a channel.
        if topic.name().len() > CHANNEL_BYTES_MAX {
            return self.version;
        }
        let bytes = TOPIC_BYTES + topic.name().len();
        let number = *self.page_of.entry(topic.clone()).or_insert_with(|| {
            let number = self.open.first().copied().unwrap_or(self.pages.len());
            self.pages.resize_with(self.pages.len().max(number + 1), Page::default);
            self.pages[number].bytes += bytes;
            number
        });
        let page = &mut self.pages[number];
        if count > 0 {
            page.counts.insert(topic.clone(), count);
        } else {
            page.counts.remove(topic);
            page.bytes -= bytes;
            self.page_of.remove(topic);
        }
        if page.bytes < PAGE_BYTES {
            self.open.insert(number);
        } else {
            self.open.remove(&number);
        }
        self.dirty.insert(number);
        self.version += 1;
        self.version
    }

    /// Returns the page number if a row belongs to this node.
    pub(super) fn page_of_row(&self, key: &[u8]) -> Option<usize> {
        usize::try_from(number::integer(key.strip_prefix(&self.prefix[..])?)?).ok()
    }

    /// Schedules a rewrite for a page whose row has disappeared, for example with its lease.
    pub(super) fn repair(&mut self, number: usize) {
        if self.pages.get(number).is_some_and(|page| !page.counts.is_empty()) {
            self.dirty.insert(number);
        }
    }

    pub(super) fn repair_all(&mut self) {
        (0..self.pages.len()).for_each(|number| self.repair(number));
    }

    /// Returns a page's key and value, which is empty if the row should not exist.
    fn row(&self, number: usize) -> (Bytes, Bytes) {
        let key = [&self.prefix[..], number.to_string().as_bytes()].concat();
        (key.into(), rows::encode_counts(&self.pages[number].counts))
    }
}

impl Hub {
    /// Writes the changed pages whenever there are any. Changes that arrive during a write share the next one.
    pub(super) async fn register(self: Arc<Hub>) {
        let mut lease = None;
        loop {
            let (pages, version, is_unused) = {
                let registry = &mut self.state.lock().registry;
                (Vec::from_iter(mem::take(&mut registry.dirty)), registry.version, registry.page_of.is_empty())
            };
            let written = self.write_pages(&pages, &mut lease).await;
            cpu::settle();
            let Err(error) = written else {
                self.registered.send_replace(version);
                if !is_unused || lease.is_none() {
                    self.registry_changed.notified().await;
                } else if timeout(LINGER, self.registry_changed.notified()).await.is_err() {
                    lease = None;
                }
                continue;
            };
            self.state.lock().registry.dirty.extend(pages);
            let has_expired = matches!(error, Error::LeaseExpired(_));
            // A write that takes effect late must not outlive its lease.
            if has_expired || error.has_unknown_outcome() {
                lease = None;
                self.state.lock().registry.repair_all();
            }
            if !has_expired {
                tracing::debug!(%error, "failed to publish the Redis subscriber counts");
                // Subscriptions work without their counts, so no confirmation waits until a write has succeeded.
                self.registered.send_replace(u64::MAX);
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn write_pages(&self, pages: &[usize], lease: &mut Option<Lease>) -> Result<(), Error> {
        for pages in pages.chunks(PAGES_PER_ENTRY) {
            let mut then = Vec::with_capacity(pages.len());
            for number in pages {
                cpu::spend(cpu::ITEM * PAGE_BYTES / TOPIC_BYTES).await;
                let (key, value) = self.state.lock().registry.row(*number);
                if value.is_empty() {
                    then.push(Step::Delete(key));
                    continue;
                }
                let lease = match lease {
                    Some(lease) => lease,
                    None => lease.insert(self.db.grant(LEASE_TTL).await?.with_keep_alive()),
                };
                then.push(Step::Put { key, value, expiry: (&*lease).into() });
            }
            self.db.transact(Transaction { then, ..Transaction::default() }).await?;
        }
        Ok(())
    }

    /// Waits until a [version](Registry::set) has been written to the store, or the store rejects the write.
    pub(super) async fn wait_for_registry(&self, version: u64) {
        let mut registered = self.registered.subscribe();
        let _ = timeout(WRITE_TIMEOUT, registered.wait_for(|registered| *registered >= version)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_filled_and_reused() {
        let mut registry = Registry::default();
        let topic = |number: u32| Topic::Channel(format!("{number:032}").into());
        for number in 0..3200 {
            registry.set(&topic(number), 1);
        }
        assert_eq!(mem::take(&mut registry.dirty).len(), 100);
        registry.set(&topic(40), 0);
        registry.set(&topic(5000), 2);
        assert_eq!(registry.dirty, [1].into());
        let (key, value) = registry.row(1);
        assert_eq!(registry.page_of_row(&key), Some(1));
        assert_eq!(rows::decode_counts(&value).last(), Some((topic(5000), 2)));
    }
}
