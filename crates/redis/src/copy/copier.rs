//! Transactions that copy a collection. They use only steps that the gRPC API supports.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Condition, Error, Expiry, KeyRange, Level, Result, Revision, Step, Transaction,
    collections::{ListPositions, RankingKeys, Score},
    internal::unsupported::{FIRST_LAYOUT, PACKED_LAYOUT},
    procedure::{CollectionHead, GUARDS, SPACES},
};

use super::{Collection, with_prefix};
use crate::data::{
    self, Head, Kind, LONG_NAMES,
    hash::{self, ALARMS, BY_DEADLINE, BY_FIELD, TIMERS},
    keys,
    sorted_set::{KEYS, NAMES_START},
};

/// Time after which the store removes an interrupted copy's rows.
const GUARD_TTL: Duration = Duration::from_secs(600);
/// Size above which a sorted set without a rank index asks the leader to build one.
const UNINDEXED_LEN_MAX: u64 = 128;

/// The destination cluster's properties that a [`Copier`] depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Destination {
    /// Whether the cluster has format 9, and so requires the versioned layout.
    pub is_versioned: bool,
    /// Whether the cluster has format 15, and so stores a small collection in its head.
    pub is_packing: bool,
    /// Whether the user may write only its own keys, and no guards or timers.
    pub is_restricted: bool,
    /// The cluster's log time, which is needed only for a source that [has deadlines](Collection::has_deadlines).
    pub log_time: Duration,
}

impl Destination {
    /// Probes the cluster with no-op transactions. The user must be allowed to write `key`.
    ///
    /// # Errors
    /// Any store error.
    pub async fn probe(db: &Level, key: &[u8]) -> Result<Destination> {
        // The store also validates the branch that it does not execute.
        let check = |row: Vec<u8>| {
            db.transact(Transaction { otherwise: vec![Step::Delete(row.into())], ..Transaction::default() })
        };
        let (is_versioned, is_packing) = match check(keys::first_layout_prefix(Kind::Hash, key)).await {
            Ok(_) => (false, false),
            // Older nodes have no error code for a rejection. Its text never changes.
            Err(Error::Rejected(why) | Error::Protocol(why)) if why.contains(FIRST_LAYOUT) => {
                (true, why.contains(PACKED_LAYOUT))
            }
            Err(error) => return Err(error),
        };
        let is_restricted = is_versioned
            && match check([TIMERS, key].concat()).await {
                Ok(_) => false,
                Err(Error::PermissionDenied(_)) => true,
                Err(error) => return Err(error),
            };
        Ok(Destination { is_versioned, is_packing, is_restricted, log_time: Duration::ZERO })
    }
}

/// Builds the steps that copy a collection, in one transaction or in several parts.
///
/// In the versioned layout, the rows go under a new version, and the last part replaces the key. Until then a guard
/// owns them, which for a [restricted](Destination::is_restricted) user has to be the key itself. In the first layout,
/// the first part replaces the key, and the copy is a valid collection after each part.
#[derive(Clone, Debug)]
pub struct Copier {
    source: Collection,
    /// The copy. Its head is completed by the last part.
    target: Collection,
    destination: Destination,
    /// Number of elements written so far.
    len: u64,
    /// The shortest hash field TTL so far.
    shortest_ttl: Option<Duration>,
    has_index: bool,
    has_begun: bool,
    /// The index rows for the long names of the sorted set members so far. A range removal leaves others behind.
    long_names: HashSet<Vec<u8>>,
}

impl Copier {
    /// Creates a copier that prepends `prefix` to the key of `source`.
    pub fn new(source: Collection, prefix: &[u8], destination: Destination) -> Copier {
        let kind = source.kind;
        // As in a collection that the Redis port creates, the version ends with the type.
        let head = Head { has_index: true, ..data::new_head(kind, false) };
        let head = destination.is_versioned.then_some(head);
        let target = Collection { kind, key: with_prefix(&source.key, prefix), head };
        Copier {
            source,
            target,
            destination,
            len: 0,
            shortest_ttl: None,
            has_index: false,
            has_begun: false,
            long_names: HashSet::new(),
        }
    }

    /// Returns the key that is written.
    pub fn key(&self) -> &Bytes {
        &self.target.key
    }

    /// Returns the feature that the destination's format is too old for, if any, as a plural noun.
    pub fn unsupported(&self) -> Option<&'static str> {
        let needs = [
            (self.source.kind == Kind::Stream, "streams"),
            (self.source.has_deadlines(), "expiring hash fields"),
            (self.target.key.starts_with(SPACES), "numbered databases"),
        ];
        needs.into_iter().find(|(is_needed, _)| *is_needed && !self.destination.is_versioned).map(|(_, what)| what)
    }

    /// Returns the steps that write the source's next rows: first its [elements](Collection::elements), and then its
    /// [index](Collection::index). The last part has the collection's expiry.
    pub fn next_part(&mut self, rows: &[(Bytes, Bytes)], last: Option<Expiry>) -> Vec<Step> {
        let mut steps = Vec::with_capacity(rows.len() + 4);
        if !self.has_begun && !self.destination.is_versioned {
            steps.push(Step::clear(KeyRange::prefix(self.target.element_prefix())));
        }
        let elements = (self.source.element_prefix(), self.target.element_prefix());
        if let Some((head, expiry)) = self.source.head.clone().zip(last)
            && let Some(packed) = &head.packed
        {
            if self.destination.is_packing {
                return vec![Step::Put { key: self.key().clone(), value: head.encode(), expiry }];
            }
            let mut rows = Vec::from_iter(packed.stored_rows());
            rows.sort_unstable();
            rows.iter().for_each(|(suffix, value)| self.copy_element(&elements.1, suffix, value, &mut steps));
        }
        let index = self.source.index_prefix().zip(self.target.index_prefix());
        let placement = self.source.placement();
        for (row, value) in rows {
            let Some(row) = self.source.at_home(placement.as_ref(), row) else { continue };
            if let Some(suffix) = row.strip_prefix(&elements.0[..]) {
                self.copy_element(&elements.1, suffix, value, &mut steps);
            } else if let Some((source, target)) = &index
                && let Some(suffix) = row.strip_prefix(&source[..])
            {
                self.copy_index_row(target, suffix, value, &mut steps);
            }
        }
        match (&self.target.head, last) {
            (None, _) => self.put_marker(last.unwrap_or_default(), &mut steps),
            (Some(head), None) => {
                let value = CollectionHead { version: head.version, body: b"" }.encode();
                steps.push(Step::Put { key: self.holder(), value, expiry: Expiry::After(GUARD_TTL) });
            }
            (Some(head), Some(expiry)) => self.put_head(head.clone(), expiry, &mut steps),
        }
        self.has_begun = true;
        steps
    }

    fn copy_element(&mut self, prefix: &[u8], suffix: &[u8], value: &Bytes, steps: &mut Vec<Step>) {
        let mut value = value.clone();
        let key = match self.source.kind {
            Kind::List => ListPositions::key(prefix, self.len.cast_signed()),
            Kind::SortedSet => {
                let row = Bytes::copy_from_slice(suffix);
                let member = match row.strip_prefix(&NAMES_START[..]) {
                    Some(name) => Score::decode(&value).map(|score| (row.slice_ref(name), score)),
                    None => KEYS.parse_entry(&row),
                };
                let Some((name, score)) = member else { return };
                self.long_names.extend(data::long_name_row(&name));
                steps.push(put(RankingKeys(prefix).entry(score, &name), Bytes::new()));
                value = Bytes::copy_from_slice(&score.encode());
                RankingKeys(prefix).member(&name)
            }
            _ => [prefix, suffix].concat().into(),
        };
        steps.push(put(key, value));
        self.len += 1;
    }

    fn copy_index_row(&mut self, prefix: &[u8], suffix: &[u8], value: &Bytes, steps: &mut Vec<Step>) {
        let is_copied = match self.source.kind {
            Kind::SortedSet if suffix.starts_with(LONG_NAMES) => self.long_names.contains(suffix),
            _ if suffix.starts_with(LONG_NAMES) => true,
            Kind::Stream => true,
            // The rank index counts the members, so it is wrong for an edited dump.
            Kind::SortedSet => self.source.recorded_len(b"") == Some(self.len),
            _ => false,
        };
        if is_copied {
            steps.push(put([prefix, suffix].concat(), value.clone()));
        } else if self.source.has_deadlines()
            && let Some(field) = suffix.strip_prefix(BY_FIELD)
            && let Some(ttl) = hash::decode_deadline(value)
        {
            let deadline = hash::encode_deadline(self.destination.log_time.saturating_add(ttl));
            steps.push(put([prefix, suffix].concat(), deadline.to_vec()));
            steps.push(put([prefix, BY_DEADLINE, &deadline, field].concat(), Bytes::new()));
            self.shortest_ttl = Some(self.shortest_ttl.map_or(ttl, |shortest| shortest.min(ttl)));
        } else {
            return;
        }
        self.has_index = true;
    }

    fn put_marker(&self, expiry: Expiry, steps: &mut Vec<Step>) {
        steps.push(Step::Put { key: self.key().clone(), value: self.target.kind.marker(), expiry });
        let summary = match self.target.kind {
            Kind::List => [0, self.len.cast_signed()].map(data::list::suffix).concat(),
            _ => self.len.to_string().into_bytes(),
        };
        steps.extend(self.target.summary_key().map(|key| put(key, summary)));
    }

    fn put_head(&self, mut head: Head, expiry: Expiry, steps: &mut Vec<Step>) {
        (head.stamp, head.len, head.has_index) = (fastrand::u64(..), self.len, self.has_index);
        if let Some(ttl) = self.shortest_ttl {
            head.extra = hash::encode_deadline(self.destination.log_time.saturating_add(ttl)).to_vec().into();
        } else if let Some(source) = self.source.head.as_ref().filter(|source| source.kind == Kind::Stream) {
            head.extra = source.extra.clone();
        }
        steps.push(Step::Put { key: self.key().clone(), value: head.encode(), expiry });
        if self.destination.is_restricted {
            return;
        }
        if self.has_begun {
            steps.push(Step::Delete(self.holder()));
        }
        // The leader takes over when the alarm expires.
        let lacks_index = head.kind == Kind::SortedSet && !head.has_index && head.len > UNINDEXED_LEN_MAX;
        if lacks_index || self.shortest_ttl.is_some() {
            let key = [ALARMS, self.key()].concat().into();
            let expiry = Expiry::After(Duration::from_millis(1));
            steps.push(put([TIMERS, self.key()].concat(), Bytes::new()));
            steps.push(Step::Put { key, value: Bytes::new(), expiry });
        }
    }

    /// Returns the key that keeps the rows alive between two parts.
    fn holder(&self) -> Bytes {
        if self.is_atomic() { [GUARDS, self.key()].concat().into() } else { self.key().clone() }
    }

    /// Returns whether the key keeps its old value until the last part.
    pub fn is_atomic(&self) -> bool {
        self.destination.is_versioned && !self.destination.is_restricted
    }

    /// Returns the conditions that guard the next part, given the previous part's revision.
    pub fn conditions(&self, previous: Revision) -> Vec<Condition> {
        let keys = [self.holder()].into_iter().chain(self.target.summary_key());
        keys.map(|key| Condition::RevisionIs(key, previous)).collect()
    }

    /// Returns the transaction that removes an incomplete copy, given its latest part's revision.
    pub fn abort(&self, previous: Revision) -> Transaction {
        let then = vec![Step::Delete(self.holder())];
        Transaction { conditions: self.conditions(previous), then, otherwise: Vec::new() }
    }

    /// Returns the steps that delete the key and up to `limit` of its rows. In the first layout, they must be repeated
    /// if the old collection is too large for the first part to clear.
    pub fn purge(&self, limit: u32) -> Vec<Step> {
        let range = KeyRange::prefix(self.target.element_prefix());
        vec![Step::Delete(self.key().clone()), Step::Clear { range, limit: Some(limit), reverse: false }]
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Step {
    Step::Put { key: key.into(), value: value.into(), expiry: Expiry::Never }
}
