//! The audit log: `tracing` events for authentication failures, denied requests, backups, and changes to users and
//! members.
//!
//! Events never contain credentials, keys or values. Key names are omitted too, because they often contain session IDs.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use coracle::{
    Observation, Observer,
    level::{Error, Result},
    transport::LogLimit,
};
use tracing::field::display;

use crate::listener::Peer;

const TARGET: &str = "coracle::audit";
const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum events per interval, for each kind that unprivileged clients can cause.
const EVENTS_MAX: u32 = 60;
/// Maximum admin actions per interval.
const ADMIN_EVENTS_MAX: u32 = 1000;
const TEXT_CHARS_MAX: usize = 512;

/// Separate limits keep a flood of one kind of event from hiding the others.
struct Limits {
    logins: LogLimit,
    denials: LogLimit,
    self_service: LogLimit,
    backups: LogLimit,
    dumps: LogLimit,
    admin: LogLimit,
}

/// A node's audit log, with the client to which events are attributed. Clones share the rate limits.
#[derive(Clone)]
pub(crate) struct Audit {
    limits: Arc<Limits>,
    client: Option<SocketAddr>,
    port: Option<u16>,
    user: Option<Arc<str>>,
}

/// Logs an event with the client's fields, if the limit permits it.
macro_rules! record {
    ($level:ident, $audit:expr, $limit:expr, $($fields:tt)*) => {
        if let Some(suppressed) = $limit.permit() {
            let user = $audit.user.as_deref();
            let client = $audit.client.map(display);
            let port = $audit.port;
            let suppressed = (suppressed > 0).then_some(suppressed);
            tracing::$level!(target: TARGET, user, client, port, suppressed, $($fields)*);
        }
    };
}

impl Audit {
    pub(super) fn new() -> Audit {
        let [logins, denials, self_service, backups, dumps] = [(); 5].map(|()| LogLimit::new(EVENTS_MAX, INTERVAL));
        let limits =
            Limits { logins, denials, self_service, backups, dumps, admin: LogLimit::new(ADMIN_EVENTS_MAX, INTERVAL) };
        Audit { limits: Arc::new(limits), client: None, port: None, user: None }
    }

    /// Returns a handle that attributes events to a connection's client.
    pub(crate) fn of(&self, peer: &Peer, user: Option<&str>) -> Audit {
        Audit { limits: Arc::clone(&self.limits), client: peer.address, port: peer.port, user: user.map(Arc::from) }
    }

    /// Records an error if it rejects the client's credentials.
    pub(crate) fn check_login(&self, error: &Error) {
        if let Error::Unauthenticated(reason) = error {
            record!(warn, self, self.limits.logins, reason = shorten(reason), "authentication failed");
        }
    }

    pub(crate) fn denied(&self, request: &str) {
        record!(warn, self, self.limits.denials, request = shorten(request), "request denied");
    }

    /// Records a request's result if it is a denial.
    pub(crate) fn check<T>(&self, request: &str, result: &Result<T>) {
        if let Err(Error::PermissionDenied(_)) = result {
            self.denied(request);
        }
    }

    /// Records a backup before any data is sent, so that a client cannot hide it by disconnecting early.
    pub(crate) fn backup_started(&self, stale: bool) {
        record!(info, self, self.limits.backups, stale, "backup started");
    }

    /// Records that an admin has read a typed state machine's `state` or `log`.
    pub(crate) fn dumped(&self, what: &str, index: u64) {
        record!(info, self, self.limits.dumps, index, "{what} read");
    }

    /// Starts recording an action that only admins can request.
    pub(crate) fn admin_action(&self, name: &'static str, details: &str) -> Action<'_> {
        let details = (!details.is_empty()).then(|| shorten(details));
        Action { audit: self, limit: &self.limits.admin, name, details, error: Some(CANCELLED.to_owned()) }
    }

    /// Starts recording an action that any user can request.
    pub(crate) fn user_action(&self, name: &'static str) -> Action<'_> {
        Action { audit: self, limit: &self.limits.self_service, name, details: None, error: Some(CANCELLED.to_owned()) }
    }

    /// Records committed membership changes, including those that came through the peer port or another node.
    pub(crate) async fn follow_members(self, mut observer: Observer) {
        while let Some(observation) = observer.next().await {
            let (verb, record) = match observation {
                Observation::MemberJoined(record) => ("added", record),
                Observation::MemberChanged(record) => ("changed", record),
                Observation::MemberLeft(record) => ("removed", record),
                _ => continue,
            };
            let role = format!("{:?}", record.role).to_lowercase();
            let addresses = shorten(&record.addresses.join(","));
            record!(info, self, self.limits.admin, member = %record.id, role, addresses, "member {verb}");
        }
    }
}

const CANCELLED: &str = "outcome unknown: the request was cancelled";

/// A requested change. It is logged when dropped, so that a client cannot hide it by cancelling the request.
pub(crate) struct Action<'a> {
    audit: &'a Audit,
    limit: &'a LogLimit,
    name: &'static str,
    details: Option<String>,
    error: Option<String>,
}

impl Action<'_> {
    pub(crate) async fn run<T, E: ToString>(
        mut self,
        change: impl Future<Output = std::result::Result<T, E>>,
    ) -> std::result::Result<T, E> {
        let result = change.await;
        self.error = result.as_ref().err().map(|error| shorten(&error.to_string()));
        result
    }
}

impl Drop for Action<'_> {
    fn drop(&mut self) {
        let details = self.details.as_deref();
        let outcome = self.error.as_deref().unwrap_or("ok");
        record!(info, self.audit, self.limit, details, outcome, "{}", self.name);
    }
}

fn shorten(text: &str) -> String {
    text.char_indices().nth(TEXT_CHARS_MAX).map_or_else(|| text.to_owned(), |(end, _)| format!("{}...", &text[..end]))
}
