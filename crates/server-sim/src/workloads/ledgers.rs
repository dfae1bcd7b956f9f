//! Groups with state outside their store keep one order of entries, while they hibernate, balance their leaders, lose
//! and regain members, and are deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::{Client, Workload};
use crate::{
    application::{self, DOOMED, GROUPS, MOVING, Request, STEADY},
    clients::{Clients, Failure, Outcome, eventually},
    os::Host,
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

#[derive(Default)]
pub(super) struct Ledgers(Mutex<BTreeMap<u64, Seen>>);

impl Workload for Ledgers {
    fn clients(&self) -> usize {
        5
    }

    fn run(&self, client: &mut Client) {
        match client.number {
            0 => move_replicas(client),
            1 => delete_group(client),
            _ => self.use_ledgers(client),
        }
    }

    fn check(&self, client: &mut Client) {
        let (clients, hosts) = (&client.clients, 1..=client.shape().nodes);
        hosts.clone().for_each(|host| insist(clients, host, MOVING, &Request::Join));
        for host in hosts {
            insist(clients, host, DOOMED, &Request::IsDeleted);
            insist(clients, host, STEADY, &Request::Label(format!("host {host}")));
            for group in [STEADY, MOVING] {
                let mut serial = 0;
                eventually("a ledger is written and read", || {
                    serial += 1;
                    self.send(clients, host, group, &Request::AppendAndWait(format!("last/{host}/{serial}")))?;
                    Ok(self.send(clients, host, group, &Request::Read)?)
                });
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
    fn use_ledgers(&self, client: &mut Client) {
        let mut serial = 0;
        while client.think(1) {
            serial += 1;
            let entry = format!("{}/{serial}", client.number);
            let request = match client.rng.u8(..14) {
                0 => Request::AppendAndWait(entry),
                1 | 2 => Request::Read,
                3 => Request::CatchUp,
                4 => Request::Follow,
                5 => Request::Observe,
                6 => Request::Label(entry),
                _ => Request::Append(entry),
            };
            let (host, group) = (client.any_host(), pick(&mut client.rng, &GROUPS));
            self.send(&client.clients, host, group, &request).ok();
        }
    }

    /// Sends a request, and compares its response with all earlier ones.
    fn send(&self, clients: &Clients, host: Host, group: u64, request: &Request) -> Outcome<()> {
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
            (Request::Follow, Ok(entries)) => seen.add_run(entries),
            (Request::Observe, Ok(leaders)) => {
                let mut leaders = leaders.iter().filter_map(|text| text.split_once(' '));
                leaders.all(|(term, leader)| add(&mut seen.leaders, term, leader))
            }
            _ => true,
        };
        if !is_consistent {
            violation(format_args!("{request:?} on group {group} with {len_before} entries has returned {response:?}"));
        }
        response.map(|_| count("ledger responses checked"))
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

fn move_replicas(client: &mut Client) {
    while client.think(8) {
        let host = client.any_host();
        insist(&client.clients, host, MOVING, &Request::Leave);
        client.think(4);
        insist(&client.clients, host, MOVING, &Request::Join);
        count("replicas moved");
    }
}

fn delete_group(client: &mut Client) {
    sleep(client.clients.shape.duration - up_to(&mut client.rng, client.clients.shape.duration));
    let host = client.any_host();
    insist(&client.clients, host, DOOMED, &Request::Delete);
}

/// Repeats a request until it succeeds.
fn insist(clients: &Clients, host: Host, group: u64, request: &Request) {
    eventually(&format!("{request:?} succeeds for group {group} at n{host}"), || {
        Ok(call(clients, host, group, request)?)
    });
}

fn call(clients: &Clients, host: Host, group: u64, request: &Request) -> Outcome<Vec<String>> {
    let exchange = async {
        let (mut stream, mut response) = (TcpStream::connect(application::address(host)).await?, Vec::new());
        stream.write_all(format!("{}\n", serde_json::to_string(&(group, request))?).as_bytes()).await?;
        stream.read_to_end(&mut response).await?;
        anyhow::Ok(serde_json::from_slice(&response)?)
    };
    let response = clients.block_on(async { timeout(clients.shape.client_timeout, exchange).await? });
    let response: Outcome<Vec<String>> = response.unwrap_or_else(|error| Err(Failure::Unknown(error.to_string())));
    note(format_args!("group {group} at n{host}: {request:?}: {:?}", response.as_ref().map(Vec::len)));
    response
}
