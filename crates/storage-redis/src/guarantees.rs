//! The server's durability guarantees. They are rechecked on every connection, renewal and write, because settings can
//! change.

use coracle_storage::{Durability, StorageError};
use redis::Value;

use crate::{
    connection::Connection,
    info::{Info, Restart},
    request_error::{RequestError, RequestResult},
    script::Call,
    server::Server,
    settings::Settings,
};

/// The server's guarantees as of the last check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Guarantees {
    /// Failures that an acknowledged write survives.
    pub(crate) durability: Durability,
    /// The durability that the settings alone imply.
    by_settings: Durability,
    is_eviction_unknown: bool,
    restart: Restart,
    /// Identifies the server process.
    pub(crate) run_id: String,
}

impl Guarantees {
    /// Returns no guarantees, before the first connection.
    pub(crate) fn none() -> Guarantees {
        Guarantees {
            durability: Durability::Volatile,
            by_settings: Durability::Volatile,
            is_eviction_unknown: false,
            restart: Restart::Unknown,
            run_id: String::new(),
        }
    }

    /// Returns the reason why the durability may be lower than `durability`, if there is one.
    pub(crate) fn doubt(&self) -> Option<&'static str> {
        if self.is_eviction_unknown {
            return Some("eviction unknown");
        }
        (self.durability > Durability::Volatile && self.restart == Restart::Unknown).then_some("restart unknown")
    }

    /// Returns the guarantees for a server with these settings, and the reason if they are weaker than the settings
    /// imply.
    fn next(&self, settings: &Settings, info: &Info) -> (Guarantees, Option<String>) {
        let by_settings = settings.durability();
        // A later change of an unrelated setting does not matter for a restart.
        let is_known = self.restart == Restart::Loads && !self.run_id.is_empty() && self.run_id == info.run_id();
        let restart = if is_known { Restart::Loads } else { info.restart() };
        let (durability, reason) = info.limit(by_settings, restart);
        let is_eviction_unknown = settings.is_eviction_unknown();
        let run_id = info.run_id().to_owned();
        (Guarantees { durability, by_settings, is_eviction_unknown, restart, run_id }, reason)
    }
}

impl Server {
    /// Sends a write, and fails instead of acknowledging it if the server's persistence has become weaker.
    pub(crate) fn write_durably(&self, connection: &mut Connection, call: &Call) -> RequestResult<Value> {
        let expected = self.state().guarantees.by_settings;
        if self.options.allow_weaker_durability || expected == Durability::Volatile {
            return connection.call(call);
        }
        let (reply, settings) = connection.call_with_settings(call)?;
        if settings.durability() < expected {
            self.check_guarantees(connection)?;
        }
        Ok(reply)
    }

    /// Rejects a server whose guarantees are too weak, and records them otherwise.
    pub(crate) fn check_guarantees(&self, connection: &mut Connection) -> RequestResult<()> {
        let settings = connection.settings()?;
        let info = connection.info()?;
        let settings = settings.or(info.memory_settings());
        let before = self.state().guarantees.clone();
        let (guarantees, reason) = before.next(&settings, &info);
        let is_open = self.epoch().is_some();
        if let Some(policy) = settings.eviction().filter(|_| !self.options.is_for_backup) {
            return Err(RequestError::Fatal(StorageError::Invalid(format!(
                "{} may evict the store's keys: its maxmemory-policy is {policy}, expected noeviction or a volatile policy",
                self.place
            ))));
        }
        if !self.options.allow_weaker_durability && !self.options.is_for_backup {
            if guarantees.by_settings > Durability::Volatile && guarantees.restart == Restart::Incomplete {
                return Err(RequestError::Temporary(reason.unwrap_or_default()));
            }
            // While an accepted server process keeps its persistence settings, a `CONFIG SET` must concern another one.
            let is_accepted = is_open && before.run_id == guarantees.run_id;
            let found = if is_accepted { guarantees.by_settings } else { guarantees.durability };
            if found < Durability::PowerLoss {
                return Err(RequestError::Fatal(self.weak_durability(found, &settings, reason)));
            }
        }
        self.report(&before, &guarantees, is_open, reason);
        self.state().guarantees = guarantees;
        Ok(())
    }

    fn weak_durability(&self, found: Durability, settings: &Settings, reason: Option<String>) -> StorageError {
        let advice = reason.unwrap_or_else(|| {
            "use CONFIG SET for appendonly yes, appendfsync always and no-appendfsync-on-rewrite no, \
             wait until INFO persistence shows aof_rewrite_in_progress:0, then run CONFIG REWRITE"
                .to_owned()
        });
        StorageError::Invalid(format!(
            "the durability of {} is {found}, expected {} ({settings}): {advice}; or allow weaker durability",
            self.place,
            Durability::PowerLoss
        ))
    }

    /// Logs changes since the last check.
    fn report(&self, before: &Guarantees, guarantees: &Guarantees, is_open: bool, reason: Option<String>) {
        let place = &self.place;
        if before == guarantees {
            return;
        }
        if guarantees.is_eviction_unknown && !before.is_eviction_unknown {
            tracing::warn!(
                place,
                "cannot read the Redis server's maxmemory-policy; it may evict the store's keys unless the policy is noeviction or volatile-*"
            );
        }
        if is_open && before.run_id != guarantees.run_id {
            tracing::info!(place, run_id = guarantees.run_id, "the Redis server restarted");
        }
        let is_changed = before.durability != guarantees.durability;
        if let Some(reason) = reason.filter(|_| !is_open || is_changed) {
            tracing::warn!(place, durability = %guarantees.durability, reason, "acknowledged writes are less durable than the Redis server's settings suggest");
        } else if is_open && is_changed {
            tracing::warn!(place, durability = %guarantees.durability, "the Redis server's durability changed");
        }
        if guarantees.doubt() == Some("restart unknown") && !is_open {
            tracing::warn!(
                place,
                "cannot tell whether the Redis server's settings are saved; if appendonly was enabled with CONFIG SET, run CONFIG REWRITE, or a restart will lose all writes"
            );
        }
    }
}
