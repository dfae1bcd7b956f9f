//! The options of `CONFIG GET` and `CONFIG SET`. They are per node, and last until it restarts.
//!
//! Tuning options for Redis's internals are remembered but have no effect. An option that would promise different
//! behavior, such as eviction, accepts only its current value.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use bytes::Bytes;

use crate::{data::keys::DATABASES, error, number, options::PortKind, resp::Reply};

/// The option that the pub/sub hub stores, because it applies to the whole cluster.
pub(crate) const EVENTS_OPTION: &str = "notify-keyspace-events";

/// Maximum slow log length, regardless of `slowlog-max-len`. An entry takes up to 5 KiB.
const SLOW_ENTRIES_MAX: i64 = 4096;

/// The values that a tunable option accepts.
#[derive(Clone, Copy)]
enum Kind {
    Switch,
    Integer(i64, i64),
    /// A number of bytes, with an optional unit such as `kb`.
    Size,
    Choice(&'static [&'static str]),
}

const COUNT: Kind = Kind::Integer(0, i64::MAX);
const SMALL_COUNT: Kind = Kind::Integer(0, i32::MAX as i64);

/// Positions in [`TUNABLE`] for the options that have an effect.
const SLOW_MICROS: usize = 0;
const SLOW_ENTRIES: usize = 1;

/// Names, kinds and defaults. Further names are aliases.
const TUNABLE: [(&[&str], Kind, i64); 32] = [
    (&["slowlog-log-slower-than"], Kind::Integer(-1, i64::MAX), 10_000),
    (&["slowlog-max-len"], COUNT, 128),
    (&["active-expire-effort"], Kind::Integer(1, 10), 1),
    (&["activedefrag"], Kind::Switch, 0),
    (&["activerehashing"], Kind::Switch, 1),
    (&["busy-reply-threshold", "lua-time-limit"], COUNT, 5000),
    (&["dynamic-hz"], Kind::Switch, 1),
    (&["hash-max-listpack-entries", "hash-max-ziplist-entries"], COUNT, 512),
    (&["hash-max-listpack-value", "hash-max-ziplist-value"], Kind::Size, 64),
    (&["hll-sparse-max-bytes"], Kind::Size, 3000),
    (&["hz"], SMALL_COUNT, 10),
    (&["lazyfree-lazy-eviction"], Kind::Switch, 0),
    (&["lazyfree-lazy-expire"], Kind::Switch, 0),
    (&["lazyfree-lazy-server-del"], Kind::Switch, 0),
    (&["lazyfree-lazy-user-del"], Kind::Switch, 0),
    (&["lazyfree-lazy-user-flush"], Kind::Switch, 0),
    (&["lfu-decay-time"], SMALL_COUNT, 1),
    (&["lfu-log-factor"], SMALL_COUNT, 10),
    (&["list-compress-depth"], SMALL_COUNT, 0),
    (&["list-max-listpack-size", "list-max-ziplist-size"], Kind::Integer(i32::MIN as i64, i32::MAX as i64), -2),
    (&["maxmemory-samples"], Kind::Integer(1, i32::MAX as i64), 5),
    (&["rdbcompression"], Kind::Switch, 1),
    (&["repl-ping-replica-period", "repl-ping-slave-period"], Kind::Integer(1, i32::MAX as i64), 10),
    (&["sanitize-dump-payload"], Kind::Choice(&["no", "yes", "clients"]), 0),
    (&["set-max-intset-entries"], COUNT, 512),
    (&["set-max-listpack-entries"], COUNT, 128),
    (&["set-max-listpack-value"], Kind::Size, 64),
    (&["stop-writes-on-bgsave-error"], Kind::Switch, 1),
    (&["stream-node-max-bytes"], Kind::Size, 4096),
    (&["stream-node-max-entries"], COUNT, 100),
    (&["zset-max-listpack-entries", "zset-max-ziplist-entries"], COUNT, 128),
    (&["zset-max-listpack-value", "zset-max-ziplist-value"], Kind::Size, 64),
];

/// A node's options.
pub(crate) struct Config {
    fixed: Vec<(&'static str, String)>,
    /// In the order of [`TUNABLE`].
    values: [AtomicI64; TUNABLE.len()],
}

/// The validated arguments of `CONFIG SET`.
#[derive(Default)]
pub(crate) struct Change<'a> {
    values: Vec<(usize, i64)>,
    /// The new value of [`EVENTS_OPTION`].
    pub(crate) events: Option<&'a Bytes>,
}

impl Change<'_> {
    pub(crate) fn has_tunables(&self) -> bool {
        !self.values.is_empty()
    }
}

impl Config {
    pub(crate) fn new(kind: PortKind, address: SocketAddr, connections_max: usize) -> Config {
        let texts = [
            ("appendfsync", "always"),
            ("appendonly", "yes"),
            ("cluster-allow-reads-when-down", "no"),
            ("cluster-enabled", if kind == PortKind::Cluster { "yes" } else { "no" }),
            ("cluster-require-full-coverage", "yes"),
            ("daemonize", "no"),
            ("enable-debug-command", "no"),
            ("enable-module-command", "no"),
            ("latency-monitor-threshold", "0"),
            ("latency-tracking", "no"),
            ("maxmemory", "0"),
            ("maxmemory-policy", "noeviction"),
            ("min-replicas-to-write", "0"),
            ("min-slaves-to-write", "0"),
            ("replica-announced", "yes"),
            ("replica-priority", "100"),
            ("replica-read-only", "no"),
            ("save", ""),
            ("slave-priority", "100"),
            ("slave-read-only", "no"),
            ("timeout", "0"),
            ("unixsocket", ""),
        ];
        let numbers = [
            ("bind", address.ip().to_string()),
            ("databases", if kind == PortKind::Cluster { 1 } else { DATABASES }.to_string()),
            ("maxclients", connections_max.to_string()),
            ("port", address.port().to_string()),
            ("tcp-keepalive", coracle_listener::KEEPALIVE.as_secs().to_string()),
        ];
        let fixed = texts.into_iter().map(|(name, value)| (name, value.to_owned())).chain(numbers).collect();
        Config { fixed, values: TUNABLE.map(|(_, _, default)| AtomicI64::new(default)) }
    }

    /// Returns whether a command of this duration belongs in the slow log.
    pub(crate) fn is_slow(&self, duration: Duration) -> bool {
        let micros = u64::try_from(self.values[SLOW_MICROS].load(Ordering::Relaxed));
        micros.is_ok_and(|micros| duration >= Duration::from_micros(micros))
    }

    pub(crate) fn slow_entries_max(&self) -> usize {
        self.values[SLOW_ENTRIES].load(Ordering::Relaxed).min(SLOW_ENTRIES_MAX) as usize
    }

    /// Returns a numeric option's value.
    pub(crate) fn number(&self, name: &str) -> Option<i64> {
        let index = TUNABLE.iter().position(|(names, ..)| names.contains(&name))?;
        Some(self.values[index].load(Ordering::Relaxed))
    }

    /// Returns all options except [`EVENTS_OPTION`].
    pub(crate) fn all(&self) -> Vec<(&'static str, String)> {
        let tunable = TUNABLE.iter().zip(&self.values).flat_map(|((names, kind, _), value)| {
            names.iter().map(|name| (*name, kind.format(value.load(Ordering::Relaxed))))
        });
        self.fixed.iter().cloned().chain(tunable).collect()
    }

    /// Validates names and values, without changing anything.
    pub(crate) fn parse<'a>(&self, pairs: &'a [[Bytes; 2]]) -> Result<Change<'a>, Reply> {
        let mut change = Change::default();
        for (number, [name, value]) in pairs.iter().enumerate() {
            let shown = error::shown(name);
            let failed = |why: &str| {
                Reply::error(format!("ERR CONFIG SET failed (possibly related to argument '{shown}') - {why}"))
            };
            let is_named = |option: &str| name.eq_ignore_ascii_case(option.as_bytes());
            // Rejecting duplicates also bounds the loop by the number of options.
            if pairs[..number].iter().any(|[earlier, _]| earlier.eq_ignore_ascii_case(name)) {
                return Err(failed("duplicate parameter"));
            }
            if is_named(EVENTS_OPTION) {
                change.events = Some(value);
            } else if let Some(index) = TUNABLE.iter().position(|(names, ..)| names.iter().any(|it| is_named(it))) {
                change.values.push((index, TUNABLE[index].1.parse(value).map_err(|why| failed(&why))?));
            } else if let Some((_, current)) = self.fixed.iter().find(|(option, _)| is_named(option)) {
                if !value.eq_ignore_ascii_case(current.as_bytes()) {
                    return Err(failed("can't set immutable config"));
                }
            } else {
                let error = format!("ERR Unknown option or number of arguments for CONFIG SET - '{shown}'");
                return Err(Reply::error(error));
            }
        }
        Ok(change)
    }

    pub(crate) fn apply(&self, change: &Change<'_>) {
        change.values.iter().for_each(|(index, value)| self.values[*index].store(*value, Ordering::Relaxed));
    }
}

impl Kind {
    fn parse(self, text: &[u8]) -> Result<i64, String> {
        let position = |words: &[&str]| {
            (0..).zip(words).find(|(_, word)| text.eq_ignore_ascii_case(word.as_bytes())).map(|(index, _)| index)
        };
        match self {
            Kind::Switch => position(&["no", "yes"]).ok_or_else(|| "argument must be 'yes' or 'no'".to_owned()),
            Kind::Choice(words) => {
                position(words).ok_or_else(|| format!("argument(s) must be one of the following: {}", words.join(", ")))
            }
            Kind::Size => size(text).ok_or_else(|| "argument must be a memory value".to_owned()),
            Kind::Integer(min, max) => match number::integer(text) {
                Some(value) if (min..=max).contains(&value) => Ok(value),
                Some(_) => Err(format!("argument must be between {min} and {max} inclusive")),
                None => Err("argument couldn't be parsed into an integer".to_owned()),
            },
        }
    }

    fn format(self, value: i64) -> String {
        match self {
            Kind::Switch => if value == 0 { "no" } else { "yes" }.to_owned(),
            Kind::Choice(words) => words[value as usize].to_owned(),
            Kind::Size | Kind::Integer(..) => value.to_string(),
        }
    }
}

fn size(text: &[u8]) -> Option<i64> {
    let (digits, unit) = text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let units =
        [("", 1), ("b", 1), ("k", 1000), ("kb", 1 << 10), ("m", 1_000_000), ("mb", 1 << 20), ("g", 1_000_000_000)];
    let (_, factor) =
        units.into_iter().chain([("gb", 1 << 30)]).find(|(name, _)| unit.eq_ignore_ascii_case(name.as_bytes()))?;
    number::integer(digits)?.checked_mul(factor)
}
