//! Transfers between accounts in tables. Money is conserved, each transfer and its timer count once, a refused one
//! leaves nothing behind, and the replicas agree.

use std::collections::BTreeSet;

use anyhow::ensure;
use parking_lot::Mutex;

use super::{Client, Workload};
use crate::{
    application::{
        self, Call,
        accounts::{Audit, Request},
    },
    clients::{Clients, Failure, Outcome, eventually},
    os::Host,
    trace::{count, note, violation},
};

#[derive(Default)]
pub(super) struct Accounts {
    acknowledged: Mutex<BTreeSet<String>>,
    rejected: Mutex<BTreeSet<String>>,
}

impl Workload for Accounts {
    fn clients(&self) -> usize {
        4
    }

    fn run(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(1) {
            serial += 1;
            let rng = &mut client.rng;
            let request = match rng.u8(..16) {
                0 => Request::Audit,
                1 => Request::AuditStale,
                2 | 3 => Request::Verify,
                4 if rng.u8(..4) == 0 => Request::Reread { exceeds_limit: rng.bool() },
                _ => {
                    let id = format!("{}/{serial}", client.number);
                    Request::Transfer { id, from: rng.u8(..5), to: rng.u8(..5), amount: rng.i64(1..60) }
                }
            };
            let host = client.any_host();
            self.send(&client.clients, host, &request).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        for host in 1..=client.clients.shape.nodes {
            eventually("the accounts are settled", || {
                let pending = self.send(&client.clients, host, &Request::Audit)?.pending;
                ensure!(pending == 0, "{pending} timers are left");
                Ok(())
            });
        }
        eventually("the accounts' replicas are compared", || Ok(self.send(&client.clients, 1, &Request::Verify)?));
    }
}

impl Accounts {
    /// Waits until every replica has started, because a new group does not survive the loss of a member.
    pub(super) fn open(clients: &Clients) -> Accounts {
        let accounts = Accounts::default();
        for host in 1..=clients.shape.nodes {
            eventually("the accounts have started", || Ok(accounts.send(clients, host, &Request::Audit)?));
        }
        accounts
    }

    /// Sends a request, and checks its response.
    fn send(&self, clients: &Clients, host: Host, request: &Request) -> Outcome<Audit> {
        let earlier =
            if matches!(request, Request::Audit) { self.acknowledged.lock().clone() } else { BTreeSet::new() };
        let response: Outcome<Audit> = application::send(clients, host, &Call::Accounts(request.clone()));
        note(format_args!("accounts at n{host}: {request:?}: {:?}", response.as_ref().map(|audit| audit.lengths)));
        match (request, &response) {
            (Request::Transfer { id, .. }, Ok(_)) => _ = self.acknowledged.lock().insert(id.clone()),
            (Request::Transfer { id, .. }, Err(Failure::Rejected(_))) => _ = self.rejected.lock().insert(id.clone()),
            (Request::Audit | Request::AuditStale, Ok(audit)) => self.check_audit(audit, &earlier),
            _ => {}
        }
        response
    }

    fn check_audit(&self, audit: &Audit, acknowledged: &BTreeSet<String>) {
        let Audit { total, transfers, settled, pending, lengths } = audit;
        let ids: BTreeSet<String> = transfers.iter().map(|(id, _)| id.clone()).collect();
        for (holds, what) in [
            (*total == 0, "money is conserved"),
            (transfers.iter().chain(settled).all(|(_, times)| *times == 1), "each transfer and timer counts once"),
            (settled.len() + pending == transfers.len(), "each transfer is pending or settled"),
            (lengths.iter().all(|(counted, listed)| counted == listed), "a table's length is its number of rows"),
            (ids.is_superset(acknowledged), "no acknowledged transfer is lost"),
            (ids.is_disjoint(&self.rejected.lock()), "a refused transfer leaves nothing behind"),
        ] {
            if !holds {
                violation(format_args!("the accounts break the rule that {what}: {audit:?}"));
            }
        }
        count("account audits");
    }
}
