//! Limits of keys, values, transactions, pages and the session table.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Call, Error, Expiry, Op, Result, Transaction, Txn, WriteRequest,
    command::{expiries, fields},
};

/// Longest time to live of a key or a lease: ten years.
const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Longest time until a replicated pin ends, unless it is renewed: a day. The history of a pin takes space on every node.
const PIN_MAX: Duration = Duration::from_secs(86_400);

/// Limits of requests to a node. [`Error::LimitExceeded`] names the limit that a request exceeds.
///
/// A node checks its limits before it replicates a transaction, so nodes may have different ones.
/// When a replica applies a transaction, it checks only [`Limits::CEILING`], which is the same everywhere:
/// the configuration of a node must not change the effect of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum length of a key. Default 4 KiB.
    pub key_bytes_max: usize,
    /// Maximum length of a value. Default 1 MiB.
    pub value_bytes_max: usize,
    /// Maximum size of all keys and values in a transaction. Default 4 MiB.
    pub batch_bytes_max: usize,
    /// Maximum number of operations in a transaction, and of keys in a read. Default 10,000.
    pub batch_ops_max: usize,
    /// Maximum size of all keys and values in a page of a scan. A larger entry gets a page of its own. Default 1 MiB.
    pub page_bytes_max: usize,
    /// Maximum number of entries in a page of a scan. Default 10,000.
    pub page_entries_max: usize,
    /// Maximum size of all values that one read returns. Default 4 MiB.
    pub answer_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            key_bytes_max: 4 << 10,
            value_bytes_max: 1 << 20,
            batch_bytes_max: 4 << 20,
            batch_ops_max: 10_000,
            page_bytes_max: 1 << 20,
            page_entries_max: 10_000,
            answer_bytes_max: 4 << 20,
        }
    }
}

impl Limits {
    /// Highest values that can be configured. Every replica enforces them when it applies a transaction.
    pub const CEILING: Limits = Limits {
        key_bytes_max: 64 << 10,
        value_bytes_max: 8 << 20,
        batch_bytes_max: 8 << 20,
        batch_ops_max: 100_000,
        page_bytes_max: 8 << 20,
        page_entries_max: 100_000,
        answer_bytes_max: 8 << 20,
    };

    /// Returns these limits, each reduced to [`Limits::CEILING`] if it is higher.
    pub fn clamped(&self) -> Limits {
        let ceiling = Limits::CEILING;
        Limits {
            key_bytes_max: self.key_bytes_max.min(ceiling.key_bytes_max),
            value_bytes_max: self.value_bytes_max.min(ceiling.value_bytes_max),
            batch_bytes_max: self.batch_bytes_max.min(ceiling.batch_bytes_max),
            batch_ops_max: self.batch_ops_max.min(ceiling.batch_ops_max),
            page_bytes_max: self.page_bytes_max.min(ceiling.page_bytes_max),
            page_entries_max: self.page_entries_max.min(ceiling.page_entries_max),
            answer_bytes_max: self.answer_bytes_max.min(ceiling.answer_bytes_max),
        }
    }

    /// Checks a call against these limits, before it is replicated or executed.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`], naming the limit.
    pub fn check_call(&self, call: &Call) -> Result<()> {
        match call {
            Call::GetMany { keys, .. } | Call::ContainsMany { keys, .. } => self.check_keys(keys),
            Call::Commit { txn, .. } => self.check(txn),
            Call::Update { update, .. } => self.check_update(update),
            Call::After { write, .. } => self.check_call(write),
            _ => Ok(()),
        }
    }

    /// Checks a transaction. Call this before replicating it.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`] with the name of the exceeded limit.
    pub fn check(&self, txn: &Txn) -> Result<()> {
        self.check_lengths(txn.ops.iter().map(|op| match op {
            Op::Put { key, value } => (key.len(), value.len()),
            Op::Delete { key } | Op::Increment { key, .. } => (key.len(), 0),
        }))
    }

    /// Checks an update. Call this before replicating it.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`] with the name of the exceeded limit.
    pub fn check_update(&self, update: &WriteRequest) -> Result<()> {
        match update {
            WriteRequest::Transaction(transaction) => self.check_transaction(transaction),
            WriteRequest::Grant(ttl) => check_duration("ttl", *ttl, TTL_MAX),
            WriteRequest::KeepAlive(leases) => within("batch_ops_max", self.batch_ops_max, leases.len()),
            WriteRequest::Pin { hold, .. } => check_duration("pin", *hold, PIN_MAX),
            WriteRequest::Revoke(_) | WriteRequest::Unpin(_) => Ok(()),
        }
    }

    fn check_transaction(&self, transaction: &Transaction) -> Result<()> {
        let Transaction { conditions, then, otherwise } = transaction;
        within("batch_ops_max", self.batch_ops_max, conditions.len() + then.len() + otherwise.len())?;
        self.check_fields(fields(transaction).flatten())?;
        expiries(transaction).try_for_each(|expiry| match expiry {
            Expiry::After(ttl) => check_duration("ttl", ttl, TTL_MAX),
            Expiry::Never | Expiry::Lease(_) | Expiry::Keep | Expiry::At(_) => Ok(()),
        })
    }

    /// Checks a transaction, given the lengths of the key and the value of each operation.
    pub(crate) fn check_lengths(&self, ops: impl ExactSizeIterator<Item = (usize, usize)>) -> Result<()> {
        within("batch_ops_max", self.batch_ops_max, ops.len())?;
        self.check_fields(ops)
    }

    fn check_fields(&self, fields: impl Iterator<Item = (usize, usize)>) -> Result<()> {
        let mut bytes = 0;
        for (key, value) in fields {
            within("key_bytes_max", self.key_bytes_max, key)?;
            within("value_bytes_max", self.value_bytes_max, value)?;
            bytes += key + value;
        }
        within("batch_bytes_max", self.batch_bytes_max, bytes)
    }

    /// Checks the keys of a read.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`] with the name of the exceeded limit.
    pub fn check_keys(&self, keys: &[Bytes]) -> Result<()> {
        self.check_key_lengths(keys.iter().map(Bytes::len))
    }

    /// Checks the keys of a read, given their lengths.
    pub(crate) fn check_key_lengths(&self, lengths: impl ExactSizeIterator<Item = usize> + Clone) -> Result<()> {
        within("batch_ops_max", self.batch_ops_max, lengths.len())?;
        within("key_bytes_max", self.key_bytes_max, lengths.clone().max().unwrap_or(0))?;
        within("batch_bytes_max", self.batch_bytes_max, lengths.sum())
    }
}

/// Limits of the session table.
///
/// The command that opens a session carries these limits, so that replicas with different configurations agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionLimits {
    /// Maximum number of sessions, per user if there are users. At the limit, opening one closes the user's least recently used one, in the order of the log. Default 10,000.
    pub sessions_max: u32,
    /// Maximum number of results that a session keeps for repeated writes: those above the client's [`floor`](crate::IdempotencyKey::floor). Default 1,024.
    pub session_pending_max: u32,
}

impl Default for SessionLimits {
    fn default() -> SessionLimits {
        SessionLimits { sessions_max: 10_000, session_pending_max: 1024 }
    }
}

impl SessionLimits {
    /// Highest values that a replica accepts.
    pub const CEILING: SessionLimits = SessionLimits { sessions_max: 100_000, session_pending_max: 10_000 };

    /// Returns these limits, each from 1 to [`SessionLimits::CEILING`].
    pub fn clamped(self) -> SessionLimits {
        SessionLimits {
            sessions_max: self.sessions_max.clamp(1, SessionLimits::CEILING.sessions_max),
            session_pending_max: self.session_pending_max.clamp(1, SessionLimits::CEILING.session_pending_max),
        }
    }
}

/// Returns [`Error::LimitExceeded`] if `got` is greater than `max`.
pub(crate) fn within(limit: &str, max: usize, got: usize) -> Result<()> {
    if got <= max {
        return Ok(());
    }
    Err(Error::LimitExceeded { limit: limit.to_owned(), max: max as u64, got: got as u64 })
}

/// Checks that a duration is from 1 ms to `max`.
fn check_duration(name: &str, duration: Duration, max: Duration) -> Result<()> {
    let millis = |duration: Duration| usize::try_from(duration.as_millis()).unwrap_or(usize::MAX);
    if duration < Duration::from_millis(1) {
        return Err(Error::LimitExceeded { limit: format!("{name}_ms_min"), max: 1, got: 0 });
    }
    within(&format!("{name}_ms_max"), millis(max), millis(duration))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: usize, value: usize) -> Op {
        Op::Put { key: vec![b'k'; key].into(), value: vec![b'v'; value].into() }
    }

    fn exceeded(ops: Vec<Op>) -> String {
        match Limits::default().check(&Txn { ops }) {
            Err(Error::LimitExceeded { limit, max, got }) if got > max => limit,
            other => panic!("expected LimitExceeded, got {other:?}"),
        }
    }

    #[test]
    fn transactions_at_the_limits_are_accepted() {
        let limits = Limits::default();
        let exact = Txn { ops: vec![put(4096, 1 << 20)] };
        assert_eq!(limits.check(&exact), Ok(()));
        assert_eq!(limits.check(&Txn { ops: vec![put(1, 0); 10_000] }), Ok(()));
        assert_eq!(limits.check(&Txn::default()), Ok(()));
    }

    #[test]
    fn error_names_the_exceeded_limit() {
        assert_eq!(exceeded(vec![put(4097, 0)]), "key_bytes_max");
        assert_eq!(exceeded(vec![Op::Delete { key: vec![0; 4097].into() }]), "key_bytes_max");
        assert_eq!(exceeded(vec![Op::Increment { key: vec![0; 4097].into(), by: 1 }]), "key_bytes_max");
        assert_eq!(exceeded(vec![put(1, (1 << 20) + 1)]), "value_bytes_max");
        assert_eq!(exceeded(vec![put(1, 1 << 20); 4]), "batch_bytes_max");
        assert_eq!(exceeded(vec![put(1, 0); 10_001]), "batch_ops_max");
    }

    #[test]
    fn keys_of_a_read_are_limited() {
        let limits = Limits::default();
        assert_eq!(limits.check_keys(&vec![Bytes::from_static(b"k"); 10_000]), Ok(()));
        assert!(limits.check_keys(&vec![Bytes::new(); 10_001]).is_err());
        assert!(limits.check_keys(&[vec![0; 4097].into()]).is_err());
    }

    #[test]
    fn clamped_limits_respect_the_ceiling() {
        let high = Limits { value_bytes_max: usize::MAX, ..Limits::default() };
        assert_eq!(high.clamped().value_bytes_max, Limits::CEILING.value_bytes_max);
        let extreme = SessionLimits { sessions_max: 0, session_pending_max: u32::MAX };
        assert_eq!(extreme.clamped(), SessionLimits { sessions_max: 1, session_pending_max: 10_000 });
    }
}
