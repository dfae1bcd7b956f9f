//! Server settings, and the durability that they imply.

use std::{collections::HashMap, fmt};

use coracle_storage::Durability;

/// The settings that can lose data.
pub(crate) const NAMES: [&str; 6] =
    ["appendonly", "appendfsync", "no-appendfsync-on-rewrite", "maxmemory", "maxmemory-policy", "save"];

/// The settings that the server exposes.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct Settings(HashMap<String, String>);

impl Settings {
    /// Creates the settings from the replies to `CONFIG GET`.
    pub(crate) fn new(found: impl IntoIterator<Item = (String, String)>) -> Settings {
        Settings(found.into_iter().collect())
    }

    /// Adds those of the `other` settings that are still unknown.
    pub(crate) fn or(self, other: impl IntoIterator<Item = (String, String)>) -> Settings {
        Settings::new(other.into_iter().chain(self.0))
    }

    fn is(&self, name: &str, value: &str) -> bool {
        self.0.get(name).is_some_and(|found| found.eq_ignore_ascii_case(value))
    }

    /// Returns the failures that an acknowledged write survives. An unknown setting counts as the weaker one.
    pub(crate) fn durability(&self) -> Durability {
        if !self.is("appendonly", "yes") {
            return Durability::Volatile;
        }
        let is_synced = self.is("appendfsync", "always") && self.is("no-appendfsync-on-rewrite", "no");
        if is_synced { Durability::PowerLoss } else { Durability::ProcessCrash }
    }

    /// Returns the eviction policy if it can evict the store's keys. A server that hides its memory limit may have one.
    pub(crate) fn eviction(&self) -> Option<&str> {
        let is_limited = self.0.get("maxmemory").is_none_or(|max| max != "0");
        let policy = self.0.get("maxmemory-policy")?;
        (is_limited && !keeps_store_keys(policy)).then_some(policy)
    }

    /// Returns whether it is unknown if the server can evict the store's keys.
    pub(crate) fn is_eviction_unknown(&self) -> bool {
        let is_unlimited = self.0.get("maxmemory").is_some_and(|max| max == "0");
        let is_safe = self.0.get("maxmemory-policy").is_some_and(|policy| keeps_store_keys(policy));
        !is_unlimited && !is_safe && self.eviction().is_none()
    }
}

/// Returns whether a policy never evicts the store's keys. Policies named `volatile-…` only evict keys that expire, and
/// the store's keys never do.
fn keeps_store_keys(policy: &str) -> bool {
    policy == "noeviction" || policy.starts_with("volatile-")
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, name) in NAMES.iter().enumerate() {
            let separator = if i == 0 { "" } else { ", " };
            match self.0.get(*name) {
                Some(value) => write!(f, "{separator}{name} \"{value}\"")?,
                None => write!(f, "{separator}{name} unknown")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(found: &[(&str, &str)]) -> Settings {
        Settings::new(found.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
    }

    #[test]
    fn power_loss_durability_needs_sync_before_reply() {
        let on = ("appendonly", "yes");
        let rewrite = ("no-appendfsync-on-rewrite", "no");
        for (known, expected) in [
            (vec![on, ("appendfsync", "always"), rewrite], Durability::PowerLoss),
            (vec![on, ("appendfsync", "always"), ("no-appendfsync-on-rewrite", "yes")], Durability::ProcessCrash),
            (vec![on, ("appendfsync", "always")], Durability::ProcessCrash),
            (vec![on, ("appendfsync", "everysec"), rewrite], Durability::ProcessCrash),
            (vec![on], Durability::ProcessCrash),
            (vec![("appendonly", "no"), ("save", "3600 1")], Durability::Volatile),
            (vec![], Durability::Volatile),
        ] {
            assert_eq!(settings(&known).durability(), expected, "{known:?}");
        }
    }

    #[test]
    fn eviction_policy_matters_only_with_memory_limit() {
        for (max, policy, expected) in [
            ("0", "allkeys-lru", None),
            ("100mb", "noeviction", None),
            ("104857600", "allkeys-lru", Some("allkeys-lru")),
            ("104857600", "volatile-ttl", None),
            ("104857600", "a-new-policy", Some("a-new-policy")),
        ] {
            let settings = settings(&[("maxmemory", max), ("maxmemory-policy", policy)]);
            assert_eq!(settings.eviction(), expected, "{max} {policy}");
        }
        assert_eq!(Settings::default().eviction(), None);
        assert_eq!(settings(&[("maxmemory-policy", "allkeys-lru")]).eviction(), Some("allkeys-lru"));
    }

    #[test]
    fn hidden_eviction_policy_is_unknown() {
        for (known, expected) in [
            (&[][..], true),
            (&[("maxmemory", "0")], false),
            (&[("maxmemory", "100")], true),
            (&[("maxmemory-policy", "noeviction")], false),
            (&[("maxmemory-policy", "volatile-lru")], false),
            (&[("maxmemory-policy", "allkeys-lru")], false),
            (&[("maxmemory", "100"), ("maxmemory-policy", "allkeys-lru")], false),
        ] {
            assert_eq!(settings(known).is_eviction_unknown(), expected, "{known:?}");
        }
    }
}
