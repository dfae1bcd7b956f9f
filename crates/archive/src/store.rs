//! The storage that holds an archive.

use std::{
    fmt::Debug,
    io::{self, ErrorKind},
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// A store for immutable objects, whose names are paths such as `a/b/c`.
///
/// The methods may block, but should time out. A failed `put` or `delete` may still take effect later.
/// Readers retry timeouts, connection errors and [`ErrorKind::ResourceBusy`] for five minutes.
pub trait ObjectStore: Debug + Send + Sync + 'static {
    /// Durably stores an object, which must appear whole or not at all. A retry stores the same name again.
    ///
    /// # Errors
    /// Fails if the object may not be durable.
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()>;

    /// Returns an object's content.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::NotFound`] if there is no such object, and with [`ColdObject`] if it is offline.
    fn get(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Returns an object's size. Override this if the store can tell without reading it.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::NotFound`] only if the store has been reached, and has no such object.
    fn size(&self, name: &str) -> io::Result<u64> {
        match self.get(name) {
            Err(error) if Fault::of(&error) == Fault::Cold => {
                let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
                self.list(folder)?.iter().find(|object| object.name == name).map(|object| object.bytes).ok_or(error)
            }
            content => content.map(|content| content.len() as u64),
        }
    }

    /// Names the store's location for operators, without any secret. Default: the type's name.
    fn place(&self) -> String {
        std::any::type_name::<Self>().to_owned()
    }

    /// Lists all objects below `folder`, in any order. The empty name stands for the whole store. Names
    /// that an archive would not write may be omitted.
    ///
    /// # Errors
    /// Fails if the store cannot be reached, or if the listing may be incomplete. A folder that does not exist is
    /// empty.
    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>>;

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// Fails if the object may still exist.
    fn delete(&self, name: &str) -> io::Result<()>;

    /// Deletes objects in any order. Override this if the store can do so in fewer requests.
    ///
    /// # Errors
    /// Fails if any of them may still exist.
    fn delete_many(&self, names: &[String]) -> io::Result<()> {
        names.iter().try_for_each(|name| self.delete(name))
    }
}

/// The error for an object in a cold storage class, such as Glacier. Wrap it with `io::Error::other`.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the object is in a cold storage class")]
pub struct ColdObject;

/// The meaning of a store's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A retry may succeed.
    Temporary,
    Missing,
    Cold,
    /// The request fails until an operator acts.
    Refused,
}

impl Fault {
    pub(crate) fn of(error: &io::Error) -> Fault {
        use ErrorKind::*;
        match error.kind() {
            _ if error.get_ref().is_some_and(|cause| cause.is::<ColdObject>()) => Fault::Cold,
            NotFound => Fault::Missing,
            TimedOut | ResourceBusy | Interrupted | BrokenPipe | ConnectionRefused | ConnectionReset
            | ConnectionAborted | NotConnected | HostUnreachable | NetworkUnreachable | NetworkDown => Fault::Temporary,
            _ => Fault::Refused,
        }
    }
}

/// Repeats a request after temporary errors for up to `timeout`, unless `is_final` accepts the error.
pub(crate) fn retry<T>(
    timeout: Duration,
    is_final: impl Fn(&io::Error) -> bool,
    request: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    let started = Instant::now();
    let mut delay = RETRY_DELAY_MIN;
    loop {
        match request() {
            Err(error) if Fault::of(&error) == Fault::Temporary && !is_final(&error) && started.elapsed() < timeout => {
                tracing::warn!(%error, "retrying a read from the archive");
            }
            result => return result,
        }
        sleep(delay);
        delay = RETRY_DELAY_MAX.min(2 * delay);
    }
}

/// An entry in an [`ObjectStore`]'s listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredObject {
    /// The full name, including the listed folder.
    pub name: String,
    /// The size.
    pub bytes: u64,
    /// The time of the upload, by the store's clock.
    pub modified: SystemTime,
}

impl StoredObject {
    /// Creates an entry.
    pub fn new(name: String, bytes: u64, modified: SystemTime) -> StoredObject {
        StoredObject { name, bytes, modified }
    }
}
