//! Notifications for a systemd service with `Type=notify` (`man sd_notify`).
//!
//! The `sd-notify` crate is not used because it cannot connect to abstract sockets, which container runtimes pass in
//! `NOTIFY_SOCKET`.

use std::{
    env,
    ffi::OsStr,
    fs, io,
    os::unix::net::{SocketAddr, UnixDatagram},
    process,
    sync::Arc,
    time::Duration,
};

use coracle::Node;
use tokio::time;

use crate::common::exit::Failure;

/// Send timeout for a busy service manager. Without READY=1, the service would never start.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a node without a leader counts as started. The other nodes may be waiting for it.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Polling interval while a node catches up.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);
/// Lists this process's cgroups on Linux.
const CGROUPS: &str = "/proc/self/cgroup";

/// Connection to the service manager, if one has started this process.
#[derive(Clone)]
pub(super) struct ServiceManager(Option<Arc<UnixDatagram>>);

/// Returns whether a service manager runs this process.
pub(super) fn is_managed() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

impl ServiceManager {
    /// Connects to the socket in `NOTIFY_SOCKET`. If the manager has a watchdog, resets it from now on.
    pub(super) fn connect() -> ServiceManager {
        let socket = env::var_os("NOTIFY_SOCKET").and_then(|name| {
            let connected = connect(&name);
            connected
                .inspect_err(|error| tracing::warn!(%error, ?name, "could not connect to the service manager"))
                .ok()
        });
        let manager = ServiceManager(socket.map(Arc::new));
        if let (Some(_), Some(time_max)) = (&manager.0, watchdog_time()) {
            tokio::spawn(manager.clone().reset_watchdog(time_max / 2));
        }
        manager
    }

    /// Reports a change, such as `READY=1`.
    pub(super) fn report(&self, change: &str) {
        if let Some(socket) = &self.0
            && let Err(error) = socket.send(change.as_bytes())
        {
            tracing::warn!(%error, change, "could not notify the service manager");
        }
    }

    /// Reports that the node is ready once it has caught up with its leader, so that a rolling restart does not stop
    /// the next node too early. A node without a leader or without disk space cannot catch up, and is not waited for.
    pub(super) async fn report_ready(self, node: Node) {
        while self.0.is_some() && node.wait_for_leader(LEADER_WAIT).await.is_some() && node.group().no_space().is_none()
        {
            let next = time::Instant::now() + CATCH_UP_INTERVAL;
            if let Ok(Ok(_)) = time::timeout(LEADER_WAIT, node.read_barrier()).await {
                break;
            }
            self.report(&format!("EXTEND_TIMEOUT_USEC={}", (4 * LEADER_WAIT).as_micros()));
            time::sleep_until(next).await;
        }
        self.report("READY=1");
    }

    /// Resets the manager's watchdog until the process exits. The runtime does not run this task if all its threads are
    /// blocked.
    async fn reset_watchdog(self, interval: Duration) {
        let mut ticks = time::interval(interval);
        loop {
            ticks.tick().await;
            self.report("WATCHDOG=1");
        }
    }
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address(name)?)?;
    // A manager that does not read must not block a runtime thread for long.
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    Ok(socket)
}

/// Returns a socket address. On Linux, names that begin with @ are abstract sockets.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

/// Explains how to restart a service if the failure suggests a `coracle serve` command. Typed into a terminal, that
/// command would run as another user, and often in another directory.
pub(crate) fn explain_service(failure: Failure) -> Failure {
    let has_command = failure.commands.iter().any(|command| command.starts_with("coracle serve "));
    let groups = env::var_os("NOTIFY_SOCKET").filter(|_| has_command).and_then(|_| fs::read_to_string(CGROUPS).ok());
    let joins = failure.commands.iter().any(|command| command.contains(" --join "));
    let detail = if joins { ", with `join` replacing any `peers` line" } else { "" };
    match groups.as_deref().and_then(service) {
        Some(name) => failure.note(&format!(
            "This node runs as a service: put these options in its --config file{detail}, then run `systemctl restart {name}`."
        )),
        None => failure,
    }
}

/// Extracts the service name from a process's cgroup list.
fn service(groups: &str) -> Option<&str> {
    groups.lines().filter_map(|group| group.rsplit('/').next()).find(|name| name.ends_with(".service"))
}

/// Returns the time after which the manager restarts a silent process.
fn watchdog_time() -> Option<Duration> {
    let number = |name: &str| env::var(name).ok()?.parse::<u64>().ok();
    let is_for_this = number("WATCHDOG_PID").is_none_or(|process| process == u64::from(process::id()));
    number("WATCHDOG_USEC").filter(|time| is_for_this && *time > 1).map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_the_service_is_that_of_its_control_group() {
        assert_eq!(service("0::/system.slice/coracle.service\n"), Some("coracle.service"));
        assert_eq!(service("1:name=systemd:/system.slice/a.service\n0::/\n"), Some("a.service"));
        assert_eq!(service("0::/user.slice/user-0.slice/session-1.scope\n"), None);
    }
}
