//! Users, and role checks on their commands.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | user | `u`, name | version byte, encoded [`User`] |
//!
//! This module also implements format 3's ownership rules, which [`owners`] replaces from format 9 on. In format 3,
//! only users whose roles are limited to some keys are owners, and they cannot use anything that others created.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use coracle_core::ClusterFormat::{self, V0_1_1, V0_1_2};
use coracle_kv::{
    Error, Expiry, IdempotencyKey, Limits, PasswordChange, Step, User, UserChange, UserCommand, UserId, UserRole,
    UserTable, WriteRequest,
    limits::{expiries, within},
    unsupported,
};
use coracle_storage::{KvStore, Page, Result};

use super::{
    LevelMachine,
    batch::Batch,
    format,
    layout::{self, RowScan, VERSION, damaged},
    owners::{self, Actor, OWNER},
    past::Past,
    unknown_variant,
};
use crate::tables::{Row, SnapshotInfo, Table};
use crate::{
    UserFeed,
    command::{self, Request, encode_administered},
};

/// Row kind for users.
pub(super) const USER: u8 = b'u';

const USERS_MAX: usize = 10_000;
const ROLES_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 256;
/// Maximum length for a password or token hash.
const HASH_BYTES_MAX: usize = 1024;
/// Number of stale owner rows that format 3 always tolerates. Beyond this, they are purged once they outnumber the live
/// sessions and leases.
const ENDED_KEPT: usize = 1000;

/// The in-memory user and owner tables, including unwritten changes.
#[derive(Debug, Default)]
pub(super) struct Users {
    table: Arc<UserTable>,
    by_id: HashMap<UserId, Arc<User>>,
    /// Owners by object ID. From format 9 on, this is empty except while the state is being loaded.
    owners: BTreeMap<u64, UserId>,
    feed: UserFeed,
    /// Whether the table differs from the published one.
    is_changed: bool,
}

impl Users {
    pub(super) fn feed(&self) -> UserFeed {
        self.feed.clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub(super) fn get(&self, id: UserId) -> Option<&User> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    /// Returns whether an object's owner no longer exists. IDs are never reused.
    pub(super) fn is_removed(&self, owner: UserId) -> bool {
        owner != UserId::PROGRAM && !self.by_id.contains_key(&owner)
    }

    /// Classifies a request's sender by its current roles.
    pub(super) fn actor(&self, id: UserId) -> coracle_kv::Result<Actor> {
        if self.is_empty() && (id == UserId::PROGRAM || id == UserId::ANYONE) {
            return Ok(Actor::Anyone);
        }
        if id == UserId::PROGRAM {
            return Ok(Actor::Admin(id));
        }
        match self.get(id) {
            Some(user) if user.is_admin() => Ok(Actor::Admin(id)),
            Some(user) if user.writes_everything() => Ok(Actor::Writer(id)),
            Some(_) => Ok(Actor::Limited(id)),
            None => Err(Error::Unauthenticated("the client is none of the users".to_owned())),
        }
    }

    /// Removes and returns the owner table, without deleting its rows.
    pub(super) fn take_owners(&mut self) -> BTreeMap<u64, UserId> {
        std::mem::take(&mut self.owners)
    }

    fn set_table(&mut self, table: UserTable) {
        self.by_id = table.values().map(|user| (user.id, user.clone())).collect();
        self.table = Arc::new(table);
        self.is_changed = true;
    }

    pub(super) fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Publishes the users if they have changed.
    pub(super) fn publish(&mut self) {
        if std::mem::take(&mut self.is_changed) {
            self.feed.publish(self.table.clone());
        }
    }

    /// Publishes the users after the feed was paused.
    pub(super) fn publish_again(&mut self) {
        self.is_changed = true;
        self.publish();
    }

    /// Executes a user administration command. Returns the user IDs that it changed or removed.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn administer(&mut self, index: u64, command: UserCommand, batch: &mut Batch) -> coracle_kv::Result<Vec<UserId>> {
        let (name, user) = match command {
            UserCommand::Set { name, change } => {
                let user = self.changed(index, &name, change)?;
                (name, Some(user))
            }
            UserCommand::Remove { name } if !self.table.contains_key(&name) => return Ok(Vec::new()),
            UserCommand::Remove { name } => (name, None),
            UserCommand::ReplacePassword(PasswordChange { name, old, new }) => {
                let stored = self.table.get(&name).and_then(|user| user.password.as_ref());
                if stored != Some(&old) && stored != Some(&new) {
                    return Err(Error::Rejected("the password was changed, or the user was removed".to_owned()));
                }
                let user = self.changed(index, &name, UserChange { password: Some(new), ..UserChange::default() })?;
                (name, Some(user))
            }
            UserCommand::RemoveAll => {
                let removed = self.table.values().map(|user| user.id).collect();
                self.table.keys().for_each(|name| batch.set_table(|| (user_key(name), None)));
                self.set_table(UserTable::new());
                return Ok(removed);
            }
            _ => unknown_variant(),
        };
        let mut table = UserTable::clone(&self.table);
        let before = table.remove(&name);
        if let Some(user) = &user {
            table.insert(name.clone(), Arc::new(user.clone()));
        }
        within("users_max", USERS_MAX, table.len())?;
        if !table.values().any(|user| user.is_admin()) {
            let why = if self.table.is_empty() {
                "the first user must be an admin"
            } else {
                "the last admin must stay one: make another user an admin first"
            };
            return Err(Error::Rejected(why.to_owned()));
        }
        batch.set_table(|| (user_key(&name), user.map(|user| encode_user(&user))));
        self.set_table(table);
        Ok(before.iter().map(|user| user.id).collect())
    }

    /// Returns the user with `change` applied.
    fn changed(&self, index: u64, name: &str, change: UserChange) -> coracle_kv::Result<User> {
        let UserChange { roles, password, token, has_certificate } = change;
        // In HTTP basic authentication, a colon terminates the name.
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(|c: char| c.is_control() || c == ':') {
            let why = format!(
                "a user's name has 1 to {NAME_BYTES_MAX} bytes, without colons and control characters; got \"{}\"",
                name.escape_debug()
            );
            return Err(Error::Rejected(why));
        }
        let new = || User { id: UserId(index), roles: Vec::new(), password: None, token: None, has_certificate: false };
        let mut user = self.table.get(name).map_or_else(new, |user| User::clone(user));
        user.roles = roles.unwrap_or(user.roles);
        user.password = password.or(user.password);
        user.token = token.or(user.token);
        user.has_certificate = has_certificate.unwrap_or(user.has_certificate);
        if user.password.is_none() && user.token.is_none() && !user.has_certificate {
            return Err(Error::Rejected("a user needs a password, a token or a certificate".to_owned()));
        }
        within("user_roles_max", ROLES_MAX, user.roles.len())?;
        for role in &user.roles {
            if let UserRole::Read(prefix) | UserRole::Write(prefix) = role {
                within("key_bytes_max", Limits::CEILING.key_bytes_max, prefix.len())?;
            }
        }
        let longest = user.password.iter().chain(&user.token).map(String::len).max().unwrap_or(0);
        within("user_hash_bytes_max", HASH_BYTES_MAX, longest)?;
        Ok(user)
    }
}

impl Table for Users {
    const MIRRORED_KINDS: &[u8] = &[USER, OWNER];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let mut table = UserTable::new();
        for row in RowScan::new(kv, layout::all(USER)) {
            let (row, bytes) = row?;
            let (name, user) = parse_user(&row, &bytes)?;
            table.insert(name, Arc::new(user));
        }
        let owners = RowScan::new(kv, layout::all(OWNER));
        let owners = owners.map(|row| row.and_then(|(row, bytes)| owners::parse(&row, &bytes)));
        self.owners = owners.collect::<Result<_>>()?;
        self.set_table(table);
        Ok(())
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        let users = self.table.iter().map(|(name, user)| (user_key(name), encode_user(user)));
        let owners = self.owners.iter().map(|(id, owner)| owners::row(*id, *owner));
        users.chain(owners).collect::<Page>().into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [USER, ..] => parse_user(row, value)?.1.id.0 <= snapshot.revision,
            [OWNER, ..] => owners::parse(row, value)?.0 <= snapshot.revision,
            _ => return Ok(None),
        }))
    }
}

impl LevelMachine {
    /// Executes the user administration command at `index`. Returns the encoded reply.
    pub(super) fn execute_user_command(&mut self, index: u64, data: &[u8]) -> Bytes {
        let reply = if self.format < V0_1_1 {
            Err(Error::Unsupported(unsupported::USERS.to_owned()))
        } else {
            command::decode_user_command(data).and_then(|command| {
                if self.format_number < V0_1_2.number() && format::needs_accounts(&command) {
                    return Err(Error::Unsupported(unsupported::ACCOUNTS.to_owned()));
                }
                self.users.administer(index, command, &mut self.batch)
            })
        };
        for &user in reply.iter().flatten() {
            if self.users.is_removed(user) {
                self.release_all_of(user);
            } else {
                self.expiry.leases.forget_writable(user);
            }
        }
        encode_administered(&reply.map(drop))
    }

    /// Checks that a user may execute the command in the entry at `index`, and sets the actor for its execution.
    pub(super) fn admit(
        &mut self,
        index: u64,
        user: Option<UserId>,
        request: &coracle_kv::Result<Request<'_>>,
    ) -> coracle_kv::Result<()> {
        (self.actor, self.author) = (Actor::Anyone, user.unwrap_or(UserId::ANYONE));
        let Some(id) = user else {
            if self.users.is_empty() {
                return Ok(());
            }
            // The sending node had not yet applied the switch to a format with users, so it could not authenticate the
            // client.
            return Err(Error::Unavailable("the node was behind: repeat the request".to_owned()));
        };
        if self.format < V0_1_1 {
            return Err(Error::Unsupported(unsupported::USERS.to_owned()));
        }
        let actor = self.users.actor(id)?;
        if self.format >= V0_1_2 {
            self.actor = actor;
        }
        let Actor::Limited(_) = actor else { return Ok(()) };
        let user = &self.users.by_id[&id];
        let creates = match request.as_ref().map_err(Error::clone)? {
            Request::Update(update, once) => self.check_update(user, update, *once)?,
            Request::Plain(steps, once) => {
                steps.iter().filter_map(Step::written_key).try_for_each(|key| user.check_key(key, true))?;
                self.check_session(user, *once).map(|()| false)?
            }
            Request::Put(key, _, once) => {
                user.check_key(key, true)?;
                self.check_session(user, *once).map(|()| false)?
            }
            Request::OpenSession(_) => user.check_writer().map(|()| true)?,
            Request::CloseSession(session) => self.check_owner(user, session.0).map(|()| false)?,
        };
        if creates && self.format < V0_1_2 {
            self.add_owner(index, id);
        }
        Ok(())
    }

    /// Checks an update. Returns whether it creates something.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn check_update(
        &self,
        user: &User,
        update: &WriteRequest,
        once: Option<IdempotencyKey>,
    ) -> coracle_kv::Result<bool> {
        user.check_update(update)?;
        self.check_session(user, once)?;
        match update {
            WriteRequest::Transaction(transaction) => {
                for expiry in expiries(transaction) {
                    if let Expiry::Lease(lease) = expiry {
                        self.check_owner(user, lease.0)?;
                    }
                }
            }
            WriteRequest::KeepAlive(leases) => leases.iter().try_for_each(|lease| self.check_owner(user, lease.0))?,
            WriteRequest::Revoke(lease) => self.check_owner(user, lease.0)?,
            WriteRequest::Pin { revision: Some(revision), .. } | WriteRequest::Unpin(revision) => {
                self.check_owner(user, revision.0)?;
            }
            WriteRequest::Grant(_) | WriteRequest::Pin { .. } => return Ok(true),
            WriteRequest::Effects(_) | WriteRequest::Signal(_) => {}
            // These require a format that records owners during execution.
            WriteRequest::GrantWithId(..) | WriteRequest::History(_) => {}
            _ => unknown_variant(),
        }
        Ok(false)
    }

    /// Checks that a write does not use another user's session, which could return that user's cached reply.
    fn check_session(&self, user: &User, once: Option<IdempotencyKey>) -> coracle_kv::Result<()> {
        match once {
            Some(once) if self.check_owner(user, once.session.0).is_err() => Err(Error::SessionExpired(once.session)),
            _ => Ok(()),
        }
    }

    /// Checks that a session, a lease or a pin belongs to the user, or does not exist. Later formats check this during
    /// execution.
    fn check_owner(&self, user: &User, id: u64) -> coracle_kv::Result<()> {
        if self.format >= V0_1_2 {
            return Ok(());
        }
        let exists = self.sessions.contains(id)
            || self.expiry.leases.live(id, self.expiry.time()).is_some()
            || self.past.pins.is_replicated(id);
        if exists && self.users.owners.get(&id) != Some(&user.id) {
            return Err(Error::PermissionDenied("another user has created this".to_owned()));
        }
        Ok(())
    }

    /// Records the owner for the object that the entry at `index` creates, in format 3.
    fn add_owner(&mut self, index: u64, owner: UserId) {
        let LevelMachine { users, sessions, expiry, past: Past { pins, .. }, batch, .. } = self;
        let table = &mut users.owners;
        // Replicas must remove the same rows at the same entry, so this depends on the replicated state alone.
        if table.len() > ENDED_KEPT + 2 * (sessions.count() + expiry.leases.len()) {
            table.retain(|id, owner| {
                let is_live = sessions.contains(*id) || expiry.leases.contains(*id) || pins.is_replicated(*id);
                if !is_live {
                    owners::delete_row(*id, Some(*owner), batch);
                }
                is_live
            });
        }
        table.insert(index, owner);
        owners::write_row(index, Some(owner), batch);
    }
}

pub(super) fn user_key(name: &str) -> Bytes {
    [&[USER], name.as_bytes()].concat().into()
}

pub(super) fn encode_user(user: &User) -> Bytes {
    command::encode(VERSION, user, command::BUFFER_BYTES)
}

pub(super) fn parse_user(row: &[u8], bytes: &[u8]) -> Result<(String, User)> {
    let name = row.get(1..).and_then(|name| std::str::from_utf8(name).ok());
    let name = name.ok_or_else(|| damaged(row, "its key is not a name"))?;
    let user = command::decode(VERSION, "user", bytes).map_err(|error| damaged(row, &error.to_string()))?;
    Ok((name.to_owned(), user))
}
