//! Size limits for keys, values, transactions, pages and the session table.

use std::{ops::Bound, time::Duration};

use bytes::Bytes;

use crate::{
    Call, Condition, Effect, Effects, Error, Expiry, KeyRange, Result, Step, Transaction, WriteRequest,
    collection::{CollectionHead, EVENTS, is_client_key},
    history::Operand,
    packed::KEY_BYTES_MAX,
};

/// Maximum TTL for a lease, and before cluster format 26 for a key: ten years.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Maximum TTL for a key. Its deadline still fits into 64 bits.
const KEY_TTL_MAX: Duration = Duration::from_millis(i64::MAX.unsigned_abs());
/// Maximum TTL for a replicated pin: one day. The old versions that a pin retains take up space on every node.
const PIN_MAX: Duration = Duration::from_secs(86_400);
/// Maximum number of keys that a procedure expects and writes. The log entry size limit also applies.
const EFFECTS_MAX: usize = 1_000_000;
/// Maximum snapshot idle timeout.
pub const HOLD_MAX: Duration = Duration::from_secs(3600);
/// A node's request limits. A request that exceeds one fails with [`Error::LimitExceeded`].
///
/// A node checks its limits before it replicates a write, so they may differ between nodes. Replicas enforce only
/// [`Limits::CEILING`] when they apply the write, because a node's configuration must not change what a log entry does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum key size. Default: 4 KiB. Only the ceiling limits the Redis layer's internal rows, and the keys that a
    /// write merely reads or deletes, so that a key from a restore or from a node with a higher limit can be removed.
    pub key_bytes_max: usize,
    /// Maximum value size. Default: 1.5 MiB.
    pub value_bytes_max: usize,
    /// Maximum total key and value size per transaction. Default: 4 MiB.
    pub batch_bytes_max: usize,
    /// Maximum number of operations per transaction, and of keys per read. Default: 10,000.
    pub batch_ops_max: usize,
    /// Maximum total key and value size per scan page. A larger entry gets its own page. Default: 1 MiB.
    pub page_bytes_max: usize,
    /// Maximum number of entries per scan page. Default: 10,000.
    pub page_entries_max: usize,
    /// Maximum total value size returned by one read. Default: 4 MiB.
    pub answer_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            key_bytes_max: 4 << 10,
            value_bytes_max: 3 << 19,
            batch_bytes_max: 4 << 20,
            batch_ops_max: 10_000,
            page_bytes_max: 1 << 20,
            page_entries_max: 10_000,
            answer_bytes_max: 4 << 20,
        }
    }
}

impl Limits {
    /// The highest configurable values. Every replica enforces them when it applies a write.
    pub const CEILING: Limits = Limits {
        key_bytes_max: 64 << 10,
        value_bytes_max: 8 << 20,
        batch_bytes_max: 8 << 20,
        batch_ops_max: 100_000,
        page_bytes_max: 8 << 20,
        page_entries_max: 100_000,
        answer_bytes_max: 8 << 20,
    };

    /// Returns these limits, capped at [`Limits::CEILING`].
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
            Call::After { write: inner, .. } | Call::Capped { read: inner, .. } => self.check_call(inner),
            _ => Ok(()),
        }
    }

    /// Checks a write request, before it is replicated.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`], naming the limit.
    pub fn check_update(&self, update: &WriteRequest) -> Result<()> {
        self.check_update_within(update, KEY_TTL_MAX)
    }

    /// Like [`Limits::check_update`], in a cluster format that limits the TTLs of keys to `ttl_max`.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`], naming the limit.
    pub fn check_update_within(&self, update: &WriteRequest, ttl_max: Duration) -> Result<()> {
        match update {
            WriteRequest::Transaction(transaction) => self.check_transaction(transaction, ttl_max),
            WriteRequest::Grant(ttl) | WriteRequest::GrantWithId(_, ttl) => check_duration("ttl", *ttl, LEASE_TTL_MAX),
            WriteRequest::KeepAlive(leases) => within("batch_ops_max", self.batch_ops_max, leases.len()),
            WriteRequest::Pin { hold, .. } => check_duration("pin", *hold, PIN_MAX),
            WriteRequest::Effects(effects) => self.check_effects(effects, ttl_max),
            WriteRequest::Revoke(_) | WriteRequest::Unpin(_) | WriteRequest::Signal(_) | WriteRequest::History(_) => {
                Ok(())
            }
        }
    }

    fn check_effects(&self, effects: &Effects, ttl_max: Duration) -> Result<()> {
        within("batch_ops_max", EFFECTS_MAX, effects.expected.len() + effects.conditions.len() + effects.writes.len())?;
        effects.patches.iter().try_for_each(|patch| within("value_bytes_max", self.value_bytes_max, patch.end()))?;
        for (key, effect) in &effects.writes {
            let limits = if *effect == Effect::Delete { &Limits::CEILING } else { self };
            within("key_bytes_max", limits.key_bytes_max_for(key), key.len())?;
            if let Effect::Put(value, _) = effect {
                // Heads and events contain keys and element names, whose sizes have limits of their own.
                let is_internal = key.starts_with(EVENTS) || CollectionHead::parse(value).is_some();
                let least = if is_internal { Limits::default().value_bytes_max } else { 0 };
                within("value_bytes_max", self.value_bytes_max.max(least), value.len())?;
            }
            match effect {
                Effect::Put(_, Expiry::After(ttl))
                | Effect::Expire(Expiry::After(ttl))
                | Effect::Edit(_, Expiry::After(ttl)) => {
                    check_duration("ttl", *ttl, ttl_max)?;
                }
                // Attaching a key this way would bypass the lease's ownership check and key limit.
                Effect::Put(_, Expiry::Lease(lease))
                | Effect::Expire(Expiry::Lease(lease))
                | Effect::Edit(_, Expiry::Lease(lease)) => {
                    return Err(Error::Rejected(format!("a procedure cannot attach a key to lease {lease}")));
                }
                _ => {}
            }
        }
        within("batch_bytes_max", KEY_BYTES_MAX, effects.writes.iter().map(|(key, _)| key.len()).sum())
    }

    fn check_transaction(&self, transaction: &Transaction, ttl_max: Duration) -> Result<()> {
        let steps = transaction.then.len() + transaction.otherwise.len();
        within("batch_ops_max", self.batch_ops_max, transaction.all_conditions().count() + steps)?;
        [&transaction.then, &transaction.otherwise].into_iter().try_for_each(|steps| check_nesting(steps, 0))?;
        let may_store = |step| !matches!(step, &(Step::Get(_) | Step::Range(_) | Step::Delete(_) | Step::Clear { .. }));
        let steps = transaction.then.iter().chain(&transaction.otherwise);
        let stored = transaction.all_conditions().map(|_| false).chain(steps.map(may_store));
        let fields = fields(transaction).zip(stored);
        self.check_fields(fields.flat_map(|(fields, is_stored)| fields.map(|field| (field, is_stored))))?;
        expiries(transaction).try_for_each(|expiry| match expiry {
            Expiry::After(ttl) => check_duration("ttl", ttl, ttl_max),
            Expiry::Never | Expiry::Lease(_) | Expiry::Keep | Expiry::At(_) => Ok(()),
        })
    }

    /// Checks a transaction, given the key and the value length of each operation.
    pub fn check_lengths<'a>(&self, ops: impl ExactSizeIterator<Item = (&'a [u8], usize)>) -> Result<()> {
        within("batch_ops_max", self.batch_ops_max, ops.len())?;
        self.check_fields(ops.map(|(key, value)| ((key, key.len(), value), true)))
    }

    /// Checks fields, each with whether its key may be stored.
    pub(super) fn check_fields<'a>(&self, fields: impl Iterator<Item = (Field<'a>, bool)>) -> Result<()> {
        let mut bytes = 0;
        for ((start, key, value), is_stored) in fields {
            let limits = if is_stored { self } else { &Limits::CEILING };
            within("key_bytes_max", limits.key_bytes_max_for(start), key)?;
            within("value_bytes_max", self.value_bytes_max, value)?;
            bytes += key + value;
        }
        within("batch_bytes_max", self.batch_bytes_max, bytes)
    }

    /// Returns the limit for a key. The internal rows of a collection contain its key, and more.
    fn key_bytes_max_for(&self, key: &[u8]) -> usize {
        if is_client_key(key) { self.key_bytes_max } else { Limits::CEILING.key_bytes_max }
    }

    /// Checks the keys in a read.
    ///
    /// # Errors
    /// [`Error::LimitExceeded`], naming the limit.
    pub fn check_keys(&self, keys: &[Bytes]) -> Result<()> {
        self.check_read(keys)
    }

    /// Checks the keys in a read, which may be borrowed.
    pub fn check_read(&self, keys: &[impl AsRef<[u8]>]) -> Result<()> {
        within("batch_ops_max", self.batch_ops_max, keys.len())?;
        let keys = keys.iter().map(AsRef::as_ref);
        keys.clone().try_for_each(|key| within("key_bytes_max", self.key_bytes_max_for(key), key.len()))?;
        within("batch_bytes_max", self.batch_bytes_max, keys.map(<[u8]>::len).sum())
    }
}

/// A key's prefix, its full length, and its value's length.
type Field<'a> = (&'a [u8], usize, usize);

const NO_FIELD: Field<'static> = (&[], 0, 0);

/// Returns the keys and values of each condition and step. A range has two keys.
pub fn fields(transaction: &Transaction) -> impl Iterator<Item = [Field<'_>; 3]> {
    fn one(key: &[u8], suffix: usize, value: usize) -> [Field<'_>; 3] {
        [(key, key.len() + suffix, value), NO_FIELD, NO_FIELD]
    }
    let conditions = transaction.all_conditions().map(|condition| match condition {
        Condition::Exists(key) | Condition::Absent(key) | Condition::RevisionIs(key, _) => one(key, 0, 0),
        Condition::ValueIs(key, value) => one(key, 0, value.len()),
        Condition::Unchanged(range, _) => range_fields(range),
        Condition::Compare(range, _, operand) => {
            let [_, from, to] = range_fields(range);
            [(&[][..], 0, if let Operand::Value(value) = operand { value.len() } else { 0 }), from, to]
        }
    });
    let steps = transaction.then.iter().chain(&transaction.otherwise).map(|step| match step {
        Step::Get(key)
        | Step::Delete(key)
        | Step::Increment(key, _)
        | Step::TryIncrement(key, _)
        | Step::Expire { key, .. } => one(key, 0, 0),
        Step::Put { key, value, .. } => one(key, 0, value.len()),
        Step::Clear { range, .. } => range_fields(range),
        Step::Range(query) => range_fields(&query.range),
        Step::Rewrite { key, value, .. } => one(key, 0, value.as_ref().map_or(0, Bytes::len)),
        Step::If { .. } => [NO_FIELD; 3],
        Step::Create { key, value, elements } | Step::DeleteEmpty { key, value, elements } => {
            let [_, from, to] = range_fields(elements);
            [(&key[..], key.len(), value.len()), from, to]
        }
        // Element and member keys append a suffix to the collection's key.
        Step::Push { list, value, .. } => one(list, 8, value.len()),
        Step::Rank { ranking, name, .. } => one(ranking, name.len() + 9, 8),
        Step::Trim { list: prefix, .. } | Step::Unrank { ranking: prefix, .. } => one(prefix, 0, 0),
    });
    conditions.chain(steps)
}

/// Checks that nested transactions lie within their parents' branches.
fn check_nesting(mut steps: &[Step], depth: usize) -> Result<()> {
    const DEPTH_MAX: usize = 32;
    within("nesting_depth_max", DEPTH_MAX, depth)?;
    while let Some(first) = steps.split_off_first() {
        if let Step::If { then, otherwise, .. } = first {
            for len in [then, otherwise] {
                let invalid = || Error::Protocol("a nested transaction extends beyond its parent".to_owned());
                check_nesting(steps.split_off(..*len as usize).ok_or_else(invalid)?, depth + 1)?;
            }
        }
    }
    Ok(())
}

fn range_fields(range: &KeyRange) -> [Field<'_>; 3] {
    let [from, to] = [&range.from, &range.to].map(|bound| match bound {
        Bound::Included(key) | Bound::Excluded(key) => (&key[..], key.len(), 0),
        Bound::Unbounded => NO_FIELD,
    });
    [NO_FIELD, from, to]
}

/// Returns the expiry of each key that a transaction may write.
pub fn expiries(transaction: &Transaction) -> impl Iterator<Item = Expiry> {
    let steps = transaction.then.iter().chain(&transaction.otherwise);
    steps.filter_map(|step| match step {
        Step::Put { expiry, .. } | Step::Expire { expiry, .. } | Step::Rewrite { expiry, .. } => Some(*expiry),
        _ => None,
    })
}

/// Returns [`Error::LimitExceeded`] if `got` is greater than `max`.
pub fn within(limit: &str, max: usize, got: usize) -> Result<()> {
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
    use crate::SessionLimits;
    use crate::collection::ELEMENTS;
    use crate::{Op, Txn};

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
    fn claim_on_the_longest_key_can_be_read() {
        let limits = Limits::default();
        let claim = crate::collection::claim_row(&vec![0; limits.key_bytes_max], 1);
        assert_eq!(limits.check_keys(&[claim]), Ok(()));
    }

    #[test]
    fn transactions_at_the_limits_are_accepted() {
        let limits = Limits::default();
        let exact = Txn { ops: vec![put(4096, 3 << 19)] };
        assert_eq!(limits.check(&exact), Ok(()));
        assert_eq!(limits.check(&Txn { ops: vec![put(1, 0); 10_000] }), Ok(()));
        assert_eq!(limits.check(&Txn::default()), Ok(()));
    }

    #[test]
    fn error_names_the_exceeded_limit() {
        assert_eq!(exceeded(vec![put(4097, 0)]), "key_bytes_max");
        assert_eq!(exceeded(vec![Op::Delete { key: vec![0; (64 << 10) + 1].into() }]), "key_bytes_max");
        assert_eq!(exceeded(vec![Op::Increment { key: vec![0; 4097].into(), by: 1 }]), "key_bytes_max");
        assert_eq!(exceeded(vec![put(1, (3 << 19) + 1)]), "value_bytes_max");
        assert_eq!(exceeded(vec![put(1, 1 << 20); 4]), "batch_bytes_max");
        assert_eq!(exceeded(vec![put(1, 0); 10_001]), "batch_ops_max");
    }

    #[test]
    fn key_above_the_limit_can_be_deleted_but_not_written() {
        let key = Bytes::from(vec![b'k'; 5000]);
        let is_accepted = |step: Step| {
            let conditional = Transaction {
                conditions: vec![Condition::exists(&key)],
                then: vec![step.clone()],
                otherwise: Vec::new(),
            };
            let limits = Limits::default();
            [
                limits.check_call(&Call::write(vec![step], None)).is_ok(),
                limits.check_update(&WriteRequest::Transaction(conditional)).is_ok(),
            ]
        };
        for step in [Step::del(&key), Step::get(&key), Step::clear(KeyRange::prefix(&key))] {
            assert_eq!(is_accepted(step), [true; 2]);
        }
        for step in [Step::put(&key, ""), Step::increment(&key, 1)] {
            assert_eq!(is_accepted(step), [false; 2]);
        }
    }

    #[test]
    fn keys_of_a_read_are_limited() {
        let limits = Limits::default();
        assert_eq!(limits.check_keys(&vec![Bytes::from_static(b"k"); 10_000]), Ok(()));
        assert!(limits.check_keys(&vec![Bytes::new(); 10_001]).is_err());
        assert!(limits.check_keys(&[vec![0; 4097].into()]).is_err());
    }

    #[test]
    fn elements_may_have_keys_up_to_the_ceiling() {
        let limits = Limits::default();
        let max = Limits::CEILING.key_bytes_max;
        for (len, fits) in [(max, true), (max + 1, false)] {
            let key = Bytes::from([ELEMENTS, &vec![b'k'; len - ELEMENTS.len()]].concat());
            for steps in [vec![Step::put(&key, "")], vec![Step::get(&key)], vec![Step::clear(KeyRange::prefix(&key))]] {
                assert_eq!(limits.check_call(&Call::write(steps, None)).is_ok(), fits);
            }
            assert_eq!(limits.check_keys(&[key]).is_ok(), fits);
        }
    }

    #[test]
    fn clamped_limits_respect_the_ceiling() {
        let high = Limits { value_bytes_max: usize::MAX, ..Limits::default() };
        assert_eq!(high.clamped().value_bytes_max, Limits::CEILING.value_bytes_max);
        let extreme = SessionLimits { sessions_max: 0, session_pending_max: u32::MAX };
        assert_eq!(extreme.clamped(), SessionLimits { sessions_max: 1, session_pending_max: 10_000 });
    }
}
