//! The object stores that the nodes archive to, with the faults of a remote service.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    sync::{Arc, LazyLock, OnceLock},
    thread::sleep,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use coracle_archive::{Archive, ColdObject, Keys, ObjectStore, StoredObject};
use fastrand::Rng;
use parking_lot::Mutex;

use crate::{
    os,
    shape::{millis, up_to},
    trace::{count, note},
};

/// The retention window, which is short enough for every seed to prune.
pub(crate) const WINDOW: Duration = Duration::from_secs(4);
/// The longest time for which an outage lasts, a request is late, or a listing is stale.
pub(crate) const FAULT_TIME_MAX: Duration = Duration::from_secs(3);

pub(crate) static KEY_VALUES: LazyLock<Bucket> = LazyLock::new(Bucket::default);
pub(crate) static JOURNAL: LazyLock<Bucket> = LazyLock::new(Bucket::default);
/// Set before the first node starts, in the seeds that encrypt.
pub(crate) static KEYS: OnceLock<Keys> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreFault {
    Outage,
    /// A request takes effect, but fails.
    LostResponse,
    /// A request fails, and takes effect later.
    LateRequest,
    StaleListing,
    /// A snapshot's part is truncated after its first read.
    Damage,
    /// Requests fail for a while, as with `503 SlowDown`.
    Throttling,
    /// A request is denied, as with an expired session token.
    Refusal,
    /// A listing is cut short, which a store must report.
    TruncatedListing,
    /// A listing includes other programs' objects.
    ForeignNames,
    /// An object is in a cold storage class.
    Cold,
    /// A batch deletes only some of its objects, and fails.
    PartialDeletion,
}

/// An object's content, or `None` for its deletion.
type Change = (String, Option<Bytes>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Bucket(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    /// Every change with its time, in order.
    changes: Vec<(Duration, Change)>,
    late: Vec<(Duration, Change)>,
    /// The intact content of damaged objects that have not been read yet.
    unread: BTreeMap<String, Vec<u8>>,
    down_until: Duration,
    throttled_until: Duration,
    faults: Option<Faults>,
}

#[derive(Debug)]
struct Faults {
    kinds: Vec<StoreFault>,
    until: Duration,
    rng: Rng,
}

impl Contents {
    /// Returns a random time if the current request has this fault.
    fn draw(&mut self, fault: StoreFault) -> Option<Duration> {
        let faults = self.faults.as_mut().filter(|it| os::now() < it.until && it.kinds.contains(&fault))?;
        let odds = match fault {
            StoreFault::Outage | StoreFault::Throttling | StoreFault::Refusal => 30,
            StoreFault::Damage | StoreFault::PartialDeletion => 4,
            _ => 10,
        };
        let time = (faults.rng.u8(..odds) == 0).then(|| FAULT_TIME_MAX.mul_f64(faults.rng.f64()))?;
        note(format_args!("archive fault: {fault:?}, {time:.3?}"));
        count(&format!("archive faults: {fault:?}"));
        Some(time)
    }

    fn change(&mut self, change: Change) -> io::Result<()> {
        note(format_args!("archive: {} {}", if change.1.is_some() { "put" } else { "delete" }, change.0));
        if let Some(delay) = self.draw(StoreFault::LateRequest) {
            self.late.push((os::now() + delay, change));
            return Err(ErrorKind::TimedOut.into());
        }
        self.changes.push((os::now(), change));
        self.draw(StoreFault::LostResponse).map_or(Ok(()), |_| Err(ErrorKind::ConnectionReset.into()))
    }

    /// Returns the objects that existed at `time`, each with the time of its upload.
    fn objects_at(&self, time: Duration) -> BTreeMap<&String, (Duration, &Bytes)> {
        let mut objects = BTreeMap::new();
        for (at, (name, content)) in self.changes.iter().take_while(|(at, _)| *at <= time) {
            match content {
                Some(content) => objects.insert(name, (*at, content)),
                None => objects.remove(name),
            };
        }
        objects
    }
}

impl Bucket {
    pub(crate) fn archive(&self) -> Archive {
        let archive = match KEYS.get() {
            Some(keys) => Archive::encrypted(self.clone(), keys.clone()),
            None => Archive::plaintext(self.clone()),
        };
        archive.keep(WINDOW)
    }

    pub(crate) fn inject(&self, kinds: &[StoreFault], until: Duration, rng: Rng) {
        self.with(|contents| contents.faults = Some(Faults { kinds: kinds.into(), until, rng }));
    }

    pub(crate) fn set_down_until(&self, time: Duration) {
        self.with(|contents| contents.down_until = time);
    }

    pub(crate) fn throttle_until(&self, time: Duration) {
        self.with(|contents| contents.throttled_until = time);
    }

    /// Returns a copy of the current objects, which has no faults and which no node changes.
    pub(crate) fn copy(&self) -> Bucket {
        let changes = self.with(|contents| contents.changes.clone());
        Bucket(Arc::new(Mutex::new(Contents { changes, ..Contents::default() })))
    }

    /// Returns a copy with every object that was ever stored.
    pub(crate) fn copy_without_pruning(&self) -> Bucket {
        let copy = self.copy();
        copy.with(|contents| contents.changes.retain(|(_, (_, content))| content.is_some()));
        copy
    }

    /// Returns the number of deletions so far, except those of probes.
    pub(crate) fn deletions(&self) -> usize {
        self.with(|contents| {
            contents.changes.iter().filter(|(_, (name, it))| it.is_none() && !name.contains("/probe-")).count()
        })
    }

    fn with<T>(&self, work: impl FnOnce(&mut Contents) -> T) -> T {
        // A process must not be killed while it holds the lock.
        os::without_preemption(|| {
            let contents = &mut *self.0.lock();
            let arrived = contents.late.extract_if(.., |(at, _)| *at <= os::now());
            contents.changes.extend(arrived.map(|(_, change)| (os::now(), change)));
            work(contents)
        })
    }

    fn request<T>(&self, work: impl FnOnce(&mut Contents) -> io::Result<T>) -> io::Result<T> {
        let latency = || self.with(|contents| contents.faults.as_mut().map(|it| up_to(&mut it.rng, millis(100))));
        latency().into_iter().for_each(sleep);
        let result = self.with(|contents| {
            if let Some(time) = contents.draw(StoreFault::Outage) {
                contents.down_until = contents.down_until.max(os::now() + time);
            }
            if let Some(time) = contents.draw(StoreFault::Throttling) {
                contents.throttled_until = contents.throttled_until.max(os::now() + time);
            }
            if os::now() < contents.down_until {
                Err(ErrorKind::ConnectionRefused.into())
            } else if os::now() < contents.throttled_until {
                Err(ErrorKind::ResourceBusy.into())
            } else if contents.draw(StoreFault::Refusal).is_some() {
                Err(ErrorKind::PermissionDenied.into())
            } else {
                work(contents)
            }
        });
        latency().into_iter().for_each(sleep);
        result
    }
}

impl ObjectStore for Bucket {
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.request(|contents| {
            // Damage to an object that was intact could break any promise.
            let is_new = contents.changes.iter().chain(&contents.late).all(|(_, (changed, _))| changed != name);
            let is_damaged = is_new && name.ends_with(".part") && contents.draw(StoreFault::Damage).is_some();
            contents.unread.remove(name);
            contents.unread.extend(is_damaged.then(|| (name.to_owned(), content.to_vec())));
            let content = if is_damaged { &content[..content.len() / 2] } else { content };
            contents.change((name.to_owned(), Some(Bytes::copy_from_slice(content))))
        })
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        self.request(|contents| {
            if contents.draw(StoreFault::Cold).is_some() {
                return Err(io::Error::other(ColdObject));
            }
            if let Some(intact) = contents.unread.remove(name) {
                return Ok(intact);
            }
            let last = contents.changes.iter().rfind(|(_, (changed, _))| changed == name);
            Ok(last.and_then(|(_, (_, content))| content.as_deref()).ok_or(ErrorKind::NotFound)?.to_vec())
        })
    }

    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        self.request(|contents| {
            if contents.draw(StoreFault::TruncatedListing).is_some() {
                return Err(io::Error::new(ErrorKind::InvalidData, "the listing is truncated"));
            }
            let has_foreign = contents.draw(StoreFault::ForeignNames).is_some();
            let time = os::now().saturating_sub(contents.draw(StoreFault::StaleListing).unwrap_or_default());
            let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
            let objects = contents.objects_at(time).into_iter().filter(|(name, _)| name.starts_with(&prefix));
            let describe = |(name, (at, content)): (&String, (Duration, &Bytes))| {
                StoredObject::new(name.clone(), content.len() as u64, UNIX_EPOCH + at)
            };
            let foreign = ["/notes.txt", "../0-0-0.log", "a/b/c/d/e.base"].into_iter().filter(|_| has_foreign);
            let foreign = foreign.map(|name| StoredObject::new(format!("{prefix}{name}"), 1, UNIX_EPOCH));
            Ok(objects.map(describe).chain(foreign).collect())
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.request(|contents| contents.change((name.to_owned(), None)))
    }

    fn delete_many(&self, names: &[String]) -> io::Result<()> {
        self.request(|contents| {
            let delete = |name: &String| match contents.draw(StoreFault::PartialDeletion) {
                Some(_) => Err(ErrorKind::ResourceBusy.into()),
                None => contents.change((name.clone(), None)),
            };
            // One failure does not stop the rest of a batch.
            Vec::from_iter(names.iter().map(delete)).into_iter().collect()
        })
    }
}
