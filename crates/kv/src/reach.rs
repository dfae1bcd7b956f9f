//! Permission checks for the rows of renamed collections.
//!
//! [`User`] attributes an element row to the key in its name. After a rename, rows stay under a former key for a while,
//! and only their claim names the collection's current key. A request that reaches element rows is therefore also
//! checked against the claims.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Call, Condition, Error, KeyRange, Op, ReadRequest, Result, ScanSpec, Step, Transaction, User, UserRole,
    WriteRequest,
    collection::{
        CLAIMS, CollectionHead, ELEMENTS, claim_row, elements_prefix, split_claim, split_element, split_versioned,
    },
    copy,
};

/// The element rows that a request reaches, except those whose own keys the user's roles cover.
#[derive(Debug)]
pub struct Reach<'a> {
    user: &'a User,
    /// Each range, with whether it is written.
    ranges: Vec<(KeyRange, bool)>,
    /// Whether the request reads or watches their history.
    reads_history: bool,
}

impl<'a> Reach<'a> {
    /// Returns an empty reach.
    pub fn new(user: &'a User) -> Reach<'a> {
        Reach { user, ranges: Vec::new(), reads_history: false }
    }

    /// Adds a call's rows.
    pub fn add_call(&mut self, call: &Call) {
        match call {
            Call::GetMany { keys, .. } | Call::ContainsMany { keys, .. } => {
                keys.iter().for_each(|key| self.add_key(key, false))
            }
            Call::Page { scan, .. } => self.add_scan(scan),
            Call::Commit { txn, .. } => txn.ops.iter().for_each(|op| match op {
                Op::Put { key, value } => self.add_put(key, value),
                Op::Delete { key } | Op::Increment { key, .. } => self.add_key(key, true),
            }),
            Call::Update { update: WriteRequest::Transaction(transaction), .. } => self.add_transaction(transaction),
            Call::Lookup { lookup, .. } => self.add_lookup(lookup),
            Call::After { write: inner, .. } | Call::Capped { read: inner, .. } => self.add_call(inner),
            Call::Update { .. }
            | Call::Snapshot { .. }
            | Call::Release(_)
            | Call::OpenSession
            | Call::CloseSession(_) => {}
        }
    }

    fn add_lookup(&mut self, lookup: &ReadRequest) {
        match lookup {
            ReadRequest::Count(range) => self.add_range(range, false),
            ReadRequest::TimesToLive(keys) | ReadRequest::Deadlines(keys) => {
                keys.iter().for_each(|key| self.add_key(key, false))
            }
            ReadRequest::Range(query) if query.revision.is_some() => self.add_history(&query.range),
            ReadRequest::Range(query) => self.add_range(&query.range, false),
            ReadRequest::Events(query) | ReadRequest::ManyEvents { query, .. } => self.add_history(&query.range),
            ReadRequest::Open { scan, .. } => self.add_scan(scan),
            ReadRequest::Lease(_) | ReadRequest::Leases { .. } | ReadRequest::History => {}
        }
    }

    /// Adds the rows of a transaction's conditions and both its branches.
    pub fn add_transaction(&mut self, transaction: &Transaction) {
        for condition in transaction.all_conditions() {
            match condition {
                Condition::Exists(key)
                | Condition::Absent(key)
                | Condition::RevisionIs(key, _)
                | Condition::ValueIs(key, _) => self.add_key(key, false),
                Condition::Unchanged(range, _) | Condition::Compare(range, ..) => self.add_range(range, false),
            }
        }
        transaction.then.iter().chain(&transaction.otherwise).for_each(|step| self.add_step(step));
    }

    /// Adds a step's rows, without those of its conditions.
    pub fn add_step(&mut self, step: &Step) {
        match step {
            Step::Get(key) => self.add_key(key, false),
            Step::Put { key, value, .. } | Step::Rewrite { key, value: Some(value), .. } => self.add_put(key, value),
            Step::Delete(key)
            | Step::Increment(key, _)
            | Step::TryIncrement(key, _)
            | Step::Rewrite { key, .. }
            | Step::Expire { key, .. } => self.add_key(key, true),
            Step::Range(query) if query.revision.is_some() => self.add_history(&query.range),
            Step::Range(query) => self.add_range(&query.range, false),
            Step::If { .. } => {}
            Step::Clear { range, .. } => self.add_range(range, true),
            Step::Create { key, value, elements } | Step::DeleteEmpty { key, value, elements } => {
                self.add_put(key, value);
                self.add_range(elements, true);
            }
            Step::Push { list: prefix, .. }
            | Step::Trim { list: prefix, .. }
            | Step::Rank { ranking: prefix, .. }
            | Step::Unrank { ranking: prefix, .. } => self.add_range(&KeyRange::prefix(prefix), true),
        }
    }

    /// Adds a written row. A head also reaches all rows of its version, because Redis commands follow it.
    pub fn add_put(&mut self, key: &[u8], value: &[u8]) {
        self.add_key(key, true);
        if let Some(head) = CollectionHead::parse(value) {
            self.add_range(&KeyRange::prefix(elements_prefix(key, head.version)), true);
        }
    }

    /// Adds a range that is watched, or read at a past revision.
    pub fn add_history(&mut self, range: &KeyRange) {
        self.reads_history |= self.depends_on_claims(range, false);
    }

    fn add_key(&mut self, key: &[u8], is_write: bool) {
        if key.starts_with(ELEMENTS) {
            self.add_range(&KeyRange::key(key), is_write);
        }
    }

    fn add_scan(&mut self, scan: &ScanSpec) {
        self.add_range(&KeyRange { from: scan.from.clone(), to: scan.to.clone() }, false);
    }

    fn add_range(&mut self, range: &KeyRange, is_write: bool) {
        if self.depends_on_claims(range, is_write) {
            self.ranges.push((range.clone(), is_write));
        }
    }

    /// A range that starts elsewhere passes the user's own check only if a role covers it directly.
    fn depends_on_claims(&self, range: &KeyRange, is_write: bool) -> bool {
        range.start().is_some_and(|start| start.starts_with(ELEMENTS))
            && !range.is_empty()
            && !self.user.may(is_write, |prefix| range.has_prefix(prefix))
    }

    /// Returns the claims to look up, without duplicates. The request must also pass the user's own check.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] for the history of element rows. It outlives the claims that named their owner.
    pub fn into_checks(self) -> Result<Vec<ClaimCheck>> {
        if self.reads_history {
            let why = "watching a Redis collection's rows or reading their history requires read access to all keys";
            return Err(Error::PermissionDenied(why.to_owned()));
        }
        let mut exact = BTreeMap::new();
        let mut any_version = BTreeMap::new();
        for (range, is_write) in &self.ranges {
            if let Some(collection) = single_version(range) {
                *exact.entry(collection).or_insert(false) |= is_write;
            } else if let Some((_, key)) = range.start().and_then(split_element)
                // A claim grants only one version, so without this role the request is denied anyway.
                && self.user.check_key(key, *is_write).is_ok()
            {
                *any_version.entry(copy(key)).or_insert(false) |= is_write;
            }
        }
        let exact = exact.into_iter().map(|((key, version), is_write)| ClaimCheck {
            rows: KeyRange::key(claim_row(key, version)),
            keys: BTreeMap::from([(copy(key), is_write)]),
        });
        // Claims are ordered by version, so only a scan finds all of a key's.
        let scan = (!any_version.is_empty()).then(|| ClaimCheck { rows: KeyRange::prefix(CLAIMS), keys: any_version });
        Ok(exact.chain(scan).collect())
    }
}

/// Returns the key and version that all rows in a range share.
fn single_version(range: &KeyRange) -> Option<(&[u8], u64)> {
    split_versioned(range.start()?).filter(|(key, version)| range.has_prefix(&elements_prefix(key, *version)))
}

/// Claims that authorize a request.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClaimCheck {
    /// The rows to pass to [`ClaimCheck::check`].
    pub rows: KeyRange,
    /// The keys whose element rows the request reaches, each with whether it writes them.
    keys: BTreeMap<Bytes, bool>,
}

impl ClaimCheck {
    /// Checks the request against one claim. If the claim applies, returns the role for reading the claimed rows.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] if the user's roles do not cover the collection's current key.
    pub fn check(&self, user: &User, row: &[u8], value: &[u8]) -> Result<Option<UserRole>> {
        let Some(((former, version), claim)) = split_claim(row).zip(CollectionHead::parse(value)) else {
            return Ok(None);
        };
        let Some(is_write) = self.keys.get(former) else { return Ok(None) };
        user.check_key(claim.body, *is_write)?;
        Ok(Some(UserRole::Read(elements_prefix(former, version).into())))
    }
}
