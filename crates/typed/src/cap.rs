//! Size limits for responses to queries, which let a server reserve memory before a response leaves the replica.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;

use crate::wire::{MARK, Response};

/// Starts a query whose response has a size limit. The limit (u64), its extension's ID (u64) and the query follow.
const CAP_MARK: [u8; 3] = [MARK[0], MARK[1], 6];

type Extend = Arc<dyn Fn(usize) -> bool + Send + Sync>;

/// The extensions for the queries in progress. A query reaches its replica as bytes, so it can only carry an ID.
static EXTENSIONS: Mutex<BTreeMap<u64, Extend>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// A size limit for a query's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cap {
    bytes: u64,
    /// The ID of a [`CapExtension`], or 0.
    extension: u64,
}

impl Cap {
    /// Creates a fixed limit.
    pub fn new(bytes: u64) -> Cap {
        Cap { bytes, extension: 0 }
    }

    /// Adds the cap to an encoded query.
    pub fn encode(self, query: &[u8]) -> Bytes {
        [&CAP_MARK[..], &self.bytes.to_be_bytes(), &self.extension.to_be_bytes(), query].concat().into()
    }

    /// Splits an encoded query into its cap, which is unlimited if it has none, and the rest.
    pub fn split(bytes: &[u8]) -> (Cap, &[u8]) {
        match bytes.strip_prefix(&CAP_MARK).and_then(|rest| rest.split_at_checked(16)) {
            Some((mut cap, query)) => (Cap { bytes: cap.get_u64(), extension: cap.get_u64() }, query),
            None => (Cap::new(u64::MAX), bytes),
        }
    }

    /// Replaces an encoded response with [`Response::ExceedsCap`] if it is too large, and the cap cannot be extended.
    pub fn limit(self, response: Bytes) -> Bytes {
        let len = response.len() as u64;
        if len <= self.bytes {
            return response;
        }
        let extend = EXTENSIONS.lock().get(&self.extension).cloned();
        if extend.is_some_and(|extend| extend(response.len())) { response } else { Response::ExceedsCap(len).encode() }
    }
}

/// Lets a replica raise a [`Cap`] once it knows the response's size, until this is dropped.
#[derive(Debug)]
pub struct CapExtension(u64);

impl CapExtension {
    /// Registers a function that tries to reserve a response's size without waiting. It runs on the replica's thread.
    pub fn new(extend: impl Fn(usize) -> bool + Send + Sync + 'static) -> CapExtension {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        EXTENSIONS.lock().insert(id, Arc::new(extend));
        CapExtension(id)
    }

    /// Returns a cap of `bytes` that this extension may raise.
    pub fn cap(&self, bytes: u64) -> Cap {
        Cap { bytes, extension: self.0 }
    }
}

impl Drop for CapExtension {
    fn drop(&mut self) {
        // The function's captures are dropped after the lock is released.
        let _extend = EXTENSIONS.lock().remove(&self.0);
    }
}
