//! A fault-injecting connection between processes and a store.

use std::{future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::{
    Error, Options, Result, Store,
    session::{Backend, Reply, Request, Session, Update},
};

#[derive(Clone)]
pub(super) struct Link {
    store: Store,
    faults: Arc<Mutex<Faults>>,
}

#[derive(Clone, Copy, Default)]
struct Faults {
    is_cut: bool,
    /// Selects the request after which the connection is cut, so that its response is lost.
    last: Option<fn(&Request) -> bool>,
    /// Time until the store executes a request.
    delay: Duration,
}

impl Link {
    pub(super) fn new(store: &Store) -> Link {
        Link { store: store.clone(), faults: Arc::default() }
    }

    pub(super) fn store(&self) -> Store {
        Store { backend: Arc::new(self.clone()) }
    }

    pub(super) fn cut(&self, is_cut: bool) {
        self.faults().is_cut = is_cut;
    }

    /// Cuts the connection after the store has executed a request, but before the response arrives.
    pub(super) fn cut_after(&self, last: fn(&Request) -> bool) {
        self.faults().last = Some(last);
    }

    pub(super) fn delay(&self, delay: Duration) {
        self.faults().delay = delay;
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock()
    }
}

impl Backend for Link {
    fn open(&self, options: &Options) -> Box<dyn Session> {
        Box::new(LinkedSession { session: self.store.backend.open(options), link: self.clone() })
    }
}

struct LinkedSession {
    session: Box<dyn Session>,
    link: Link,
}

#[async_trait]
impl Session for LinkedSession {
    async fn call(&mut self, request: &Request) -> Result<Reply> {
        let Faults { is_cut, last, delay } = *self.link.faults();
        if is_cut {
            return Err(Error::Unavailable("the connection is cut".to_owned()));
        }
        sleep(delay).await;
        let reply = self.session.call(request).await;
        if last.is_some_and(|is_last| is_last(request)) {
            *self.link.faults() = Faults { is_cut: true, last: None, delay };
            return Err(Error::Unavailable("the response is lost".to_owned()));
        }
        reply
    }

    async fn changed(&mut self) -> Update {
        if self.link.faults().is_cut { pending().await } else { self.session.changed().await }
    }

    fn poll_at(&self) -> Option<Instant> {
        self.session.poll_at()
    }
}
