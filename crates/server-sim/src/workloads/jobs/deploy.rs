//! Checks the outcome of the rolling deploy, and then deploys a release that lacks an attribute (C20).

use anyhow::{Context, bail};
use coracle::typed::TypedError;
use fastrand::Rng;

use super::{Jobs, NewClient, OldClient, handle, send, send_changed};
use crate::{
    clients::{APPLICATION, Clients, eventually},
    service::{
        self, Release,
        jobs::{REJECTION, Unmarked},
    },
    shape::pick,
    trace::{count, violation},
    workloads::service::compare_replicas,
};

impl Jobs {
    /// Checks that the second release's additions work, and that what it has retired or changed is refused.
    pub(super) fn check_deployed(&self, clients: &Clients, jobs: &NewClient) {
        eventually("a new command is accepted", || Ok(send_changed(clients, jobs.cancel_alarms(0..1))?));
        let id = self.next_id();
        eventually("a new argument is accepted", || Ok(send(clients, jobs.submit(false, id, Some(true)))?));
        self.record(id, Ok(()));
        eventually("a changed query is answered", || Ok(send(clients, jobs.count(false))?));
        let old = OldClient::new(handle(clients, APPLICATION));
        expect_refusal("a retired command", || clients.block_on(old.cancel_alarm(0)));
        expect_refusal("a query's old form", || clients.block_on(old.count().into_future()).map(drop));
        count("job queues upgraded");
    }
}

fn expect_refusal(what: &str, send: impl Fn() -> Result<(), TypedError>) {
    eventually(&format!("{what} is refused"), || match send() {
        Ok(()) => violation(format_args!("{what} is accepted after the deploy")),
        Err(TypedError::Refused(_)) => Ok(()),
        Err(error) => bail!(error),
    });
}

/// Checks that such a release stops with the fix, while the other members continue, and that a rollback heals it.
pub(super) fn check_unmarked(clients: &Clients, jobs: &NewClient, rng: &mut Rng) {
    let host = rng.u8(1..=clients.shape.nodes);
    let (change, name) = pick(rng, &[(Unmarked::Command, "`redraw`"), (Unmarked::Argument, "`redraws` of `draw`")]);
    service::install(host, Release::Unmarked(change));
    let reason = eventually("a release without an attribute stops", || REJECTION.lock().take().context("it runs"));
    if !reason.contains(name) {
        violation(format_args!("a release with an unmarked {change:?} has stopped for another reason: {reason}"));
    }
    eventually("the other members continue", || Ok(send(clients, jobs.draw())?));
    service::install(host, Release::Second);
    compare_replicas(clients);
    count(&format!("job releases stopped for an unmarked {change:?}"));
}
