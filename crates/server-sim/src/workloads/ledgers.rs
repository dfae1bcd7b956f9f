//! Groups with state outside their store keep one order of entries, while they hibernate, balance their leaders, lose
//! and regain members, and are deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::{Client, Workload};
use crate::{
    application::{self, Call, DELETED, GROUPS, REJOINED, Request, STEADY},
    clients::{Clients, Failure, Outcome, eventually},
    os::{self, Host},
    shape::{pick, up_to},
    trace::{count, note, violation},
};

/// Everything that clients have seen of one group.
#[derive(Default)]
struct Seen {
    /// The entry after each entry. The first one follows the empty string.
    successors: BTreeMap<String, String>,
    /// The greatest length of the ledger.
    len: usize,
    rejected: BTreeSet<String>,
    /// The leader of each term.
    leaders: BTreeMap<String, String>,
}

pub(super) struct Ledgers(Mutex<BTreeMap<u64, Seen>>);

impl Workload for Ledgers {
    fn clients(&self) -> usize {
        5
    }

    fn run(&self, client: &mut Client) {
        match client.number {
            // A group that a member has left may not survive the loss of a disk.
            _ if client.shape().replaces_wiped() => self.use_ledgers(client),
            0 => leave_and_rejoin(client),
            1 => self.delete_group(client),
            _ => self.use_ledgers(client),
        }
    }

    fn check(&self, client: &mut Client) {
        let clients = &client.clients;
        let hosts = 1..=client.shape().nodes;
        for host in hosts.clone() {
            retry(clients, host, REJOINED, &Request::Join);
            retry(clients, host, STEADY, &Request::SetMetadata(format!("host {host}")));
        }
        for host in hosts.clone() {
            if !clients.shape.replaces_wiped() {
                wait_for(clients, host, DELETED, &Request::State, "Some(Deleted)");
            }
            wait_for(clients, host, STEADY, &Request::Metadata, &format!("host {}", host % hosts.end() + 1));
            for group in [STEADY, REJOINED] {
                eventually("a ledger is written and read", || self.write_and_read(clients, host, group));
            }
        }
        for (group, seen) in &*self.0.lock() {
            if let Some(entry) = seen.successors.values().find(|entry| seen.rejected.contains(*entry)) {
                violation(format_args!("group {group} has applied {entry}, which it had rejected"));
            }
        }
    }
}

impl Ledgers {
    /// If disks will be lost, waits until every replica has started, because a new group would not survive that.
    pub(super) fn open(clients: &Clients) -> Ledgers {
        for host in (1..=clients.shape.nodes).filter(|_| clients.shape.replaces_wiped()) {
            GROUPS.into_iter().for_each(|group| retry(clients, host, group, &Request::Read));
        }
        Ledgers(Mutex::default())
    }

    /// Appends an entry, which every replica's state and the log must then have.
    fn write_and_read(&self, clients: &Clients, host: Host, group: u64) -> Result<()> {
        let entry = format!("last/{:?}", os::now());
        let other = host % clients.shape.nodes + 1;
        self.send(clients, host, group, &Request::AppendAndWait(entry.clone()))?;
        // A replica of the other group may not be a member just now.
        if group == STEADY && !self.send(clients, other, group, &Request::ReadStale)?.contains(&entry) {
            violation(format_args!("n{other} lacks {entry}, which it has reported as applied"));
        }
        ensure!(self.send(clients, host, group, &Request::Subscribe)?.contains(&entry), "the log lacks {entry}");
        Ok(self.send(clients, host, group, &Request::Read).map(drop)?)
    }

    fn delete_group(&self, client: &mut Client) {
        sleep(client.clients.shape.duration - up_to(&mut client.rng, client.clients.shape.duration));
        let host = client.any_host();
        retry(&client.clients, host, DELETED, &Request::Delete);
        for host in 1..=client.shape().nodes {
            if self.send(&client.clients, host, DELETED, &Request::Append(format!("late/{host}"))).is_ok() {
                violation(format_args!("n{host} has accepted an entry for a deleted group"));
            }
        }
    }

    fn use_ledgers(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(1) {
            serial += 1;
            let entry = format!("{}/{serial}", client.number);
            let request = match client.rng.u8(..14) {
                0 => Request::AppendAndWait(entry),
                1 => Request::Read,
                2 => Request::ReadStale,
                3 => Request::CatchUp,
                4 => Request::Subscribe,
                5 => Request::Observe,
                6 => Request::SetMetadata(entry),
                _ => Request::Append(entry),
            };
            let host = client.any_host();
            let group = pick(&mut client.rng, &GROUPS);
            self.send(&client.clients, host, group, &request).ok();
        }
    }

    /// Sends a request, and compares its response with all earlier ones.
    fn send(&self, clients: &Clients, host: Host, group: u64, request: &Request) -> Outcome<Vec<String>> {
        let len_before = self.0.lock().entry(group).or_default().len;
        let response = call(clients, host, group, request);
        let mut all = self.0.lock();
        let seen = all.entry(group).or_default();
        let is_consistent = match (request, &response) {
            (Request::Append(entry) | Request::AppendAndWait(entry), Ok(ledger)) => {
                ledger.last() == Some(entry) && seen.add_ledger(ledger, len_before + 1)
            }
            (Request::Append(entry) | Request::AppendAndWait(entry), Err(Failure::Rejected(_))) => {
                seen.rejected.insert(entry.clone())
            }
            (Request::Read | Request::CatchUp, Ok(ledger)) => seen.add_ledger(ledger, len_before),
            (Request::ReadStale, Ok(ledger)) => seen.add_ledger(ledger, 0),
            (Request::Subscribe, Ok(entries)) => seen.add_run(entries),
            (Request::Observe, Ok(leaders)) => {
                let mut leaders = leaders.iter().filter_map(|text| text.split_once(' '));
                leaders.all(|(term, leader)| add(&mut seen.leaders, term, leader))
            }
            _ => true,
        };
        if !is_consistent {
            violation(format_args!("{request:?} on group {group} with {len_before} entries has returned {response:?}"));
        }
        response.inspect(|_| count("ledger responses checked"))
    }
}

impl Seen {
    /// Records a whole ledger. Returns whether it is possible.
    fn add_ledger(&mut self, ledger: &[String], len_min: usize) -> bool {
        self.len = self.len.max(ledger.len());
        let is_distinct = ledger.iter().collect::<BTreeSet<_>>().len() == ledger.len();
        is_distinct && ledger.len() >= len_min && self.add_run(&[&[String::new()], ledger].concat())
    }

    /// Records consecutive entries. Returns whether they are possible.
    fn add_run(&mut self, entries: &[String]) -> bool {
        entries.windows(2).all(|pair| add(&mut self.successors, &pair[0], &pair[1]))
    }
}

/// Adds a fact. Returns false if it contradicts an earlier one.
fn add(facts: &mut BTreeMap<String, String>, key: &str, value: &str) -> bool {
    facts.entry(key.to_owned()).or_insert_with(|| value.to_owned()) == value
}

fn leave_and_rejoin(client: &mut Client) {
    while client.think(8) {
        let host = client.any_host();
        retry(&client.clients, host, REJOINED, &Request::Leave);
        client.think(4);
        retry(&client.clients, host, REJOINED, &Request::Join);
        count("replicas rejoined");
    }
}

/// Repeats a request until it succeeds.
fn retry(clients: &Clients, host: Host, group: u64, request: &Request) {
    eventually(&format!("{request:?} succeeds for group {group} at n{host}"), || {
        Ok(call(clients, host, group, request)?)
    });
}

/// Repeats a request until its response contains `expected`.
fn wait_for(clients: &Clients, host: Host, group: u64, request: &Request, expected: &str) {
    eventually(&format!("{request:?} returns {expected} for group {group} at n{host}"), || {
        let response = call(clients, host, group, request)?;
        ensure!(response.iter().any(|it| it == expected), "it returns {response:?}");
        Ok(())
    });
}

fn call(clients: &Clients, host: Host, group: u64, request: &Request) -> Outcome<Vec<String>> {
    let response: Outcome<Vec<String>> = application::send(clients, host, &Call::Ledger(group, request.clone()));
    note(format_args!("group {group} at n{host}: {request:?}: {:?}", response.as_ref().map(Vec::len)));
    response
}
