//! Session, lease and pin ownership from cluster format 9 on: access checks, quotas, and cleanup when a user is
//! removed.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | owner | `o`, session, lease or pin ID | version byte, user ID |
//!
//! A session, lease or pin is identified by the log index that created it, so one row kind serves all three. In memory,
//! each table stores its own owners, and deletes the owner row together with the object. Objects created while there
//! were no users have no owner. Neither do objects created in format 3 by admins, or by users with write access to all
//! keys.

use coracle_kv::{
    Error, Expiry, LeaseId, UserId, WriteRequest,
    history::HistoryCommand,
    limits::{expiries, within},
};
use coracle_storage::Result;

pub(super) use coracle_tables::session::owners::{OWNER, delete_row, parse, row, write_row};

use super::{LevelMachine, leases, transaction::Fallible, unknown_variant};

/// Admins may exceed a shared limit by this fraction of it: one eighth.
const RESERVE_DIVISOR: usize = 8;

/// A request's sender, classified for ownership and quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Actor {
    /// Ownership does not apply, because the store has no users, or the entry precedes format 9.
    Anyone,
    /// An admin, or the application that embeds the node.
    Admin(UserId),
    /// A user who may write all keys.
    Writer(UserId),
    /// Any other user.
    Limited(UserId),
}

impl Actor {
    /// Returns the owner to record for objects that the actor creates.
    pub(super) fn owner(self) -> Option<UserId> {
        match self {
            Actor::Anyone => None,
            Actor::Admin(id) | Actor::Writer(id) | Actor::Limited(id) => Some(id),
        }
    }

    /// Returns whether the actor may use an object. `owner` is called only if the answer depends on it.
    pub(super) fn may_use(self, owner: impl FnOnce() -> Option<UserId>) -> bool {
        match self {
            Actor::Anyone | Actor::Admin(_) => true,
            // An object without an owner may be this user's, from before the switch to format 9.
            Actor::Writer(id) => owner().is_none_or(|owner| owner == id),
            Actor::Limited(id) => owner() == Some(id),
        }
    }

    /// Checks that the actor may add to `total` objects that share the limit `max`. `held` counts one user's objects.
    ///
    /// A user gets at most half of what the others leave, so it takes many users to exhaust the limit. The admin
    /// reserve is added to the limit, because a cluster may have reached the limit before it had quotas.
    pub(super) fn check_quota(
        self,
        limit: &str,
        max: usize,
        total: usize,
        held: impl FnOnce(UserId) -> usize,
    ) -> coracle_kv::Result<()> {
        match self {
            Actor::Anyone => within(limit, max, total + 1),
            Actor::Admin(_) => within(limit, max.saturating_add(max.div_ceil(RESERVE_DIVISOR)), total + 1),
            Actor::Writer(id) | Actor::Limited(id) => {
                within(limit, max, total + 1)?;
                let held = held(id);
                within(&format!("user_{limit}"), (max - total).saturating_add(held).div_ceil(2), held + 1)
            }
        }
    }
}

impl LevelMachine {
    /// Moves the loaded or format 3 owner table into the session, lease and pin tables.
    ///
    /// Format 3 keeps owner rows for objects that no longer exist, and removed users' sessions and pins. Both are
    /// dropped here.
    pub(super) fn adopt_owners(&mut self) {
        for (id, owner) in self.users.take_owners() {
            let exists = self.sessions.set_owner(id, owner)
                || self.past.pins.set_owner(id, owner)
                // Leases come last, because a client may have chosen a lease ID that a session or pin also uses.
                || self.expiry.leases.set_owner(id, owner);
            if !exists {
                delete_row(id, Some(owner), &mut self.batch);
            } else if self.users.is_removed(owner) {
                self.sessions.close(id, &mut self.batch);
                self.past.pins.unpin(id, &mut self.batch);
            }
        }
    }

    /// Releases a removed user's sessions, pins and snapshots. Its leases stay until their deadlines, because other
    /// clients may rely on a lock lasting that long.
    ///
    /// Before format 9, these tables have no owners, so only this replica's snapshots are affected.
    pub(super) fn release_all_of(&mut self, user: UserId) {
        self.sessions.close_all_of(user, &mut self.batch);
        self.past.pins.release_all_of(user, &mut self.batch);
    }

    /// Closes a session, unless it belongs to another user.
    pub(super) fn close_session(&mut self, id: u64) -> coracle_kv::Result<()> {
        if self.sessions.contains(id) && !self.actor.may_use(|| self.sessions.owner(id)) {
            return Err(foreign("session", id));
        }
        self.sessions.close(id, &mut self.batch);
        Ok(())
    }

    /// Checks that the actor may use the leases and the pin that an update names.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn check_owners(&mut self, update: &WriteRequest) -> Fallible<()> {
        if self.actor == Actor::Anyone {
            return Ok(());
        }
        match update {
            WriteRequest::Transaction(transaction) => {
                for expiry in expiries(transaction) {
                    let Expiry::Lease(lease) = expiry else { continue };
                    self.check_lease_owner(lease)?;
                    // An admin can attach keys that the owner cannot write.
                    if !matches!(self.actor, Actor::Limited(_)) {
                        self.expiry.leases.set_writable(lease.0, None);
                    }
                }
            }
            WriteRequest::KeepAlive(leases) => leases.iter().try_for_each(|lease| self.check_lease_owner(*lease))?,
            WriteRequest::Revoke(lease) => {
                self.check_lease_owner(*lease)?;
                if !self.may_write_keys_of(*lease)? {
                    let why = format!("revoking lease {lease} would delete a key that the user cannot write");
                    return Err(Error::PermissionDenied(why).into());
                }
            }
            WriteRequest::Pin { revision: Some(revision), .. } | WriteRequest::Unpin(revision) => {
                if self.past.pins.is_replicated(revision.0) && !self.actor.may_use(|| self.past.pins.owner(revision.0))
                {
                    return Err(foreign("pin", revision.0).into());
                }
            }
            // Effects cannot attach a key to a lease.
            WriteRequest::Effects(_) => {}
            WriteRequest::Grant(_) | WriteRequest::Pin { .. } | WriteRequest::Signal(_) => {}
            WriteRequest::GrantWithId(..) | WriteRequest::History(HistoryCommand::Compact(_)) => {}
            WriteRequest::History(_) => {
                if let Actor::Writer(_) | Actor::Limited(_) = self.actor {
                    return Err(
                        Error::PermissionDenied("only an admin can enable or disable history".to_owned()).into()
                    );
                }
            }
            _ => unknown_variant(),
        }
        Ok(())
    }

    fn check_lease_owner(&self, id: LeaseId) -> coracle_kv::Result<()> {
        match self.expiry.leases.live(id.0, self.expiry.time()) {
            Some(lease) if !self.actor.may_use(|| lease.owner) => Err(foreign("lease", id.0)),
            _ => Ok(()),
        }
    }

    /// Renews a lease. Returns `false` if it has expired, its owner was removed, or the actor can no longer write all
    /// its keys.
    ///
    /// None of these is an error, because a client renews many leases in one request, and the others must survive.
    pub(super) fn keep_alive(&mut self, id: LeaseId) -> Result<bool> {
        let owner = self.expiry.leases.live(id.0, self.expiry.time()).and_then(|lease| lease.owner);
        if owner.is_some_and(|owner| self.users.is_removed(owner)) || !self.may_write_keys_of(id)? {
            return Ok(false);
        }
        Ok(self.expiry.keep_alive(id, &mut self.batch))
    }

    /// Returns whether renewing the leases in an update has to read their keys from the store.
    pub(super) fn renewal_reads_keys(&self, update: &WriteRequest) -> bool {
        let (Actor::Limited(_), WriteRequest::KeepAlive(leases)) = (self.actor, update) else { return false };
        let live = |id: &LeaseId| self.expiry.leases.live(id.0, self.expiry.time());
        leases.iter().filter_map(live).any(|lease| lease.is_writable.is_none())
    }

    /// Returns whether the actor may write all keys on a lease that it may use. Unless the answer is cached, all
    /// earlier entries must be in the store.
    fn may_write_keys_of(&mut self, id: LeaseId) -> Result<bool> {
        let Actor::Limited(user) = self.actor else { return Ok(true) };
        let Some(lease) = self.expiry.leases.live(id.0, self.expiry.time()) else { return Ok(true) };
        if let Some(is_writable) = lease.is_writable {
            return Ok(is_writable);
        }
        let Some(user) = self.users.get(user) else { return Ok(false) };
        let mut is_writable = true;
        for key in leases::keys(&*self.kv, id.0) {
            let key = key?;
            if !self.past.hidden.hides(&key) && user.check_key(&key, true).is_err() {
                is_writable = false;
                break;
            }
        }
        self.expiry.leases.set_writable(id.0, Some(is_writable));
        Ok(is_writable)
    }
}

fn foreign(kind: &str, id: u64) -> Error {
    Error::PermissionDenied(format!("{kind} {id} belongs to another user"))
}
