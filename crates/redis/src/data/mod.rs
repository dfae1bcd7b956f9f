//! Redis data on top of the key-value store, as commands see it: keys, and collections with their rows.

mod clock;
mod collection;
mod db;
mod fit;
pub(crate) mod hash;
mod head;
pub(crate) mod keys;
mod keyspace;
pub(crate) mod list;
mod old_layouts;
mod overlay;
pub(crate) mod packed;
pub(crate) mod placement;
pub(crate) mod rank_index;
mod relocation;
mod rows;
pub(crate) mod sorted_set;
mod source;
pub(crate) mod stream;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use coracle_level::Error;
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    clock::{Clock, ClockReading, RELATIVE_TTL_MAX, unix_millis, unix_time},
    collection::{Collection, LONG_NAMES, element_prefix, long_name_row, new_head},
    db::{Changes, Db, Event, Message, Settings},
    head::{Head, Kind},
    keyspace::{Object, database_ranges},
    overlay::{Layered, Overlay},
    packed::Packed,
    placement::Placement,
    relocation::{claim, eager_len_max},
    rows::{Rows, Scan},
    source::{LocalSource, RemoteSource, Source},
    watch::watch,
};
use crate::{
    internal::probes,
    resp::{Reply, Request},
};

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// The reason why a command has no result.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The command fails with this reply, and its writes are undone. The rest of its transaction or script continues.
    Command(Reply),
    /// The whole procedure fails and has no effect. After [`Error::Conflict`], it is retried.
    Store(Error),
    /// The command has to wait, and then runs again. Its writes are kept. Where it cannot block, it returns this reply.
    Blocked(Box<Block>, Reply),
}

impl Failure {
    /// Returns the failure for rows that contradict each other. A procedure can see such rows while another node
    /// changes the collection, and must not panic.
    pub(crate) fn inconsistent() -> Failure {
        probes::ROWS_INCONSISTENT.reach();
        Failure::Store(Error::Conflict)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Store(error)
    }
}

impl From<Reply> for Failure {
    fn from(reply: Reply) -> Failure {
        Failure::Command(reply)
    }
}

/// The change that a blocked command waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    /// The type that the command needs.
    pub(crate) kind: Kind,
    /// Store keys, each with its current [signature](Head::signature). Without keys, the command runs again at once.
    pub(crate) keys: Vec<(Bytes, u64)>,
    /// The longest wait, or `None` to wait forever.
    pub(crate) timeout: Option<Duration>,
    /// The request that replaces the original, for example with `$` resolved to a stream ID.
    pub(crate) request: Option<Request>,
}
