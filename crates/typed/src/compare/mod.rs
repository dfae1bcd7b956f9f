//! State copies for replica comparison (C29).

mod difference;
pub(crate) mod order;
mod tables;

use std::io::Read;

use bytes::{Buf, Bytes};
use coracle_core::Index;
use coracle_storage::{Result, StorageError};
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_64_with_seed};

pub use self::tables::PinnedTables;
use crate::{
    codec::hasher::{self, Hashes, ValueHasher},
    wire::Response,
};

/// Number of state bytes hashed per step.
const PIECE_BYTES: usize = 256 << 10;
/// Identifies the hash function and its input format. Reported in the hash version's top byte.
const HASH_VERSION: u32 = 1;

/// A copy of the application's own state.
pub enum StateCopy {
    /// A value from `encode_comparable`.
    Value(Vec<u8>),
    /// A custom snapshot, whose bytes may differ between correct replicas.
    Opaque(Box<dyn Read + Send>),
    /// Tables, whose rows are equivalent in all correct releases.
    Tables(PinnedTables),
}

/// Returns the hash version to report. Two releases of an application may serialize the same state differently.
pub(crate) fn hash_version(supported: u32, is_exact: bool) -> u32 {
    (HASH_VERSION << 24) | (u32::from(is_exact) << 23) | (supported % (1 << 23))
}

/// Returns a function that hashes one state chunk per call, and returns the digest after the last chunk.
///
/// The high half is equal on correct replicas. The low half also covers sequence order and opaque bytes.
pub(crate) fn in_pieces(copy: StateCopy, ledger: u64, is_exact: bool) -> impl FnMut() -> Result<Option<u128>> + Send {
    let mut next: Box<dyn FnMut() -> Result<Option<Hashes>> + Send> = match copy {
        StateCopy::Value(bytes) => {
            let mut hasher = ValueHasher::default();
            Box::new(move || Ok(hasher.advance(&bytes, PIECE_BYTES)))
        }
        StateCopy::Opaque(mut reader) => {
            let mut hasher = Box::new(Xxh3::new());
            let mut piece = vec![0; PIECE_BYTES];
            Box::new(move || {
                let len = reader.read(&mut piece).map_err(|error| StorageError::io("read the state", error))?;
                hasher.update(&piece[..len]);
                Ok((len == 0).then(|| Hashes { unordered: 0, ordered: hasher.digest() }))
            })
        }
        StateCopy::Tables(tables) => Box::new(tables.hash_in_pages()),
    };
    move || {
        Ok(next()?.map(|Hashes { unordered, ordered }| {
            let halves = [if is_exact { ordered } else { unordered }, ordered];
            let [high, low] = halves.map(|hash| xxh3_64_with_seed(&hash.to_le_bytes(), ledger));
            (u128::from(high) << 64) | u128::from(low)
        }))
    }
}

/// Returns the hash that the simulator compares after every step. Unless `is_exact` is set, it ignores the order of
/// sequences and opaque bytes.
pub(crate) fn simulated_hash(copy: StateCopy, ledger: u64, is_exact: bool) -> Option<u64> {
    let dump = Dump::new(Index::ZERO, copy, is_exact).ok()?;
    let hash = match (dump.is_value, is_exact) {
        (true, true) => hasher::hash(&dump.bytes).ordered,
        (true, false) => hasher::hash(&dump.bytes).unordered,
        (false, true) => xxh3_64(&dump.bytes),
        (false, false) => dump.bytes.iter().fold(0, |hash, byte| xxh3_64(&[*byte]).wrapping_add(hash)),
    };
    Some(hash ^ ledger)
}

/// A whole state at one index, which tests compare directly.
#[derive(Clone, Debug)]
pub struct Dump {
    /// The applied index.
    pub index: Index,
    bytes: Vec<u8>,
    is_value: bool,
    is_exact: bool,
}

/// The first difference between two states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Whether correct replicas may differ in this way.
    pub is_warning: bool,
    /// The difference's path, and both values.
    pub description: String,
}

impl Dump {
    /// Reads a state copy taken at `index`.
    ///
    /// # Errors
    /// Fails if the copy cannot be read.
    pub fn new(index: Index, copy: StateCopy, is_exact: bool) -> std::io::Result<Dump> {
        let (bytes, is_value) = match copy {
            StateCopy::Value(bytes) => (bytes, true),
            StateCopy::Opaque(mut reader) => {
                let mut bytes = Vec::new();
                reader.read_to_end(&mut bytes)?;
                (bytes, false)
            }
            StateCopy::Tables(tables) => (tables.into_value().map_err(std::io::Error::other)?, true),
        };
        Ok(Dump { index, bytes, is_value, is_exact })
    }

    /// Encodes the dump as the response to [`Query::Dump`](crate::wire::Query::Dump).
    pub fn to_response(&self) -> Bytes {
        let flags = [self.is_value, self.is_exact].map(u8::from);
        Response::Done(&[&self.index.0.to_be_bytes()[..], &flags, &self.bytes].concat()).encode()
    }

    /// Decodes such a response.
    pub fn from_response(response: &[u8]) -> Option<Dump> {
        let Response::Done(mut rest) = Response::decode(response)? else { return None };
        let index = Index(rest.try_get_u64().ok()?);
        let ([is_value, is_exact], bytes) = rest.split_first_chunk()?;
        Some(Dump { index, bytes: bytes.to_vec(), is_value: *is_value != 0, is_exact: *is_exact != 0 })
    }

    /// Compares two states.
    pub fn difference(&self, other: &Dump) -> Option<Difference> {
        if self.bytes == other.bytes {
            return None;
        }
        if !self.is_value || !other.is_value {
            let at = self.bytes.iter().zip(&other.bytes).take_while(|(left, right)| left == right).count();
            let excerpt = |dump: &Dump| dump.bytes[at..].iter().take(32).copied().collect::<Vec<u8>>();
            let left = excerpt(self);
            let right = excerpt(other);
            let left = left.escape_ascii();
            let right = right.escape_ascii();
            let description = format!("the snapshots differ from byte {at}: \"{left}\" versus \"{right}\"");
            return Some(Difference { is_warning: !self.is_exact, description });
        }
        let find = |is_ordered, is_warning| {
            let description = difference::first(&self.bytes, &other.bytes, is_ordered)?;
            Some(Difference { is_warning, description })
        };
        find(false, false).or_else(|| find(true, !self.is_exact))
    }
}
