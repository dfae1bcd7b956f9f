//! Options and their validation.

use std::{env, time::Duration};

use crate::{Error, Result};

/// Maximum length of IDs in bytes.
const ID_BYTES_MAX: usize = 255;
/// Minimum and maximum timeout. Databases measure TTLs in steps of up to 100 ms.
const TIMEOUT_RANGE: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(86_400)];
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// A process's identity and timing. All processes in a cluster should use the same intervals.
///
/// ```
/// use coracle_presence::Options;
///
/// let options = Options { cluster_id: "chat".to_owned(), ..Options::for_port(8080) };
/// assert!(options.node_id.ends_with(":8080"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// This process's ID. Default: the host name, plus the `PORT` environment variable if set, such as `web-1:8080`.
    pub node_id: String,
    /// The cluster name. Processes in different clusters do not see each other, even on the same store. Default:
    /// `default`.
    pub cluster_id: String,
    /// Heartbeat interval. Default: 500 ms.
    pub heartbeat_interval: Duration,
    /// Maximum interval between polls for changes and deaths, capped at a quarter of the timeout. Default: 500 ms.
    pub poll_interval: Duration,
    /// Time that a process may miss heartbeats before it is declared dead. Must be at least twice the other intervals.
    /// Default: 1 s.
    pub timeout: Duration,
    /// Whether to join on a Redis server that does not sync every write, or denies `INFO` or `CONFIG GET`. If it
    /// crashes, no process cleans up after the incarnations that it forgets. Default: `false`.
    pub allow_weaker_durability: bool,
}

impl Default for Options {
    fn default() -> Options {
        let host = host_name();
        Options {
            node_id: env::var("PORT").map_or(host.clone(), |port| format!("{host}:{port}")),
            cluster_id: "default".to_owned(),
            heartbeat_interval: Duration::from_millis(500),
            poll_interval: Duration::from_millis(500),
            timeout: Duration::from_secs(1),
            allow_weaker_durability: false,
        }
    }
}

impl Options {
    /// Returns the default options for a process that listens on `port`.
    pub fn for_port(port: u16) -> Options {
        Options { node_id: format!("{}:{port}", host_name()), ..Options::default() }
    }

    /// Checks all options together.
    pub(crate) fn validate(&self) -> Result<()> {
        let invalid = |text: String| Err(Error::InvalidOptions(text));
        let Options { node_id, cluster_id, heartbeat_interval, poll_interval, timeout, .. } = self;
        if node_id.is_empty() || node_id.len() > ID_BYTES_MAX || node_id.contains(char::is_control) {
            return invalid(format!(
                "node_id is {node_id:?}, expected 1 to {ID_BYTES_MAX} bytes without control characters"
            ));
        }
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if cluster_id.is_empty() || cluster_id.len() > ID_BYTES_MAX || !cluster_id.bytes().all(is_plain) {
            return invalid(format!(
                "cluster_id is {cluster_id:?}, expected 1 to {ID_BYTES_MAX} letters, digits, dots, hyphens and underscores"
            ));
        }
        let [shortest, longest] = TIMEOUT_RANGE;
        if !(shortest..=longest).contains(timeout) {
            return invalid(format!("timeout is {timeout:?}, expected {shortest:?} to {longest:?}"));
        }
        for (name, interval) in [("heartbeat_interval", heartbeat_interval), ("poll_interval", poll_interval)] {
            if !(INTERVAL_MIN..=*timeout / 2).contains(interval) {
                return invalid(format!(
                    "{name} is {interval:?}, expected {INTERVAL_MIN:?} to {:?}, which is half of the timeout",
                    *timeout / 2
                ));
            }
        }
        Ok(())
    }
}

/// Returns the host name, or `localhost` if the system has none.
fn host_name() -> String {
    let name = gethostname::gethostname().to_string_lossy().into_owned();
    if name.is_empty() { "localhost".to_owned() } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_options_are_valid() {
        let options = Options::default();
        options.validate().unwrap();
        let intervals = [options.heartbeat_interval, options.poll_interval, options.timeout].map(|i| i.as_millis());
        assert_eq!(intervals, [500, 500, 1000]);
        assert!(Options::for_port(80).node_id.strip_suffix(":80").is_some_and(|host| !host.is_empty()));
    }

    #[test]
    fn invalid_option_is_named() {
        let millis = Duration::from_millis;
        let valid = Options::default;
        for (options, part) in [
            (Options { node_id: String::new(), ..valid() }, "node_id"),
            (Options { node_id: "a\nb".to_owned(), ..valid() }, "node_id"),
            (Options { node_id: "a".repeat(256), ..valid() }, "node_id"),
            (Options { cluster_id: "a b".to_owned(), ..valid() }, "cluster_id"),
            (
                Options { heartbeat_interval: millis(501), ..valid() },
                "heartbeat_interval is 501ms, expected 10ms to 500ms",
            ),
            (Options { heartbeat_interval: Duration::ZERO, ..valid() }, "heartbeat_interval"),
            (Options { poll_interval: millis(1000), ..valid() }, "poll_interval"),
            (Options { timeout: millis(900), ..valid() }, "heartbeat_interval"),
            (Options { timeout: millis(100), ..valid() }, "timeout"),
            (Options { timeout: Duration::MAX, ..valid() }, "timeout"),
        ] {
            let error = options.validate().unwrap_err();
            assert!(matches!(&error, Error::InvalidOptions(text) if text.contains(part)), "{error}");
        }
    }
}
