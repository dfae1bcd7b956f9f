//! Users of a store, and the checks of requests against their roles.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::{Call, Condition, Error, KeyRange, Kv, Op, ReadRequest, Result, ScanSpec, Step, Txn, WriteRequest};

/// ID of a user: the revision that added it. A user that is removed and added again gets another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserId(pub u64);

impl UserId {
    /// A client that has not logged in. It may do everything while the store has no users, and nothing afterwards.
    pub const ANYONE: UserId = UserId(0);
    /// The program that has the node or the store in its process. It may do everything.
    pub const PROGRAM: UserId = UserId(u64::MAX);
}

/// Right of a user. `Read` and `Write` are for the keys that begin with a prefix; an empty prefix stands for all keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UserRole {
    /// Reads and watches keys.
    Read(Bytes),
    /// Reads, watches and changes keys.
    Write(Bytes),
    /// Does everything, which includes changes of users and of the cluster.
    Admin,
}

/// User of a store. The store only keeps the hashes, and a server compares them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// ID of the user.
    pub id: UserId,
    /// Roles. The user has the rights of all of them.
    pub roles: Vec<UserRole>,
    /// Salted hash of the password.
    pub password: Option<String>,
    /// Hash of the token.
    pub token: Option<String>,
    /// Whether a client can log in with a certificate that names the user.
    pub has_certificate: bool,
}

/// Omits the hashes, which would allow guessing passwords offline.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User")
            .field("id", &self.id)
            .field("roles", &self.roles)
            .field("has_password", &self.password.is_some())
            .field("has_token", &self.token.is_some())
            .field("has_certificate", &self.has_certificate)
            .finish()
    }
}

/// Change of a user. Fields without a value stay as they are.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserChange {
    /// New roles, in place of all earlier ones.
    pub roles: Option<Vec<UserRole>>,
    /// Salted hash of the new password.
    pub password: Option<String>,
    /// Hash of the new token.
    pub token: Option<String>,
    /// Whether a client can log in with a certificate that names the user.
    pub has_certificate: Option<bool>,
}

/// Omits the hashes, like [`User`].
impl fmt::Debug for UserChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserChange")
            .field("roles", &self.roles)
            .field("sets_password", &self.password.is_some())
            .field("sets_token", &self.token.is_some())
            .field("has_certificate", &self.has_certificate)
            .finish()
    }
}

/// Command that administers users. Each has the same effect twice as once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UserCommand {
    /// Changes a user, and adds it if there is none of this name. The first user must be an admin.
    Set {
        /// Name of the user.
        name: String,
        /// The change.
        change: UserChange,
    },
    /// Removes a user, and releases its snapshots, pins and sessions. Its leases expire at their deadlines.
    /// The last admin cannot be removed. Removing an unknown user is not an error.
    Remove {
        /// Name of the user.
        name: String,
    },
}

/// Users by name.
pub type UserTable = BTreeMap<String, Arc<User>>;

/// Users of a store, and access to the store on their behalf. [`Kv::users`] returns it.
#[async_trait]
pub trait Users: Send + Sync {
    /// Returns the users in the state of this replica. After a linearizable read on the same replica, these include all earlier changes.
    fn table(&self) -> Arc<UserTable>;

    /// Returns a number that changes with the table. This takes some nanoseconds, so it can be called for each request.
    fn version(&self) -> u64;

    /// Waits until the table differs from the one with this version.
    async fn changed(&self, version: u64);

    /// Administers users. A server first checks that its client is an admin.
    async fn administer(&self, command: UserCommand) -> Result<()>;

    /// Returns the store for writes of a user: every replica checks the roles that the user has at that point of the log.
    /// Reads are not checked; [`User`] has methods for that.
    /// Snapshots, pins, sessions and leases created through this store belong to the user, and count against its quotas.
    fn store_of(&self, user: UserId) -> Arc<dyn Kv>;
}

impl User {
    /// Returns the user for clients that have not logged in, which may do everything. Only a store without users accepts its writes.
    pub fn anyone() -> User {
        let roles = vec![UserRole::Admin];
        User { id: UserId::ANYONE, roles, password: None, token: None, has_certificate: false }
    }

    /// Returns whether the user may administer users and the cluster.
    pub fn is_admin(&self) -> bool {
        self.roles.contains(&UserRole::Admin)
    }

    /// Returns whether the user may read and change all keys.
    pub(crate) fn writes_everything(&self) -> bool {
        self.roles.iter().any(|role| match role {
            UserRole::Admin => true,
            UserRole::Write(prefix) => prefix.is_empty(),
            UserRole::Read(_) => false,
        })
    }

    /// Returns whether a role permits access to keys, given a check of its prefix.
    fn may(&self, is_write: bool, covers: impl Fn(&[u8]) -> bool) -> bool {
        self.roles.iter().any(|role| match role {
            UserRole::Admin => true,
            UserRole::Write(prefix) => covers(prefix),
            UserRole::Read(prefix) => !is_write && covers(prefix),
        })
    }

    pub(crate) fn check_key(&self, key: &[u8], is_write: bool) -> Result<()> {
        let is_of_collection = |prefix: &[u8]| collection(key).is_some_and(|(_, owner)| owner.starts_with(prefix));
        let covers = |prefix: &[u8]| key.starts_with(prefix) || is_of_collection(prefix);
        if self.may(is_write, covers) { Ok(()) } else { Err(denied(is_write)) }
    }

    fn check_keys_between(&self, range: &KeyRange, is_write: bool) -> Result<()> {
        let is_permitted = range.is_empty() || self.may(is_write, |prefix| is_within(range, prefix));
        if is_permitted { Ok(()) } else { Err(denied(is_write)) }
    }

    /// Checks a read of keys.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] if a key is outside of the user's roles. This holds for all checks.
    pub fn check_keys(&self, keys: &[Bytes]) -> Result<()> {
        keys.iter().try_for_each(|key| self.check_key(key, false))
    }

    /// Checks a read or a watch of a range, which has to be within the prefix of one role.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_range(&self, range: &KeyRange) -> Result<()> {
        self.check_keys_between(range, false)
    }

    /// Checks a page of a scan.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_scan(&self, scan: &ScanSpec) -> Result<()> {
        if self.may(false, <[u8]>::is_empty) {
            return Ok(());
        }
        self.check_range(&KeyRange { from: scan.from.clone(), to: scan.to.clone() })
    }

    /// Checks that the user may change any key, which the use of sessions and leases requires.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_writer(&self) -> Result<()> {
        if self.may(true, |_| true) { Ok(()) } else { Err(denied(true)) }
    }

    /// Checks a transaction.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_txn(&self, txn: &Txn) -> Result<()> {
        txn.ops.iter().try_for_each(|op| match op {
            Op::Put { key, .. } | Op::Delete { key } | Op::Increment { key, .. } => self.check_key(key, true),
        })
    }

    /// Checks an update. The state machine also checks whether leases and pins belong to the user.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_update(&self, update: &WriteRequest) -> Result<()> {
        let transaction = match update {
            WriteRequest::Transaction(transaction) => transaction,
            WriteRequest::Grant(_) | WriteRequest::KeepAlive(_) | WriteRequest::Revoke(_) => {
                return self.check_writer();
            }
            WriteRequest::Pin { .. } | WriteRequest::Unpin(_) => return self.check_reader(),
        };
        transaction.conditions.iter().try_for_each(|condition| match condition {
            Condition::Exists(key)
            | Condition::Absent(key)
            | Condition::RevisionIs(key, _)
            | Condition::ValueIs(key, _) => self.check_key(key, false),
            Condition::Unchanged(range, _) => self.check_keys_between(range, false),
        })?;
        transaction.then.iter().chain(&transaction.otherwise).try_for_each(|step| match step {
            Step::Get(key) => self.check_key(key, false),
            Step::Put { key, .. } | Step::Delete(key) | Step::Increment(key, _) | Step::Expire { key, .. } => {
                self.check_key(key, true)
            }
            Step::Clear { range, .. } => self.check_keys_between(range, true),
            Step::Create { key, elements, .. } | Step::DeleteEmpty { key, elements, .. } => {
                self.check_key(key, true).and_then(|()| self.check_keys_between(elements, true))
            }
            Step::Push { list: prefix, .. }
            | Step::Trim { list: prefix, .. }
            | Step::Rank { ranking: prefix, .. }
            | Step::Unrank { ranking: prefix, .. } => self.check_keys_between(&KeyRange::prefix(prefix), true),
        })
    }

    /// Checks that the user may read any key, which the use of snapshots requires.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_reader(&self) -> Result<()> {
        if self.roles.is_empty() { Err(denied(false)) } else { Ok(()) }
    }

    /// Checks a lookup. The keys of a lease are a part of the result, and have to be checked there.
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_lookup(&self, lookup: &ReadRequest) -> Result<()> {
        match lookup {
            ReadRequest::Count(range) => self.check_range(range),
            ReadRequest::TimesToLive(keys) | ReadRequest::Deadlines(keys) => self.check_keys(keys),
            ReadRequest::Lease(_) => self.check_reader(),
            ReadRequest::Open { scan, .. } => self.check_scan(scan),
        }
    }

    /// Checks a call of a [`Pipeline`](crate::Pipeline).
    ///
    /// # Errors
    /// As for [`User::check_keys`].
    pub fn check_call(&self, call: &Call) -> Result<()> {
        if self.writes_everything() {
            return Ok(());
        }
        match call {
            Call::GetMany { keys, .. } | Call::ContainsMany { keys, .. } => self.check_keys(keys),
            Call::Page { scan, .. } => self.check_scan(scan),
            Call::Commit { txn, .. } => self.check_txn(txn),
            Call::Update { update, .. } => self.check_update(update),
            Call::Lookup { lookup, .. } => self.check_lookup(lookup),
            Call::After { write, .. } => self.check_call(write),
            Call::Snapshot { .. } | Call::Release(_) => self.check_reader(),
            Call::OpenSession | Call::CloseSession(_) => self.check_writer(),
        }
    }
}

fn denied(is_write: bool) -> Error {
    let right = if is_write { "change" } else { "read" };
    Error::PermissionDenied(format!("no role of the user allows to {right} these keys"))
}

/// Splits the key of an element of a Redis collection into the prefix of all elements, and the key of the collection. Other keys are none.
///
/// The prefix is `!redis!h` for hashes, `!redis!l` for lists, `!redis!s` for sets and `!redis!z` for sorted sets, then the length of the collection's key, `:`, and that key.
/// An element needs the same role as its collection. The state machine depends on this, so all versions must have the same rule.
fn collection(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let [b'!', b'r', b'e', b'd', b'i', b's', b'!', b'h' | b'l' | b's' | b'z', rest @ ..] = key else { return None };
    let colon = rest.iter().position(|byte| *byte == b':')?;
    let len: usize = std::str::from_utf8(&rest[..colon]).ok()?.parse().ok()?;
    let owner = rest[colon + 1..].get(..len)?;
    Some((&key[..key.len() - rest.len() + colon + 1 + len], owner))
}

/// Returns whether all keys of a range begin with `prefix`, or are elements of one collection whose key does.
fn is_within(range: &KeyRange, prefix: &[u8]) -> bool {
    let elements = match &range.from {
        Bound::Included(from) | Bound::Excluded(from) => collection(from),
        Bound::Unbounded => None,
    };
    let is_of_collection =
        elements.is_some_and(|(elements, owner)| owner.starts_with(prefix) && has_prefix(range, elements));
    is_of_collection || has_prefix(range, prefix)
}

/// Returns whether all keys of a range begin with `prefix`.
fn has_prefix(range: &KeyRange, prefix: &[u8]) -> bool {
    if prefix.is_empty() {
        return true;
    }
    let is_from_within = match &range.from {
        Bound::Included(from) | Bound::Excluded(from) => from[..] >= *prefix,
        Bound::Unbounded => false,
    };
    is_from_within
        && match (&range.to, KeyRange::prefix(prefix).to) {
            (_, Bound::Unbounded) => true,
            (Bound::Included(to), Bound::Included(end) | Bound::Excluded(end)) => *to < end,
            (Bound::Excluded(to), Bound::Included(end) | Bound::Excluded(end)) => *to <= end,
            (Bound::Unbounded, _) => false,
        }
}

/// Users of a replica as they are published after each change. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct UserFeed(Arc<Published>);

#[derive(Debug, Default)]
struct Published {
    /// Whether the state is being rebuilt. The last complete table and format stay published meanwhile.
    is_paused: AtomicBool,
    format: AtomicU32,
    version: AtomicU64,
    table: Mutex<Arc<UserTable>>,
    changed: Notify,
}

impl UserFeed {
    /// Returns the users.
    pub fn table(&self) -> Arc<UserTable> {
        self.0.table.lock().clone()
    }

    /// Returns a number that changes with the table. Read it before the table, so that no later change is missed.
    pub fn version(&self) -> u64 {
        self.0.version.load(Ordering::Acquire)
    }

    /// Waits until the table differs from the one with this version.
    pub async fn changed(&self, version: u64) {
        loop {
            // This receives each notification from here on, so that no change is missed.
            let changed = self.0.changed.notified();
            if self.version() != version {
                return;
            }
            changed.await;
        }
    }

    /// Returns whether the replica has applied the switch to a cluster format with users.
    pub fn is_supported(&self) -> bool {
        self.format() >= crate::machine::format::USERS
    }

    /// Returns the cluster format that the replica has applied, which is therefore committed.
    pub fn format(&self) -> u32 {
        self.0.format.load(Ordering::Relaxed)
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.0.is_paused.store(is_paused, Ordering::Relaxed);
    }

    pub(crate) fn set_format(&self, format: u32) {
        if !self.0.is_paused.load(Ordering::Relaxed) {
            self.0.format.store(format, Ordering::Relaxed);
        }
    }

    pub(crate) fn publish(&self, table: Arc<UserTable>) {
        if self.0.is_paused.load(Ordering::Relaxed) {
            return;
        }
        *self.0.table.lock() = table;
        self.0.version.fetch_add(1, Ordering::Release);
        self.0.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_roles(roles: Vec<UserRole>) -> User {
        User { roles, ..User::anyone() }
    }

    #[test]
    fn role_covers_exactly_the_keys_with_its_prefix() {
        let user = with_roles(vec![UserRole::Read(Bytes::from("a/")), UserRole::Write(Bytes::from_static(b"b\xff"))]);
        let keys = |keys: &[&'static str]| keys.iter().map(|key| Bytes::from(*key)).collect::<Vec<_>>();
        assert_eq!(user.check_keys(&keys(&["a/", "a/1"])), Ok(()));
        for outside in ["a", "a0", "b", "c", ""] {
            let error = user.check_keys(&keys(&["a/", outside])).unwrap_err();
            assert_eq!(error, Error::PermissionDenied("no role of the user allows to read these keys".to_owned()));
        }
        for inside in
            [KeyRange::prefix("a/"), KeyRange::prefix("a/b"), KeyRange::key("a/1"), KeyRange::new("a/1".."a0")]
        {
            assert_eq!(user.check_range(&inside), Ok(()), "{inside:?}");
        }
        for outside in [KeyRange::all(), KeyRange::prefix("a"), KeyRange::new("a/"..), KeyRange::new("a/"..="a0")] {
            assert!(user.check_range(&outside).is_err(), "{outside:?}");
        }
    }

    #[test]
    fn elements_need_the_role_for_their_collection() {
        let user = with_roles(vec![UserRole::Write(Bytes::from("a:"))]);
        let check = |key: &'static str| user.check_keys(&[Bytes::from(key)]).is_ok();
        for (key, expected) in [
            ("!redis!h3:a:1field", true),
            ("!redis!s2:a:", true),
            ("!redis!l3:a:1", true),
            ("!redis!z3:a:1mname", true),
            ("!redis!z3:b:1mname", false),
            ("!redis!h3:b:1a:", false),
            ("!redis!h1:a:1", false),
            ("!redis!m3:a:1", false),
            ("!redis!h99:a:1", false),
            ("!redis!h", false),
        ] {
            assert_eq!(check(key), expected, "{key}");
        }
        assert_eq!(user.check_range(&KeyRange::prefix("!redis!h3:a:1")), Ok(()));
        assert_eq!(user.check_range(&KeyRange::new("!redis!h3:a:1m".."!redis!h3:a:2")), Ok(()));
        for outside in [KeyRange::prefix("!redis!h3:a:"), KeyRange::new("!redis!h3:a:1".."!redis!h3:b:1")] {
            assert!(user.check_range(&outside).is_err(), "{outside:?}");
        }
        let create = |key: &'static str, elements: &'static str| {
            let (key, value, elements) = (Bytes::from(key), Bytes::new(), KeyRange::prefix(elements));
            let then = vec![Step::Create { key, value, elements }];
            user.check_update(&WriteRequest::Transaction(crate::Transaction { then, ..crate::Transaction::default() }))
        };
        assert_eq!(create("a:1", "!redis!h3:a:1"), Ok(()));
        assert!(create("a:1", "!redis!h3:b:1").is_err() && create("b:1", "!redis!h3:a:1").is_err());
        assert_eq!(user.check_range(&KeyRange::new("".."")), Ok(()), "an empty range has no keys");
        let push = |list: &'static str| {
            let then = vec![Step::Push { list: Bytes::from(list), value: Bytes::new(), front: true }];
            user.check_update(&WriteRequest::Transaction(crate::Transaction { then, ..crate::Transaction::default() }))
        };
        assert_eq!(push("!redis!l3:a:1"), Ok(()));
        assert!(push("!redis!l3:b:1").is_err() && push("!redis!l3:a:").is_err());
    }

    #[test]
    fn prefix_without_an_end_covers_the_last_keys() {
        let user = with_roles(vec![UserRole::Read(Bytes::from_static(b"\xff"))]);
        assert_eq!(user.check_range(&KeyRange::prefix(b"\xff")), Ok(()));
        assert!(user.check_range(&KeyRange::new(&b"\xfe"[..]..)).is_err());
    }

    #[test]
    fn only_writers_change_keys_and_all_steps_are_checked() {
        let user = with_roles(vec![UserRole::Read(Bytes::new()), UserRole::Write(Bytes::from("b"))]);
        let transact = |then: Vec<Step>, otherwise: Vec<Step>| {
            let conditions = vec![Condition::exists("z")];
            user.check_update(&WriteRequest::Transaction(crate::Transaction { conditions, then, otherwise }))
        };
        assert_eq!(transact(vec![Step::get("a"), Step::put("b1", "v")], vec![Step::del("b")]), Ok(()));
        assert!(transact(vec![Step::put("a", "v")], vec![]).is_err());
        assert!(transact(vec![], vec![Step::Clear { range: KeyRange::all(), limit: None, reverse: false }]).is_err());
        assert_eq!(user.check_writer(), Ok(()));
        assert!(with_roles(vec![UserRole::Read(Bytes::new())]).check_writer().is_err());
        assert!(with_roles(vec![]).check_lookup(&ReadRequest::Lease(crate::LeaseId(1))).is_err());
    }
}
