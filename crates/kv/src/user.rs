//! Users, roles and permission checks.

use std::{collections::BTreeMap, fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Call, Condition, Effects, Error, KeyRange, Kv, ReadRequest, Result, ScanSpec, Step, UserId, WriteRequest,
    collection::{is_client_key, split_element},
};

/// A user's permission. `Read` and `Write` apply to a key prefix; an empty prefix covers all keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UserRole {
    /// Allows reading and watching keys.
    Read(Bytes),
    /// Allows reading, watching and writing keys.
    Write(Bytes),
    /// Allows everything, including user and cluster administration.
    Admin,
    /// Allows taking backups, which contain all keys and credential hashes.
    Backup,
}

/// A user account. The store holds only credential hashes; the server verifies them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's ID.
    pub id: UserId,
    /// The user's roles. Their permissions add up.
    pub roles: Vec<UserRole>,
    /// Salted password hash.
    pub password: Option<String>,
    /// Token hash.
    pub token: Option<String>,
    /// Whether the user may authenticate with a client certificate issued to its name.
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

/// An update to a user. Fields that are `None` are left unchanged.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserChange {
    /// New roles, which replace the existing ones.
    pub roles: Option<Vec<UserRole>>,
    /// Salted hash of the new password.
    pub password: Option<String>,
    /// Hash of the new token.
    pub token: Option<String>,
    /// Whether the user may authenticate with a client certificate issued to its name.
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

/// A user's change to their own password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordChange {
    /// The user name.
    pub name: String,
    /// Stored hash of the password used to authenticate.
    pub old: String,
    /// Salted hash of the new password.
    pub new: String,
}

/// Omits the hashes, like [`User`].
impl fmt::Debug for PasswordChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordChange").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A user administration command. All commands are idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UserCommand {
    /// Creates or updates a user. The first user must be an admin.
    Set {
        /// The user name.
        name: String,
        /// The fields to set.
        change: UserChange,
    },
    /// Removes a user, and releases its snapshots, pins and sessions. Its leases expire at their deadlines.
    /// The last admin cannot be removed. Removing an unknown user is not an error.
    Remove {
        /// The user name.
        name: String,
    },
    /// Replaces a user's password, unless it was changed or the user was removed in the meantime.
    ReplacePassword(PasswordChange),
    /// Removes every user like [`UserCommand::Remove`], which disables authentication.
    RemoveAll,
}

/// Users by name.
pub type UserTable = BTreeMap<String, Arc<User>>;

/// User administration and per-user access to a store. Returned by [`Kv::users`].
#[async_trait]
pub trait Users: Send + Sync {
    /// Returns this replica's user table. After a linearizable read on the same replica, it includes all earlier
    /// changes.
    fn table(&self) -> Arc<UserTable>;

    /// Returns the table's version, which changes whenever the table does. Cheap enough to call on every request.
    fn version(&self) -> u64;

    /// Waits until the table's version differs from `version`.
    async fn changed(&self, version: u64);

    /// Executes a user administration command. The caller must first authorize its client.
    async fn administer(&self, command: UserCommand) -> Result<()>;

    /// Returns a store that acts on a user's behalf. Every replica checks each write against the user's roles at that
    /// point in the log. Reads are not checked; use the `check_*` methods on [`User`] for those. Snapshots, pins,
    /// sessions and leases created through this store belong to the user and count against its quotas.
    fn store_of(&self, user: UserId) -> Arc<dyn Kv>;
}

impl User {
    /// Returns the anonymous user. It passes every check, but its writes are accepted only while the store has no
    /// users.
    pub fn anyone() -> User {
        let roles = vec![UserRole::Admin];
        User { id: UserId::ANYONE, roles, password: None, token: None, has_certificate: false }
    }

    /// Returns `true` if the user may administer users and the cluster.
    pub fn is_admin(&self) -> bool {
        self.roles.contains(&UserRole::Admin)
    }

    /// Returns whether the user may read and write all keys.
    pub fn writes_everything(&self) -> bool {
        self.roles.iter().any(|role| match role {
            UserRole::Admin => true,
            UserRole::Write(prefix) => prefix.is_empty(),
            UserRole::Read(_) | UserRole::Backup => false,
        })
    }

    /// Returns whether any role whose prefix satisfies `covers` grants the access.
    pub(super) fn may(&self, is_write: bool, covers: impl Fn(&[u8]) -> bool) -> bool {
        self.roles.iter().any(|role| match role {
            UserRole::Admin => true,
            UserRole::Write(prefix) => covers(prefix),
            UserRole::Read(prefix) => !is_write && covers(prefix),
            UserRole::Backup => false,
        })
    }

    /// Checks that the user may read or write a key.
    pub fn check_key(&self, key: &[u8], is_write: bool) -> Result<()> {
        let is_of_collection = |prefix: &[u8]| split_element(key).is_some_and(|(_, owner)| owner.starts_with(prefix));
        let covers = |prefix: &[u8]| key.starts_with(prefix) || is_of_collection(prefix);
        if self.may(is_write, covers) { Ok(()) } else { Err(denied(is_write)) }
    }

    fn check_keys_between(&self, range: &KeyRange, is_write: bool) -> Result<()> {
        let is_permitted = range.is_empty() || self.may(is_write, |prefix| is_within(range, prefix));
        if is_permitted { Ok(()) } else { Err(denied(is_write)) }
    }

    /// Checks that the user may read `keys`.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] if the user's roles do not cover a key.
    pub fn check_keys(&self, keys: &[Bytes]) -> Result<()> {
        keys.iter().try_for_each(|key| self.check_key(key, false))
    }

    /// Checks that the user may read or watch `range`. A single role's prefix must cover the whole range.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
    pub fn check_range(&self, range: &KeyRange) -> Result<()> {
        self.check_keys_between(range, false)
    }

    /// Checks that the user may read the scan's range.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
    pub fn check_scan(&self, scan: &ScanSpec) -> Result<()> {
        if self.may(false, <[u8]>::is_empty) {
            return Ok(());
        }
        self.check_range(&KeyRange { from: scan.from.clone(), to: scan.to.clone() })
    }

    /// Checks that the user has some write access, which sessions and leases require.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
    pub fn check_writer(&self) -> Result<()> {
        if self.may(true, |_| true) { Ok(()) } else { Err(denied(true)) }
    }

    /// Checks that the user may send a write request. Lease and pin ownership is checked separately, by the state
    /// machine.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
    pub fn check_update(&self, update: &WriteRequest) -> Result<()> {
        let transaction = match update {
            WriteRequest::Transaction(transaction) => transaction,
            WriteRequest::Grant(_)
            | WriteRequest::GrantWithId(..)
            | WriteRequest::KeepAlive(_)
            | WriteRequest::Revoke(_)
            | WriteRequest::Signal(_) => {
                return self.check_writer();
            }
            WriteRequest::Pin { .. } | WriteRequest::Unpin(_) => return self.check_reader(),
            WriteRequest::Effects(effects) => return self.check_effects(effects),
            WriteRequest::History(_) => return self.check_keys_between(&KeyRange::all(), true),
        };
        self.check_conditions(transaction.all_conditions())?;
        transaction.then.iter().chain(&transaction.otherwise).try_for_each(|step| match step {
            Step::Get(key) => self.check_key(key, false),
            Step::Put { key, .. }
            | Step::Delete(key)
            | Step::Increment(key, _)
            | Step::TryIncrement(key, _)
            | Step::Rewrite { key, .. }
            | Step::Expire { key, .. } => self.check_key(key, true),
            Step::Range(query) => self.check_range(&query.range),
            Step::If { .. } => Ok(()),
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

    fn check_conditions<'a>(&self, conditions: impl IntoIterator<Item = &'a Condition>) -> Result<()> {
        conditions.into_iter().try_for_each(|condition| match condition {
            Condition::Exists(key)
            | Condition::Absent(key)
            | Condition::RevisionIs(key, _)
            | Condition::ValueIs(key, _) => self.check_key(key, false),
            Condition::Unchanged(range, _) | Condition::Compare(range, ..) => self.check_keys_between(range, false),
        })
    }

    /// Checks only client keys. Procedures are trusted to write a collection's key along with its elements.
    fn check_effects(&self, effects: &Effects) -> Result<()> {
        self.check_conditions(&effects.conditions)?;
        let read = effects.expected.iter().map(|expected| (&expected.key, false));
        let written = effects.writes.iter().map(|(key, _)| key).chain(effects.patches.iter().map(|patch| &patch.key));
        let mut keys = read.chain(written.map(|key| (key, true))).filter(|(key, _)| is_client_key(key));
        keys.try_for_each(|(key, is_write)| self.check_key(key, is_write))
    }

    /// Checks that the user has some read access, which snapshots require.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
    pub fn check_reader(&self) -> Result<()> {
        if self.may(false, |_| true) { Ok(()) } else { Err(denied(false)) }
    }

    /// Checks that the user may send a read request. A lease's keys are known only from the response, so the caller
    /// must check them there.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
    pub fn check_lookup(&self, lookup: &ReadRequest) -> Result<()> {
        match lookup {
            ReadRequest::Count(range) => self.check_range(range),
            ReadRequest::TimesToLive(keys) | ReadRequest::Deadlines(keys) => self.check_keys(keys),
            ReadRequest::Lease(_) | ReadRequest::Leases { .. } | ReadRequest::History => self.check_reader(),
            ReadRequest::Range(query) => self.check_range(&query.range),
            ReadRequest::Events(query) | ReadRequest::ManyEvents { query, .. } => self.check_range(&query.range),
            ReadRequest::Open { scan, .. } => self.check_scan(scan),
        }
    }

    /// Checks that the user may make a call.
    ///
    /// # Errors
    /// Same as [`User::check_keys`].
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
            Call::After { write: inner, .. } | Call::Capped { read: inner, .. } => self.check_call(inner),
            Call::Snapshot { .. } | Call::Release(_) => self.check_reader(),
            Call::OpenSession | Call::CloseSession(_) => self.check_writer(),
        }
    }
}

fn denied(is_write: bool) -> Error {
    let right = if is_write { "change" } else { "read" };
    Error::PermissionDenied(format!("no role of the user allows to {right} these keys"))
}

/// Returns whether all keys in a range start with `prefix`, or are elements of one collection whose key does.
fn is_within(range: &KeyRange, prefix: &[u8]) -> bool {
    let element = range.start().and_then(split_element);
    element.is_some_and(|(elements, owner)| owner.starts_with(prefix) && range.has_prefix(elements))
        || range.has_prefix(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LeaseId, Transaction};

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
            assert_eq!(error.to_string(), "permission denied: user has no read access to these keys");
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
            let key = Bytes::from(key);
            let value = Bytes::new();
            let elements = KeyRange::prefix(elements);
            let then = vec![Step::Create { key, value, elements }];
            user.check_update(&WriteRequest::Transaction(Transaction { then, ..Transaction::default() }))
        };
        assert_eq!(create("a:1", "!redis!h3:a:1"), Ok(()));
        assert!(create("a:1", "!redis!h3:b:1").is_err() && create("b:1", "!redis!h3:a:1").is_err());
        assert_eq!(user.check_range(&KeyRange::new("".."")), Ok(()), "an empty range has no keys");
        let push = |list: &'static str| {
            let then = vec![Step::Push { list: Bytes::from(list), value: Bytes::new(), front: true }];
            user.check_update(&WriteRequest::Transaction(Transaction { then, ..Transaction::default() }))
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
            user.check_update(&WriteRequest::Transaction(Transaction { conditions, then, otherwise }))
        };
        assert_eq!(transact(vec![Step::get("a"), Step::put("b1", "v")], vec![Step::del("b")]), Ok(()));
        assert!(transact(vec![Step::put("a", "v")], vec![]).is_err());
        assert!(transact(vec![], vec![Step::Clear { range: KeyRange::all(), limit: None, reverse: false }]).is_err());
        assert_eq!(user.check_writer(), Ok(()));
        assert!(with_roles(vec![UserRole::Read(Bytes::new())]).check_writer().is_err());
        assert!(with_roles(vec![]).check_lookup(&ReadRequest::Lease(LeaseId(1))).is_err());
    }
}
