//! HTTP connections and their authentication.

use std::sync::{Arc, OnceLock};

use coracle::{
    BootstrapControl,
    level::{Error, Result, auth::UserId},
};
use parking_lot::Mutex;
use tonic::codegen::http::{
    HeaderMap, HeaderValue,
    header::{AUTHORIZATION, HOST},
};

use super::{host, port::Served};
use crate::{
    auth::Caller,
    listener::{Activity, Peer},
};

pub(super) struct Connection {
    /// The node, once it has started.
    pub(super) served: Arc<OnceLock<Served>>,
    /// The node's progress until then.
    pub(super) bootstrap: BootstrapControl,
    pub(super) activity: Activity,
    pub(super) peer: Peer,
    /// The last authenticated client with its header, cached because password checks are expensive.
    latest: Mutex<Option<(Option<HeaderValue>, Caller)>>,
}

impl Connection {
    pub(super) fn new(
        served: Arc<OnceLock<Served>>,
        bootstrap: BootstrapControl,
        peer: Peer,
        activity: Activity,
    ) -> Connection {
        Connection { served, bootstrap, activity, peer, latest: Mutex::default() }
    }

    /// Authenticates the client as the other ports do.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] without valid credentials, and [`Error::PermissionDenied`] for a host that is not
    /// this node.
    pub(super) async fn log_in(&self, served: &Served, headers: &HeaderMap) -> Result<Caller> {
        let header = headers.get(AUTHORIZATION);
        let requested = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        if host::is_own(requested, &served.names) {
            return self.authenticate(served, header).await;
        }
        // A cluster without users accepts any header, which proves nothing.
        if header.is_some() && served.access.users().is_ok_and(|users| !users.table().is_empty()) {
            let caller = self.authenticate(served, header).await?;
            if caller.user()?.id != UserId::ANYONE {
                return Ok(caller);
            }
        }
        served.access.audit.of(&self.peer, None).denied("HTTP request for another host");
        let reason = format!("unrecognized host \"{requested}\"; use the node's IP address, or authenticate");
        Err(Error::PermissionDenied(reason))
    }

    async fn authenticate(&self, served: &Served, header: Option<&HeaderValue>) -> Result<Caller> {
        if let Some(caller) = self.known(header) {
            return Ok(caller);
        }
        let caller = served.access.log_in_with_header(&self.peer, header).await?;
        // A recovery token grants no access here.
        caller.user()?;
        *self.latest.lock() = Some((header.cloned(), caller.clone()));
        Ok(caller)
    }

    /// Returns the cached client if it sent the same header and still has access.
    fn known(&self, header: Option<&HeaderValue>) -> Option<Caller> {
        let latest = self.latest.lock();
        let (known, caller) = latest.as_ref()?;
        (known.as_ref() == header && caller.user().is_ok()).then(|| caller.clone())
    }
}
