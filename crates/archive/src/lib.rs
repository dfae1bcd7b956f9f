//! Continuous backup and point-in-time restore for Coracle.
//!
//! The leader copies snapshots and the log to an [`Archive`]. Give every member the same one:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use coracle::Node;
//! use coracle_archive::{Archive, Directory, Keys};
//!
//! let archive = Archive::encrypted(Directory::new("/mnt/backups/shop"), Keys::read("archive.key")?);
//! let node = Node::builder().address("/ip4/127.0.0.1/tcp/9490").archive(archive).build().await?;
//! # Ok(())
//! # }
//! ```
//!
//! For Amazon S3 and compatible stores, replace the directory with `S3`, which the default feature `s3` provides.
//! [`Archive::replay`] turns any second within the retention window into an ordinary backup, which
//! [`Recovery::restore`](coracle::Recovery::restore) restores as a new cluster.

mod catalog;
mod choice;
mod deletion;
mod directory;
mod error;
#[cfg(feature = "fuzzing")]
mod fuzzing;
#[doc(hidden)]
pub mod internal;
mod key_check;
mod keys;
mod name;
mod object;
mod points;
mod read_ahead;
mod rebuild;
mod replay;
#[cfg(feature = "s3")]
mod s3;
mod store;
#[cfg(test)]
mod tests;
mod timelines;
mod verify;
mod writer;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

#[cfg(feature = "s3")]
pub use self::s3::{S3, S3Builder};
pub use self::{
    directory::Directory,
    error::ArchiveError,
    keys::Keys,
    name::{Parent, TimelineId},
    points::{Point, Until},
    replay::{Replay, Replayed},
    store::{ColdObject, ObjectStore, StoredObject},
    timelines::Timeline,
    verify::{Findings, Verified},
};

const DAY: Duration = Duration::from_secs(86_400);
const DEFAULT_WINDOW: Duration = DAY.saturating_mul(7);
/// Time for which a reader retries one request, because a failure would lose all its progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

/// A place for snapshots and logs, and the rules for keeping them. Several clusters can share one. Cloning is cheap.
///
/// Pass it to [`Builder::archive`](coracle::Builder::archive) to write it. The methods that read it block.
#[derive(Clone, Debug)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    keys: Option<Keys>,
    window: Option<Duration>,
    retry_timeout: Duration,
    /// The wall clock, which tests replace.
    clock: fn() -> SystemTime,
}

impl Archive {
    /// Uses `store`, and encrypts every object. Objects that are not encrypted are refused, because anyone with access
    /// to the store could have written them.
    pub fn encrypted(store: impl ObjectStore, keys: Keys) -> Archive {
        Archive { keys: Some(keys), ..Archive::plaintext(store) }
    }

    /// Uses `store` without encryption, so anyone who can read it can read all data and password hashes.
    pub fn plaintext(store: impl ObjectStore) -> Archive {
        Archive {
            store: Arc::new(store),
            keys: None,
            window: None,
            retry_timeout: RETRY_TIMEOUT,
            clock: SystemTime::now,
        }
    }

    /// Sets how far into the past a restore must be able to reach. The leader deletes older objects. Default: the
    /// window that the cluster has recorded, or 7 days.
    #[must_use]
    pub fn keep(self, window: Duration) -> Archive {
        Archive { window: Some(window), ..self }
    }
}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/archive.md")]
struct ArchiveGuide;
