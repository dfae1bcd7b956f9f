//! Server state from `INFO`: its version, and whether the store's data survives a server restart.

use std::collections::HashMap;

use coracle_storage::Durability;

/// First version that exits if a sync fails under `appendfsync always`. Earlier versions reply `OK`.
const REPORTS_FAILED_SYNCS: (u32, u32) = (6, 2);

/// Fields from `INFO all`. Empty if the server denies the command.
#[derive(Clone, Debug, Default)]
pub(crate) struct Info(HashMap<String, String>);

/// Outcome of restarting a server with `appendonly yes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restart {
    /// The server loads its append-only file, because that was enabled at startup or the settings were saved.
    Loads,
    /// The server loses its data: the first append-only file since `CONFIG SET appendonly yes` is incomplete.
    Incomplete,
    /// The server may lose its data: settings were changed since startup and not saved, possibly including
    /// `appendonly`.
    Unsaved,
    /// Unknown: the server does not show whether its settings are saved.
    Unknown,
}

impl Info {
    pub(crate) fn parse(text: &str) -> Info {
        let fields = text.lines().filter_map(|line| line.trim_end().split_once(':'));
        Info(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the server's run ID, or an empty string if it is unknown.
    pub(crate) fn run_id(&self) -> &str {
        self.text("run_id")
    }

    pub(crate) fn version(&self) -> &str {
        match self.text("redis_version") {
            "" => "(unknown version)",
            version => version,
        }
    }

    /// Returns the memory limit and the eviction policy under their `CONFIG` names, as far as the server shows them.
    pub(crate) fn memory_settings(&self) -> impl Iterator<Item = (String, String)> {
        let names = [("maxmemory", "maxmemory"), ("maxmemory-policy", "maxmemory_policy")];
        names.into_iter().filter_map(|(setting, field)| Some((setting.to_owned(), self.0.get(field)?.clone())))
    }

    /// Returns whether the server never replies `OK` after a failed sync. An unknown version counts as an old one.
    pub(crate) fn reports_failed_syncs(&self) -> bool {
        let mut parts = self.text("redis_version").split('.').map(|part| part.parse().unwrap_or(0));
        (parts.next().unwrap_or(0), parts.next().unwrap_or(0)) >= REPORTS_FAILED_SYNCS
    }

    /// Predicts what a restart would do to a server with `appendonly yes`.
    pub(crate) fn restart(&self) -> Restart {
        let is_rewriting = self.text("aof_rewrite_in_progress") == "1" || self.text("aof_rewrite_scheduled") == "1";
        // `CONFIG SET appendonly yes` always starts a rewrite.
        if self.text("aof_last_rewrite_time_sec") == "-1" && !is_rewriting {
            return Restart::Loads;
        }
        // Redis 7 and later count subcommands, so at least the store's own `CONFIG GET` is listed. Earlier versions
        // count `CONFIG` as a whole.
        let counts_subcommands = self.0.keys().any(|name| name.starts_with("cmdstat_config|"));
        let is_complete = counts_subcommands && self.succeeded("config|resetstat") == 0;
        let set = self.succeeded("config|set");
        let saved = self.succeeded("config|rewrite");
        if is_complete && set == 0 {
            return Restart::Loads;
        }
        if is_rewriting && self.text("aof_base_size") == "0" {
            return Restart::Incomplete;
        }
        match (set, saved) {
            (0, 1..) => Restart::Loads,
            (1.., 0) => Restart::Unsaved,
            // The counters do not show whether the last `CONFIG REWRITE` came after the last change.
            _ => Restart::Unknown,
        }
    }

    /// Lowers the durability that the settings promise to what this server provides. Also returns the reason and the
    /// remedy.
    pub(crate) fn limit(&self, promised: Durability, restart: Restart) -> (Durability, Option<String>) {
        let volatile = |reason: &str| (Durability::Volatile, Some(reason.to_owned()));
        if promised == Durability::Volatile {
            return (promised, None);
        }
        match restart {
            Restart::Loads | Restart::Unknown => {}
            Restart::Incomplete => {
                return volatile(
                    "its initial append-only file is incomplete: wait until INFO persistence shows aof_rewrite_in_progress:0",
                );
            }
            Restart::Unsaved if self.text("config_file").is_empty() => {
                return volatile(
                    "CONFIG SET changes are lost on restart, and the server has no configuration file: pass these settings as command-line arguments",
                );
            }
            Restart::Unsaved => {
                return volatile("CONFIG SET changes are lost on restart: run CONFIG REWRITE");
            }
        }
        if promised == Durability::PowerLoss && self.0.is_empty() {
            let reason =
                "the server denies INFO, which shows its version and whether its settings are saved: allow INFO";
            return (Durability::ProcessCrash, Some(reason.to_owned()));
        }
        if promised == Durability::PowerLoss && !self.reports_failed_syncs() {
            let reason = format!("Redis {} replies OK after a failed sync: use Redis 6.2 or later", self.version());
            return (Durability::ProcessCrash, Some(reason));
        }
        (promised, None)
    }

    /// Returns a command's successful calls since startup or `CONFIG RESETSTAT`.
    fn succeeded(&self, command: &str) -> u64 {
        let stats = self.text(&format!("cmdstat_{command}"));
        let count = |name: &str| {
            let mut pairs = stats.split(',').filter_map(|pair| pair.split_once('='));
            pairs.find(|(found, _)| *found == name).and_then(|(_, count)| count.parse().ok()).unwrap_or(0_u64)
        };
        count("calls").saturating_sub(count("failed_calls"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_REWRITE: &str = "aof_rewrite_in_progress:1 aof_base_size:0";

    fn info(fields: &str) -> Info {
        Info::parse(&format!("# Server\r\n{}\r\n", fields.replace(' ', "\r\n")))
    }

    #[test]
    fn old_versions_hide_failed_syncs() {
        for (version, expected) in
            [("5.0.14", false), ("6.0.16", false), ("6.2.0", true), ("7.0.15", true), ("10.0", true), ("", false)]
        {
            assert_eq!(info(&format!("redis_version:{version}")).reports_failed_syncs(), expected, "{version}");
        }
        assert!(!Info::default().reports_failed_syncs());
    }

    #[test]
    fn unsaved_settings_are_detected() {
        const SET: &str = "cmdstat_config|set:calls=2,usec=9,rejected_calls=0,failed_calls=0";
        const REWRITTEN: &str = "cmdstat_config|rewrite:calls=1,usec=9,rejected_calls=0,failed_calls=0";
        const NOT_REWRITTEN: &str = "cmdstat_config|rewrite:calls=1,usec=9,rejected_calls=0,failed_calls=1";
        const RESET: &str = "cmdstat_config|resetstat:calls=1,usec=9";
        const GET: &str = "cmdstat_config|get:calls=6,usec=9";
        for (stats, expected) in [
            (vec![GET], Restart::Loads),
            (vec![GET, SET], Restart::Unsaved),
            (vec![GET, SET, NOT_REWRITTEN], Restart::Unsaved),
            (vec![GET, SET, REWRITTEN], Restart::Unknown),
            (vec![GET, RESET, REWRITTEN], Restart::Loads),
            (vec![GET, RESET], Restart::Unknown),
            (vec!["cmdstat_config:calls=8,usec=9"], Restart::Unknown),
        ] {
            let stats = stats.join(" ");
            let after_a_rewrite = info(&format!("aof_last_rewrite_time_sec:0 {stats}"));
            assert_eq!(after_a_rewrite.restart(), expected, "{stats}");
            let without_a_rewrite = info(&format!("aof_last_rewrite_time_sec:-1 {stats}"));
            assert_eq!(without_a_rewrite.restart(), Restart::Loads, "{stats}");
            // The file may have been on at the start, and be in its first rewrite.
            let in_the_first = info(&format!("aof_last_rewrite_time_sec:-1 {FIRST_REWRITE} {stats}"));
            let expected = if stats == GET { Restart::Loads } else { Restart::Incomplete };
            assert_eq!(in_the_first.restart(), expected, "{stats}");
        }
    }

    #[test]
    fn reduced_durability_has_reason_and_remedy() {
        let all = "redis_version:7.0.15 aof_last_rewrite_time_sec:0 cmdstat_config|set:calls=1";
        for (fields, expected, advice) in [
            (all.to_owned(), Durability::Volatile, "as command-line arguments"),
            (format!("{all} config_file:/etc/redis.conf"), Durability::Volatile, "CONFIG REWRITE"),
            (format!("{all} {FIRST_REWRITE}"), Durability::Volatile, "wait until"),
            ("redis_version:6.0.16 aof_last_rewrite_time_sec:-1".into(), Durability::ProcessCrash, "6.2 or later"),
        ] {
            let info = info(&fields);
            let (durability, reason) = info.limit(Durability::PowerLoss, info.restart());
            assert_eq!(durability, expected, "{fields}");
            assert!(reason.unwrap().contains(advice), "{fields}");
        }
        let saved = info("redis_version:7.0.15 aof_last_rewrite_time_sec:-1 aof_rewrite_in_progress:0");
        assert_eq!(saved.limit(Durability::PowerLoss, saved.restart()), (Durability::PowerLoss, None));
    }
}
