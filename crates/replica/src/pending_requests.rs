//! Pending requests, and the limits on them.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasherDefault, Hasher},
};

use crate::{ReplicaOptions, RequestId};

/// Requests that wait for a reply, and the size of their commands and queries.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    /// Client requests that get a reply. A cancelled request is removed, although its command may still be in progress.
    live: HashSet<RequestId, BuildHasherDefault<IdHasher>>,
    /// The client requests that are runs, with their number of commands.
    weights: RequestMap<u16>,
    /// Number of pending requests, including cancelled and forwarded ones. Each command in a run counts.
    count: usize,
    /// Total size of the commands and queries in memory.
    bytes: usize,
    count_max: usize,
    bytes_max: usize,
}

/// Reason why a request was not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdmitError {
    /// A limit is reached.
    Full,
    /// Another pending request has the same name.
    Duplicate,
}

impl PendingRequests {
    pub(crate) fn new(options: &ReplicaOptions) -> PendingRequests {
        PendingRequests {
            live: HashSet::default(),
            weights: RequestMap::default(),
            count: 0,
            bytes: 0,
            count_max: options.requests_max,
            bytes_max: options.request_bytes_max,
        }
    }

    /// Admits a client request. [`PendingRequests::finish`] ends it.
    pub(crate) fn admit(&mut self, request: RequestId, weight: u16, bytes: usize) -> Result<(), AdmitError> {
        if self.live.contains(&request) {
            return Err(AdmitError::Duplicate);
        }
        self.admit_forwarded(weight, bytes)?;
        if weight > 1 {
            self.weights.insert(request, weight);
        }
        self.live.insert(request);
        Ok(())
    }

    /// Admits a forwarded request. [`PendingRequests::finish_forwarded`] ends it.
    pub(crate) fn admit_forwarded(&mut self, weight: u16, bytes: usize) -> Result<(), AdmitError> {
        // `bytes_max` bounds the total and not the size of one request. A larger request is admitted when there is no
        // other.
        let fits = self.bytes == 0 || self.bytes.saturating_add(bytes) <= self.bytes_max;
        if self.count + self.charge(weight) > self.count_max || !fits {
            return Err(AdmitError::Full);
        }
        self.count += self.charge(weight);
        self.bytes += bytes;
        Ok(())
    }

    /// Returns the share of the limit that a request of this weight takes. A run must not need an idle replica.
    fn charge(&self, weight: u16) -> usize {
        usize::from(weight).min(self.count_max.div_ceil(2))
    }

    /// Stops counting the bytes of a command or query that was passed on.
    pub(crate) fn release(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Ends a client request. Returns whether it needs a reply.
    pub(crate) fn finish(&mut self, request: RequestId) -> bool {
        let weight = if self.weights.is_empty() { None } else { self.weights.remove(&request) };
        self.finish_forwarded(weight.unwrap_or(1));
        self.live.remove(&request)
    }

    /// Ends a forwarded request.
    pub(crate) fn finish_forwarded(&mut self, weight: u16) {
        self.count = self.count.saturating_sub(self.charge(weight));
    }

    /// Cancels a client request, so that it gets no reply.
    pub(crate) fn cancel(&mut self, request: RequestId) {
        self.live.remove(&request);
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.live.shrink_to_fit();
        self.weights.shrink_to_fit();
    }

    pub(crate) fn is_live(&self, request: RequestId) -> bool {
        self.live.contains(&request)
    }

    /// Returns the number of pending requests.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the total size of the commands and queries in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Hash map with [`RequestId`] keys.
pub type RequestMap<T> = HashMap<RequestId, T, BuildHasherDefault<IdHasher>>;

/// A fast hasher for [`RequestId`]. It need not resist collision attacks, because the driver chooses the IDs.
#[derive(Clone, Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0.rotate_left(5) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
