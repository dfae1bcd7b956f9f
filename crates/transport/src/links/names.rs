//! Host name lookups that outlast a connection attempt.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::AbortHandle,
    time::{Instant, timeout, timeout_at},
};

use crate::{LogLimit, links::LOG_INTERVAL};

/// Time after which a lookup counts as slow, and the last good addresses are used meanwhile.
const PATIENCE: Duration = Duration::from_millis(200);
/// Time after which a lookup is abandoned. With its defaults, glibc gives up on three dead name servers after 30 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of names at which all are forgotten.
const NAMES_MAX: usize = 4096;

/// Remembers each host name's last good addresses, so that a slow or failing name server does not cut off peers.
///
/// Every call still looks the name up, because DNS records can change. Calls for one name share a lookup, which
/// continues when they give up. Dropping this value stops all lookups.
#[derive(Debug)]
pub struct HostNames {
    names: Mutex<HashMap<(String, u16), Arc<Lookup>>>,
    log: LogLimit,
}

#[derive(Debug)]
struct Lookup {
    started: Instant,
    /// The addresses from the last successful lookup.
    last_good: Option<Vec<SocketAddr>>,
    result: watch::Receiver<Option<io::Result<Vec<SocketAddr>>>>,
    task: AbortHandle,
}

impl Default for HostNames {
    fn default() -> HostNames {
        HostNames { names: Mutex::default(), log: LogLimit::new(1, LOG_INTERVAL) }
    }
}

impl HostNames {
    /// Returns the result of `look_up`, or the last good addresses if it is slow or fails.
    ///
    /// # Errors
    /// Fails if the name has never resolved, and the lookup fails or takes longer than `wait_max`.
    pub async fn resolve(
        &self,
        (host, port): (&str, u16),
        wait_max: Duration,
        look_up: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if host.parse::<IpAddr>().is_ok() {
            // A custom resolver may translate addresses too.
            return super::connect_within(wait_max, look_up).await;
        }
        let lookup = self.join_or_start((host.to_owned(), port), look_up);
        let deadline = match lookup.last_good {
            Some(_) => lookup.started + PATIENCE.min(wait_max),
            None => Instant::now() + wait_max.min(LOOKUP_TIMEOUT),
        };
        let error = match lookup.wait_until(deadline).await {
            Ok(addresses) => return Ok(addresses),
            Err(error) => io::Error::new(error.kind(), format!("DNS lookup for {host} failed: {error}")),
        };
        let Some(addresses) = lookup.last_good.clone() else { return Err(error) };
        if let Some(suppressed) = self.log.permit() {
            tracing::warn!(?addresses, suppressed, "{error}; trying its last known addresses");
        }
        Ok(addresses)
    }

    fn join_or_start(
        &self,
        name: (String, u16),
        look_up: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> Arc<Lookup> {
        let mut names = self.names.lock();
        let last_good = match names.get(&name) {
            Some(earlier) => match &*earlier.result.borrow() {
                None if !earlier.task.is_finished() => return Arc::clone(earlier),
                Some(Ok(addresses)) if !addresses.is_empty() => Some(addresses.clone()),
                _ => earlier.last_good.clone(),
            },
            None => None,
        };
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let lookup = Arc::new(Lookup::start(last_good, look_up));
        names.insert(name, Arc::clone(&lookup));
        lookup
    }
}

impl Lookup {
    fn start(
        last_good: Option<Vec<SocketAddr>>,
        look_up: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> Lookup {
        let (sender, result) = watch::channel(None);
        let task = tokio::spawn(async move {
            let found = timeout(LOOKUP_TIMEOUT, look_up).await;
            sender.send_replace(Some(found.unwrap_or_else(|_| Err(no_response(LOOKUP_TIMEOUT)))));
        });
        Lookup { started: Instant::now(), last_good, result, task: task.abort_handle() }
    }

    async fn wait_until(&self, deadline: Instant) -> io::Result<Vec<SocketAddr>> {
        let mut result = self.result.clone();
        // The value below tells whether the lookup has ended.
        let _ = timeout_at(deadline, result.wait_for(Option::is_some)).await;
        match &*self.result.borrow() {
            Some(Ok(addresses)) => Ok(addresses.clone()),
            Some(Err(error)) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Err(no_response(self.started.elapsed())),
        }
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn no_response(waited: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response from a name server after {waited:.1?}"))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::sleep;

    use super::*;

    const NAME: (&str, u16) = ("node.test", 1);
    const WAIT_MAX: Duration = Duration::from_secs(2);
    /// The time that glibc waits for a dead name server.
    const SLOW: Duration = Duration::from_secs(5);

    fn addresses(last: u8) -> Vec<SocketAddr> {
        vec![([192, 0, 2, last], 1).into()]
    }

    async fn slowly(last: u8) -> io::Result<Vec<SocketAddr>> {
        sleep(SLOW).await;
        Ok(addresses(last))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_first_lookup_completes_across_attempts() {
        let names = HostNames::default();
        for _ in 0..2 {
            let error = names.resolve(NAME, WAIT_MAX, slowly(1)).await.unwrap_err().to_string();
            assert!(error.starts_with("DNS lookup for node.test failed: no response"), "{error}");
        }
        assert_eq!(names.resolve(NAME, WAIT_MAX, pending()).await.unwrap(), addresses(1));
    }

    #[tokio::test(start_paused = true)]
    async fn last_good_addresses_are_used_until_a_slow_lookup_replaces_them() {
        let names = HostNames::default();
        names.resolve(NAME, WAIT_MAX, ready(Ok(addresses(1)))).await.unwrap();
        let began = Instant::now();
        for _ in 0..3 {
            assert_eq!(names.resolve(NAME, WAIT_MAX, slowly(2)).await.unwrap(), addresses(1));
        }
        assert_eq!(began.elapsed(), PATIENCE);

        sleep(SLOW).await;

        assert_eq!(names.resolve(NAME, WAIT_MAX, slowly(3)).await.unwrap(), addresses(2));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_or_hung_lookup_keeps_the_addresses_and_a_quick_one_changes_them() {
        let names = HostNames::default();
        let failure = || ready(Err(io::Error::other("refused")));
        assert!(names.resolve(NAME, WAIT_MAX, failure()).await.unwrap_err().to_string().ends_with("refused"));
        names.resolve(NAME, WAIT_MAX, ready(Ok(addresses(1)))).await.unwrap();

        assert_eq!(names.resolve(NAME, WAIT_MAX, failure()).await.unwrap(), addresses(1));
        assert_eq!(names.resolve(NAME, WAIT_MAX, pending()).await.unwrap(), addresses(1));
        sleep(LOOKUP_TIMEOUT).await;

        assert_eq!(names.resolve(NAME, WAIT_MAX, ready(Ok(addresses(2)))).await.unwrap(), addresses(2));
    }
}
